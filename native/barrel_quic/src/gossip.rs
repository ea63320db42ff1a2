//! The gossip node on the network: membership, stores and broadcasts over the links of
//! the [`endpoint`](crate::endpoint).
//!
//! ```text
//!   any thread      Gossip::ask(closure)     Gossip::take        Upper::incoming
//!                        │                        ▲                    │
//!                        ▼                        │ bell               ▼
//!   node thread     ┌─ core: one barrel_node::Node, turn by turn ─┐   wires: who
//!                   │  inputs ─► verbs ─► outputs                 │   serves whom
//!                   └──────┬───────────────┬──────────────────────┘
//!                          │ open          │ frames
//!   io thread          endpoint         channel, one per peer, tag `barrel_p2p:gossip`
//! ```
//!
//! The node computes on a thread of its own, so that a large comparison of stores never
//! holds up the sockets. A *link* of the node is one stream with the tag [`TAG`]; the
//! QUIC connection below carries other streams too, and lives on when this one ends.
//!
//! An application that takes no events is as good as dead, and must not look alive to
//! others: see [`Settings::drain_timeout`].

mod announcement;
mod core;
mod dials;
mod inbox;
mod keys;
mod maps;
mod peers;
mod pinned;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use barrel_node::{
    DialPurpose, Event, Link, MapConfig, Node, NodeId, NotForgotten, Now, Saved, Topic, WriteError,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::endpoint::Endpoint;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::trust::TrustStore;
use crate::identity::{Identity, PublicKey};
use crate::persist::{DiskError, StoreFile};
use crate::seam::{OpenError, Peer, StreamEnd, StreamEvents};
use crate::socket::interfaces::Changes;
use crate::stream::Stream;
use crate::stream::channel::{Bell, Channel, Limits};

pub use self::announcement::Announcement;
use self::core::{Input, Question};
use self::inbox::Inbox;
use self::maps::MapAsk;
use self::peers::Wires;

/// The tag of gossip streams.
pub const TAG: &[u8] = b"barrel_p2p:gossip";

/// Queues of one stream. What waits to be sent waits in the node, where control goes
/// before payload; so little is handed down ahead of time.
const LIMITS: Limits = Limits {
    high: 64 << 10,
    low: 16 << 10,
    inbox: 1 << 20,
    packet: barrel_node::MAX_FRAME,
};

/// Requests of the layer above that wait for the node, at most; beyond it they are
/// refused. A turn of the node takes all of them.
const MAX_ASKED: usize = 4096;

/// What the gossip needs to start.
pub struct Settings {
    /// The settings of the node itself.
    pub node: barrel_node::Config,
    /// The key of this node.
    pub identity: Arc<Identity>,
    /// The name of this node.
    pub name: NodeName,
    /// Grows with every start.
    pub incarnation: u64,
    /// Where others can dial this node, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// The Erlang node is hidden: others do not connect to it by themselves.
    pub hidden: bool,
    /// Whom the operator trusts.
    pub trust: Arc<TrustStore>,
    /// What an earlier life left, where there is no `disk`.
    pub saved: Option<Saved>,
    /// Where the next life finds it, and the entries of maps that persist; or why there is no
    /// such place.
    pub disk: Result<StoreFile, Arc<str>>,
    /// Of all dice of this node.
    pub seed: u64,
    /// Bound on a dial.
    pub dial_timeout: Duration,
    /// While nobody took an event for so long although some wait, this node has no links:
    /// others see it dead. It comes back by itself.
    pub drain_timeout: Duration,
}

/// Where a node can be dialled, and what proves that we belong together.
#[derive(Default)]
pub struct Way {
    /// Where.
    pub addresses: Vec<SocketAddr>,
    /// The cluster secret shared with it.
    pub secret: Vec<u8>,
}

/// A question for the way to a node. Dropping it is an answer too: there is none.
pub struct WayRequest {
    /// Whom.
    pub name: NodeName,
    /// Takes the answer.
    pub answer: WayAnswer,
}

/// Takes the answer to a [`WayRequest`], once.
pub type WayAnswer = oneshot::Sender<Way>;

/// What the layer above does for the gossip. Called on threads of this crate: no call may
/// block.
pub trait Above: Send + Sync + 'static {
    /// How is this node reached?
    fn way(&self, request: WayRequest);
    /// Events wait: call [`Gossip::take`] until it gives none.
    fn bell(&self);
    /// The interfaces of this machine have changed, or another link is up: others may reach this node elsewhere. See
    /// [`Gossip::announce`].
    fn addresses_changed(&self) {}
}

