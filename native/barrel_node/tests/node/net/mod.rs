// SPDX-License-Identifier: Apache-2.0

//! An in-memory network of a few nodes. Frames arrive in order, by default without delay. Time
//! advances only in [`Net::run`].

#![allow(dead_code, unreachable_pub)]

pub mod attack;
pub mod frames;
pub mod replicas;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use barrel_node::{
    CloseReason, Config, Contact, Event, Identity, KeyTrust, Keys, Link, LinkDown, Node, NodeId,
    Now, Output, PublicKey, RecordClaims, Saved, Signature, Table, Write,
};
use bytes::Bytes;

/// Signs with the public key, which is enough because only the tests forge signatures.
pub struct ToyKeys(pub PublicKey);

impl Keys for ToyKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        toy_signature(&self.0, bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        toy_signature(key, bytes) == *signature
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        id_of(key)
    }

    /// The vouchers are the keys themselves.
    fn apply_vouchers(&self, claims: &RecordClaims) -> Vec<NodeId> {
        let (keys, _) = claims.vouchers.as_chunks();
        keys.iter().map(id_of).collect()
    }

    fn key_trust(&self, name: &str, _key: &PublicKey) -> KeyTrust {
        if name.starts_with("untrusted") {
            KeyTrust::Refused
        } else if name.starts_with("known") {
            KeyTrust::Placed
        } else {
            KeyTrust::Unknown
        }
    }
}

pub fn toy_signature(key: &PublicKey, bytes: &[u8]) -> Signature {
    let mut out = [0; 64];
    let mut state = 0xcbf2_9ce4_8422_2325_u64;
    for byte in key.iter().chain(bytes) {
        state = (state ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    for chunk in out.chunks_mut(8) {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        chunk.copy_from_slice(&state.to_be_bytes());
    }
    out
}

pub fn id_of(key: &PublicKey) -> NodeId {
    let mut id = [0; 16];
    id.copy_from_slice(&key[..16]);
    NodeId(id)
}

pub fn key_of(number: u8) -> PublicKey {
    let mut key = [number; 32];
    // Spread the ids over the buckets of a digest.
    key[0] = number.wrapping_mul(37);
    key
}

/// The nodes, the links between them, and their events.
#[derive(Clone)]
pub struct Net {
    pub nodes: BTreeMap<NodeId, Node>,
    pub events: BTreeMap<NodeId, Vec<Event>>,
    /// Maps each end of a link (a node and its link number) to the other end.
    ends: BTreeMap<(NodeId, Link), (NodeId, Link)>,
    pub cut: BTreeSet<NodeId>,
    next_link: u64,
    pub now: Now,
    ready: VecDeque<(NodeId, Link)>,
    /// Peers without a node, whose frames the test writes. See [`Net::add_fake_peer`].
    pub fake_peers: BTreeSet<NodeId>,
    /// Peers that do not read. See [`Net::resume_reading`].
    pub not_reading: BTreeSet<NodeId>,
    /// Closed links: the closing node, its peer and the reason.
    pub closed: Vec<(NodeId, NodeId, CloseReason)>,
    /// The persisted state of each node.
    pub disks: BTreeMap<NodeId, BTreeMap<(Table, Bytes), Bytes>>,
    /// All frames that were sent, with sender and receiver.
    pub frames: Vec<(NodeId, NodeId, Bytes)>,
    /// The one-way delay. With zero, frames arrive before time advances.
    pub delay: Duration,
    /// The most frames in flight in one direction of a link. It needs a delay.
    pub window: usize,
    /// The state that a node gets at its next start.
    pub saved: BTreeMap<NodeId, Saved>,
    /// Selects frames that are dropped.
    pub drops: fn(&[u8]) -> bool,
    /// Nodes that receive no frames of the tree.
    pub missing_broadcasts: BTreeSet<NodeId>,
    /// Nodes that the transport refuses for their release, if they are dialled by their record.
    pub older_transports: BTreeSet<NodeId>,
    /// Frames in flight, ordered by arrival time.
    in_flight: VecDeque<(Duration, NodeId, Link, Bytes)>,
}

impl Default for Net {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            events: BTreeMap::new(),
            ends: BTreeMap::new(),
            cut: BTreeSet::new(),
            next_link: 1,
            now: Now {
                mono: Duration::ZERO,
                wall_ms: 1_700_000_000_000,
                micros: 0,
            },
            ready: VecDeque::new(),
            fake_peers: BTreeSet::new(),
            not_reading: BTreeSet::new(),
            closed: Vec::new(),
            disks: BTreeMap::new(),
            frames: Vec::new(),
            delay: Duration::ZERO,
            window: usize::MAX,
            saved: BTreeMap::new(),
            drops: |_| false,
            missing_broadcasts: BTreeSet::new(),
            older_transports: BTreeSet::new(),
            in_flight: VecDeque::new(),
        }
    }
}

