// SPDX-License-Identifier: Apache-2.0

//! The state of a [`Node`], and the application requests that concern membership and broadcasts.
//!
//! The files in `node/` have the other requests and the inputs of the driver, and connect the parts.
//! No other module can reach the fields of a node.

mod admission;
mod ages;
mod batch;
mod copying;
mod deliver;
mod dial_back;
mod early_writes;
mod entries;
mod evidence;
mod frames;
mod inputs;
mod joining;
mod map_loader;
mod maps;
mod pump;
mod refusing;
mod services;
mod simulated;
mod slow_dials;
mod syncing;
mod trust;
mod unread;
mod usage;
mod wall_clock;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use barrel_base::RateLimiter;
use barrel_hyparview::HyParView;
use barrel_members::{Members, Status};
use barrel_ormap::hlc::Clock;
use barrel_plumtree::Plumtree;
use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::clock_steps::StepVote;
use crate::config::Config;
use crate::contacts::Contacts;
use crate::copies::Copies;
use crate::event::{Contact, Event, Output, Refusal, Write};
use crate::exchange::Exchanges;
use crate::keys::Keys;
use crate::links::Links;
use crate::older::OlderNodes;
use crate::overdue::Overdue;
use crate::queue::Class;
use crate::record::Record;
use crate::record_cache::{Newcomers, RecordCache};
use crate::refusals::Refusals;
use crate::room::{self, Room};
use crate::saved::Saved;
use crate::stores::Stores;
use crate::sync::Syncs;
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Frame, PublicKey, RecordClaims, SyncMessage};
use crate::{NodeId, Now};
use dial_back::DialBacks;

pub use batch::{BatchOutcome, Request};
pub use dial_back::{DIAL_BACK_REPEAT, DialPurpose};
pub use map_loader::{CorruptMap, MapLoader};
pub use usage::Usage;

/// The identity of this node.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The public key; [`Keys`] signs with the private key.
    pub key: PublicKey,
    /// The node name, `name@host`.
    pub name: Arc<str>,
    /// The addresses at which the node can be dialled, most useful first.
    pub addresses: Vec<Bytes>,
    /// Higher than at any earlier start: the maximum of the saved incarnation plus 1 and the
    /// wall clock in milliseconds.
    pub incarnation: u64,
}

/// The gossip node. The crate documentation describes how to drive it.
#[derive(Clone)]
pub struct Node {
    config: Config,
    keys: Arc<dyn Keys>,
    identity: Identity,
    record: Record,
    overlay: HyParView<NodeId>,
    tree: Plumtree<NodeId, MessageId>,
    members: Members<NodeId>,
    stores: Stores,
    clock: Clock,
    step_vote: StepVote,
    links: Links,
    record_cache: RecordCache,
    /// The names of the peers that the previous incarnation has saved.
    former_peers: Vec<Arc<str>>,
    newcomers: Newcomers,
    older: OlderNodes,
    slow_dials: slow_dials::SlowDials,
    refusals: Refusals,
    overdue: Overdue,
    contacts: Contacts,
    /// The first exchanges with contacts that are in progress.
    exchanges: Exchanges,
    copies: Copies,
    dial_backs: DialBacks,
    vacancy_reports: RateLimiter,
    syncs: Syncs,
    rng: ChaCha8Rng,
    /// The sequence number of the last broadcast that belongs to no store.
    broadcast_seq: u64,
    /// Limits the commits that a second change of a service causes.
    early_commits: RateLimiter,
    /// [`Event::Joined`] has been emitted.
    joined: bool,
    /// This node leaves at the end of `pump`, and then emits this cause.
    must_leave: Option<Event>,
    /// Writes for the next [`Output::Persist`].
    unsaved: Vec<Write>,
    /// The token of the last [`Output::Persist`].
    persist_token: u64,
    outputs: VecDeque<Output>,
}

/// Why a broadcast was refused. Nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BroadcastError {
    /// The body is longer than [`wire::MAX_BODY`].
    TooLarge,
    /// The send queues are full. Try again later.
    Busy,
}

/// Why a member was not forgotten. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForgetError {
    /// No member has that name.
    Unknown,
    /// The member is up, or is this node.
    Up,
}

