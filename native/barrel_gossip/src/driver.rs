//! The event loop of the node thread: feeds inputs to the gossip node and executes its outputs.

mod clock;
mod doubts;
mod events;
mod links;
mod signs;
mod thread;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_node::{
    Contact, Identity as NodeIdentity, Link, LinkDown, Node, NodeId, Now, Output, Topic,
};
use barrel_quic::endpoint::Endpoint;
use barrel_quic::endpoint::SILENT_AFTER;
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{Code, OpenError, StreamEnd};
use barrel_quic::util::panics::catch_panic;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant as TokioInstant, sleep_until};

use self::clock::NodeClock;
pub(super) use self::thread::start;
use super::announcement::Tunnels;
use super::dials::Dials;
use super::edits::EditQueue;
use super::keys::NodeKeys;
use super::map_limits::LimitWatch;
use super::maps::{MapRequest, Opening, Page, Persistence};
use super::places::Places;
use super::{Announcement, GossipChannel, GossipHooks, Notification, Run, Settings, Shared, Sign};
use crate::persist::{Disk, DiskError, Report, StoredMaps};

/// Inputs handled per loop iteration, beyond the first, before outputs are executed.
pub(crate) const MAX_INPUTS: usize = 64;

/// Interval for updating round-trip times and checking that events are being read.
const HOUSEKEEPING_PERIOD: Duration = Duration::from_secs(1);

/// Minimum interval between commits, so that writes are batched. One message per write would
/// cost every member an iteration each and reshape the broadcast tree faster than it can repair
/// itself. The interval is short compared with network latency.
const COMMIT_INTERVAL: Duration = Duration::from_millis(1);

/// An input for the node thread.
pub(super) enum Input {
    /// A gossip stream is ready. Either side may have opened it.
    Up {
        link: Link,
        run: Run,
        peer: NodeId,
        address: SocketAddr,
        channel: Arc<GossipChannel>,
    },
    /// The link has frames to read.
    Readable(Link),
    /// The link accepts frames again.
    Writable(Link),
    /// The stream has ended.
    Closed(Link, StreamEnd),
    /// Our stream was dropped because the peer's stream won.
    Superseded(NodeName),
    /// A stream to this peer could not be opened.
    DialFailed(NodeName, OpenError),
    /// A peer has closed its endpoint.
    Shutdown(Run, NodeId),
    /// A link to this address has ended, because the port has stayed closed.
    ClosedPort(Run, SocketAddr),
    /// A request from the layer above, with its slot in the request queue.
    Call(NodeCall, OwnedSemaphorePermit),
    /// A map request from the layer above.
    Map(MapRequest, OwnedSemaphorePermit),
    /// The queue of edits is no longer empty.
    Edited,
    /// The disk has read a part of a map.
    Page(Page),
    /// The disk has read a map that is to be opened.
    Loaded(Opening, Result<(), DiskError>, OwnedSemaphorePermit),
    /// The disk has read an open map.
    Read(Topic, Result<(), DiskError>),
    /// The disk has read all maps, for the gossip node that has started at this time.
    Stored(Instant, StoredMaps),
    /// A report from the disk thread.
    Disk(Report),
    /// The layer above has read events.
    EventsTaken,
}

/// A closure that runs on the node thread and may return a reply.
pub(super) type NodeCall = Box<dyn FnOnce(&mut Node, Now) -> Option<Notification> + Send>;

/// Owns the gossip node and its links for one incarnation.
pub(super) struct Driver {
    pub(super) node: Node,
    clock: NodeClock,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    hooks: Arc<dyn GossipHooks>,
    dials: Dials,
    links: BTreeMap<Link, PeerLink>,
    places: Places,
    /// Links that have frames to read, in round-robin order.
    unread: VecDeque<Link>,
    /// Links whose send queue is full, until [`Input::Writable`].
    blocked: BTreeSet<Link>,
    unread_timeout: Duration,
    /// `Some` while the links are closed because events are not being read. Holds the former
    /// neighbours.
    suspended: Option<Vec<NodeId>>,
    housekeeping_at: Instant,
    /// There may be writes that are not committed yet.
    uncommitted: bool,
    /// The earliest time for the next commit.
    commit_at: Instant,
    pub(super) edits: Arc<EditQueue>,
    pub(super) events: Vec<Notification>,
    pub(super) persistence: Persistence,
    limits: LimitWatch,
    /// The error of the dial failure that is being handled, for `Event::JoinFailed`.
    error: Option<OpenError>,
}