/// One thing that the layer above is told, in order.
#[derive(Clone, Debug)]
pub enum Told {
    /// The node panicked and was started again, with empty stores and the next
    /// incarnation.
    Restarted,
    /// The node says something.
    Event {
        /// What.
        event: Event,
        /// The name of the node that it is about.
        name: Option<Arc<str>>,
        /// Why a contact was not reached.
        error: Option<OpenError>,
    },
    /// What is known of a member now. Without a card it is none any more.
    Member {
        /// Its name.
        name: Arc<str>,
        /// What its record says, and how it fares.
        card: Option<Card>,
    },
    /// A write was done or refused. What it changed was told before.
    Written {
        /// As [`Gossip::write`] had it.
        id: u64,
        /// The refusal.
        result: Result<(), Refused>,
    },
    /// The file of the stores can be used, or not, and why.
    Disk(Result<(), DiskError>),
    /// A map was opened without what the disk has of it.
    MapUnread {
        /// Which.
        map: Topic,
        /// Why the disk cannot be read.
        cause: Arc<str>,
    },
    /// A map has what the disk had of it. That was told before.
    MapRead(Topic),
    /// A part of a map was told, as [`Gossip::show_map`] had it.
    Shown {
        /// As it was asked.
        id: u64,
        /// The last key, if there are more.
        more: Option<Box<[u8]>>,
    },
    /// Keys of a map in the order of their values, as [`Gossip::sort_keys`] had it. The events before it
    /// are those of what the map had then.
    Sorted {
        /// As it was asked.
        id: u64,
        /// Those that have a value, the one with the newest value first.
        keys: Vec<Box<[u8]>>,
    },
}

/// Why a write was not done, or not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The node refused it. Nothing has changed.
    Write(WriteError),
    /// The member was not forgotten. Nothing has changed.
    Member(NotForgotten),
    /// Too much waits for the disk. Nothing has changed.
    Busy,
    /// It is not durable. It is seen here and by others, it is tried again, and it may be
    /// lost with this node.
    Disk(Arc<str>),
}

impl From<WriteError> for Refused {
    fn from(error: WriteError) -> Self {
        Self::Write(error)
    }
}

/// What is known of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Card {
    /// Its key. Whoever proves another one is not this member.
    pub key: PublicKey,
    /// Where it says that it can be dialled, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// The one of them that belongs to a NAT.
    pub outside: Option<SocketAddr>,
    /// The Erlang node is hidden.
    pub hidden: bool,
    /// Grows with every start.
    pub incarnation: u64,
    /// Nobody says that it cannot be reached.
    pub reachable: bool,
}

/// A running gossip node. Clones are the same node; the last one stops it.
#[derive(Clone)]
pub struct Gossip(Arc<Shared>);

/// Too much waits for the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

/// What all threads share.
struct Shared {
    inputs: mpsc::UnboundedSender<Input>,
    asked: Arc<tokio::sync::Semaphore>,
    inbox: Inbox,
    /// Guards which stream serves whom; nothing is computed under it.
    wires: Mutex<Wires>,
    /// Guards the outside addresses of the members that are up and behind a NAT, by name.
    outside: Mutex<BTreeMap<Arc<str>, SocketAddr>>,
}

/// The gossip stream of one peer.
type Wire = Channel<WireBell>;

/// Tells the node thread about one stream. At most three inputs of one stream wait.
struct WireBell {
    /// Set before the first event.
    link: OnceLock<Link>,
    inputs: mpsc::UnboundedSender<Input>,
}

impl WireBell {
    fn tell(&self, input: impl FnOnce(Link) -> Input) {
        if let Some(link) = self.link.get() {
            // a node that has stopped has no use for it
            let _ = self.inputs.send(input(*link));
        }
    }
}

impl Bell for WireBell {
    fn readable(&self) {
        self.tell(Input::Readable);
    }

    fn writable(&self) {
        self.tell(Input::Writable);
    }

    fn closed(&self, end: &StreamEnd) {
        self.tell(|link| Input::Closed(link, end.clone()));
    }
}