impl Node {
    /// Creates a node without peers. `seed` seeds all its random numbers; `saved` is the state
    /// from the previous incarnation.
    ///
    /// # Panics
    /// If the name or the addresses exceed the limits of a record ([`crate::MAX_NAME`]).
    #[must_use]
    pub fn new(
        mut config: Config,
        identity: Identity,
        keys: Arc<dyn Keys>,
        seed: u64,
        now: Now,
        saved: Option<Saved>,
    ) -> Self {
        room::set_limits(&mut config);
        let record = sign(&identity, 0, config.members.record_ttl, &config, &*keys);
        let me = record.id();
        let saved = saved.unwrap_or_default();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut next_seed = || rand::Rng::next_u64(&mut rng);
        let mut overlay = HyParView::new(me, config.overlay.clone(), next_seed());
        // The incarnation counts milliseconds, so it exceeds the shuffle count of earlier runs.
        overlay.set_initial_epoch(identity.incarnation);
        overlay.restore(now.mono, saved.peers.clone());
        let tree = Plumtree::new(config.tree.clone(), next_seed());
        let members = Members::new(
            me,
            identity.name.clone(),
            identity.incarnation,
            config.members.clone(),
            next_seed(),
        );
        let mut clock = Clock::new(config.max_drift_ms, saved.clock_floor_ms);
        let stamp = clock.now(now.wall_ms);
        let mut record_cache = RecordCache::default();
        saved
            .records
            .iter()
            .cloned()
            .for_each(|record| record_cache.insert(record));
        let former_peers = saved
            .records
            .iter()
            .map(|record| Arc::clone(&record.claims().name))
            .collect();
        let mut node = Self {
            stores: Stores::new(me, identity.incarnation, &config),
            syncs: Syncs::new(now, &config, &mut rng),
            contacts: Contacts::new(config.contact_retry, config.configured_contacts.clone()),
            exchanges: Exchanges::default(),
            copies: Copies::default(),
            step_vote: StepVote::default(),
            dial_backs: DialBacks::default(),
            vacancy_reports: RateLimiter::default(),
            newcomers: Newcomers::default(),
            older: OlderNodes::default(),
            slow_dials: slow_dials::SlowDials::default(),
            refusals: Refusals::default(),
            overdue: Overdue::new(config.cache.bodies_for),
            links: Links::default(),
            broadcast_seq: 0,
            early_commits: RateLimiter::default(),
            joined: false,
            must_leave: None,
            unsaved: Vec::new(),
            persist_token: 0,
            outputs: VecDeque::new(),
            config,
            keys,
            identity,
            record,
            overlay,
            tree,
            members,
            clock,
            record_cache,
            former_peers,
            rng,
        };
        node.stores.publish(&node.record, stamp);
        node.commit(now);
        node
    }

    /// Joins the cluster of `contact`. The outcome is reported as an event.
    ///
    /// A seed that does not answer is dialled again while this node has no neighbour. One of
    /// [`Config::configured_contacts`] is dialled again while it is not a member.
    pub fn join(&mut self, now: Now, contact: Contact) {
        if self.members.has_left() {
            self.members.rejoin(now.mono);
            // No peer has the map writes that were made since the leave.
            self.stores.unsynced.extend(self.stores.maps.keys());
        }
        match contact {
            Contact::Peer(peer) => self.overlay.join(now.mono, peer),
            Contact::Seed(seed) => self.dial_contact(now, seed),
        }
        self.pump(now);
    }

    /// Leaves the cluster. Notifies the neighbours and the members, which drop this node's
    /// services immediately. The node keeps its own services and its maps, and stays alone until
    /// [`Node::join`] is called.
    pub fn leave(&mut self, now: Now) {
        self.contacts.clear();
        self.exchanges.clear();
        // Peers ignore frames that follow the leave claim, so pending map writes must go first.
        self.commit(now);
        self.links.promote_queued();
        self.members.leave(now.mono);
        // Send the leave claim before the overlay releases its links.
        self.pump(now);
        self.announce_leave(now);
        self.overlay.leave(now.mono);
        self.joined = false;
        self.pump(now);
        self.forget_all(now);
        self.outputs.push_back(Output::Event(Event::Left));
    }

    /// Sends the leave claim directly to every linked peer. The tree would send some of them only
    /// an announcement, and this node would be gone before they request the claim.
    fn announce_leave(&mut self, now: Now) {
        let me = self.id();
        let own = self.members.exceptions().filter(|claim| claim.member == me);
        let leave_claim = Frame::Sync(SyncMessage::Claims {
            answer: true,
            claims: own.collect(),
        });
        for peer in self.links.peers().collect::<Vec<_>>() {
            self.send(now, peer, Class::Control, &leave_claim);
        }
    }