/// A gossip link and its peer.
struct PeerLink {
    name: NodeName,
    peer: NodeId,
    channel: Arc<GossipChannel>,
    /// The run and its address, until they are in the [`Places`].
    unplaced: Option<(Run, SocketAddr)>,
}

/// The disk, or why there is none.
pub(super) type DiskOrCause = Result<Arc<Disk>, Arc<str>>;

impl Driver {
    fn new(
        settings: &Settings,
        disk: &DiskOrCause,
        incarnation: u64,
        shared: &Weak<Shared>,
        endpoint: &Weak<Endpoint>,
        hooks: &Arc<dyn GossipHooks>,
    ) -> Self {
        // Without `shared` the node has stopped, and its loop ends at once.
        let edits = shared.upgrade().map(|shared| Arc::clone(&shared.edits));
        let edits = edits.unwrap_or_default();
        let clock = NodeClock::new(Arc::clone(&edits));
        let started_at = clock.started_at;
        let announcement = Announcement {
            addresses: settings.addresses.clone(),
            outside: None,
            hidden: settings.hidden,
            mode: settings.mode,
            endpoint_incarnation: Some(settings.incarnation),
        };
        let identity = NodeIdentity {
            key: settings.identity.public().0,
            name: settings.name.as_str().into(),
            addresses: announcement.encode(&Tunnels::of(endpoint)),
            incarnation,
        };
        let keys = Arc::new(NodeKeys::new(settings));
        let mut config = settings.node.clone();
        // A gossip stream ends when its link falls silent.
        config.members.link_timeout = config.members.link_timeout.min(SILENT_AFTER);
        #[cfg(feature = "faults")]
        if let Some(versions) = barrel_quic::util::faults::POSE.gossip {
            config.versions = versions;
        }
        let node = Node::new(
            config,
            identity,
            keys,
            settings.seed ^ incarnation,
            clock.now(),
            settings.saved.clone(),
        );
        Self {
            node,
            clock,
            shared: Weak::clone(shared),
            endpoint: Weak::clone(endpoint),
            hooks: Arc::clone(hooks),
            dials: Dials::new(settings.dial_timeout),
            links: BTreeMap::new(),
            places: Places::default(),
            unread: VecDeque::new(),
            blocked: BTreeSet::new(),
            unread_timeout: settings.unread_timeout,
            suspended: None,
            housekeeping_at: started_at,
            uncommitted: false,
            commit_at: started_at,
            edits,
            events: Vec::new(),
            persistence: Persistence::new(disk.clone(), incarnation),
            limits: LimitWatch::default(),
            error: None,
        }
    }

    /// Runs until the last [`Gossip`](super::Gossip) handle is dropped.
    async fn run(&mut self, inputs: &mut mpsc::UnboundedReceiver<Input>) {
        loop {
            self.process_outputs();
            self.confirm_copies();
            let input = if self.can_read() {
                inputs.try_recv().ok()
            } else {
                tokio::select! {
                    biased;
                    input = inputs.recv() => match input {
                        Some(input) => Some(input),
                        None => return,
                    },
                    () = sleep_until(TokioInstant::from_std(self.wake_at())) => None,
                }
            };
            let Some(shared) = self.shared.upgrade() else {
                return;
            };
            let more = std::iter::from_fn(|| inputs.try_recv().ok()).take(MAX_INPUTS);
            let mut has_request = false;
            for input in input.into_iter().chain(more) {
                if matches!(input, Input::Call(..) | Input::Map(..) | Input::Stored(..)) {
                    has_request = true;
                    self.apply_edits();
                }
                self.on_input(&shared, input);
            }
            self.uncommitted |= has_request;
            self.commit_if_due();
            self.read_one(&shared);
            self.clock.check_step(&mut self.node);
            self.on_timeout(&shared);
        }
    }

