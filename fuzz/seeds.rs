//! Writes the seed inputs of every target: valid messages, as nodes send them.
//!
//! `seeds DIR` creates `DIR/<target>/` with one file per seed.

#[path = "targets/fixed_token.rs"]
mod fixed_token;

use std::path::Path;
use std::{env, fs, io};

use barrel_node::fuzzing::{self, Harness};
use barrel_quic::stream::frame::Outbox;
use barrel_quic::identity::hello::{Hello, Role, Secret, TokenClaim};
use barrel_quic::identity::Identity;
use barrel_quic::identity::name::{HostName, NodeName, PeerName};
use barrel_quic::identity::token::{Affiliation, Chain};
use barrel_quic::identity::voucher::Vouchers;
use bytes::Bytes;
// The library is instrumented for fuzzing, so every binary must link libFuzzer's counters.
use libfuzzer_sys as _;

fn main() -> io::Result<()> {
    let dir = env::args_os().nth(1).expect("the directory for the seeds");
    let dir = Path::new(&dir);
    write(dir, "hello", hellos())?;
    write(dir, "token", tokens())?;
    write(dir, "frame", frames())?;
    write(dir, "pipe", pipes())?;
    write(dir, "preamble", preambles())?;
    write(dir, "circuit", circuits())?;
    write(dir, "tcp", connections())?;
    let samples = fuzzing::samples();
    write(dir, "node_message", frame_sequences(&samples.frames))?;
    write(dir, "node_frame", samples.frames)?;
    write(dir, "node_record", samples.records)?;
    write(
        dir,
        "node_piece",
        [samples.log_pieces, samples.map_pieces].concat(),
    )?;
    write(dir, "node_claim", samples.claims)?;
    write(dir, "node_kept", vec![encode_records(&samples.persisted)])
}

fn write(dir: &Path, target: &str, seeds: Vec<Vec<u8>>) -> io::Result<()> {
    let dir = dir.join(target);
    fs::create_dir_all(&dir)?;
    for (number, seed) in seeds.into_iter().enumerate() {
        fs::write(dir.join(format!("seed{number:02}")), seed)?;
    }
    Ok(())
}

/// Data, window and end frames. The leading 0 means that the stream is not cut.
fn pipes() -> Vec<Vec<u8>> {
    let frame = |kind: u32, value: u32| (kind << 30 | value).to_be_bytes().to_vec();
    let data = [frame(0, 4), b"data".to_vec()].concat();
    let all = [
        data.clone(),
        frame(1, 32768),
        frame(2, 0),
        data.clone(),
        frame(3, 0),
    ]
    .concat();
    [data, all]
        .map(|stream| [vec![0], stream].concat())
        .to_vec()
}

/// Each hello with its length prefix, without it, and without its signature and proof.
fn hellos() -> Vec<Vec<u8>> {
    let member = |name: &str| PeerName::Member(NodeName::parse(name).expect("a node name"));
    let longest = format!("a@{}", "h".repeat(253));
    let names = [
        (Role::Initiator, member("a@h"), Some("b@h")),
        (Role::Initiator, member("a@10.0.0.1"), None),
        (Role::Acceptor, member("node_1-x@host.example.org"), None),
        (
            Role::Initiator,
            PeerName::Client(HostName::parse("fe80::1").expect("a host")),
            Some("b@h"),
        ),
        (Role::Initiator, member(&longest), Some(longest.as_str())),
    ];
    let seal = |(count, (role, name, expected)): (usize, (Role, PeerName, Option<&str>))| {
        let hello = Hello {
            features: 0,
            role,
            exporter: [0x5a; 32],
            incarnation: 1_700_000_000_000,
            name,
            expected: expected.map(|name| NodeName::parse(name).expect("a node name")),
        };
        let secret = Secret::new(*b"the secret of this cluster").expect("a secret");
        // Zero to three vouchers. The decoder does not check their signatures.
        let vouchers = Vouchers::decode(&vec![7; 104 * (count % 4)]).expect("vouchers");
        let identity = Identity::from_seed(&[1; 32]).with_vouchers(vouchers);
        hello.seal(&identity, &secret)
    };
    names
        .into_iter()
        .enumerate()
        .map(seal)
        .flat_map(|hello| {
            let framed = [&(hello.len() as u16).to_be_bytes(), hello.as_slice()].concat();
            let body = hello[..hello.len() - 96].to_vec();
            [framed, hello, body]
        })
        .collect()
}