    /// Forgets all other members, whose state would go stale. A later join fetches them again.
    fn forget_all(&mut self, now: Now) {
        let me = self.id();
        let others = self.members.iter().map(|(id, _)| id);
        let others: Vec<NodeId> = others.filter(|id| *id != me).collect();
        for member in others {
            self.forget_member(now, member);
        }
        self.syncs.handle_leave();
        self.pump(now);
    }

    /// Removes an unreachable member on all nodes: its record, its services and its membership.
    /// Its map entries stay. If the member returns, it does so with a new incarnation.
    ///
    /// # Errors
    /// If the member is unknown or up. Nothing has changed.
    pub fn forget(&mut self, now: Now, name: &str) -> Result<(), ForgetError> {
        let member = self.members.by_name(name).ok_or(ForgetError::Unknown)?;
        if self.members.is_up(member) {
            return Err(ForgetError::Up);
        }
        self.members.forget_unreachable(now.mono, member);
        self.pump(now);
        Ok(())
    }

    /// Drops all local state of a member. Receiving its record again makes it a member again.
    fn forget_member(&mut self, now: Now, member: NodeId) {
        let name = self.name(member);
        self.members.handle_record_gone(now.mono, member);
        self.pump(now);
        self.stores.forget(member);
        self.emit_member_removed(member, name);
    }

    /// Sends a message to all current members. Each receives it at most once. Nodes that join
    /// later do not receive it.
    ///
    /// # Errors
    /// If the body is too large or the queues are full. Nothing was sent.
    pub fn broadcast(&mut self, now: Now, body: Bytes) -> Result<MessageId, BroadcastError> {
        if body.len() > wire::MAX_BODY {
            return Err(BroadcastError::TooLarge);
        }
        if !self.can_broadcast(body.len()) {
            return Err(BroadcastError::Busy);
        }
        Ok(self.start_broadcast(now, Topic::BROADCAST, body))
    }

    /// Whether the links have room for a broadcast of this length.
    fn can_broadcast(&self, len: usize) -> bool {
        // Refuse only if no eager peer has room. The tree routes around a single full link.
        let len = len + wire::MAX_FRAME - wire::MAX_BODY;
        let takes = |peer| self.links.has_room(peer, Class::Payload, len);
        let full = self.tree.eager().next().is_some() && !self.tree.eager().any(takes);
        !full && self.links.queued() <= self.config.busy_above
    }

    /// Broadcasts a message that belongs to no store.
    fn start_broadcast(&mut self, now: Now, topic: Topic, body: Bytes) -> MessageId {
        self.broadcast_seq += 1;
        let id = MessageId {
            topic,
            origin: self.id(),
            incarnation: self.members.incarnation(),
            seq: self.broadcast_seq,
            span: 1,
        };
        self.stores.cache.insert(now.mono, id, body.clone());
        self.tree.broadcast(now.mono, id, body);
        self.pump(now);
        id
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.record.id()
    }

    /// The signed record of this node.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// The overlay, for status and metrics.
    #[must_use]
    pub fn overlay(&self) -> &HyParView<NodeId> {
        &self.overlay
    }

    /// The broadcast tree, for status and metrics.
    #[must_use]
    pub fn tree(&self) -> &Plumtree<NodeId, MessageId> {
        &self.tree
    }

    /// The members and their liveness.
    #[must_use]
    pub fn members(&self) -> &Members<NodeId> {
        &self.members
    }

    /// The hybrid logical clock that timestamps this node's writes.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The names of the peers that the previous incarnation has saved. A node with an empty disk
    /// has none, whichever peers it has met since.
    #[must_use]
    pub fn former_peers(&self) -> &[Arc<str>] {
        &self.former_peers
    }

    /// The state to save for the next incarnation, apart from the maps.
    #[must_use]
    pub fn saved(&self, now: Now) -> Saved {
        let peers = self.overlay.saved(now.mono);
        let wanted: BTreeSet<NodeId> = peers
            .lost
            .iter()
            .map(|(peer, _)| *peer)
            .chain(peers.seeds.iter().copied())
            .collect();
        Saved {
            incarnation: self.members.incarnation(),
            clock_floor_ms: self.clock.latest().wall_time(),
            records: wanted
                .iter()
                .filter_map(|id| self.find_record(*id))
                .collect(),
            peers,
        }
    }

