//! Floods from many addresses and under many names. State stays bounded, an honest node is still
//! admitted, and the log stays short.
//!
//! The time that the honest node needs is printed, but not asserted. The addresses are those of
//! 127.0.0.0/8, all of which only Linux has.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod common;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use barrel_quic::identity::Identity;
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::link::gate::MAX_HANDSHAKES;
use barrel_quic::seam::{Code, OpenError};
use barrel_quic::util::log_limit::BUDGET;
use common::attack::{Forged, Warnings, close_code, framed, from};
use common::{Node, Plan, Raw, Watched, poll_until};

/// The number of Initial packets.
const FLOOD: usize = 2000;

/// The number of handshakes that stop before the hello. `ct/transport/attacks_SUITE` uses more.
const HALF_OPEN: usize = 600;

/// The number of log entries allowed since `since`: [`BUDGET`] per minute.
fn budget(since: Instant) -> usize {
    BUDGET as usize * (1 + since.elapsed().as_secs() as usize / 60)
}

/// A node to flood. Its address identifies it in the log, and its handshakes do not time out.
fn victim(name: &str, last: u8) -> Plan {
    Plan {
        ip: Some(Ipv4Addr::new(127, 0, 0, last).into()),
        handshake_timeout: Duration::from_secs(600),
        ..Plan::member(name)
    }
}

/// Starts an honest node that opens and uses a stream. Returns the time this took.
fn time_honest_peer(b: &Node, name: &str) -> Duration {
    // Allow for a busy machine.
    let patient = Plan {
        handshake_timeout: common::DEADLINE,
        ..Plan::member(name)
    };
    let c = patient.start();
    let started = Instant::now();
    let (near, far) = c.pair(b);
    near.send(b"honest");
    assert_eq!(far.recv().unwrap(), b"honest");
    let took = started.elapsed();
    c.endpoint.shut_down(common::DEADLINE);
    b.wait_links(0);
    took
}

/// Dials from `count` addresses at once, runs `each` on every established connection and collects
/// the results. Some dials may never be answered.
fn dial<T, F>(
    raw: &Raw,
    count: usize,
    each: impl Fn(usize, quinn::Connection) -> F + Send + Sync + 'static,
) -> Arc<Watched<Vec<T>>>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let done = Arc::new(Watched::new(Vec::new()));
    let each = Arc::new(each);
    let _inside = raw.runtime.enter();
    for n in 0..count {
        let connecting = raw.endpoint.connect(from(n), "barrel-p2p").unwrap();
        let (done, each) = (Arc::clone(&done), Arc::clone(&each));
        raw.runtime.spawn(async move {
            if let Ok(conn) = connecting.await {
                let result = each(n, conn).await;
                done.update(|done| done.push(result));
            }
        });
    }
    done
}

#[test]
fn two_thousand_first_packets_from_as_many_addresses_cost_nearly_nothing() {
    let b = victim("b@127.0.0.1", 21).start();
    println!("before: {:?}", time_honest_peer(&b, "calm@127.0.0.1"));
    let raw = Raw::crowd(b.address(), true);
    let flood: Vec<_> = {
        let _inside = raw.runtime.enter();
        (0..FLOOD)
            .map(|n| raw.endpoint.connect(from(n), "barrel-p2p").unwrap())
            .collect()
    };
    println!("meanwhile: {:?}", time_honest_peer(&b, "honest@127.0.0.1"));
    assert_eq!(flood.len(), FLOOD);
    assert!(b.recorder.secret_requests.inspect(|asked| asked.len() == 2));
    println!("still: {:?}", time_honest_peer(&b, "again@127.0.0.1"));
}

#[test]
fn hundreds_of_half_open_handshakes_from_as_many_addresses_do_not_keep_an_honest_node_out() {
    let warnings = Warnings::listen();
    let b = victim("b@127.0.0.1", 22).start();
    println!("before: {:?}", time_honest_peer(&b, "calm@127.0.0.1"));
    let raw = Raw::crowd(b.address(), false);
    let distant = Raw::new();
    let slow = distant.connect(b.address()).unwrap();
    // The warning names the busiest address. The honest peers share one, which must not be that.
    let busiest = [(); 6].map(|()| dial(&raw, 1, |_, conn| async { conn }));
    for held in &busiest {
        held.until("it got through TLS", |held| (held.len() == 1).then_some(()));
    }
    // Complete TLS from a validated address, but send no hello.
    let held = dial(&raw, HALF_OPEN, |_, conn| async { conn });
    held.until("the gate is full, and more", |held| {
        (held.len() > MAX_HANDSHAKES).then_some(())
    });
    println!("meanwhile: {:?}", time_honest_peer(&b, "honest@127.0.0.1"));
    held.until("most of the flood got through TLS", |held| {
        (held.len() > HALF_OPEN / 2).then_some(())
    });
    poll_until("all but the newest were given up", || {
        let open = |conn: &&quinn::Connection| conn.close_reason().is_none();
        let open = held.inspect(|held| held.iter().filter(open).count());
        // Under this load some CONNECTION_CLOSE frames are lost, and they are repeated only briefly.
        (open <= MAX_HANDSHAKES + MAX_HANDSHAKES / 8).then_some(())
    });
    println!("after: {:?}", time_honest_peer(&b, "again@127.0.0.1"));
    assert!(b.recorder.secret_requests.inspect(|asked| asked.len() == 3));
    // This handshake is older than the whole flood.
    let hello = Forged::initiator(&slow, "slow@h", &b).proven(&Identity::generate().unwrap());
    assert_eq!(distant.send_hello(&slow, &hello).err(), None);
    // One line per kind of warning, with one of the flood's addresses.
    warnings.wait(&["the oldest are given up", "address=\"127.64."]);
    // Each kind once, for each node that is flooded in this process.
    assert!(warnings.with("many handshakes at once").len() <= 4 * 3);
}

