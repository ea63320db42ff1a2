//! The complete gossip node as a [`Machine`].
//!
//! Keys and addresses are derived from the node number, and [`SimKeys`] signs with a cheap hash.
//! Everything else is the production code.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use barrel_node::{
    self as node, Contact, Identity, KeyTrust, Keys, Node, NodeId, PublicKey, Signature,
};
use bytes::Bytes;

use crate::kernel::{KINDS, Link, LinkDown, LogHash, Machine, NodeNo, Now, Output, mix, unmix};
use crate::subject::{Delivered, Profile, Subject, TreeCounts};

/// A whole node.
#[derive(Clone, Debug)]
pub struct SimNode {
    node: Node,
}

/// The parameters of a node's start.
#[derive(Clone, Debug)]
pub struct StartParams {
    /// The node number.
    pub node: NodeNo,
    /// Its settings.
    pub config: node::Config,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Larger at each start.
    pub incarnation: u64,
    /// The state from its previous incarnation.
    pub saved: Option<node::Saved>,
}

impl StartParams {
    /// A node with default settings and no saved state.
    #[must_use]
    pub fn shipped(node: NodeNo, seed: u64, now: Now) -> Self {
        Self {
            node,
            config: config(Profile::Shipped),
            seed,
            incarnation: now.wall_ms,
            saved: None,
        }
    }
}

impl SimNode {
    /// Starts a node.
    #[must_use]
    pub fn start(params: StartParams, now: Now) -> Self {
        let keys = Arc::new(SimKeys::new(params.node));
        Self::start_with(params, keys, now)
    }

    /// Starts a node with the given keys.
    #[must_use]
    pub fn start_with(params: StartParams, keys: Arc<dyn Keys>, now: Now) -> Self {
        let identity = Identity {
            key: key(params.node),
            name: name(params.node).into(),
            addresses: vec![address(params.node)],
            incarnation: params.incarnation,
        };
        let seed = mix(params.seed) ^ mix(u64::from(params.node) + params.incarnation);
        Self {
            node: Node::new(
                params.config,
                identity,
                keys,
                seed,
                node_now(now),
                params.saved,
            ),
        }
    }

    /// The gossip node.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The gossip node, mutably.
    pub fn node_mut(&mut self) -> &mut Node {
        &mut self.node
    }
}

/// Converts the kernel's clocks to the node's type.
#[must_use]
pub fn node_now(now: Now) -> node::Now {
    node::Now {
        mono: now.mono,
        wall_ms: now.wall_ms,
        micros: 0,
    }
}

fn name(node: NodeNo) -> String {
    format!("n{node}@sim")
}

/// The address of a node.
fn address(node: NodeNo) -> Bytes {
    format!("sim:{node}").into()
}

pub(crate) fn key(node: NodeNo) -> PublicKey {
    let mut key = [0; 32];
    let mut part = u64::from(node) + 1;
    for eight in key.as_chunks_mut::<8>().0 {
        part = mix(part);
        *eight = part.to_le_bytes();
    }
    key
}

/// The id of a node.
#[must_use]
pub fn id(node: NodeNo) -> NodeId {
    id_of_key(&key(node))
}

/// The inverse of [`id`]. `None` if the simulator did not generate this id.
#[must_use]
pub fn number(id: NodeId) -> Option<NodeNo> {
    let first = u64::from_le_bytes(*id.0.first_chunk()?);
    let node = NodeNo::try_from(unmix(first).checked_sub(1)?).ok()?;
    (self::id(node) == id).then_some(node)
}

pub(crate) fn id_of_key(key: &PublicKey) -> NodeId {
    let mut id = [0; 16];
    id.copy_from_slice(&key[..16]);
    // A type alias cannot be used as a tuple constructor.
    NodeId(id)
}

/// Keys whose signature is a hash of the key and the message.
#[derive(Debug)]
pub struct SimKeys {
    own: PublicKey,
    verified: AtomicU64,
}