impl Net {
    pub fn start(&mut self, number: u8, config: Config) -> NodeId {
        self.start_as(number, &format!("n{number}@host"), 1, config)
    }

    pub fn start_as(&mut self, number: u8, name: &str, incarnation: u64, config: Config) -> NodeId {
        self.start_with(
            number,
            name,
            incarnation,
            config,
            Arc::new(ToyKeys(key_of(number))),
        )
    }

    pub fn start_with(
        &mut self,
        number: u8,
        name: &str,
        incarnation: u64,
        config: Config,
        keys: Arc<dyn Keys>,
    ) -> NodeId {
        let key = key_of(number);
        let identity = Identity {
            key,
            name: name.into(),
            addresses: vec![Bytes::from(format!("host:{number}"))],
            incarnation,
        };
        let seed = u64::from(number) * 1000 + incarnation;
        let saved = self.saved.remove(&id_of(&key));
        let node = Node::new(config, identity, keys, seed, self.now, saved);
        let id = node.id();
        self.nodes.insert(id, node);
        self.events.entry(id).or_default();
        self.settle();
        id
    }

    /// Starts `count` nodes that join through the first.
    pub fn cluster(&mut self, count: u8, config: &Config) -> Vec<NodeId> {
        let ids: Vec<NodeId> = (1..=count)
            .map(|number| self.start(number, config.clone()))
            .collect();
        for id in &ids[1..] {
            self.join(*id, ids[0]);
        }
        ids
    }

    /// Joins a contact by its address.
    pub fn join(&mut self, node_id: NodeId, contact: NodeId) {
        let now = self.now;
        self.act(node_id, |node| {
            node.join(now, Contact::Seed(Bytes::copy_from_slice(&contact.0)))
        });
    }

    /// Joins a contact by its name.
    pub fn join_by_name(&mut self, node_id: NodeId, name: &Bytes) {
        let now = self.now;
        self.act(node_id, |node| node.join(now, Contact::Seed(name.clone())));
    }

    /// Registers a service and commits.
    pub fn register(&mut self, node_id: NodeId, key: &str, value: &str) {
        let now = self.now;
        self.act(node_id, |node| {
            node.register(now, key.as_bytes(), value.as_bytes())
                .expect("room for a service");
            node.commit(now);
        });
    }

    /// Calls a node, then delivers all resulting frames.
    pub fn act<T>(&mut self, node_id: NodeId, what: impl FnOnce(&mut Node) -> T) -> T {
        let result = what(self.nodes.get_mut(&node_id).expect("a node of this net"));
        self.settle();
        result
    }

    /// Advances time from deadline to deadline, in steps of at least a millisecond.
    pub fn run(&mut self, time: Duration) {
        let end = self.now.mono + time;
        while self.now.mono < end {
            let due = self.nodes.values().filter_map(Node::poll_timeout);
            let arrives = self.in_flight.front().map(|(at, ..)| *at);
            let step = due
                .chain(arrives)
                .min()
                .unwrap_or(end)
                .max(self.now.mono + Duration::from_millis(1))
                .min(end);
            self.now.wall_ms += (step - self.now.mono).as_millis() as u64;
            self.now.mono = step;
            let now = self.now;
            self.deliver_due();
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for id in ids {
                if self.nodes[&id]
                    .poll_timeout()
                    .is_some_and(|at| at <= now.mono)
                {
                    self.act(id, |node| node.handle_timeout(now));
                }
            }
        }
    }

    /// Stops a node without a leave. Its peers see their links fail.
    pub fn kill(&mut self, node_id: NodeId) {
        self.nodes.remove(&node_id);
        self.fail_links(|a, b| a == node_id || b == node_id);
    }

