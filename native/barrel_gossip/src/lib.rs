//! Runs the gossip node (membership, stores and broadcasts) over the links of the
//! [`endpoint`](barrel_quic::endpoint). The module [`persist`] keeps its stores on disk.
//!
//! ```text
//!   any thread      Gossip::call(closure)    Gossip::take_events Upper::incoming
//!                        │                        ▲                    │
//!                        ▼                        │ inbox              ▼
//!   node thread     ┌─ driver: runs one barrel_node::Node ────────┐   peers: the stream
//!                   │  inputs ─► node ─► outputs                  │   of each peer
//!                   └──────┬───────────────┬──────────────────────┘
//!                          │ open          │ frames
//!   io thread          endpoint         channel, one per peer, tag `barrel_p2p:gossip`
//! ```
//!
//! The gossip node has its own thread, so that a large sync never delays the sockets. A
//! [`barrel_node::Link`] is one stream with the tag [`TAG`]. The QUIC connection below it also
//! carries other streams and outlives this one. The stream is [transient](Stream::set_transient): for
//! the gossip node a silent link has failed, so it suspects the peer and finds another neighbour.
//!
//! A node whose application stops reading events must not look alive to other nodes: see
//! [`Settings::unread_timeout`].
#![forbid(unsafe_code)]

mod announcement;
pub mod clock;
mod dials;
mod driver;
mod edits;
mod inbox;
mod keys;
mod map_limits;
mod maps;
pub mod node_dir;
mod peers;
pub mod persist;
mod pinned;
mod places;
mod reach;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use barrel_node::{
    BatchOutcome, DIAL_BACK_REPEAT, DialPurpose, Edit, Event, ForgetError, Goal, Link, MapConfig,
    Node, NodeId, Now, Pair, Progress, Request, Saved, Topic, WriteError,
};
use barrel_quic::endpoint::Endpoint;
use barrel_quic::identity::name::{NodeName, PeerName};
use barrel_quic::identity::token::{Grant, TokenTrust};
use barrel_quic::identity::trust::TrustStore;
use barrel_quic::identity::{Identity, PublicKey};
use barrel_quic::link::{Directory, RELAY_TAG};
use barrel_quic::seam::{OpenError, Peer, StreamEnd, StreamEvents};
use barrel_quic::socket::InterfaceChanges;
use barrel_quic::stream::Stream;
use barrel_quic::stream::channel::{Channel, Limits, StreamNotifier};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

pub use self::announcement::Announcement;
use self::announcement::Tunnels;
use self::driver::{Input, NodeCall};
use self::edits::EditQueue;
pub use self::edits::NotQueued;
use self::inbox::Inbox;
pub use self::map_limits::MapLimit;
use self::maps::MapRequest;
use self::peers::PeerStreams;
pub use self::places::Run;
use self::reach::Members;
use crate::persist::{DiskError, StoreFile};

/// The tag of gossip streams.
pub const TAG: &[u8] = b"barrel_p2p:gossip";

/// Queue limits of one stream. The send queue is small because frames should wait in the gossip
/// node, which sends control before payload.
const LIMITS: Limits = Limits {
    high: 64 << 10,
    low: 16 << 10,
    inbox: 1 << 20,
    packet: barrel_node::MAX_FRAME,
};

/// Maximum number of queued requests. Further requests fail with [`Busy`].
const MAX_REQUESTS: usize = 4096;

/// Start-up settings of the gossip node.
pub struct Settings {
    /// Protocol settings.
    pub node: barrel_node::Config,
    /// The key of this node.
    pub identity: Arc<Identity>,
    /// The name of this node.
    pub name: NodeName,
    /// The number of this start of the node. It must increase with every start.
    pub incarnation: u64,
    /// Where others can dial this node, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// The Erlang node is hidden: others do not connect to it by themselves.
    pub hidden: bool,
    /// Nodes in different modes do not become members of one cluster.
    pub mode: Option<barrel_node::Mode>,
    /// The trust store, against which member records are checked.
    pub trust: Arc<TrustStore>,
    /// The token of this node and the revocations, if it has a token.
    pub tokens: Option<Arc<TokenTrust>>,
    /// State of an earlier incarnation, used if there is no `disk`.
    pub saved: Option<Saved>,
    /// The file for the node's state and for persistent maps, or the reason why there is none.
    pub disk: Result<StoreFile, Arc<str>>,
    /// Seed of all random numbers of the gossip node.
    pub seed: u64,
    /// Time limit for opening a gossip stream. The transport gives a silent peer up earlier.
    pub dial_timeout: Duration,
    /// If queued events are not read for this long, the node closes its gossip links, so that
    /// other nodes see it as down. It joins again as soon as events are read.
    pub unread_timeout: Duration,
}