/// A token and a statement as text and as bytes, a chain, a hello, and the two control messages.
fn tokens() -> Vec<Vec<u8>> {
    let (token, statement) = (fixed_token::token(), fixed_token::statement());
    let (identity, revocation) = (Identity::from_seed(&[3; 32]), statement.revocations[0].encode());
    let name = PeerName::parse(false, "a@h").expect("a node name");
    let chain = Chain::sign(&token, &name, &identity.public()).encode();
    let hello = Hello {
        features: 0,
        role: Role::Initiator,
        exporter: [0x5a; 32],
        incarnation: 1,
        name,
        expected: None,
    };
    let claim = TokenClaim {
        authority: statement.authority,
        revocations: [0; 16],
        affiliation: Affiliation::Unnamed,
        chain: chain.clone(),
    };
    vec![
        token.to_text().as_bytes().to_vec(),
        fixed_token::body(),
        statement.to_text().into(),
        [&statement.authority.0[..], &revocation].concat(),
        hello.seal_with_token(&identity, &claim),
        [&[4, 0, 0, 0, 0, 0, 0, 0, 0][..], &revocation].concat(),
        [&[5][..], &(chain.len() as u64).to_be_bytes(), &chain].concat(),
        chain,
    ]
}

/// The cut positions, then packets: ticks, small ones, large ones and an oversized one.
fn frames() -> Vec<Vec<u8>> {
    let large = Bytes::from(vec![7; 5000]);
    let streams = [
        vec![Bytes::new(); 3],
        vec![
            Bytes::from_static(b"\x83D\x02"),
            Bytes::new(),
            Bytes::from_static(b"packet"),
        ],
        vec![large.clone(), Bytes::from_static(b"x"), large],
    ];
    let mut seeds: Vec<Vec<u8>> = Vec::new();
    for packets in streams {
        let mut outbox = Outbox::default();
        for packet in packets {
            outbox.start(packet.len());
            outbox.copy(&packet);
        }
        let stream: Vec<u8> = std::iter::from_fn(|| outbox.pop()).flatten().collect();
        for cuts in [[0].as_slice(), &[4, 1, 3, 4, 200], &[3, 2, 2, 2]] {
            seeds.push([cuts, &stream].concat());
        }
    }
    seeds.push(vec![2, 1, 5, 0, 0, 0, 1, 9, 0xff, 0xff, 0xff, 0xff, 1, 2]);
    seeds
}

fn preambles() -> Vec<Vec<u8>> {
    let tagged = |tag: &[u8], rest: &[u8]| [&[tag.len() as u8], tag, rest].concat();
    vec![
        tagged(b"barrel_p2p:dist", b""),
        tagged(b"barrel_p2p:dist", &[0, 0, 0, 1, 9]),
        tagged(&[b'x'; 255], b"rest"),
        tagged(b"", b""),
        vec![5, b'c', b'u', b't'],
    ]
}

/// Each message about a circuit, a control message, and two datagrams of a circuit after their size.
fn circuits() -> Vec<Vec<u8>> {
    let end = [&[7; 8][..], &[0x20; 16], &[0x23, 0x8c]].concat();
    let datagram = [&[0, 5][..], &[7; 8], &[0x40; 10]].concat();
    vec![
        vec![1],
        b"\x02\x01\x03a@b".to_vec(),
        [&[3], &end[..], b"\x03a@b"].concat(),
        vec![4],
        [&[5], &end[..]].concat(),
        [&[3, 0, 0, 0, 0, 0, 0, 0x23, 0x8c][..], &[0x20; 16]].concat(),
        [&[20], &datagram[..], &datagram].concat(),
    ]
}

/// The leading byte is the size of the pieces, less one.
fn connections() -> Vec<Vec<u8>> {
    let frame = |length: u16| [&length.to_be_bytes()[..], &vec![0x40; length.into()]].concat();
    let frames = [frame(1), frame(1200), frame(16_384)].concat();
    vec![[&b"\x02barrel/1"[..], &frames].concat(), b"\xffGET /".to_vec()]
}

/// Each frame alone, and all frames twice with a pause and a lost link in between.
fn frame_sequences(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> = frames
        .iter()
        .map(|frame| Harness::encode_input(std::slice::from_ref(frame)))
        .collect();
    let all = Harness::encode_input(frames);
    seeds.push([&all[..], &[2, 0x20, 0, 3, 0, 1], &all].concat());
    seeds
}

/// Concatenates the records, each prefixed with the lengths of its key and its value.
fn encode_records(records: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (key, value) in records {
        bytes.push(key.len() as u8);
        bytes.extend((value.len() as u16).to_be_bytes());
        bytes.extend([&key[..], value].concat());
    }
    bytes
}