impl SimKeys {
    fn new(node: NodeNo) -> Self {
        Self {
            own: key(node),
            verified: AtomicU64::new(0),
        }
    }

    /// The number of verified signatures.
    pub fn verified(&self) -> u64 {
        self.verified.load(Ordering::Relaxed)
    }
}

pub(crate) fn signature(key: &PublicKey, bytes: &[u8]) -> Signature {
    let mut hash = LogHash::default();
    hash.bytes(key);
    hash.bytes(bytes);
    let mut signature = [0; 64];
    for part in signature.as_chunks_mut::<16>().0 {
        hash.number(1);
        *part = hash.value().to_le_bytes();
    }
    signature
}

impl Keys for SimKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        signature(&self.own, bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], given: &Signature) -> bool {
        self.verified.fetch_add(1, Ordering::Relaxed);
        signature(key, bytes) == *given
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        id_of_key(key)
    }

    fn key_trust(&self, _name: &str, _key: &PublicKey) -> KeyTrust {
        KeyTrust::Unknown
    }
}

impl Machine for SimNode {
    type Contact = Contact;
    type Message = Bytes;
    type Event = node::Event;
    type Batch = Vec<node::Write>;

    fn resolve(&self, contact: &Contact) -> Option<NodeNo> {
        match contact {
            Contact::Peer(peer) => number(*peer),
            Contact::Seed(text) => std::str::from_utf8(text)
                .ok()?
                .strip_prefix("sim:")?
                .parse()
                .ok(),
        }
    }

    fn handle_link_up(&mut self, now: Now, peer: NodeNo, link: Link, dialled: Option<Contact>) {
        self.node
            .handle_link_up(node_now(now), id(peer), node::Link(link.0), dialled);
    }

    fn handle_rtt(&mut self, peer: NodeNo, rtt: Duration) {
        self.node.handle_rtt(id(peer), rtt);
    }

    fn handle_link_down(&mut self, now: Now, link: Link, reason: LinkDown) {
        let reason = match reason {
            LinkDown::Failed => node::LinkDown::Failed,
            LinkDown::Closed => node::LinkDown::Closed,
        };
        self.node
            .handle_link_down(node_now(now), node::Link(link.0), reason);
    }

    fn request_dial_back(&mut self, now: Now, peer: NodeNo) {
        self.node
            .request_dial_back(node_now(now), &name(peer), node::DialPurpose::Gossip);
    }

    fn handle_dial_failed(&mut self, now: Now, contact: Contact) {
        self.node.handle_dial_failed(node_now(now), contact);
    }

    fn handle_message(&mut self, now: Now, link: Link, message: Bytes) {
        self.node
            .handle_message(node_now(now), node::Link(link.0), message);
    }

    fn poll_send(&mut self, link: Link) -> Option<Bytes> {
        self.node.poll_send(node::Link(link.0))
    }

    fn handle_persisted(&mut self, _now: Now, token: u64) {
        self.node.handle_persisted(token);
    }

    fn handle_timeout(&mut self, now: Now) {
        self.node.handle_timeout(node_now(now));
    }

