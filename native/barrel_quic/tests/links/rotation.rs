//! Rotation of keys and certificates, and withdrawal of trust.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::common::{Event, Node, Plan, Raw, poll_until, trust};
use barrel_quic::identity::Identity;
use barrel_quic::identity::certs;
use barrel_quic::identity::keydir;
use barrel_quic::identity::trust::Mode;
use barrel_quic::seam::{Code, LinkEnd, OpenError};
use rustls::pki_types::CertificateDer;

const OVERLAP: Duration = Duration::from_secs(3600);

/// The identities of one key directory, each the successor of the one before.
fn successors(count: usize, overlap: Duration) -> Vec<Arc<Identity>> {
    let dir = tempfile::tempdir().unwrap();
    let mut identities = vec![keydir::load_or_generate(dir.path()).unwrap()];
    while identities.len() < count {
        keydir::rotate(dir.path(), overlap, SystemTime::now()).unwrap();
        identities.push(keydir::load(dir.path()).unwrap());
    }
    identities.into_iter().map(Arc::new).collect()
}

fn named(name: &str, identity: &Arc<Identity>, incarnation: u64) -> Node {
    let identity = Arc::clone(identity);
    Plan {
        identity,
        incarnation,
        ..Plan::member(name)
    }
    .start()
}

/// A node whose trust store has the key of a@127.0.0.1.
fn with_pin(identity: &Identity, mode: Mode) -> Node {
    let trust = trust(mode);
    trust
        .replace(&crate::common::node("a@127.0.0.1"), &identity.public())
        .unwrap();
    Plan {
        trust,
        ..Plan::member("b@127.0.0.1")
    }
    .start()
}

#[test]
fn a_peer_follows_a_vouched_key_in_both_dial_directions() {
    for changes in 1..=3 {
        for b_dials in [false, true] {
            let keys = successors(changes + 1, OVERLAP);
            let b = with_pin(&keys[0], Mode::Tofu);
            let a = named("a@127.0.0.1", &keys[changes], 2);
            let (from, to) = if b_dials { (&b, &a) } else { (&a, &b) };
            from.open(to).unwrap();
            let pinned = b.plan.trust.lookup(&a.name()).unwrap();
            assert_eq!(pinned, Some(a.key()));
        }
    }
}

#[test]
fn a_key_whose_voucher_has_expired_is_refused() {
    let keys = successors(2, Duration::ZERO);
    let b = with_pin(&keys[0], Mode::Tofu);
    let a = named("a@127.0.0.1", &keys[1], 2);
    let refused = Some(OpenError::RefusedByPeer(Code::ChangedKey));
    assert_eq!(a.open(&b).err(), refused);
    let pinned = b.plan.trust.lookup(&a.name()).unwrap();
    assert_eq!(pinned, Some(keys[0].public()));
}

#[test]
fn the_voucher_of_one_node_does_not_serve_another() {
    let (honest, thief) = (successors(2, OVERLAP), successors(2, OVERLAP));
    let b = with_pin(&honest[0], Mode::Tofu);
    let stolen = Identity::from_seed(&thief[1].secret_seed());
    for vouchers in [honest[1].vouchers(), thief[1].vouchers()] {
        let posing = Identity::from_seed(&stolen.secret_seed()).with_vouchers(vouchers.clone());
        let a = named("a@127.0.0.1", &Arc::new(posing), 3);
        let refused = Some(OpenError::RefusedByPeer(Code::ChangedKey));
        assert_eq!(a.open(&b).err(), refused);
    }
}

#[test]
fn strict_follows_where_the_operator_wants_it() {
    let keys = successors(2, OVERLAP);
    let a = named("a@127.0.0.1", &keys[1], 2);
    let b = with_pin(&keys[0], Mode::Strict);
    b.plan.trust.set_mode(Mode::Strict);
    let refused = Some(OpenError::RefusedByPeer(Code::ChangedKey));
    assert_eq!(a.open(&b).err(), refused);
    b.plan.trust.set_mode(Mode::StrictVouched);
    // Only the mode of `b` has changed; `a` dials as before.
    assert!(a.open(&b).is_ok());
}

