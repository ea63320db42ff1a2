//! A bare node: only the overlay and the tree, without stores or encoding.
//!
//! The overlay and broadcast scenarios do not need the directory and the stores, whose memory and
//! time grow with the square of the number of nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use barrel_hyparview::{self as views, HyParView};
use barrel_plumtree::{self as tree, CacheConfig, DeliveryOutcome, IdCache, Plumtree};
use bytes::Bytes;

use crate::kernel::{Link, LinkDown, LogHash, Machine, NodeNo, Now, Output, mix, unmix};
use crate::overlay_fold::{fold_tree, fold_views};
use crate::subject::{Delivered, Profile, Subject, TreeCounts};

/// The id of a node. Scrambled, so that the order of ids differs from the order of joins.
type Id = u64;

/// The most messages queued for a pending dial. A few are usual.
const MAX_WAITING: usize = 64;

/// A message between bare nodes.
#[derive(Clone, Debug)]
pub enum BareMessage {
    /// An overlay message.
    Views(views::Message<Id>),
    /// A tree message.
    Tree(tree::Message<u64>),
}

/// A bare node.
#[derive(Clone, Debug)]
pub struct Overlay {
    views: HyParView<Id>,
    tree: Plumtree<Id, u64>,
    seen: IdCache<u64>,
    links: BTreeMap<Id, Link>,
    peers: BTreeMap<Link, Id>,
    rtts: BTreeMap<Id, Duration>,
    waiting: BTreeMap<Id, VecDeque<BareMessage>>,
    /// Peers whose link is to be closed once the queued messages are sent.
    released: BTreeSet<Id>,
    ready: BTreeMap<Link, VecDeque<BareMessage>>,
    outputs: VecDeque<Output<Self>>,
}

fn id(node: NodeNo) -> Id {
    mix(u64::from(node) + 1)
}

fn node(id: Id) -> Option<NodeNo> {
    NodeNo::try_from(unmix(id).wrapping_sub(1)).ok()
}

fn settings(profile: Profile) -> views::Config {
    match profile {
        Profile::Paper => views::Config::paper(),
        Profile::Large => views::Config {
            passive_size: 128,
            ..views::Config::default()
        },
        Profile::Shipped => views::Config::default(),
    }
}

impl Overlay {
    /// The overlay, for measurements.
    #[must_use]
    pub fn views(&self) -> &HyParView<Id> {
        &self.views
    }

    /// Routes the outputs of each protocol to the other and to the links.
    fn pump(&mut self, now: Duration) {
        loop {
            if let Some(output) = self.views.poll_output() {
                self.on_views(now, output);
            } else if let Some(output) = self.tree.poll_output() {
                self.on_tree(now, output);
            } else {
                return;
            }
        }
    }

    fn on_views(&mut self, now: Duration, output: views::Output<Id>) {
        match output {
            views::Output::Send { to, msg } => self.send(to, BareMessage::Views(msg)),
            views::Output::Release { peer } => self.release(peer),
            views::Output::Up { peer, .. } => {
                self.tree.handle_neighbor_up(now, peer);
                if let Some(rtt) = self.rtts.get(&peer) {
                    self.tree.handle_rtt(peer, *rtt);
                }
            }
            views::Output::Down { peer, .. } => self.tree.handle_neighbor_down(now, peer),
            views::Output::Event(_) => {}
        }
    }

    fn on_tree(&mut self, now: Duration, output: tree::Output<Id, u64>) {
        match output {
            tree::Output::Send { to, msg } => {
                if let Some(link) = self.links.get(&to).copied() {
                    self.queue(link, BareMessage::Tree(msg));
                }
            }
            tree::Output::Deliver { from, id, body, .. } => {
                let verdict = match self.seen.insert(now, id, body) {
                    true => DeliveryOutcome::New,
                    false => DeliveryOutcome::Duplicate,
                };
                self.tree.handle_delivery_outcome(now, from, id, verdict);
                self.outputs
                    .push_back(Output::Event(Delivered { number: id }));
            }
            tree::Output::Event(_) => {}
        }
    }