    /// The name of a node, if it is known.
    #[must_use]
    pub fn name(&self, node: NodeId) -> Option<Arc<str>> {
        let record_summary = self
            .members
            .record_summary(node)
            .map(|record_summary| Arc::clone(&record_summary.name));
        record_summary.or_else(|| Some(Arc::clone(&self.find_record(node)?.claims().name)))
    }

    /// The record and the liveness status of a member. `None` for this node and for non-members.
    /// A member of an older release counts as unreachable.
    #[must_use]
    pub fn member(&self, member: NodeId) -> Option<(RecordClaims, Status)> {
        let state = self.members.state(member).filter(|_| member != self.id())?;
        // The record was verified before it was stored.
        let (claims, _) = wire::decode_record(&self.stores.record_bytes(member)?)?;
        let status = if self.older.is_member(member) {
            Status::Unreachable
        } else if self.members.is_up(member) {
            state.status.min(Status::Suspect)
        } else {
            state.status
        };
        Some((claims, status))
    }

    /// The newest known record of a node.
    fn find_record(&self, id: NodeId) -> Option<Record> {
        if id == self.id() {
            return Some(self.record.clone());
        }
        self.record_cache
            .find(id)
            .cloned()
            .or_else(|| self.stores.find_record(id, &*self.keys))
    }

    /// Publishes new addresses for this node, most useful first.
    ///
    /// # Panics
    /// Like [`Node::new`].
    pub fn set_addresses(&mut self, now: Now, addresses: Vec<Bytes>) {
        if self.identity.addresses != addresses {
            self.identity.addresses = addresses;
            self.renew_record(now);
        }
    }

    /// Publishes a new record if [`Keys::vouchers`] has changed.
    pub fn refresh_vouchers(&mut self, now: Now) {
        if self.record.claims().vouchers != self.keys.vouchers() {
            self.renew_record(now);
        }
    }

    /// Signs and publishes a new record, because its content has changed or it expires soon.
    fn renew_record(&mut self, now: Now) {
        let seq = self.record.claims().seq + 1;
        self.identity.incarnation = self.members.incarnation();
        let ttl = self.members.record_ttl();
        let mut identity = self.identity.clone();
        if let Some(first) = self.stores.continued_from {
            crate::rejoin::announce_log(&mut identity.addresses, first);
        }
        self.record = sign(&identity, seq, ttl, &self.config, &*self.keys);
        let stamp = self.clock.now(now.wall_ms);
        self.stores.publish(&self.record, stamp);
        self.commit(now);
    }

    /// The refusals of the last minute.
    pub fn refusals(&self, now: Now) -> impl Iterator<Item = Refusal> {
        self.refusals.current(now)
    }

    /// The number of broadcasts that were announced to this node and never arrived. The messages of
    /// stores do not count, because a sync repairs them.
    #[must_use]
    pub fn lost_broadcasts(&self) -> u64 {
        self.overdue.lost()
    }

    fn report_lost_broadcasts(&mut self, now: Now) {
        if self.overdue.expire(now.mono) && !self.members.has_left() {
            self.report_refusal(now, Refusal::Broadcast);
        }
    }

    fn report_refusal(&mut self, now: Now, refusal: Refusal) {
        if self.refusals.add(now, refusal) {
            self.emit(Event::Refused(refusal));
        }
    }

    fn room(&self) -> Room<'_> {
        Room {
            config: &self.config,
            registry: &self.stores.registry,
        }
    }

    /// The stores, for checks of their invariants.
    #[cfg(feature = "fuzzing")]
    pub(crate) fn stores(&self) -> &Stores {
        &self.stores
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}

fn sign(identity: &Identity, seq: u64, ttl: Duration, config: &Config, keys: &dyn Keys) -> Record {
    let claims = RecordClaims {
        key: identity.key,
        name: identity.name.clone(),
        addresses: identity.addresses.clone(),
        incarnation: identity.incarnation,
        seq,
        ttl,
        versions: config.versions,
        vouchers: keys.vouchers(),
    };
    Record::sign(claims, keys)
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("record", &self.record)
            .field("active", &self.overlay.active().collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}