    /// Commits pending writes, at most once per [`COMMIT_INTERVAL`]. The timer would double the time
    /// of a lone write with copies, so round trips pace those instead.
    fn commit_if_due(&mut self) {
        let at = Instant::now();
        let is_due = self.commit_at <= at || self.node.has_only_unsent_copy_requests();
        if self.uncommitted && is_due {
            self.commit_at = at + COMMIT_INTERVAL;
            self.commit();
        }
    }

    fn commit(&mut self) {
        self.uncommitted = false;
        self.apply_edits();
        let now = self.now();
        self.node.commit(now);
    }

    pub(super) fn now(&self) -> Now {
        self.clock.now()
    }

    pub(super) fn started_at(&self) -> Instant {
        self.clock.started_at
    }

    fn can_read(&self) -> bool {
        !self.unread.is_empty() && !self.is_full()
    }

    fn is_full(&self) -> bool {
        let inbox = |shared: Arc<Shared>| shared.inbox.is_full();
        self.persistence.is_full() || self.shared.upgrade().is_none_or(inbox)
    }

    fn wake_at(&self) -> Instant {
        let node = self
            .node
            .poll_timeout()
            .map(|due| self.clock.started_at + due);
        let dials = self.dials.next_deadline();
        let uncommitted = self.uncommitted.then_some(self.commit_at);
        [node, dials, uncommitted, Some(self.housekeeping_at)]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.housekeeping_at)
    }

    fn on_timeout(&mut self, shared: &Arc<Shared>) {
        let now = self.now();
        let late = self.housekeeping_at.elapsed();
        if late > HOUSEKEEPING_PERIOD / 2 {
            // The pause began at some time after the previous housekeeping.
            self.node.handle_pause(now, late + HOUSEKEEPING_PERIOD);
            shared.inbox.discount_pause(late, Instant::now());
        }
        self.report_dial_progress(now);
        if self.node.poll_timeout().is_some_and(|due| due <= now.mono) {
            self.node.handle_timeout(now);
        }
        for name in self.dials.overdue(Instant::now()) {
            if !self.dials.retry(shared, &name) {
                self.on_dial_failed(shared, &name, &OpenError::NoAcceptor);
            }
        }
        if self.housekeeping_at <= Instant::now() {
            self.housekeeping_at = Instant::now() + HOUSEKEEPING_PERIOD;
            self.housekeeping(shared);
        }
    }

    fn on_input(&mut self, shared: &Arc<Shared>, input: Input) {
        match input {
            Input::Up {
                link,
                run,
                peer,
                address,
                channel,
            } => {
                let entry = PeerLink {
                    name: run.name.clone(),
                    peer,
                    channel,
                    unplaced: Some((run.clone(), address)),
                };
                self.report_sign(run, Sign::Life);
                self.on_up(shared, link, entry);
                self.report_ends(link, address);
            }
            Input::Readable(link) => self.unread.push_back(link),
            Input::Writable(link) => {
                self.blocked.remove(&link);
                self.write(link);
            }
            Input::Closed(link, end) => self.on_closed(shared, link, &end),
            Input::Superseded(name) => self.on_superseded(shared, &name),
            Input::DialFailed(name, error) => self.on_dial_failed(shared, &name, &error),
            Input::Shutdown(run, peer) => {
                let now = self.now();
                self.report_sign(run, Sign::Vacancy);
                self.node.handle_peer_shutdown(now, peer);
            }
            Input::ClosedPort(run, address) => self.on_closed_port(run, address),
            Input::Call(call, _permit) => {
                let now = self.now();
                // A panic in the closure does not restart the node.
                let answer = catch_panic("question", || call(&mut self.node, now));
                if let Ok(Some(answer)) = answer {
                    // The reply must follow the events for its changes.
                    self.process_outputs();
                    self.events.push(answer);
                }
            }
            Input::Map(request, permit) => self.on_map_request(shared, request, permit),
            // The edits wait for the commit, so that many share one wake-up.
            Input::Edited => self.uncommitted = true,
            Input::Page(page) => self.on_page(page),
            Input::Loaded(opening, result, _permit) => self.on_loaded(opening, result),
            Input::Read(map, result) => self.on_read(map, result),
            Input::Stored(at, stored) if at == self.started_at() => self.on_stored(shared, stored),
            Input::Stored(..) => self.drop_pages(),
            Input::Disk(Report::Written(number, result)) => self.on_persisted(number, &result),
            Input::Disk(Report::State(state)) => self.on_disk_state(shared, state),
            Input::Disk(Report::Unknown) => self.on_disk_unknown(shared),
            Input::Disk(Report::NothingAside) => self.give_up_damaged(),
            Input::EventsTaken => self.resume(shared),
        }
    }

    /// Executes all outputs of the gossip node and passes its events to the inbox.
    pub(super) fn process_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Dial { contact, record } => self.dial(contact, record.as_ref()),
                Output::Ready(link) if !self.blocked.contains(&link) => self.write(link),
                Output::Ready(_) => {}
                Output::Close { link, reason } => self.close(link, reason),
                Output::Persist { token, batch } => {
                    if let Some(token) = self.persistence.persist(token, batch) {
                        self.node.handle_persisted(token);
                    }
                }
                Output::Event(event) => self.emit_event(event),
            }
        }
        self.update_room();
        if let Some(shared) = self.shared.upgrade()
            && shared.inbox.put(&mut self.events, Instant::now())
        {
            self.hooks.events_ready();
        }
    }

    fn housekeeping(&mut self, shared: &Arc<Shared>) {
        *shared.neighbours.lock() = self.node.overlay().active().collect();
        if let Some(endpoint) = self.endpoint.upgrade() {
            for stats in endpoint.links() {
                self.node
                    .handle_rtt(super::keys::id(&stats.peer.key), stats.rtt);
            }
        }
        if self.persistence.peers_due(Instant::now()) {
            self.persistence
                .save_peers(&self.node.saved(self.clock.now()));
        }
        if !shared.inbox.is_full() {
            let now = self.now();
            self.events.extend(self.limits.check(&mut self.node, now));
        }
        let expired = shared.watchdog.lock().take_if(|at| *at <= Instant::now());
        if expired.is_some() {
            self.node.handle_stall(self.clock.now());
        }
        let unread_for = shared.inbox.unread_for(Instant::now());
        if unread_for >= self.unread_timeout && self.suspended.is_none() {
            self.suspend(shared);
        }
    }

    /// Closes all links because the application has stopped reading events. The node must not
    /// look alive while its application hangs.
    fn suspend(&mut self, shared: &Arc<Shared>) {
        tracing::error!(
            seconds = self.unread_timeout.as_secs(),
            remedy = "look for what holds up the process barrel_p2p_gossip",
            "events are not being read; this node leaves the overlay until they are"
        );
        shared.peers.lock().set_closed(true);
        self.suspended = Some(self.node.overlay().active().collect());
        let links: Vec<Link> = self.links.keys().copied().collect();
        self.reset_all(Code::Internal);
        let now = self.now();
        for link in links {
            self.node.handle_link_down(now, link, LinkDown::Failed);
        }
    }

    /// Joins again through the former neighbours once events are read again.
    fn resume(&mut self, shared: &Arc<Shared>) {
        let Some(peers) = self.suspended.take() else {
            return;
        };
        shared.peers.lock().set_closed(false);
        if self.node.members().has_left() {
            return; // the application left the cluster while suspended
        }
        tracing::warn!("events are being read again; this node joins again");
        let now = self.now();
        for peer in peers {
            self.node.join(now, Contact::Peer(peer));
        }
    }
}
