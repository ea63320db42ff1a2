// SPDX-License-Identifier: Apache-2.0

//! A node that is fed arbitrary input.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;

use super::MAP;
use crate::event::{Contact, Output};
use crate::keys::{KeyTrust, Keys};
use crate::node::{Identity, Node};
use crate::record::Record;
use crate::topic::Topic;
use crate::wire::{self, Frame, Greeting, PublicKey, RecordClaims, Signature};
use crate::{Config, Link, LinkDown, NodeId, Now};

/// The most frames that one input may make the node send: a full queue, plus the chunks that are
/// built on demand.
const MAX_FRAMES: usize = 100_000;

/// The map that is opened from persisted records.
const RESTORED: Topic = Topic(Topic::RESERVED + 1);

/// The nodes of the harness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Me = 1,
    A,
    B,
    Outsider,
}

/// A node with two neighbours, some services and a map. Either neighbour can send it any frame.
///
/// A signature is valid if it is all zeroes, so that the fuzzer reaches the code behind the check.
#[derive(Clone)]
pub struct Harness {
    node: Node,
    now: Now,
    links: [Link; 2],
    next: u64,
}

/// Marks a closed link. It is reopened when time advances.
const NONE: Link = Link(0);

/// The initial state, built once.
static INITIAL: LazyLock<Harness> = LazyLock::new(Harness::prepare);

impl Harness {
    /// Returns a harness in its initial state.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        INITIAL.clone()
    }

    /// Encodes frames as input for [`Harness::feed`], alternating between the two neighbours.
    pub fn encode_input(frames: &[Vec<u8>]) -> Vec<u8> {
        let mut input = Vec::new();
        for (at, frame) in frames.iter().enumerate() {
            let len = u16::try_from(frame.len()).unwrap_or(u16::MAX);
            input.push((at % 2) as u8);
            input.extend_from_slice(&len.to_be_bytes());
            input.extend_from_slice(&frame[..usize::from(len)]);
        }
        input
    }

    /// Runs a sequence of operations, each an opcode byte and a 16-bit length. Opcode modulo 4:
    /// 0 and 1 send a frame from that neighbour, 2 advances time, 3 drops and reopens a link.
    ///
    /// # Panics
    /// If the node exceeds a limit or violates an invariant.
    pub fn feed(&mut self, mut input: &[u8]) {
        while let Some(([op, high, low], rest)) = input.split_first_chunk() {
            let len = usize::from(u16::from_be_bytes([*high, *low]));
            let (frame, rest) = rest.split_at(len.min(rest.len()));
            input = if op & 3 < 2 {
                rest
            } else {
                input.get(3..).unwrap_or_default()
            };
            match op & 3 {
                side @ 0..2 => {
                    let link = self.links[usize::from(side)];
                    self.node
                        .handle_message(self.now, link, Bytes::copy_from_slice(frame));
                }
                2 => {
                    self.advance(Duration::from_millis(len as u64));
                    for side in (0..2)
                        .filter(|side| self.links[*side] == NONE)
                        .collect::<Vec<_>>()
                    {
                        self.connect(side);
                        self.run_outputs();
                    }
                }
                _ => {
                    let side = len % 2;
                    let reason = if len & 2 == 0 {
                        LinkDown::Failed
                    } else {
                        LinkDown::Closed
                    };
                    self.node
                        .handle_link_down(self.now, self.links[side], reason);
                    self.connect(side);
                }
            }
            self.run_outputs();
        }
        self.check();
    }

    /// Opens another map from persisted records. The node may refuse inconsistent records.
    ///
    /// # Panics
    /// If the node violates an invariant.
    pub fn restore(&mut self, persisted: Vec<(Vec<u8>, Vec<u8>)>) {
        let persisted = persisted
            .into_iter()
            .map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
        let config = barrel_ormap::map::Config {
            persist: true,
            ..Default::default()
        };
        if self
            .node
            .open_map(self.now, RESTORED, config, persisted)
            .is_ok()
        {
            self.run_outputs();
            self.advance(Duration::from_secs(5));
            self.run_outputs();
        }
        self.check();
    }

    /// The node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    fn prepare() -> Self {
        let now = Now {
            mono: Duration::ZERO,
            wall_ms: 1_700_000_000_000,
            micros: 0,
        };
        let identity = Identity {
            key: Peer::Me.key(),
            name: Peer::Me.name().into(),
            addresses: vec![Bytes::from_static(b"host:1")],
            incarnation: 1,
        };
        let node = Node::new(
            Config::default(),
            identity,
            Arc::new(ZeroKeys),
            1,
            now,
            None,
        );
        let mut harness = Self {
            node,
            now,
            links: [NONE; 2],
            next: 1,
        };
        harness.connect(0);
        harness.connect(1);
        for side in 0..2 {
            let join = Frame::Overlay {
                msg: barrel_hyparview::Message::Join,
                records: Vec::new(),
            };
            harness
                .node
                .handle_message(now, harness.links[side], wire::encode(&join));
        }
        for service in 0..8 {
            let written =
                harness
                    .node
                    .register(now, format!("service {service}").as_bytes(), &[7; 100]);
            debug_assert!(written.is_ok());
        }
        let _ = harness.node.unregister(now, b"service 3");
        let opened = harness
            .node
            .open_map(now, MAP, barrel_ormap::map::Config::default(), []);
        debug_assert!(opened.is_ok());
        harness.run_outputs();
        harness.advance(Duration::from_secs(3));
        let put = harness
            .node
            .map_put(harness.now, MAP, b"key", b"other value");
        debug_assert!(put.is_ok());
        harness.run_outputs();
        harness
    }

    fn connect(&mut self, side: usize) {
        let peer = [Peer::A, Peer::B][side];
        self.links[side] = Link(self.next);
        self.next += 1;
        self.node
            .handle_link_up(self.now, peer.id(), self.links[side], None);
        let record = record_of(peer).bytes().clone();
        let greeting = Frame::Greeting(Greeting {
            versions: wire::VERSIONS,
            record,
        });
        self.node
            .handle_message(self.now, self.links[side], wire::encode(&greeting));
    }

    fn advance(&mut self, time: Duration) {
        self.now.mono += time;
        self.now.wall_ms += u64::try_from(time.as_millis()).unwrap_or(0);
        self.node.handle_timeout(self.now);
    }

    /// Executes the node's outputs. Only the two neighbours can be dialled.
    fn run_outputs(&mut self) {
        let mut sent = 0;
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Dial {
                    contact: Contact::Peer(peer),
                    ..
                } => {
                    match [Peer::A, Peer::B]
                        .iter()
                        .position(|known| known.id() == peer)
                    {
                        Some(side) => self.connect(side),
                        None => self.node.handle_dial_failed(self.now, Contact::Peer(peer)),
                    }
                }
                Output::Dial { contact, .. } => self.node.handle_dial_failed(self.now, contact),
                Output::Ready(link) => {
                    while let Some(frame) = self.node.poll_send(link) {
                        assert!(frame.len() <= wire::MAX_FRAME);
                        sent += 1;
                        assert!(sent <= MAX_FRAMES, "the node does not stop sending");
                    }
                }
                Output::Close { link, .. } => {
                    if let Some(side) = self.links.iter().position(|known| *known == link) {
                        self.links[side] = NONE;
                    }
                }
                Output::Persist { token, .. } => self.node.handle_persisted(token),
                Output::Event(_) => {}
            }
        }
    }

    fn check(&self) {
        let (usage, limit) = (self.node.usage(), self.node.max_usage(2));
        assert_eq!(usage.exceeds(&limit), None, "{usage:?}");
        assert_eq!(self.node.overlay().check(), Ok(()));
        assert_eq!(self.node.tree().check(), Ok(()));
        self.node.members().check();
        self.node.stores().registry.check();
        if let Some(directory) = &self.node.stores().directory {
            directory.check();
        }
        for map in self.node.stores().maps.values() {
            map.check();
        }
        assert_eq!(self.node.stores().cache.check(), Ok(()));
    }
}