    fn send(&mut self, to: Id, message: BareMessage) {
        if let Some(link) = self.links.get(&to).copied() {
            self.released.remove(&to);
            self.queue(link, message);
            return;
        }
        if !self.waiting.contains_key(&to) {
            self.outputs.push_back(Output::Dial(to));
        }
        self.released.remove(&to);
        let waiting = self.waiting.entry(to).or_default();
        if waiting.len() < MAX_WAITING {
            waiting.push_back(message);
        }
    }

    fn queue(&mut self, link: Link, message: BareMessage) {
        self.ready.entry(link).or_default().push_back(message);
        self.outputs.push_back(Output::Ready(link));
    }

    fn release(&mut self, peer: Id) {
        if self.waiting.contains_key(&peer) {
            self.released.insert(peer);
        } else if let Some(link) = self.links.remove(&peer) {
            self.peers.remove(&link);
            self.outputs.push_back(Output::Close(link));
        }
    }
}

impl Machine for Overlay {
    type Contact = Id;
    type Message = BareMessage;
    type Event = Delivered;
    type Batch = ();

    fn resolve(&self, contact: &Id) -> Option<NodeNo> {
        node(*contact)
    }

    fn handle_rtt(&mut self, peer: NodeNo, rtt: Duration) {
        self.rtts.insert(id(peer), rtt);
        self.tree.handle_rtt(id(peer), rtt);
    }

    fn handle_link_up(&mut self, now: Now, peer: NodeNo, link: Link, _dialled: Option<Id>) {
        let peer = id(peer);
        self.links.insert(peer, link);
        self.peers.insert(link, peer);
        for message in self.waiting.remove(&peer).into_iter().flatten() {
            self.queue(link, message);
        }
        if self.released.remove(&peer) {
            self.release(peer);
        }
        self.pump(now.mono);
    }

    fn handle_link_down(&mut self, now: Now, link: Link, reason: LinkDown) {
        self.ready.remove(&link);
        let Some(peer) = self.peers.remove(&link) else {
            return;
        };
        self.rtts.remove(&peer);
        self.links.remove(&peer);
        let reason = match reason {
            LinkDown::Failed => views::LinkDown::Failed,
            LinkDown::Closed => views::LinkDown::Closed,
        };
        self.views
            .handle_link_down(now.mono, peer, views::Link(link.0), reason);
        self.pump(now.mono);
    }

    fn handle_dial_failed(&mut self, now: Now, contact: Id) {
        self.waiting.remove(&contact);
        self.released.remove(&contact);
        self.views.handle_dial_failed(now.mono, contact);
        self.pump(now.mono);
    }

    fn handle_message(&mut self, now: Now, link: Link, message: BareMessage) {
        let Some(from) = self.peers.get(&link).copied() else {
            return;
        };
        match message {
            BareMessage::Views(msg) => {
                let result = self
                    .views
                    .handle_message(now.mono, from, views::Link(link.0), msg);
                debug_assert!(result.is_ok(), "an honest node misbehaved: {result:?}");
            }
            // A message that crossed a disconnect is not a violation.
            BareMessage::Tree(msg) => {
                let _ = self.tree.handle_message(now.mono, from, msg, &self.seen);
            }
        }
        self.pump(now.mono);
    }

    fn poll_send(&mut self, link: Link) -> Option<BareMessage> {
        let queue = self.ready.get_mut(&link)?;
        let message = queue.pop_front();
        if message.is_none() {
            self.ready.remove(&link);
        }
        message
    }

    fn handle_persisted(&mut self, _now: Now, _token: u64) {}

    fn handle_timeout(&mut self, now: Now) {
        if self.views.poll_timeout().is_some_and(|at| at <= now.mono) {
            self.views.handle_timeout(now.mono);
        }
        if self.tree.poll_timeout().is_some_and(|at| at <= now.mono) {
            self.tree.handle_timeout(now.mono, &self.seen);
        }
        self.pump(now.mono);
    }

