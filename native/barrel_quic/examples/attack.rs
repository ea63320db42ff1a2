//! Attacks on a running node, for `ct/transport/attacks_SUITE`.
//!
//! ```text
//! attack deaf      ADDRESS COUNT               Initial packets from COUNT addresses; ignores replies
//! attack half-open ADDRESS COUNT               TLS from COUNT addresses, but no hello; continues
//!                                              when MAX_HANDSHAKES connections are open
//! attack liars     ADDRESS NODE COUNT          COUNT names and keys with a wrong secret
//! attack pins      ADDRESS NODE SECRET COUNT   COUNT names and keys with the right secret
//! attack garbage   ADDRESS NODE SECRET COUNT   after admission: COUNT dist streams of garbage
//! attack streams   ADDRESS NODE SECRET COUNT   after admission: COUNT abandoned streams
//! attack relay     ADDRESS                     relays hellos between two TLS sessions
//! ```
//!
//! Prints one line per step, and keeps running until it reads a line or its input ends.
#![allow(clippy::unwrap_used, clippy::print_stdout, unreachable_pub)]

#[path = "../tests/common/mod.rs"]
mod common;

use std::net::SocketAddr;

use barrel_quic::identity::Identity;
use barrel_quic::link::gate::MAX_HANDSHAKES;
use common::attack::{Forged, close_code, framed, from, read_framed};
use common::{Raw, noise};
use tokio::sync::mpsc;

const DIST: &[u8] = b"\x0fbarrel_p2p:dist";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [attack, address, rest @ ..] = arguments.as_slice() else {
        panic!("which attack, and on whom?");
    };
    let address: SocketAddr = address.parse().unwrap();
    let count = rest.last().map_or(0, |count| count.parse().unwrap_or(0));
    match (*attack, rest) {
        ("deaf", _) => deaf(address, count),
        ("half-open", _) => half_open(address, count),
        ("liars", [node, _]) => {
            dial_with_new_names(&Target::new(address, node, "a guess"), "liar", count);
        }
        ("pins", [node, secret, _]) => {
            dial_with_new_names(&Target::new(address, node, secret), "fresh", count);
        }
        ("garbage", [node, secret, _]) => garbage(&Target::new(address, node, secret), count),
        ("streams", [node, secret, _]) => streams(&Target::new(address, node, secret), count),
        ("relay", []) => relay(address),
        _ => panic!("no such attack: {attack} {rest:?}"),
    }
}

/// The node under test, and the secret to prove to it.
struct Target<'a> {
    address: SocketAddr,
    node: &'a str,
    secret: &'a str,
}

impl<'a> Target<'a> {
    fn new(address: SocketAddr, node: &'a str, secret: &'a str) -> Self {
        Self {
            address,
            node,
            secret,
        }
    }

    fn hello(&self, conn: &quinn::Connection, name: &str) -> Vec<u8> {
        let identity = Identity::generate().unwrap();
        Forged::dialling(conn, name, self.node).sealed(&identity, self.secret.as_bytes())
    }
}