impl Gossip {
    /// Starts the node on a thread of its own. It is alone until somebody joins.
    ///
    /// # Errors
    /// The system gave no thread.
    pub fn start(
        settings: Settings,
        endpoint: Weak<Endpoint>,
        above: Arc<dyn Above>,
    ) -> std::io::Result<Self> {
        let (inputs, waiting) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            inputs,
            asked: Arc::new(tokio::sync::Semaphore::new(MAX_ASKED)),
            inbox: Inbox::new(),
            wires: Mutex::new(Wires::new(settings.identity.public())),
            outside: Mutex::default(),
        });
        if let Some(endpoint) = endpoint.upgrade() {
            let gossip = Arc::downgrade(&shared);
            endpoint.spawn(watch_interfaces(gossip, Arc::clone(&above)));
        }
        core::start(settings, Arc::downgrade(&shared), endpoint, above, waiting)?;
        Ok(Self(shared))
    }

    /// Asks something of the node, in its own turn. The closure must not wait for
    /// anything; it answers by a way of its own, and is dropped unrun when the node stops.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn ask(&self, question: impl FnOnce(&mut Node, Now) + Send + 'static) -> Result<(), Busy> {
        let question = move |node: &mut Node, now: Now| {
            question(node, now);
            None
        };
        self.submit(Box::new(question))
    }

    /// Renews the record of this node if it says something else.
    ///
    /// # Errors
    /// Nothing has changed.
    pub fn announce(&self, announcement: &Announcement) -> Result<(), Busy> {
        let texts = announcement.encode();
        self.ask(move |node, now| node.set_addresses(now, texts))
    }

    /// For [`Upper::outside_address`](crate::seam::Upper::outside_address).
    pub fn outside_address(&self, name: &NodeName) -> Option<SocketAddr> {
        self.0.outside.lock().get(name.as_str()).copied()
    }

    /// For [`Upper::request_dial_back`](crate::seam::Upper::request_dial_back).
    pub fn request_dial_back(&self, name: &NodeName, tag: &[u8]) {
        let purpose = match tag {
            // Most likely the member has died, and many nodes are finding that out.
            TAG if self.outside_address(name).is_none() => return,
            TAG => DialPurpose::Gossip,
            _ => DialPurpose::Application,
        };
        let name = name.clone();
        // If the gossip node is busy, the dial goes on without this help.
        let _ = self.ask(move |node, now| node.request_dial_back(now, name.as_str(), purpose));
    }

    /// Lets the node write something. [`Told::Written`] with this id follows, behind the
    /// events of what it changed.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn write(
        &self,
        id: u64,
        write: impl FnOnce(&mut Node, Now) -> Result<(), WriteError> + Send + 'static,
    ) -> Result<(), Busy> {
        let write = move |node: &mut Node, now: Now| {
            let result = write(node, now).map_err(Refused::from);
            Some(Told::Written { id, result })
        };
        self.submit(Box::new(write))
    }

    /// Lets all members forget one that is unreachable. [`Told::Written`] with this id follows, behind the
    /// events of what that changed here.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn forget(&self, id: u64, name: Arc<str>) -> Result<(), Busy> {
        let forget = move |node: &mut Node, now: Now| {
            let result = node.forget(now, &name).map_err(Refused::Member);
            Some(Told::Written { id, result })
        };
        self.submit(Box::new(forget))
    }

    /// Keeps a map here; with what the disk has of it, if it is to persist. [`Told::Written`]
    /// follows, and [`Event::MapReady`]; both also when it is open already.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn open_map(&self, id: u64, map: Topic, config: MapConfig) -> Result<(), Busy> {
        self.submit_map(MapAsk::Open { id, map, config })
    }

    /// Keeps a map here no longer, and on the disk neither.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn close_map(&self, id: u64, map: Topic) -> Result<(), Busy> {
        self.submit_map(MapAsk::Close { id, map })
    }

    /// Lets the node write into a map. [`Told::Written`] follows; if the map persists, when
    /// the write is durable.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn write_map(
        &self,
        id: u64,
        map: Topic,
        write: impl FnOnce(&mut Node, Now) -> Result<(), WriteError> + Send + 'static,
    ) -> Result<(), Busy> {
        let write = Box::new(write);
        self.submit_map(MapAsk::Write { id, map, write })
    }

    /// Tells what a map shows behind a key, a part of it, as [`Event::MapPut`] among the
    /// events; [`Told::Shown`] follows.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn show_map(&self, id: u64, map: Topic, after: Box<[u8]>) -> Result<(), Busy> {
        self.submit_map(MapAsk::Show { id, map, after })
    }

    /// Sorts keys of a map by the time when their values were written; [`Told::Sorted`] follows among the
    /// events.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn sort_keys(&self, id: u64, map: Topic, keys: Vec<Box<[u8]>>) -> Result<(), Busy> {
        self.submit_map(MapAsk::Sort { id, map, keys })
    }

    fn submit(&self, question: Question) -> Result<(), Busy> {
        let place = self.place()?;
        let sent = self.0.inputs.send(Input::Ask(question, place));
        sent.map_err(|_| Busy)
    }

    fn submit_map(&self, ask: MapAsk) -> Result<(), Busy> {
        let place = self.place()?;
        let sent = self.0.inputs.send(Input::AskMap(ask, place));
        sent.map_err(|_| Busy)
    }

    fn place(&self) -> Result<OwnedSemaphorePermit, Busy> {
        let place = Arc::clone(&self.0.asked).try_acquire_owned();
        place.map_err(|_| Busy)
    }

    /// Forgets the member of that name, or any, whose key is refused after a change of the
    /// trust store.
    ///
    /// # Errors
    /// Nothing was asked.
    pub fn distrust(&self, name: Option<NodeName>) -> Result<(), Busy> {
        self.ask(move |node, now| node.judge_members(now, name.as_ref().map(NodeName::as_str)))
    }

    /// Takes events, oldest first, at most so many.
    pub fn take(&self, most: usize) -> Vec<Told> {
        let taken = self.0.inbox.take(most, Instant::now());
        if !taken.is_empty() {
            // whoever was kept waiting by a full inbox goes on
            let _ = self.0.inputs.send(Input::Drained);
        }
        taken
    }

    /// A peer opens a gossip stream; for [`Upper::incoming`](crate::seam::Upper::incoming).
    /// `None`: it is refused.
    pub fn incoming(&self, peer: &Peer, stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        let PeerName::Member(name) = &peer.name else {
            return None; // a client is no member
        };
        let link = self.0.wires.lock().enter(name, &peer.key, Instant::now())?;
        let wire = wire(&self.0.inputs);
        self.0.serve(&wire, link, peer, name, stream);
        Some(wire)
    }

    /// The short name by which the node knows the holder of a key.
    pub fn id(key: &PublicKey) -> NodeId {
        keys::id(key)
    }
}