/// The addresses and the secret with which a node is dialled.
#[derive(Default)]
pub struct DialInfo {
    /// The addresses of the node.
    pub addresses: Vec<SocketAddr>,
    /// The cluster secret shared with the node.
    pub secret: Vec<u8>,
}

/// A request for the [`DialInfo`] of a node. Dropping it means that no address is known.
pub struct DialInfoRequest {
    /// The node to dial.
    pub name: NodeName,
    /// The channel for the reply.
    pub answer: DialInfoSender,
}

/// Sends the reply to a [`DialInfoRequest`].
pub type DialInfoSender = oneshot::Sender<DialInfo>;

/// Callbacks from the gossip node to the layer above. They run on its thread or on a thread of the
/// endpoint, and must not block.
pub trait GossipHooks: Send + Sync + 'static {
    /// Looks up the addresses and the secret of a node.
    fn resolve(&self, request: DialInfoRequest);
    /// Events are queued. Call [`Gossip::take_events`] until it returns none.
    fn events_ready(&self);
    /// A network interface or a relay changed, or a link came up, so the record of this node may
    /// have changed. See [`Gossip::announce`].
    fn addresses_changed(&self) {}
}

/// An event or a reply for the layer above. These are delivered in order.
#[derive(Clone, Debug)]
pub enum Notification {
    /// The gossip node panicked and was restarted with empty stores and the next incarnation.
    Restarted,
    /// This node has no link, and its token was refused as expired at the address of a member.
    RefusedAsExpired,
    /// An event of the gossip node.
    Event {
        /// The event.
        event: Event,
        /// The name of the node that the event concerns.
        name: Option<Arc<str>>,
        /// For [`Event::JoinFailed`], why the dial failed.
        error: Option<OpenError>,
    },
    /// A member was added, changed or removed.
    Member {
        /// The name of the member.
        name: Arc<str>,
        /// Its current state, or `None` if it was removed.
        info: Option<MemberInfo>,
    },
    /// This node or another member has seen a sign about a run.
    Sign {
        /// The run, which need not be a member.
        run: Run,
        /// What was seen.
        sign: Sign,
    },
    /// A write has completed or failed. The events for its changes precede this reply.
    Written {
        /// The id given to [`Gossip::write`].
        id: u64,
        /// The result of the write.
        result: Result<(), WriteFailure>,
    },
    /// The edits of a map up to this number are applied. They supersede the earlier events of their
    /// keys, and cause none themselves.
    EditsApplied {
        /// The map.
        map: Topic,
        /// The number given to [`Gossip::edit_map`].
        number: u64,
    },
    /// The store file became usable or unusable.
    Disk(Result<(), DiskError>),
    /// A map was opened without its persisted entries.
    MapUnread {
        /// The map.
        map: Topic,
        /// Why the disk cannot be read.
        cause: Arc<str>,
    },
    /// The persisted entries of an unread map were loaded. Their events precede this one.
    MapRead(Topic),
    /// Sent every second while a map is at a limit, and once afterwards.
    MapLimits {
        /// The map.
        map: Topic,
        /// The limits that it is at.
        limits: Vec<MapLimit>,
    },
    /// The reply to [`Gossip::read_map_page`]. It reflects exactly the map events that precede it.
    Page {
        /// The id of the request.
        id: u64,
        /// The entries, in the order of their keys.
        pairs: Vec<Pair>,
        /// Further entries follow.
        has_more: bool,
    },
    /// The reply to [`Gossip::sort_keys`]. It reflects exactly the map events that precede it.
    Sorted {
        /// The id of the request.
        id: u64,
        /// The requested keys that have a value, the most recently written first.
        keys: Vec<Box<[u8]>>,
    },
    /// The reply to [`Gossip::query`]. It follows the events for all earlier changes.
    Answered {
        /// The id of the request.
        id: u64,
        /// The result of the query.
        answer: Answer,
    },
    /// The reply to [`Gossip::apply_batch`]. It may precede earlier events.
    BatchApplied {
        /// The id of the request.
        id: u64,
        /// The result of the batch.
        outcome: BatchOutcome,
    },
}