    fn poll_timeout(&self) -> Option<Duration> {
        self.node.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output<Self>> {
        Some(match self.node.poll_output()? {
            node::Output::Dial { contact, .. } => Output::Dial(contact),
            node::Output::Ready(link) => Output::Ready(Link(link.0)),
            node::Output::Close { link, .. } => Output::Close(Link(link.0)),
            node::Output::Persist { token, batch } => Output::Persist { batch, token },
            node::Output::Event(event) => Output::Event(event),
        })
    }

    /// The first byte of a frame is its kind.
    fn kind(message: &Bytes) -> usize {
        message
            .first()
            .map_or(0, |first| usize::from(*first) % KINDS)
    }

    fn length(message: &Bytes) -> usize {
        message.len()
    }

    fn fold(message: &Bytes, hash: &mut LogHash) {
        hash.bytes(message);
    }

    fn digest(event: &node::Event) -> u64 {
        let hash_of = |parts: &[&[u8]]| {
            let mut hash = LogHash::default();
            parts.iter().for_each(|part| hash.bytes(part));
            hash.value() as u64
        };
        match event {
            node::Event::Broadcast { id, .. } => mix(id.seq),
            // By far the most frequent event.
            node::Event::ServiceUp { origin, pair } => {
                hash_of(&[&origin.0, pair.key(), pair.value()])
            }
            // These are too frequent to be hashed through their `Debug` text.
            node::Event::ServiceDown { origin, pair, .. } => {
                hash_of(&[b"gone", &origin.0, pair.key()])
            }
            node::Event::PeerUp(peer) => hash_of(&[b"+", &peer.0]),
            node::Event::PeerDown { peer, reason, .. } => {
                hash_of(&[b"-", &peer.0, &[*reason as u8]])
            }
            node::Event::NodeUp { node, .. } => hash_of(&[b"up", &node.0]),
            node::Event::NodeDown { node, left, .. } => {
                hash_of(&[b"down", &node.0, &[u8::from(*left)]])
            }
            other => hash_of(&[format!("{other:?}").as_bytes()]),
        }
    }
}

/// The settings of a whole node for a profile.
#[must_use]
pub fn config(profile: Profile) -> node::Config {
    node::Config {
        overlay: match profile {
            Profile::Paper => barrel_hyparview::Config::paper(),
            Profile::Large => barrel_hyparview::Config {
                passive_size: 128,
                ..barrel_hyparview::Config::default()
            },
            Profile::Shipped => barrel_hyparview::Config::default(),
        },
        ..node::Config::default()
    }
}

impl Subject for SimNode {
    /// Without a directory, because 10,000 nodes would hold 100 million records.
    fn create(node: NodeNo, profile: Profile, seed: u64, now: Now) -> Self {
        let params = StartParams {
            config: node::Config {
                directory: false,
                carry_records: false,
                ..config(profile)
            },
            ..StartParams::shipped(node, seed, now)
        };
        Self::start(params, now)
    }

    fn join(&mut self, now: Now, contact: NodeNo) {
        self.node
            .join(node_now(now), Contact::Seed(address(contact)));
    }

    fn neighbours(&self) -> Vec<NodeNo> {
        self.node.overlay().active().filter_map(number).collect()
    }

    fn passive(&self) -> Vec<NodeNo> {
        self.node.overlay().passive().filter_map(number).collect()
    }

    fn broadcast(&mut self, now: Now, number: u64) {
        let sent = self
            .node
            .broadcast(node_now(now), Bytes::copy_from_slice(&number.to_le_bytes()));
        debug_assert!(sent.is_ok(), "one small broadcast was refused: {sent:?}");
    }

    fn delivered(event: &node::Event) -> Option<Delivered> {
        match event {
            node::Event::Broadcast { body, .. } => Some(Delivered {
                number: u64::from_le_bytes(*body.first_chunk()?),
            }),
            _ => None,
        }
    }

    fn tree(&self) -> TreeCounts {
        let stats = self.node.tree().stats();
        TreeCounts {
            payload: stats.payload_sent,
            announced: stats.ihave_ids_sent,
            grafts: stats.graft_sent,
            prunes: stats.prune_sent,
            lost: stats.lost,
        }
    }

    fn evictions(&self) -> u64 {
        self.node.overlay().stats().evictions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_maps_to_its_node_and_a_forged_id_to_none() {
        for node in (0..1000).chain([NodeNo::MAX]) {
            assert_eq!(number(id(node)), Some(node));
        }
        let mut forged = id(7);
        forged.0[15] ^= 1;
        assert_eq!(number(forged), None);
    }

    #[test]
    fn a_signature_is_good_for_its_key_and_text_only() {
        let keys = SimKeys::new(3);
        let good = keys.sign(b"text");
        assert!(keys.verify(&key(3), b"text", &good));
        assert!(!keys.verify(&key(4), b"text", &good));
        assert!(!keys.verify(&key(3), b"test", &good));
        assert_eq!(keys.verified(), 3);
    }
}