    /// Cuts `some` off from the other nodes, in both directions.
    pub fn partition(&mut self, some: &[NodeId]) {
        self.cut = some.iter().copied().collect();
        let cut = self.cut.clone();
        self.fail_links(|a, b| cut.contains(&a) != cut.contains(&b));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    pub fn fail_links(&mut self, which: impl Fn(NodeId, NodeId) -> bool) {
        let gone: Vec<(NodeId, Link)> = self
            .ends
            .iter()
            .filter(|((node, _), (peer, _))| which(*node, *peer))
            .map(|(end, _)| *end)
            .collect();
        let now = self.now;
        for (node, link) in gone {
            self.ends.remove(&(node, link));
            if let Some(node) = self.nodes.get_mut(&node) {
                node.handle_link_down(now, link, LinkDown::Failed);
            }
        }
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            let mut quiet = true;
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for id in ids {
                while let Some(output) = self.nodes.get_mut(&id).and_then(Node::poll_output) {
                    quiet = false;
                    self.on_output(id, output);
                }
            }
            while let Some((from, link)) = self.ready.pop_front() {
                quiet = false;
                self.transmit(from, link);
            }
            if quiet {
                return;
            }
        }
    }

    /// Delivers the frames that are due, unless their link is down.
    fn deliver_due(&mut self) {
        let now = self.now;
        while self
            .in_flight
            .front()
            .is_some_and(|(at, ..)| *at <= now.mono)
        {
            let Some((_, to, link, frame)) = self.in_flight.pop_front() else {
                return;
            };
            if let Some(sender) = self.ends.get(&(to, link))
                && self.nodes.contains_key(&to)
            {
                if self.window < usize::MAX {
                    self.ready.push_back(*sender);
                }
                self.act(to, |node| node.handle_message(now, link, frame));
            }
        }
    }

    fn transmit(&mut self, from: NodeId, link: Link) {
        let now = self.now;
        if self
            .ends
            .get(&(from, link))
            .is_some_and(|(to, _)| self.not_reading.contains(to))
        {
            return;
        }
        while self.has_window(from, link)
            && let Some(frame) = self
                .nodes
                .get_mut(&from)
                .and_then(|node| node.poll_send(link))
        {
            let Some((to, theirs)) = self.ends.get(&(from, link)).copied() else {
                continue;
            };
            let is_missed = self.missing_broadcasts.contains(&to) && (32..=35).contains(&frame[0]);
            if is_missed || (self.drops)(&frame) {
                continue;
            }
            self.frames.push((from, to, frame.clone()));
            if !self.delay.is_zero() {
                let at = now.mono + self.delay;
                self.in_flight.push_back((at, to, theirs, frame));
            } else if let Some(node) = self.nodes.get_mut(&to) {
                node.handle_message(now, theirs, frame);
            }
        }
    }

    fn has_window(&self, from: NodeId, link: Link) -> bool {
        let end = self.ends.get(&(from, link));
        let in_flight = self.in_flight.iter();
        let in_flight = in_flight.filter(|(_, to, theirs, _)| end == Some(&(*to, *theirs)));
        self.window == usize::MAX || in_flight.count() < self.window
    }

