// SPDX-License-Identifier: Apache-2.0

//! Frames built by hand from the format's description. The crate's encoder cannot produce invalid
//! frames.

use barrel_node::{NodeId, PublicKey};

use super::{id_of, toy_signature};

pub const DIRECTORY: u64 = 0;
pub const CLAIMS: u64 = 1;
pub const REGISTRY: u64 = 2;
pub const BROADCAST: u64 = 3;

/// Statuses of a claim.
pub const SUSPECT: u8 = 1;
pub const UNREACHABLE: u8 = 2;
pub const LEFT: u8 = 3;

/// A builder for the bytes of a frame.
#[derive(Clone, Default)]
pub struct Builder(pub Vec<u8>);

impl Builder {
    pub fn kind(kind: u8) -> Self {
        Self(vec![kind])
    }

    pub fn u8(mut self, n: u8) -> Self {
        self.0.push(n);
        self
    }

    pub fn u16(self, n: u16) -> Self {
        self.raw(&n.to_be_bytes())
    }

    pub fn u64(self, n: u64) -> Self {
        self.raw(&n.to_be_bytes())
    }

    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn id(self, id: NodeId) -> Self {
        self.raw(&id.0)
    }

    pub fn n(mut self, mut n: u64) -> Self {
        while n >= 0x80 {
            self.0.push(n as u8 | 0x80);
            n >>= 7;
        }
        self.u8(n as u8)
    }

    pub fn blob(self, bytes: &[u8]) -> Self {
        self.n(bytes.len() as u64).raw(bytes)
    }

    pub fn each<T>(self, items: &[T], item: impl Fn(Self, &T) -> Self) -> Self {
        items.iter().fold(self.n(items.len() as u64), item)
    }

    pub fn done(self) -> Vec<u8> {
        self.0
    }
}

/// A record, possibly signed with the wrong key.
#[derive(Clone)]
pub struct Record {
    pub key: PublicKey,
    pub signed_by: PublicKey,
    pub name: String,
    pub incarnation: u64,
    pub seq: u64,
    pub versions: (u16, u16),
}

impl Record {
    pub fn of(key: PublicKey, name: &str) -> Self {
        Self {
            key,
            signed_by: key,
            name: name.to_owned(),
            incarnation: 1,
            seq: 1,
            versions: (1, 4),
        }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let body = Builder::default()
            .raw(&self.key)
            .n(self.incarnation)
            .n(self.seq)
            .n(3600);
        let body = body
            .u16(self.versions.0)
            .u16(self.versions.1)
            .blob(self.name.as_bytes())
            .n(1)
            .blob(b"10.9.8.7:6543")
            .done();
        let signed = [b"barrel_p2p node record 1\0", &body[..]].concat();
        [&body[..], &toy_signature(&self.signed_by, &signed)].concat()
    }

    pub fn id(&self) -> NodeId {
        id_of(&self.key)
    }
}

pub fn greeting(record: &[u8]) -> Vec<u8> {
    Builder::kind(1)
        .raw(b"bp2p")
        .u16(1)
        .u16(4)
        .u64(0)
        .blob(record)
        .done()
}

pub fn join(records: &[Vec<u8>]) -> Vec<u8> {
    Builder::kind(16)
        .each(records, |out, record| out.blob(record))
        .done()
}

pub fn neighbor_high() -> Vec<u8> {
    Builder::kind(18).u8(1).u8(0).n(0).done()
}

pub fn shuffle(origin: NodeId, ttl: u8, peers: &[NodeId], records: &[Vec<u8>]) -> Vec<u8> {
    let out = Builder::kind(21)
        .id(origin)
        .u8(ttl)
        .each(peers, |out, id| out.id(*id))
        .u8(0);
    out.each(records, |out, record| out.blob(record)).done()
}

/// The id of a broadcast.
#[derive(Clone, Copy)]
pub struct BroadcastId {
    pub topic: u64,
    pub origin: NodeId,
    pub incarnation: u64,
    pub seq: u64,
    pub span: u64,
}

impl BroadcastId {
    fn append_to(self, out: Builder) -> Builder {
        out.n(self.topic)
            .id(self.origin)
            .n(self.incarnation)
            .n(self.seq)
            .n(self.span)
    }
}

pub fn gossip(id: BroadcastId, body: &[u8]) -> Vec<u8> {
    id.append_to(Builder::kind(32)).n(0).raw(body).done()
}

pub fn ihave(ids: &[BroadcastId]) -> Vec<u8> {
    Builder::kind(33)
        .each(ids, |out, id| id.append_to(out).n(1))
        .done()
}

pub fn graft(id: BroadcastId) -> Vec<u8> {
    id.append_to(Builder::kind(34).u8(1)).n(1).done()
}

/// A graft without an id, which makes the link eager.
pub fn graft_link() -> Vec<u8> {
    Builder::kind(34).u8(0).n(0).done()
}