impl Peer {
    fn key(self) -> PublicKey {
        let mut key = [self as u8; 32];
        // Spread the ids over different buckets.
        key[0] = (self as u8).wrapping_mul(37);
        key
    }

    pub(super) fn id(self) -> NodeId {
        ZeroKeys.id(&self.key())
    }

    fn name(self) -> &'static str {
        ["me@host", "a@host", "b@host", "stranger@host"][self as usize - 1]
    }
}

pub(super) fn record_of(peer: Peer) -> Record {
    let claims = RecordClaims {
        key: peer.key(),
        name: peer.name().into(),
        addresses: vec![Bytes::from_static(b"10.1.2.3:4369")],
        incarnation: 1,
        seq: 1,
        ttl: Duration::from_secs(3600),
        versions: wire::VERSIONS,
        vouchers: Bytes::new(),
    };
    Record::sign(claims, &ZeroKeys)
}

/// Signs with zeroes.
struct ZeroKeys;

impl Keys for ZeroKeys {
    fn sign(&self, _bytes: &[u8]) -> Signature {
        [0; 64]
    }

    fn verify(&self, _key: &PublicKey, _bytes: &[u8], signature: &Signature) -> bool {
        *signature == [0; 64]
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        let mut id = [0; 16];
        id.copy_from_slice(&key[..16]);
        NodeId(id)
    }

    fn key_trust(&self, name: &str, _key: &PublicKey) -> KeyTrust {
        match name.as_bytes().first() {
            Some(b'?') => KeyTrust::Refused,
            Some(b'!') => KeyTrust::Placed,
            _ => KeyTrust::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples;
    use super::*;

    #[test]
    fn the_node_starts_with_two_neighbours_services_and_a_map() {
        let harness = Harness::new();
        assert_eq!(harness.node.overlay().active().count(), 2);
        assert_eq!(harness.node.registry().entries(Peer::Me.id()).count(), 8);
        assert!(
            harness
                .node
                .map(MAP)
                .is_some_and(|map| map.get(b"key").is_some())
        );
    }

    #[test]
    fn all_samples_round_trip() {
        let samples = samples();
        for frame in &samples.frames {
            assert_eq!(super::super::frame(frame).as_ref(), Some(frame));
        }
        let all = |decode: fn(&[u8]) -> Option<Vec<u8>>, samples: &[Vec<u8>]| {
            samples
                .iter()
                .all(|sample| decode(sample).as_ref() == Some(sample))
        };
        assert!(all(super::super::record, &samples.records));
        assert!(all(super::super::log_piece, &samples.log_pieces));
        assert!(all(super::super::map_piece, &samples.map_pieces));
        assert!(all(super::super::claim, &samples.claims));
        for (key, value) in samples.persisted {
            assert_eq!(super::super::persisted(&key, &value), Some((key, value)));
        }
    }

    #[test]
    fn the_node_survives_all_samples_alone_and_together() {
        let frames = samples().frames;
        for frame in &frames {
            Harness::new().feed(&Harness::encode_input(std::slice::from_ref(frame)));
        }
        let mut together = Harness::encode_input(&frames);
        together.extend([2, 0x20, 0]);
        together.extend(Harness::encode_input(&frames));
        Harness::new().feed(&together);
    }
}