    fn poll_timeout(&self) -> Option<Duration> {
        [self.views.poll_timeout(), self.tree.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    fn poll_output(&mut self) -> Option<Output<Self>> {
        self.outputs.pop_front()
    }

    fn kind(message: &BareMessage) -> usize {
        match message {
            BareMessage::Views(msg) => match msg {
                views::Message::Join => 0,
                views::Message::ForwardJoin { .. } => 1,
                views::Message::Neighbor { .. } => 2,
                views::Message::NeighborReply { .. } => 3,
                views::Message::Disconnect { .. } => 4,
                views::Message::Shuffle { .. } => 5,
                views::Message::ShuffleReply { .. } => 6,
                views::Message::Probe { .. } | views::Message::ProbeReply { .. } => 7,
                _ => 8,
            },
            BareMessage::Tree(msg) => match msg {
                tree::Message::Gossip { .. } => 9,
                tree::Message::IHave { .. } => 10,
                tree::Message::Graft { .. } => 11,
                tree::Message::Prune => 12,
            },
        }
    }

    /// An estimate: 16 bytes per id plus a fixed overhead.
    fn length(message: &BareMessage) -> usize {
        match message {
            BareMessage::Views(
                views::Message::Shuffle { peers, .. } | views::Message::ShuffleReply { peers, .. },
            ) => 40 + 16 * peers.len(),
            BareMessage::Views(_) => 40,
            BareMessage::Tree(tree::Message::Gossip { body, .. }) => 40 + body.len(),
            BareMessage::Tree(tree::Message::IHave { ids }) => 8 + 34 * ids.len(),
            BareMessage::Tree(_) => 40,
        }
    }

    fn fold(message: &BareMessage, hash: &mut LogHash) {
        match message {
            BareMessage::Views(msg) => fold_views(msg, hash),
            BareMessage::Tree(msg) => fold_tree(msg, hash),
        }
    }

    fn digest(event: &Delivered) -> u64 {
        mix(event.number)
    }
}

impl Subject for Overlay {
    fn create(node: NodeNo, profile: Profile, seed: u64, _now: Now) -> Self {
        let seed = mix(seed) ^ mix(u64::from(node));
        Self {
            views: HyParView::new(id(node), settings(profile), mix(seed)),
            tree: Plumtree::new(tree::Config::default(), mix(!seed)),
            seen: IdCache::new(CacheConfig::default()),
            links: BTreeMap::new(),
            peers: BTreeMap::new(),
            rtts: BTreeMap::new(),
            waiting: BTreeMap::new(),
            released: BTreeSet::new(),
            ready: BTreeMap::new(),
            outputs: VecDeque::new(),
        }
    }

    fn join(&mut self, now: Now, contact: NodeNo) {
        self.views.join(now.mono, id(contact));
        self.pump(now.mono);
    }

    fn neighbours(&self) -> Vec<NodeNo> {
        self.views.active().filter_map(node).collect()
    }

    fn passive(&self) -> Vec<NodeNo> {
        self.views.passive().filter_map(node).collect()
    }

    fn broadcast(&mut self, now: Now, number: u64) {
        let body = Bytes::from_static(&[7; 64]);
        self.seen.insert(now.mono, number, body.clone());
        self.tree.broadcast(now.mono, number, body);
        self.pump(now.mono);
    }

    fn delivered(event: &Delivered) -> Option<Delivered> {
        Some(*event)
    }

    fn tree(&self) -> TreeCounts {
        let stats = self.tree.stats();
        TreeCounts {
            payload: stats.payload_sent,
            announced: stats.ihave_ids_sent,
            grafts: stats.graft_sent,
            prunes: stats.prune_sent,
            lost: stats.lost,
        }
    }

    fn evictions(&self) -> u64 {
        self.views.stats().evictions
    }
}