/// An observation about a [`Run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// It has refuted a suspicion, or has a new link.
    Life,
    /// Another run has answered at its address, or its endpoint has shut down.
    Vacancy,
    /// Its port was closed, or the gossip node has a report of a vacancy, which may rest on that.
    /// A firewall can cause this sign.
    ClosedPort,
}

/// The result of a [`Gossip::query`].
#[derive(Clone, Debug)]
pub enum Answer {
    /// The encoded mark of each open map.
    Marks(Vec<(Topic, Vec<u8>)>),
    /// The state of a goal.
    Progress(Progress),
    /// The stamp and the value of a key of a map, if it has them.
    Stamped(Option<(u64, Vec<u8>)>),
    /// The names of nodes.
    Names(Vec<Arc<str>>),
}

/// Why a write failed or was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteFailure {
    /// The gossip node refused the write. Nothing has changed.
    Write(WriteError),
    /// The member was not forgotten. Nothing has changed.
    Member(ForgetError),
    /// The disk queue is full. Nothing has changed.
    Busy,
    /// The write is visible here and on other nodes, but not durable. Writing it to disk is
    /// retried; it may be lost if this node stops.
    Disk(Arc<str>),
}

impl From<WriteError> for WriteFailure {
    fn from(error: WriteError) -> Self {
        Self::Write(error)
    }
}

/// The record and status of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its key. A peer that proves a different key is not this member.
    pub key: PublicKey,
    /// The addresses that it announces, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// Its outside address, if it is behind a NAT.
    pub outside: Option<SocketAddr>,
    /// The Erlang node is hidden.
    pub hidden: bool,
    /// The number of its current start.
    pub incarnation: u64,
    /// That of its endpoint, which stays when a running node rejoins.
    pub endpoint_incarnation: u64,
    /// It is not marked as unreachable.
    pub reachable: bool,
    /// The grant in its record. Only a node with a token has verified it.
    pub grant: Option<Grant>,
}

/// A handle to a running gossip node. Dropping the last clone stops the node.
#[derive(Clone)]
pub struct Gossip(Arc<Shared>);

/// The request queue is full, or the gossip node has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

/// State shared between the handles and the node thread.
struct Shared {
    inputs: mpsc::UnboundedSender<Input>,
    request_slots: Arc<tokio::sync::Semaphore>,
    edits: Arc<EditQueue>,
    inbox: Inbox,
    /// Guards the table of gossip streams. Held only for look-ups and updates.
    peers: Mutex<PeerStreams>,
    /// Guards what the transport needs to know of the members.
    members: Mutex<Members>,
    /// Guards a copy of the active view, which is at most a second old.
    neighbours: Mutex<Vec<NodeId>>,
    /// Guards the latest announcement of this node.
    announced: Mutex<Announcement>,
    /// Guards the deadline of [`Gossip::set_watchdog`].
    watchdog: Mutex<Option<Instant>>,
    endpoint: Weak<Endpoint>,
    hooks: Arc<dyn GossipHooks>,
}

/// The gossip stream of one peer.
type GossipChannel = Channel<ChannelNotifier>;

/// Forwards the events of one stream to the node thread. At most three of them are queued.
struct ChannelNotifier {
    /// Set before the first event.
    link: OnceLock<Link>,
    inputs: mpsc::UnboundedSender<Input>,
}

impl ChannelNotifier {
    fn send_input(&self, input: impl FnOnce(Link) -> Input) {
        if let Some(link) = self.link.get() {
            // Sending fails only if the node has stopped.
            let _ = self.inputs.send(input(*link));
        }
    }
}

impl StreamNotifier for ChannelNotifier {
    fn readable(&self) {
        self.send_input(Input::Readable);
    }

    fn writable(&self) {
        self.send_input(Input::Writable);
    }

    fn closed(&self, end: &StreamEnd) {
        self.send_input(|link| Input::Closed(link, end.clone()));
    }
}