fn wait_for_the_end() {
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

fn deaf(address: SocketAddr, count: usize) {
    let raw = Raw::crowd(address, true);
    let _inside = raw.runtime.enter();
    let flood: Vec<_> = (0..count)
        .map(|n| raw.endpoint.connect(from(n), "barrel-p2p").unwrap())
        .collect();
    println!("sent {}", flood.len());
    wait_for_the_end();
}

/// Holds [`MAX_HANDSHAKES`] connections open. Does not wait for the other attempts, because an
/// unanswered one only ends at its idle timeout.
fn half_open(address: SocketAddr, count: usize) {
    let raw = Raw::crowd(address, false);
    let (answered, mut answers) = mpsc::channel(count);
    let inside = raw.runtime.enter();
    for n in 0..count {
        let connecting = raw.endpoint.connect(from(n), "barrel-p2p").unwrap();
        let answered = answered.clone();
        raw.runtime.spawn(async move {
            if let Ok(conn) = connecting.await {
                let _ = answered.try_send(conn);
            }
        });
    }
    drop((inside, answered));
    println!("begun {count}");
    let mut held = Vec::new();
    while held.len() < MAX_HANDSHAKES {
        held.push(answers.blocking_recv().expect("enough are answered"));
    }
    println!("held {}", held.len());
    wait_for_the_end();
}

/// Connects `count` times with a new name and key, and counts the hellos that are answered.
fn dial_with_new_names(target: &Target<'_>, name: &str, count: usize) {
    let raw = Raw::new();
    let admitted = raw.runtime.block_on(async {
        let mut admitted = 0;
        for n in 0..count {
            let connecting = raw.endpoint.connect(target.address, "barrel-p2p").unwrap();
            let Ok(conn) = connecting.await else { continue };
            let hello = target.hello(&conn, &format!("{name}{n}@attacker"));
            let Ok((mut send, mut recv)) = conn.open_bi().await else {
                continue;
            };
            let _ = send.write_all(&framed(&hello)).await;
            admitted += usize::from(read_framed(&mut recv).await.is_some());
            conn.close(0u32.into(), b"");
        }
        admitted
    });
    println!("admitted {admitted}");
    wait_for_the_end();
}

fn garbage(target: &Target<'_>, count: usize) {
    let raw = Raw::new();
    raw.runtime.block_on(async {
        let (conn, _control) = connect_and_authenticate(&raw, target).await;
        for n in 0..count {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            send.write_all(DIST).await.unwrap();
            let mut packet = noise(n as u64, 1 + n * 7 % 300);
            // The first byte of an OTP handshake message or of an external term.
            packet[0] = b"Nnsra\x83"[n % 6];
            let header = match n % 4 {
                0 => u32::MAX,
                1 => 300_000,
                _ => packet.len() as u32,
            };
            // It may be reset before everything is sent.
            let _ = send.write_all(&header.to_be_bytes()).await;
            let _ = send.write_all(&packet).await;
            if n % 2 == 0 {
                let _ = send.finish();
            }
            if n % 4 != 1 {
                // Wait for the end of the stream, except where the node is waiting for more data.
                while let Ok(Some(_)) = recv.read(&mut [0; 1024]).await {}
            }
        }
        println!("sent {count}");
        wait_for_the_end();
    });
}

fn streams(target: &Target<'_>, count: usize) {
    let raw = Raw::new();
    raw.runtime.block_on(async {
        let (conn, _control) = connect_and_authenticate(&raw, target).await;
        for n in 0..count {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            let _ = send.write_all(&DIST[..n % (DIST.len() + 1)]).await;
            let _ = send.reset(1u32.into());
            let _ = recv.stop(1u32.into());
        }
        println!("sent {count}");
        wait_for_the_end();
    });
}

type Control = (quinn::SendStream, quinn::RecvStream);

async fn connect_and_authenticate(raw: &Raw, target: &Target<'_>) -> (quinn::Connection, Control) {
    let connecting = raw.endpoint.connect(target.address, "barrel-p2p").unwrap();
    let conn = connecting.await.unwrap();
    let hello = target.hello(&conn, "insider@attacker");
    let (mut send, mut recv) = conn.open_bi().await.unwrap();
    send.write_all(&framed(&hello)).await.unwrap();
    read_framed(&mut recv).await.expect("admitted");
    println!("admitted 1");
    (conn, (send, recv))
}

/// Acts as a man in the middle between an initiator and the node at `address`.
fn relay(address: SocketAddr) {
    let raw = Raw::new();
    let listener = raw.listen();
    println!("port {}", listener.local_addr().unwrap().port());
    let serving = raw.runtime.spawn({
        let endpoint = raw.endpoint.clone();
        async move {
            while let Some(incoming) = listener.accept().await {
                let Ok(near) = incoming.await else { continue };
                let far = endpoint.connect(address, "barrel-p2p").unwrap();
                let far = far.await.unwrap();
                let code = forward_hello(&near, &far).await;
                println!("refused {code}");
                near.close(3u32.into(), b"");
            }
        }
    });
    wait_for_the_end();
    serving.abort();
}

/// Forwards the hello of `near` to `far`, and returns the close code of `far`.
async fn forward_hello(near: &quinn::Connection, far: &quinn::Connection) -> u64 {
    let (mut answer, mut hello) = near.accept_bi().await.unwrap();
    let hello = read_framed(&mut hello).await.unwrap();
    let (mut send, mut recv) = far.open_bi().await.unwrap();
    send.write_all(&framed(&hello)).await.unwrap();
    if let Some(bytes) = read_framed(&mut recv).await {
        answer.write_all(&framed(&bytes)).await.unwrap();
    }
    close_code(&far.closed().await).unwrap_or(u64::MAX)
}