    fn on_output(&mut self, id: NodeId, output: Output) {
        match output {
            Output::Dial { contact, record } => {
                self.dial(id, contact, record.map(|record| record.id()))
            }
            Output::Ready(link) => self.ready.push_back((id, link)),
            Output::Close { link, reason } => {
                self.transmit(id, link);
                if let Some((peer, theirs)) = self.ends.remove(&(id, link)) {
                    self.closed.push((id, peer, reason));
                    self.ends.remove(&(peer, theirs));
                    let now = self.now;
                    if let Some(node) = self.nodes.get_mut(&peer) {
                        node.handle_link_down(now, theirs, LinkDown::Closed);
                    }
                }
            }
            Output::Persist { token, batch } => {
                self.write_disk(id, batch);
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.handle_persisted(token);
                }
            }
            Output::Event(event) => self.events.entry(id).or_default().push(event),
        }
    }

    pub fn write_disk(&mut self, id: NodeId, batch: Vec<Write>) {
        let disk = self.disks.entry(id).or_default();
        for write in batch {
            match write.value {
                Some(value) => disk.insert((write.table, write.key), value),
                None => disk.remove(&(write.table, write.key)),
            };
        }
    }

    pub fn dial(&mut self, from: NodeId, contact: Contact, by_record: Option<NodeId>) {
        assert_ne!(contact, Contact::Peer(from), "no node dials itself");
        let to = match &contact {
            Contact::Peer(peer) => {
                assert_eq!(
                    by_record,
                    Some(*peer),
                    "a dial comes with the record of its peer"
                );
                *peer
            }
            Contact::Seed(address) => self.find_seed(address),
        };
        let now = self.now;
        let apart = self.cut.contains(&from) != self.cut.contains(&to);
        if apart || !self.exists(to) || from == to {
            let node = self.nodes.get_mut(&from).expect("the dialling node");
            node.handle_dial_failed(now, contact);
            return;
        }
        if self.older_transports.contains(&to) && contact == Contact::Peer(to) {
            let node = self.nodes.get_mut(&from).expect("the dialling node");
            node.handle_older_transport(now, to);
            return;
        }
        let known = self
            .ends
            .iter()
            .find(|((a, _), (b, _))| *a == from && *b == to)
            .map(|((_, link), _)| *link);
        if let Some(link) = known {
            let node = self.nodes.get_mut(&from).expect("the dialling node");
            node.handle_link_up(now, to, link, Some(contact));
            return;
        }
        let (ours, theirs) = (Link(self.next_link), Link(self.next_link + 1));
        self.next_link += 2;
        self.ends.insert((from, ours), (to, theirs));
        self.ends.insert((to, theirs), (from, ours));
        if let Some(node) = self.nodes.get_mut(&to) {
            node.handle_link_up(now, from, theirs, None);
        }
        self.nodes
            .get_mut(&from)
            .expect("the dialling node")
            .handle_link_up(now, to, ours, Some(contact));
    }

    /// The node with this id, or the newest node with this name.
    fn find_seed(&self, address: &Bytes) -> NodeId {
        if let Ok(key) = <[u8; 16]>::try_from(&address[..]) {
            return NodeId(key);
        }
        let claims = |node: &Node| node.record().claims().clone();
        let named = self
            .nodes
            .values()
            .filter(|node| claims(node).name.as_bytes() == &address[..]);
        let latest = named.max_by_key(|node| claims(node).incarnation);
        latest.map_or(NodeId([0; 16]), Node::id)
    }

    fn exists(&self, node_id: NodeId) -> bool {
        self.nodes.contains_key(&node_id) || self.fake_peers.contains(&node_id)
    }

    /// Adds a peer that can be dialled and sends only what the test passes to [`Net::inject`].
    pub fn add_fake_peer(&mut self, number: u8) -> NodeId {
        let id = id_of(&key_of(number));
        self.fake_peers.insert(id);
        id
    }

    /// Opens a link from a fake peer to a node, replacing any existing link.
    pub fn link(&mut self, fake_peer: NodeId, node: NodeId) {
        self.ends.retain(|(from, _), (to, _)| {
            let ends = [*from, *to];
            !(ends.contains(&fake_peer) && ends.contains(&node))
        });
        let (ours, theirs) = (Link(self.next_link), Link(self.next_link + 1));
        self.next_link += 2;
        self.ends.insert((fake_peer, ours), (node, theirs));
        self.ends.insert((node, theirs), (fake_peer, ours));
        let now = self.now;
        self.act(node, |node| {
            node.handle_link_up(now, fake_peer, theirs, None)
        });
    }

    /// Sends a frame from a fake peer to a node. Returns `false` if there is no link.
    pub fn inject(&mut self, fake_peer: NodeId, node: NodeId, frame: impl Into<Bytes>) -> bool {
        let (now, frame) = (self.now, frame.into());
        match self.link_between(node, fake_peer) {
            Some(link) => {
                self.act(node, |node| node.handle_message(now, link, frame));
                true
            }
            None => false,
        }
    }

    /// Removes a node from `not_reading` and delivers the queued frames.
    pub fn resume_reading(&mut self, node_id: NodeId) {
        self.not_reading.remove(&node_id);
        let to_it = self.ends.iter().filter(|(_, (to, _))| *to == node_id);
        self.ready.extend(to_it.map(|(end, _)| *end));
        self.settle();
    }

    /// The number of links of a node.
    pub fn links_of(&self, node_id: NodeId) -> usize {
        self.ends
            .keys()
            .filter(|(node, _)| *node == node_id)
            .count()
    }

    /// The frames that one node has sent to another.
    pub fn frames_between(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = &Bytes> {
        self.frames
            .iter()
            .filter(move |(a, b, _)| (*a, *b) == (from, to))
            .map(|(.., frame)| frame)
    }

    /// The number of a node's events that match.
    pub fn count(&self, node_id: NodeId, what: impl Fn(&Event) -> bool) -> usize {
        self.events[&node_id]
            .iter()
            .filter(|event| what(event))
            .count()
    }

    /// The number that `a` has for its link to `b`.
    pub fn link_between(&self, a: NodeId, b: NodeId) -> Option<Link> {
        self.ends
            .iter()
            .find(|((x, _), (y, _))| *x == a && *y == b)
            .map(|((_, link), _)| *link)
    }
}