impl Gossip {
    /// Starts the gossip node on its own thread. It has no peers until a join.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub fn start(
        settings: Settings,
        endpoint: Weak<Endpoint>,
        hooks: Arc<dyn GossipHooks>,
    ) -> std::io::Result<Self> {
        let (inputs, receiver) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            inputs,
            request_slots: Arc::new(tokio::sync::Semaphore::new(MAX_REQUESTS)),
            edits: Arc::default(),
            inbox: Inbox::new(),
            peers: Mutex::new(PeerStreams::new(settings.identity.public())),
            members: Mutex::default(),
            neighbours: Mutex::default(),
            announced: Mutex::default(),
            watchdog: Mutex::default(),
            endpoint: Weak::clone(&endpoint),
            hooks: Arc::clone(&hooks),
        });
        if let Some(endpoint) = endpoint.upgrade() {
            let gossip = Arc::downgrade(&shared);
            endpoint.spawn(watch_interfaces(gossip, Arc::clone(&hooks)));
        }
        driver::start(settings, Arc::downgrade(&shared), endpoint, hooks, receiver)?;
        Ok(Self(shared))
    }

    /// Runs a closure on the node thread. The closure must not block and needs its own channel
    /// for a reply. If the node stops first, the closure is dropped without being run.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn call(&self, call: impl FnOnce(&mut Node, Now) + Send + 'static) -> Result<(), Busy> {
        let call = move |node: &mut Node, now: Now| {
            call(node, now);
            None
        };
        self.submit(Box::new(call))
    }

    /// Reports that a peer has closed its endpoint.
    pub fn handle_peer_shutdown(&self, peer: &Peer) {
        if let Some(run) = Run::of_peer(peer) {
            // Sending fails only if the node has stopped.
            let _ = self
                .0
                .inputs
                .send(Input::Shutdown(run, keys::id(&peer.key)));
        }
    }

    /// Reports a link that has ended because its port has stayed closed. It may have had no gossip
    /// stream, as with a peer that was killed after it had left.
    pub fn handle_closed_port(&self, peer: &Peer) {
        if let Some(run) = Run::of_peer(peer) {
            // Sending fails only if the node has stopped.
            let _ = self.0.inputs.send(Input::ClosedPort(run, peer.address));
        }
    }

    /// Updates the record of this node, if the announcement differs from the current one.
    ///
    /// # Errors
    /// Nothing has changed.
    pub fn announce(&self, announcement: &Announcement) -> Result<(), Busy> {
        let texts = announcement.encode(&Tunnels::of(&self.0.endpoint));
        self.0.announced.lock().clone_from(announcement);
        if let Some(endpoint) = self.0.endpoint.upgrade() {
            endpoint.recheck_relays();
        }
        self.call(move |node, now| node.set_addresses(now, texts))
    }

    /// Has [`Node::handle_stall`] called once, unless the next call comes within this time.
    pub fn set_watchdog(&self, time: Option<Duration>) {
        *self.0.watchdog.lock() = time.map(|time| Instant::now() + time);
    }

    /// For [`Upper::directory`](barrel_quic::link::Upper::directory).
    pub fn directory(&self) -> Arc<dyn Directory> {
        Arc::clone(&self.0) as _
    }

    /// For [`Upper::outside_address`](barrel_quic::link::Upper::outside_address).
    pub fn outside_address(&self, name: &NodeName) -> Option<SocketAddr> {
        self.0.members.lock().outside_address(name)
    }

    /// For [`Upper::request_dial_back`](barrel_quic::link::Upper::request_dial_back).
    pub fn request_dial_back(&self, name: &NodeName, tag: &[u8]) -> Option<Duration> {
        let purpose = match tag {
            // Most likely the member has died, and many nodes are finding that out.
            TAG | RELAY_TAG if self.outside_address(name).is_none() => return None,
            TAG => DialPurpose::Gossip,
            _ => DialPurpose::Application,
        };
        let name = name.clone();
        // If the gossip node is busy, the dial goes on without this help.
        let _ = self.call(move |node, now| node.request_dial_back(now, name.as_str(), purpose));
        (purpose == DialPurpose::Application).then_some(DIAL_BACK_REPEAT)
    }

    /// Runs a write on the node thread. [`Notification::Written`] with this id follows the events for
    /// its changes.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn write(
        &self,
        id: u64,
        write: impl FnOnce(&mut Node, Now) -> Result<(), WriteError> + Send + 'static,
    ) -> Result<(), Busy> {
        let write = move |node: &mut Node, now: Now| {
            let result = write(node, now).map_err(WriteFailure::from);
            Some(Notification::Written { id, result })
        };
        self.submit(Box::new(write))
    }

    /// Runs a query on the node thread. The reply is [`Notification::Answered`].
    ///
    /// # Errors
    /// The request was not queued.
    pub fn query(
        &self,
        id: u64,
        query: impl FnOnce(&mut Node, Now) -> Answer + Send + 'static,
    ) -> Result<(), Busy> {
        self.submit(Box::new(move |node: &mut Node, now: Now| {
            let answer = query(node, now);
            Some(Notification::Answered { id, answer })
        }))
    }

    /// Runs [`Node::apply_batch`]. The reply is [`Notification::BatchApplied`].
    ///
    /// # Errors
    /// The request was not queued.
    pub fn apply_batch(&self, id: u64, requests: Vec<Request>) -> Result<(), Busy> {
        self.submit(Box::new(move |node: &mut Node, now: Now| {
            let outcome = node.apply_batch(now, requests);
            Some(Notification::BatchApplied { id, outcome })
        }))
    }

    /// Removes an unreachable member on all nodes. [`Notification::Written`] with this id follows the
    /// resulting local events.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn forget(&self, id: u64, name: Arc<str>) -> Result<(), Busy> {
        let forget = move |node: &mut Node, now: Now| {
            let result = node.forget(now, &name).map_err(WriteFailure::Member);
            Some(Notification::Written { id, result })
        };
        self.submit(Box::new(forget))
    }

    /// Opens a map and, if it is persistent, loads its entries from disk. [`Notification::Written`] and
    /// [`Event::MapReady`] follow, even if the map is already open.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn open_map(&self, id: u64, map: Topic, config: MapConfig) -> Result<(), Busy> {
        self.submit_map(MapRequest::Open { id, map, config })
    }

    /// Opens the maps of the file that are neither open nor `skipped`, with provisional settings.
    /// [`Notification::Written`] follows when they are announced.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn load_stored_maps(&self, id: u64, skipped: Vec<Topic>) -> Result<(), Busy> {
        self.submit_map(MapRequest::LoadStored { id, skipped })
    }

    /// Closes a map and deletes its entries from the local disk.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn close_map(&self, id: u64, map: Topic) -> Result<(), Busy> {
        self.submit_map(MapRequest::Close { id, map })
    }

    /// Runs a write to a map. [`Notification::Written`] follows; for a persistent map, only once the
    /// write is durable.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn write_map(
        &self,
        id: u64,
        map: Topic,
        write: impl FnOnce(&mut Node, Now) -> Result<(), WriteError> + Send + 'static,
    ) -> Result<(), Busy> {
        let write = Box::new(write);
        self.submit_map(MapRequest::Write { id, map, write })
    }

    /// Queues a write that cannot fail, and takes the time of its stamp. Every later request sees it.
    /// [`Notification::EditsApplied`] follows with this number or a later one.
    ///
    /// # Errors
    /// The map is persistent, not open or nearly full, the edit is invalid, or the queue is full.
    pub fn edit_map(&self, map: Topic, number: u64, edit: Edit) -> Result<(), NotQueued> {
        if self.0.edits.push(map, number, edit)? {
            // Sending fails only if the node has stopped.
            let _ = self.0.inputs.send(Input::Edited);
        }
        Ok(())
    }

    /// Runs [`Node::pursue_goal`]. The reply is [`Notification::Answered`]. For a goal that is reached,
    /// it follows the commit of the fetched entries.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn pursue_goal(&self, id: u64, map: Topic, ticket: u64, goal: Goal) -> Result<(), Busy> {
        self.submit_map(MapRequest::Pursue {
            id,
            map,
            ticket,
            goal,
        })
    }

    /// Reads some of the entries after the key `after`. The reply is [`Notification::Page`].
    ///
    /// # Errors
    /// The request was not queued.
    pub fn read_map_page(&self, id: u64, map: Topic, after: Box<[u8]>) -> Result<(), Busy> {
        self.submit_map(MapRequest::ReadPage { id, map, after })
    }

    /// Sorts keys of a map by the time of their last write. The reply is [`Notification::Sorted`].
    ///
    /// # Errors
    /// The request was not queued.
    pub fn sort_keys(&self, id: u64, map: Topic, keys: Vec<Box<[u8]>>) -> Result<(), Busy> {
        self.submit_map(MapRequest::Sort { id, map, keys })
    }

    fn submit(&self, call: NodeCall) -> Result<(), Busy> {
        let permit = self.reserve_slot()?;
        let sent = self.0.inputs.send(Input::Call(call, permit));
        sent.map_err(|_| Busy)
    }

    fn submit_map(&self, request: MapRequest) -> Result<(), Busy> {
        let permit = self.reserve_slot()?;
        let sent = self.0.inputs.send(Input::Map(request, permit));
        sent.map_err(|_| Busy)
    }

    fn reserve_slot(&self) -> Result<OwnedSemaphorePermit, Busy> {
        let permit = Arc::clone(&self.0.request_slots).try_acquire_owned();
        permit.map_err(|_| Busy)
    }

    /// Checks the named member, or all members, against the trust store after a change. Members
    /// whose key is now refused are removed.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn recheck_trust(&self, name: Option<NodeName>) -> Result<(), Busy> {
        self.call(move |node, now| node.recheck_trust(now, name.as_ref().map(NodeName::as_str)))
    }

    /// Publishes the chain of a new token, and removes the members whose token is revoked.
    ///
    /// # Errors
    /// The request was not queued.
    pub fn recheck_tokens(&self) -> Result<(), Busy> {
        self.call(|node, now| {
            node.refresh_vouchers(now);
            node.recheck_trust(now, None);
        })
    }

    /// Removes and returns up to `most` events, oldest first.
    pub fn take_events(&self, most: usize) -> Vec<Notification> {
        let taken = self.0.inbox.take(most, Instant::now());
        if !taken.is_empty() {
            // Wake the node thread, which may have paused because the inbox was full.
            let _ = self.0.inputs.send(Input::EventsTaken);
        }
        taken
    }

    /// Handles a gossip stream opened by a peer, for
    /// [`Upper::incoming`](barrel_quic::link::Upper::incoming). Returns `None` to refuse it.
    pub fn incoming(&self, peer: &Peer, stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        stream.set_transient();
        let PeerName::Member(name) = &peer.name else {
            return None; // clients do not take part in the gossip
        };
        let link = self
            .0
            .peers
            .lock()
            .accept_incoming(name, &peer.key, Instant::now())?;
        let channel = new_channel(&self.0.inputs);
        self.0.attach_link(&channel, link, peer, name, stream);
        Some(channel)
    }
}