/// Reports changes of interfaces as long as there is a node.
async fn watch_interfaces(gossip: Weak<Shared>, above: Arc<dyn Above>) {
    let changes = match Changes::new() {
        Ok(changes) => changes,
        Err(cause) => {
            return tracing::info!(%cause, "the system does not report changes of interfaces");
        }
    };
    while changes.next().await.is_ok() && gossip.strong_count() > 0 {
        above.addresses_changed();
    }
}

/// A channel that waits for its stream.
fn wire(inputs: &mpsc::UnboundedSender<Input>) -> Arc<Wire> {
    let bell = WireBell {
        link: OnceLock::new(),
        inputs: inputs.clone(),
    };
    Arc::new(Channel::new(bell, LIMITS))
}

impl Shared {
    /// Keeps `outside` in line with what is known of a member.
    fn update_outside(&self, name: &Arc<str>, card: Option<&Card>) {
        let mut outside = self.outside.lock();
        match card.and_then(|card| card.outside.filter(|_| card.reachable)) {
            Some(address) => outside.insert(Arc::clone(name), address),
            None => outside.remove(name),
        };
    }

    /// From now on this stream is the link to that peer. The node hears of it before it
    /// hears of anything that the stream brings.
    fn serve(&self, wire: &Arc<Wire>, link: Link, peer: &Peer, name: &NodeName, stream: Stream) {
        let up = Input::Up {
            link,
            name: name.clone(),
            peer: keys::id(&peer.key),
            wire: Arc::clone(wire),
        };
        // Once each. A node that has stopped has no use for the stream.
        let _ = wire.bell().link.set(link);
        let _ = self.inputs.send(up);
        wire.attach(stream);
    }
}