/// A liveness claim.
#[derive(Clone, Copy)]
pub struct Claim {
    pub member: NodeId,
    pub incarnation: u64,
    pub refutation_seq: u64,
    pub status: u8,
}

impl Claim {
    fn append_to(self, out: Builder) -> Builder {
        out.id(self.member)
            .n(self.incarnation)
            .n(self.refutation_seq)
            .u8(self.status)
    }

    /// Encodes the claim as a broadcast.
    pub fn gossip(self) -> Vec<u8> {
        let seq = self.refutation_seq << 2 | u64::from(self.status);
        let (origin, incarnation) = (self.member, self.incarnation);
        let id = BroadcastId {
            topic: CLAIMS,
            origin,
            incarnation,
            seq,
            span: 0,
        };
        gossip(id, &self.append_to(Builder::default()).done())
    }
}

pub fn claims(claims: &[Claim]) -> Vec<u8> {
    Builder::kind(71)
        .n(CLAIMS)
        .u8(1)
        .each(claims, |out, claim| claim.append_to(out))
        .done()
}

/// A delta of a log.
#[derive(Clone)]
pub struct Delta {
    pub origin: NodeId,
    pub inc: u64,
    pub from: u64,
    pub to: u64,
    /// Sequence number, timestamp, key and value.
    pub adds: Vec<(u64, u64, Vec<u8>, Vec<u8>)>,
    pub removes: Vec<(u64, u64)>,
    /// If set, replaces `removes` with an empty live set that covers the operations up to this one.
    pub nothing_until: Option<u64>,
}

impl Delta {
    pub fn of(origin: NodeId, inc: u64, from: u64, to: u64) -> Self {
        Self {
            origin,
            inc,
            from,
            to,
            adds: Vec::new(),
            removes: Vec::new(),
            nothing_until: None,
        }
    }

    pub fn add(mut self, seq: u64, hlc: u64, key: &[u8], value: &[u8]) -> Self {
        self.adds.push((seq, hlc, key.to_vec(), value.to_vec()));
        self
    }

    pub fn body(&self) -> Vec<u8> {
        let out = Builder::default()
            .id(self.origin)
            .n(self.inc)
            .n(self.from)
            .n(self.to - self.from)
            .n(self.to.max(self.nothing_until.unwrap_or(0)));
        let mut before = 0;
        let mut out = out.n(self.adds.len() as u64);
        for (seq, hlc, key, value) in &self.adds {
            out = out.n(seq - before).u64(*hlc).u8(0).blob(key).blob(value);
            before = *seq;
        }
        match self.nothing_until {
            None => out
                .u8(0)
                .each(&self.removes, |out, (by, seq)| out.n(*by).n(*seq)),
            Some(until) => out.u8(1).n(0).n(until).n(until).u8(0).n(0),
        }
        .done()
    }

    pub fn gossip(&self, topic: u64) -> Vec<u8> {
        let (origin, incarnation) = (self.origin, self.inc);
        let id = BroadcastId {
            topic,
            origin,
            incarnation,
            seq: self.to,
            span: self.to - self.from,
        };
        gossip(id, &self.body())
    }

    pub fn chunk(&self, topic: u64) -> Vec<u8> {
        Builder::kind(69).n(topic).raw(&self.body()).done()
    }
}

/// A registry broadcast whose only entry names another writer.
pub fn entry_of_another_writer(origin: NodeId, writer: NodeId, hlc: u64) -> Vec<u8> {
    let body = Builder::default().id(origin).n(1).n(0).n(1).n(1).n(1);
    let body = body
        .n(1)
        .u64(hlc)
        .u8(1)
        .id(writer)
        .blob(b"k")
        .blob(b"v")
        .u8(0)
        .n(0)
        .done();
    gossip(
        BroadcastId {
            topic: REGISTRY,
            origin,
            incarnation: 1,
            seq: 1,
            span: 1,
        },
        &body,
    )
}

pub fn root(topic: u64) -> Vec<u8> {
    Builder::kind(64).n(topic).raw(&[0xa5; 16]).done()
}

/// Summaries of `logs`, each with incarnation `inc` and `base` operations.
pub fn summaries(topic: u64, logs: &[NodeId], inc: u64, base: u64, ask: &[u8]) -> Vec<u8> {
    let out = Builder::kind(67).n(topic).u8(0).u8(1).blob(ask);
    out.each(logs, |out, log| {
        out.id(*log).n(inc).n(base).u64(7).raw(&[3; 16]).u8(1)
    })
    .done()
}

/// Wants for `logs` from their start, each listing `ranges` ranges as present.
pub fn wants(topic: u64, logs: &[NodeId], ranges: u64) -> Vec<u8> {
    let have: Vec<u64> = (0..ranges).map(|at| 2 + 2 * at).collect();
    let out = Builder::kind(68).n(topic);
    out.each(logs, |out, log| {
        out.id(*log)
            .n(1)
            .n(0)
            .each(&have, |out, at| out.n(*at).n(*at))
            .n(0)
            .n(0)
            .u8(0)
    })
    .done()
}
