//! A node with a token joins through a contact that passes on any record. The two gossip nodes are
//! driven in memory, and the other members exist only as records.

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_node::{Config, Contact, Link, Node, Now, Output};
use barrel_quic::identity::token::Token;

use super::*;
use crate::tests::common::tokens::{Issuer, token_trust};
use crate::tests::common::{node, trust};

/// Signs with a real key, shows any chain, and trusts every record.
struct LaxKeys(Identity, Vec<u8>);

impl Keys for LaxKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.0.sign(bytes)
    }

    fn verify(&self, _key: &[u8; 32], _bytes: &[u8], _signature: &Signature) -> bool {
        true
    }

    fn id(&self, key: &[u8; 32]) -> NodeId {
        id(&PublicKey(*key))
    }

    fn vouchers(&self) -> Bytes {
        self.1.clone().into()
    }

    fn key_trust(&self, _name: &str, _key: &[u8; 32]) -> KeyTrust {
        KeyTrust::Unknown
    }
}

fn at(mono: Duration) -> Now {
    let wall_ms = 1_800_000_000_000 + mono.as_millis() as u64;
    Now {
        mono,
        wall_ms,
        micros: 0,
    }
}

fn start(name: &str, key: PublicKey, keys: Arc<dyn Keys>) -> Node {
    let identity = barrel_node::Identity {
        key: key.0,
        name: name.into(),
        addresses: Vec::new(),
        incarnation: 1,
    };
    Node::new(
        Config::default(),
        identity,
        keys,
        1,
        at(Duration::ZERO),
        None,
    )
}

/// A node whose record has the chain that `chain` makes for its name and key.
fn with_chain(name: &str, chain: impl FnOnce(&PeerName, &PublicKey) -> Vec<u8>) -> Node {
    let identity = Identity::generate().unwrap();
    let key = identity.public();
    let chain = chain(&node(name).into(), &key);
    start(name, key, Arc::new(LaxKeys(identity, chain)))
}

fn with_token(name: &str, token: &Token) -> Node {
    with_chain(name, |name, key| Chain::sign(token, name, key).encode())
}

/// Joins a contact that knows `others`, and runs both nodes for two seconds.
fn join(tokens: &Arc<TokenTrust>, others: impl IntoIterator<Item = Node>) -> Node {
    let mut contact = with_token("contact@h", &tokens.token());
    for other in others {
        contact.import_record(at(Duration::ZERO), &other);
    }
    let identity = Arc::new(Identity::generate().unwrap());
    let keys = NodeKeys {
        identity: Arc::clone(&identity),
        trust: trust(Mode::Off),
        tokens: Some(Arc::clone(tokens)),
        pinned: PinnedKeyCache::default(),
    };
    let mut joiner = start("joiner@h", identity.public(), Arc::new(keys));
    let (link, seed, now) = (
        Link(1),
        Contact::Seed("contact@h".into()),
        at(Duration::ZERO),
    );
    joiner.join(now, seed.clone());
    contact.handle_link_up(now, joiner.id(), link, None);
    joiner.handle_link_up(now, contact.id(), link, Some(seed));
    let pass = |now, from: &mut Node, to: &mut Node| {
        from.handle_timeout(now);
        while let Some(output) = from.poll_output() {
            assert!(!matches!(output, Output::Close { .. }), "{output:?}");
        }
        while let Some(frame) = from.poll_send(link) {
            to.handle_message(now, link, frame);
        }
    };
    for step in 0..200 {
        let now = at(Duration::from_millis(10 * step));
        pass(now, &mut joiner, &mut contact);
        pass(now, &mut contact, &mut joiner);
    }
    joiner
}

fn names(node: &Node) -> BTreeSet<String> {
    let members = node.members().iter();
    members.map(|(_, member)| member.name.to_string()).collect()
}

fn joiner_trust(token: &Token) -> Arc<TokenTrust> {
    token_trust(&node("joiner@h").into(), token, false)
}

#[test]
fn a_joiner_of_a_thousand_members_checks_each_grant_and_each_chain_once() {
    let issuer = Issuer::new();
    let all = [(); 3].map(|()| issuer.token());
    let tokens = joiner_trust(&all[0]);
    let member = |number: usize| with_token(&format!("n{number}@h"), &all[number % 3]);
    let mut joiner = join(&tokens, (1..1000).map(member));
    assert_eq!(joiner.members().len(), 1001);
    // The joiner's own record is among those that it checks.
    assert_eq!(tokens.signature_checks(), (3, 1001));
    tokens.apply(&issuer.revoke(&all[1])).unwrap();
    joiner.recheck_trust(at(Duration::from_secs(2)), None);
    assert_eq!(joiner.members().len(), 1001 - 333);
    assert_eq!(tokens.signature_checks(), (3, 1001));
}

#[test]
fn a_record_with_a_bad_chain_makes_no_member_and_one_that_has_expired_does() {
    let issuer = Issuer::new();
    let (valid, revoked) = (issuer.token(), issuer.token());
    let tokens = joiner_trust(&valid);
    tokens.apply(&issuer.revoke(&revoked)).unwrap();
    let sign = |name: &PeerName, key: &PublicKey| Chain::sign(&valid, name, key).encode();
    let another_key = Identity::generate().unwrap().public();
    let others = [
        with_token("foreign@h", &Issuer::new().token()),
        with_token("expired@h", &issuer.expired_token()),
        with_token("revoked@h", &revoked),
        with_token(
            "client@h",
            &issuer.token_with(|request| request.client = true),
        ),
        with_token(
            "outside@h",
            &issuer.token_with(|request| request.pattern = Some("a@*".into())),
        ),
        with_chain("none@h", |_, _| Vec::new()),
        with_chain("vouchers@h", |_, _| vec![7; 104]),
        with_chain("cut@h", |name, key| sign(name, key)[..150].to_vec()),
        with_chain("copied@h", |name, _| sign(name, &another_key)),
        with_chain("renamed@h", |_, key| sign(&node("a@h").into(), key)),
        with_token("valid@h", &valid),
    ];
    let expected = ["contact@h", "expired@h", "joiner@h", "valid@h"].map(String::from);
    assert_eq!(names(&join(&tokens, others)), expected.into());
}

#[test]
fn a_revoked_node_that_waited_for_a_name_does_not_get_it() {
    let issuer = Issuer::new();
    let (valid, leaked) = (issuer.token(), issuer.token());
    let (tokens, now) = (joiner_trust(&valid), at(Duration::from_secs(2)));
    let mut joiner = join(&tokens, []);
    for _ in 0..2 {
        joiner.import_record(now, &with_token("twin@h", &leaked));
    }
    assert!(names(&joiner).contains("twin@h"));
    tokens.apply(&issuer.revoke(&leaked)).unwrap();
    joiner.recheck_trust(now, None);
    assert!(!names(&joiner).contains("twin@h"));
}