#[test]
fn a_flood_of_pins_ends_at_the_bound_and_leaves_no_file() {
    // Few enough that no link is closed as idle before the last one is up.
    const PINS: usize = 10;
    let (warnings, began) = (Warnings::listen(), Instant::now());
    let dir = tempfile::tempdir().unwrap();
    let plan = Plan {
        trust: TrustStore::shared(Some(dir.path()), Mode::Tofu, PINS).unwrap(),
        ..victim("pinned@127.0.0.1", 23)
    };
    let b = plan.start();
    let known = Node::start("known@127.0.0.1");
    let _known = known.pair(&b);
    // New keys under new names, with the correct secret.
    let raw = Raw::new();
    let fresh = |n: usize| (format!("fresh{n}@h"), Identity::generate().unwrap());
    let links: Vec<_> = (1..PINS)
        .map(|n| {
            let (name, identity) = fresh(n);
            raw.link(&b, &name, &identity)
        })
        .collect();
    for n in PINS..3 * PINS {
        let (name, identity) = fresh(n);
        let conn = raw.connect(b.address()).unwrap();
        let hello = Forged::initiator(&conn, &name, &b).proven(&identity);
        assert_eq!(
            raw.send_hello(&conn, &hello).err(),
            Some(Code::TrustStore.to_wire())
        );
    }
    let (near, far) = known.pair(&b);
    near.send(b"known");
    assert_eq!(far.recv().unwrap(), b"known");
    assert_eq!(
        Node::start("newcomer@127.0.0.1").open(&b).err(),
        Some(OpenError::RefusedByPeer(Code::TrustStore))
    );
    warnings.wait(&["fresh", "max_pins", "address="]);
    assert!(warnings.with("max_pins").len() <= budget(began));
    // Once their links have ended, the pending pins block no other node and leave no file.
    for (conn, ..) in &links {
        conn.close(0u32.into(), b"");
    }
    b.wait_links(1);
    let honest = Node::start("honest@127.0.0.1");
    let (near, far) = honest.pair(&b);
    near.send(b"honest");
    assert_eq!(far.recv().unwrap(), b"honest");
    let files = std::fs::read_dir(dir.path().join("trusted")).into_iter();
    let names = files.flatten().map(|file| file.unwrap().file_name());
    assert!(
        !names
            .into_iter()
            .any(|name| name.to_string_lossy().starts_with("fresh"))
    );
}

#[test]
fn hundreds_of_refused_peers_with_different_names_cause_few_log_lines() {
    let (warnings, began) = (Warnings::listen(), Instant::now());
    let b = victim("loud@127.0.0.1", 24).start();
    let raw = Raw::crowd(b.address(), false);
    let name = b.name();
    let refused = dial(&raw, 120, move |n, conn| {
        let hello = Forged::dialling(&conn, &format!("liar{n}@h"), name.as_str());
        let hello = hello.sealed(&Identity::generate().unwrap(), b"a guess");
        async move {
            if let Ok((mut send, _recv)) = conn.open_bi().await {
                // The handshake may already have been dropped for a newer one.
                let _ = send.write_all(&framed(&hello)).await;
                let _ = conn.closed().await;
            }
            close_code(&conn.closed().await) == Some(Code::Refused.to_wire())
        }
    });
    refused.until("more were refused than are reported", |refused| {
        let count = refused.iter().filter(|refused| **refused).count();
        (count > 2 * BUDGET as usize).then_some(())
    });
    let lines = warnings.with("liar");
    assert!(
        (1..=budget(began)).contains(&lines.len()),
        "{} lines",
        lines.len()
    );
    assert!(
        lines[0].contains("address=127.64.") && lines[0].contains("cluster secret"),
        "{}",
        lines[0]
    );
    println!("honest: {:?}", time_honest_peer(&b, "honest@127.0.0.1"));
}