/// The old process was killed, and `b` has not noticed yet.
#[test]
fn a_new_key_takes_the_place_of_the_links_under_the_old_one() {
    let keys = successors(2, OVERLAP);
    let b = Node::start("b@127.0.0.1");
    let before = named("a@127.0.0.1", &keys[0], 1);
    let (_near, old) = before.pair(&b);
    let after = named("a@127.0.0.1", &keys[1], 2);
    let (near, _far) = after.pair(&b);
    old.ended();
    assert_eq!(b.down(), LinkEnd::Local(Code::Superseded));
    assert!(near.is_open());
    b.wait_links(1);
}

#[test]
fn an_open_that_expects_the_old_key_accepts_its_successor() {
    let keys = successors(2, OVERLAP);
    let (a, b) = (
        named("a@127.0.0.1", &keys[1], 2),
        Node::start("b@127.0.0.1"),
    );
    let unrelated = Identity::generate().unwrap().public();
    for known in [keys[0].public(), unrelated] {
        let (mut request, handle) = b.request(&a.name(), &[a.address()]);
        request.key = Some(known);
        let answer = b.opening(request, handle).wait().map(|(_, peer)| peer.key);
        let refused = Err(OpenError::RefusedHere(Code::ChangedKey));
        let expected = if known == unrelated {
            refused
        } else {
            Ok(a.key())
        };
        assert_eq!(answer, expected);
    }
}

#[test]
fn a_key_that_is_deleted_loses_its_link_and_no_other_does() {
    let [a, b, c] = ["a", "b", "c"].map(|name| Node::start(&format!("{name}@127.0.0.1")));
    let (_far_b, lost) = b.pair(&a);
    let (_far_c, kept) = c.pair(&a);
    a.plan.trust.delete(&b.name()).unwrap();
    a.endpoint.close_distrusted(Some(&b.name()));
    lost.ended();
    assert_eq!(a.down(), LinkEnd::Local(Code::Distrusted));
    assert_eq!(b.down(), LinkEnd::PeerClosed(Code::Distrusted));
    a.endpoint.close_distrusted(None);
    assert!(kept.is_open());
    // Under `strict`, links to peers without a placed key are closed.
    a.plan.trust.delete(&c.name()).unwrap();
    a.plan.trust.set_mode(Mode::Strict);
    a.endpoint.close_distrusted(None);
    assert_eq!(c.down(), LinkEnd::PeerClosed(Code::Distrusted));
}

/// The certificates that a node shows to a new connection.
fn shown_by(node: &Node) -> Vec<CertificateDer<'static>> {
    let conn = Raw::new().connect(node.address()).unwrap();
    *conn.peer_identity().unwrap().downcast().unwrap()
}

#[test]
fn a_placed_certificate_is_loaded_even_if_its_expiry_is_unchanged() {
    let (dirs, now) = (
        [(); 2].map(|()| tempfile::tempdir().unwrap()),
        SystemTime::now(),
    );
    let [old, new] = [0, 1].map(|n| certs::load_or_generate(dirs[n].path(), now).unwrap());
    assert_eq!(old.not_after, new.not_after);
    let node = Plan {
        cert_dir: Some((dirs[0].path().into(), Duration::from_millis(20))),
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let shows = |chain| {
        poll_until("the certificate", || {
            (shown_by(&node) == chain).then_some(())
        })
    };
    shows(old.chain);
    for file in [certs::KEY_FILE, certs::CERT_FILE] {
        fs::copy(dirs[1].path().join(file), dirs[0].path().join(file)).unwrap();
    }
    shows(new.chain);
}

#[test]
fn a_new_certificate_is_used_for_new_connections_and_ends_no_link() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let material = certs::ephemeral(SystemTime::now()).unwrap();
    b.endpoint.set_certificate(&material).unwrap();
    assert_eq!(shown_by(&b), material.chain);
    near.send(b"as before");
    assert_eq!(far.recv().unwrap(), b"as before");
    let downs = b.events().into_iter();
    assert_eq!(downs.filter(|e| matches!(e, Event::Down(..))).count(), 0);
}