/// Reports changes of network interfaces while the gossip node exists.
async fn watch_interfaces(gossip: Weak<Shared>, hooks: Arc<dyn GossipHooks>) {
    let changes = match InterfaceChanges::new() {
        Ok(changes) => changes,
        Err(cause) => {
            return tracing::info!(%cause, "the system does not report changes of interfaces");
        }
    };
    while changes.next().await.is_ok() && gossip.strong_count() > 0 {
        hooks.addresses_changed();
    }
}

/// Creates a channel that is not yet attached to a stream.
fn new_channel(inputs: &mpsc::UnboundedSender<Input>) -> Arc<GossipChannel> {
    let notifier = ChannelNotifier {
        link: OnceLock::new(),
        inputs: inputs.clone(),
    };
    Arc::new(Channel::new(notifier, LIMITS))
}

impl Shared {
    /// Makes `stream` the gossip link to `peer`. [`Input::Up`] is queued before the stream is
    /// attached, so it precedes all other inputs of the link.
    fn attach_link(
        &self,
        channel: &Arc<GossipChannel>,
        link: Link,
        peer: &Peer,
        name: &NodeName,
        stream: Stream,
    ) {
        let up = Input::Up {
            link,
            run: Run {
                name: name.clone(),
                incarnation: peer.incarnation,
            },
            peer: keys::id(&peer.key),
            address: peer.address,
            channel: Arc::clone(channel),
        };
        // The link is set only here. Sending fails only if the node has stopped.
        let _ = channel.notifier().link.set(link);
        let _ = self.inputs.send(up);
        channel.attach(stream);
    }
}
