//! The thread of the node: inputs in, verbs, outputs out, turn by turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use barrel_node::{
    Claims, CloseReason, Contact, Event, Identity as NodeIdentity, Link, LinkDown, Node, NodeId,
    Now, Output, Record, Status, Topic,
};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant as TokioInstant, sleep_until};

use super::dials::Dials;
use super::keys::OwnKeys;
use super::maps::{Keeper, MapAsk, Opening};
use super::{Above, Announcement, Card, Settings, Shared, Told, Wire};
use crate::endpoint::Endpoint;
use crate::identity::PublicKey;
use crate::identity::name::NodeName;
use crate::persist::{Disk, DiskError, Report, Rows};
use crate::seam::{Code, LinkEnd, OpenError, StreamEnd};
use crate::stream::channel::Sent;
use crate::util::panics::guarded;

/// Inputs in one turn, at most: then what the node wants is done.
const TURN: usize = 64;

/// Bytes and frames taken from one link before it is another's turn.
const READ_BYTES: usize = 64 << 10;
const READ_FRAMES: usize = 64;

/// How often the node hears of the round-trip times, and whether it is neglected.
const LOOK_AROUND: Duration = Duration::from_secs(1);

/// What is written while this lasts goes out together. Thousands of messages of one write each
/// cost every member a turn each, and shape the tree faster than it can heal. Short beside the
/// way of a message.
const PACE: Duration = Duration::from_millis(1);

/// What happened.
pub(super) enum Input {
    /// A stream to this peer serves, opened by either side.
    Up {
        link: Link,
        name: NodeName,
        peer: NodeId,
        wire: Arc<Wire>,
    },
    /// Frames wait on this link.
    Readable(Link),
    /// There is room again.
    Writable(Link),
    /// The stream has ended.
    Closed(Link, StreamEnd),
    /// The peer serves by a stream of its own already.
    Answered(NodeName),
    /// Nobody there.
    DialFailed(NodeName, OpenError),
    /// Somebody above asks; the permit is their place in the queue.
    Ask(Question, OwnedSemaphorePermit),
    /// Somebody above asks something of a map.
    AskMap(MapAsk, OwnedSemaphorePermit),
    /// The disk has read a map that is to be opened.
    Loaded(Opening, Result<Rows, DiskError>, OwnedSemaphorePermit),
    /// The disk has read an open map.
    Read(Topic, Result<Rows, DiskError>),
    /// What the thread of the disk has to say.
    Disk(Report),
    /// Somebody took events.
    Drained,
}

/// What is asked.
pub(super) type Question = Box<dyn FnOnce(&mut Node, Now) -> Option<Told> + Send>;

/// The node and its links.
pub(super) struct Core {
    pub(super) node: Node,
    began: Instant,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    above: Arc<dyn Above>,
    dials: Dials,
    wires: BTreeMap<Link, Held>,
    /// Links whose frames are to be taken, the longest waiting first.
    unread: VecDeque<Link>,
    /// Links that take nothing until they say so.
    blocked: BTreeSet<Link>,
    drain_timeout: Duration,
    /// Nobody takes events: this node has no links until somebody does. The peers that it
    /// had then.
    suspended: Option<Vec<NodeId>>,
    look_at: Instant,
    /// Something was written and has not been sent.
    written: bool,
    /// When that may be done.
    send_at: Instant,
    pub(super) events: Vec<Told>,
    pub(super) keeper: Keeper,
    /// Why the contact that is just given up was not reached.
    error: Option<OpenError>,
}

/// One link.
struct Held {
    name: NodeName,
    peer: NodeId,
    wire: Arc<Wire>,
}

/// The disk, or why there is none.
pub(super) type DiskOrCause = Result<Arc<Disk>, Arc<str>>;

/// Starts the thread.
pub(super) fn start(
    mut settings: Settings,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    above: Arc<dyn Above>,
    inputs: mpsc::UnboundedReceiver<Input>,
) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()?;
    let disk = open_disk(&mut settings, &shared)?;
    std::thread::Builder::new()
        .name("barrel node".into())
        .spawn(move || {
            runtime.block_on(live(settings, &disk, &shared, &endpoint, &above, inputs));
        })?;
    Ok(())
}

/// The thread of the disk, if there is one; what an earlier life left goes into the
/// settings.
fn open_disk(settings: &mut Settings, shared: &Weak<Shared>) -> std::io::Result<DiskOrCause> {
    let none: Arc<str> = "the node is closing".into();
    let mut file = match std::mem::replace(&mut settings.disk, Err(none)) {
        Ok(file) => file,
        Err(cause) => return Ok(Err(cause)),
    };
    if file.failure().is_none() {
        match file.saved(&OwnKeys::of(settings)) {
            Ok(saved) => settings.saved = Some(saved),
            // the thread of the disk tries it again
            Err(error) => {
                tracing::error!(cause = %error, remedy = error.remedy(), "the stores cannot be read");
            }
        }
    }
    if settings.saved.is_none() {
        // An earlier life may have had the incarnation of the settings: that of this endpoint.
        settings.incarnation = settings.incarnation.max(clock(Instant::now()).wall_ms);
    }
    let Some(shared) = shared.upgrade() else {
        return Ok(Err("the node is closing".into()));
    };
    let inputs = shared.inputs.downgrade();
    let report = move |report| {
        // a node that has stopped waits for nothing
        if let Some(inputs) = inputs.upgrade() {
            let _ = inputs.send(Input::Disk(report));
        }
    };
    Ok(Ok(Arc::new(Disk::start(file, Box::new(report))?)))
}

/// One life of the node after the other, each with the next incarnation. A panic ends a
/// life and nothing else: streams of other tags, and the links below, do not notice.
async fn live(
    mut settings: Settings,
    disk: &DiskOrCause,
    shared: &Weak<Shared>,
    endpoint: &Weak<Endpoint>,
    above: &Arc<dyn Above>,
    mut inputs: mpsc::UnboundedReceiver<Input>,
) {
    let mut saved = settings.saved.take().unwrap_or_default();
    let mut incarnation = settings
        .incarnation
        .max(saved.incarnation.saturating_add(1));
    let mut first = Vec::new();
    loop {
        settings.saved = Some(saved.clone());
        let mut core = Core::new(&settings, disk, incarnation, shared, endpoint, above);
        core.events = first;
        if let Ok(disk) = disk {
            core.events.push(Told::Disk(disk.state()));
        }
        let lived = crate::util::panics::watched("gossip node", core.run(&mut inputs)).await;
        if lived.is_ok() {
            return core.close_all();
        }
        core.hang_up(Code::Internal);
        incarnation = incarnation.max(core.node.record().claims().incarnation) + 1;
        let reached = core.node.clock().latest().wall_time().saturating_add(1);
        saved.clock_floor_ms = saved.clock_floor_ms.max(reached);
        if let Some(shared) = shared.upgrade() {
            shared.inbox.clear();
            shared.outside.lock().clear();
            // it may have been suspended
            shared.wires.lock().set_closed(false);
        }
        first = vec![Told::Restarted];
    }
}

impl Core {
    fn new(
        settings: &Settings,
        disk: &DiskOrCause,
        incarnation: u64,
        shared: &Weak<Shared>,
        endpoint: &Weak<Endpoint>,
        above: &Arc<dyn Above>,
    ) -> Self {
        let began = Instant::now();
        let announcement = Announcement {
            addresses: settings.addresses.clone(),
            outside: None,
            hidden: settings.hidden,
        };
        let identity = NodeIdentity {
            key: settings.identity.public().0,
            name: settings.name.as_str().into(),
            addresses: announcement.encode(),
            incarnation,
        };
        let keys = Arc::new(OwnKeys::of(settings));
        #[cfg_attr(not(feature = "faults"), expect(unused_mut))]
        let mut config = settings.node.clone();
        #[cfg(feature = "faults")]
        {
            config.dialect = crate::util::faults::AS.dialect(config.dialect);
        }
        let node = Node::new(
            config,
            identity,
            keys,
            settings.seed ^ incarnation,
            clock(began),
            settings.saved.clone(),
        );
        Self {
            node,
            began,
            shared: Weak::clone(shared),
            endpoint: Weak::clone(endpoint),
            above: Arc::clone(above),
            dials: Dials::new(settings.dial_timeout),
            wires: BTreeMap::new(),
            unread: VecDeque::new(),
            blocked: BTreeSet::new(),
            drain_timeout: settings.drain_timeout,
            suspended: None,
            look_at: began,
            written: false,
            send_at: began,
            events: Vec::new(),
            keeper: Keeper::new(disk.clone(), incarnation),
            error: None,
        }
    }

    /// Lives until the last handle is gone.
    async fn run(&mut self, inputs: &mut mpsc::UnboundedReceiver<Input>) {
        loop {
            self.work();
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
            let more = std::iter::from_fn(|| inputs.try_recv().ok()).take(TURN);
            let mut asked = false;
            for input in input.into_iter().chain(more) {
                asked |= matches!(input, Input::Ask(..) | Input::AskMap(..));
                self.on_input(&shared, input);
            }
            self.written |= asked;
            self.send_written();
            self.read_one(&shared);
            self.on_time(&shared);
        }
    }

    /// What was written goes out at once, in few messages; but not more often than [`PACE`]
    /// allows.
    fn send_written(&mut self) {
        let at = Instant::now();
        if self.written && self.send_at <= at {
            self.written = false;
            self.send_at = at + PACE;
            let now = self.now();
            self.node.commit(now);
        }
    }

    pub(super) fn now(&self) -> Now {
        clock(self.began)
    }

    fn can_read(&self) -> bool {
        !self.unread.is_empty() && !self.is_full()
    }

    fn is_full(&self) -> bool {
        let inbox = |shared: Arc<Shared>| shared.inbox.is_full();
        self.keeper.is_full() || self.shared.upgrade().is_none_or(inbox)
    }

    fn wake_at(&self) -> Instant {
        let node = self.node.poll_timeout().map(|due| self.began + due);
        let dials = self.dials.give_up_at();
        let written = self.written.then_some(self.send_at);
        [node, dials, written, Some(self.look_at)]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.look_at)
    }

    fn on_time(&mut self, shared: &Arc<Shared>) {
        let now = self.now();
        if self.node.poll_timeout().is_some_and(|due| due <= now.mono) {
            self.node.handle_timeout(now);
        }
        for name in self.dials.overdue(Instant::now()) {
            if !self.dials.ask_again(shared, &name) {
                self.on_dial_failed(shared, &name, &OpenError::NoAcceptor);
            }
        }
        if self.look_at <= Instant::now() {
            self.look_at = Instant::now() + LOOK_AROUND;
            self.look_around(shared);
        }
    }

    fn on_input(&mut self, shared: &Arc<Shared>, input: Input) {
        match input {
            Input::Up {
                link,
                name,
                peer,
                wire,
            } => self.on_up(link, name, peer, wire),
            Input::Readable(link) => self.unread.push_back(link),
            Input::Writable(link) => {
                self.blocked.remove(&link);
                self.write(link);
            }
            Input::Closed(link, end) => self.on_closed(shared, link, &end),
            Input::Answered(name) => self.on_answered(shared, &name),
            Input::DialFailed(name, error) => self.on_dial_failed(shared, &name, &error),
            Input::Ask(question, _place) => {
                let now = self.now();
                // a panic in it is not the node's
                let answer = guarded("question", || question(&mut self.node, now));
                if let Ok(Some(answer)) = answer {
                    // behind what it changed
                    self.work();
                    self.events.push(answer);
                }
            }
            Input::AskMap(ask, place) => self.on_ask_map(shared, ask, place),
            Input::Loaded(opening, rows, _place) => self.on_loaded(opening, rows),
            Input::Read(map, rows) => self.on_read(map, rows),
            Input::Disk(Report::Written(number, result)) => self.on_persisted(number, &result),
            Input::Disk(Report::State(state)) => self.on_disk_state(shared, state),
            Input::Disk(Report::Unknown) => self.on_disk_unknown(shared),
            Input::Drained => self.resume(shared),
        }
    }

    // Links

    fn on_up(&mut self, link: Link, name: NodeName, peer: NodeId, wire: Arc<Wire>) {
        let contacts = self.dials.done(&name);
        self.wires.insert(link, Held { name, peer, wire });
        self.above.addresses_changed();
        let now = self.now();
        // who has a new key is not the one that was dialled under the old one
        let is_other = |contact: &Contact| matches!(contact, Contact::Peer(id) if *id != peer);
        let (others, contacts): (Vec<_>, Vec<_>) = contacts.into_iter().partition(is_other);
        for other in others {
            self.node.handle_dial_failed(now, other);
        }
        let mut contacts = contacts.into_iter();
        self.node.handle_link_up(now, peer, link, contacts.next());
        for contact in contacts {
            self.node.handle_link_up(now, peer, link, Some(contact));
        }
    }

    /// Our dial was answered by a stream that the peer had opened.
    fn on_answered(&mut self, shared: &Arc<Shared>, name: &NodeName) {
        let serving = shared.wires.lock().serving(name);
        let Some((link, held)) = serving.and_then(|link| self.wires.get_key_value(&link)) else {
            // it has ended meanwhile
            return self.on_dial_failed(shared, name, &OpenError::Closed);
        };
        let (link, peer, now) = (*link, held.peer, self.now());
        for contact in self.dials.done(name) {
            self.node.handle_link_up(now, peer, link, Some(contact));
        }
    }

    fn on_dial_failed(&mut self, shared: &Arc<Shared>, name: &NodeName, error: &OpenError) {
        shared.wires.lock().give_up(name);
        if *error == OpenError::NoAcceptor && self.dials.expect(name, Instant::now()) {
            return; // most likely its own stream is on its way
        }
        tracing::debug!(peer = %name, reason = %error, "no gossip link");
        let now = self.now();
        self.error = Some(error.clone());
        for contact in self.dials.done(name) {
            match contact {
                // it has proven its key, and another node of its name has a link
                Contact::Peer(peer) if *error == OpenError::RefusedHere(Code::Conflict) => {
                    self.node.handle_dial_answered(now, peer);
                }
                contact => self.node.handle_dial_failed(now, contact),
            }
        }
        self.work();
        self.error = None;
    }

    fn on_closed(&mut self, shared: &Arc<Shared>, link: Link, end: &StreamEnd) {
        // What came before the end counts, last words above all. It is bounded, as
        // everything that waits.
        while self.read(link) {}
        let Some(held) = self.wires.remove(&link) else {
            return;
        };
        self.blocked.remove(&link);
        shared.wires.lock().end(&held.name, link);
        let now = self.now();
        self.node.handle_link_down(now, link, reason(end));
    }

    /// Takes frames of the link that waits longest.
    fn read_one(&mut self, shared: &Arc<Shared>) {
        if shared.inbox.is_full() || self.keeper.is_full() {
            return;
        }
        if let Some(link) = self.unread.pop_front()
            && self.read(link)
        {
            self.unread.push_back(link);
        }
    }

    /// Whether there were frames; then there may be more.
    fn read(&mut self, link: Link) -> bool {
        let Some(wire) = self.wires.get(&link).map(|held| Arc::clone(&held.wire)) else {
            return false;
        };
        let mut frames = Vec::new();
        let taken = wire.recv(READ_BYTES, READ_FRAMES, |length, reader| {
            let mut frame = vec![0; length];
            reader.copy_to(&mut frame);
            frames.push(Bytes::from(frame));
        });
        let more = taken.is_ok() && !frames.is_empty();
        let now = self.now();
        for frame in frames.into_iter().filter(|frame| !frame.is_empty()) {
            #[cfg(feature = "faults")]
            crate::util::faults::strike(crate::util::faults::Fault::Gossip);
            self.node.handle_message(now, link, frame);
        }
        more
    }

    /// Hands frames down while they are taken.
    fn write(&mut self, link: Link) {
        let Some(held) = self.wires.get(&link) else {
            return;
        };
        while let Some(frame) = self.node.poll_send(link) {
            let sent = held.wire.send(|outbox| {
                outbox.start(frame.len());
                outbox.refer(frame);
                1
            });
            if sent == Sent::Busy {
                self.blocked.insert(link);
                return;
            }
        }
    }

    // Outputs

    /// Does what the node wants, until it wants nothing more.
    pub(super) fn work(&mut self) {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Dial { contact, record } => self.dial(contact, record.as_ref()),
                Output::Ready(link) if !self.blocked.contains(&link) => self.write(link),
                Output::Ready(_) => {}
                Output::Close { link, reason } => self.close(link, reason),
                Output::Persist { token, batch } => {
                    if let Some(token) = self.keeper.keep(token, batch) {
                        self.node.handle_persisted(token);
                    }
                }
                Output::Event(event) => self.tell(event),
            }
        }
        if let Some(shared) = self.shared.upgrade()
            && shared.inbox.put(&mut self.events, Instant::now())
        {
            self.above.bell();
        }
    }

    /// Asks for a link. A contact may have one, and needs no other.
    fn dial(&mut self, contact: Contact, record: Option<&Record>) {
        let now = self.now();
        if let Some((peer, link)) = self.serving(&contact) {
            return self.node.handle_link_up(now, peer, link, Some(contact));
        }
        let known = self.suspended.is_none().then_some(());
        let started = known.and_then(|()| {
            let shared = self.shared.upgrade()?;
            let (endpoint, above) = (&self.endpoint, &self.above);
            let claims = record.map(Record::claims);
            self.dials
                .begin(&shared, endpoint, above, contact.clone(), claims)
        });
        if started.is_none() {
            self.node.handle_dial_failed(now, contact);
        }
    }

    /// The link to a contact that is known by its name alone.
    fn serving(&self, contact: &Contact) -> Option<(NodeId, Link)> {
        let Contact::Seed(name) = contact else {
            return None; // the node knows its links
        };
        let name = NodeName::parse(name).ok()?;
        let link = self.shared.upgrade()?.wires.lock().serving(&name)?;
        Some((self.wires.get(&link)?.peer, link))
    }

    fn tell(&mut self, event: Event) {
        self.report(&event);
        match event {
            // whoever waits for it is told that his write is done
            Event::Durable(_) => return,
            Event::Left => self.keeper.keep_peers(&self.node.saved(clock(self.began))),
            // A node without contacts finds the cluster again through its neighbours alone.
            Event::PeerUp(_) if self.node.overlay().active().nth(1).is_none() => {
                self.keeper.keep_peers(&self.node.saved(clock(self.began)));
            }
            _ => {}
        }
        let about = match &event {
            Event::PeerUp(peer)
            | Event::JoinFailed(Contact::Peer(peer))
            | Event::ContactLeft(peer)
            | Event::Misbehaved { peer, .. }
            | Event::Incompatible { peer, .. } => Some(*peer),
            Event::ServiceUp { origin, .. } | Event::ServiceDown { origin, .. } => Some(*origin),
            _ => None,
        };
        let error = match &event {
            Event::JoinFailed(_) => self.error.clone(),
            _ => None,
        };
        let told = match event {
            Event::Member { node, name } => {
                let card = self.node.member(node).map(card);
                if let Some(shared) = self.shared.upgrade() {
                    shared.update_outside(&name, card.as_ref());
                }
                Told::Member { name, card }
            }
            event => Told::Event {
                name: match &event {
                    Event::PeerDown { name, .. } => name.clone(),
                    _ => about.and_then(|peer| self.node.name(peer)),
                },
                event,
                error,
            },
        };
        self.events.push(told);
    }

    /// Logs what an operator should know.
    fn report(&self, event: &Event) {
        let name = |peer: NodeId| {
            let held = self.wires.values().find(|held| held.peer == peer);
            held.map_or_else(|| format!("{peer:?}"), |held| held.name.to_string())
        };
        match event {
            Event::Incompatible { peer, theirs, ours } => tracing::warn!(
                peer = %name(*peer),
                theirs = %format_args!("{}-{}", theirs.0, theirs.1),
                ours = %format_args!("{}-{}", ours.0, ours.1),
                remedy = "run versions of barrel_p2p that can talk to each other",
                "a node speaks no version of the gossip that this node speaks"
            ),
            Event::Misbehaved { peer, what } => tracing::warn!(
                peer = %name(*peer),
                what = %what,
                "a node does not keep to the protocol"
            ),
            Event::ClockAhead { peer, ahead_ms } => tracing::error!(
                peer = %name(*peer),
                ahead_ms,
                remedy = "set the clocks of both by NTP; until then the peer lets what this node \
                          writes into maps wait",
                "the clock of this node is ahead of that of another"
            ),
            Event::NameClash {
                name: claimed,
                keeps,
                refused,
            } => tracing::error!(
                name = %claimed,
                keeps = ?keeps,
                refused = ?refused,
                remedy = "rename one of the two nodes; if one was set up anew, let all members accept its \
                          key: barrel_p2p trust accept NODE KEY --all",
                "two living nodes have one name; this node knows the first key"
            ),
            Event::NameLost { to } => tracing::error!(
                key = ?to,
                remedy = "give one of the two nodes another name; or end the other one, and call \
                          barrel_p2p:join/1 here",
                "another node with the name of this one was started later and keeps it; this node has \
                 left its cluster"
            ),
            Event::Clash { incarnation } => tracing::error!(
                incarnation,
                remedy = "give each node a key directory of its own",
                "another node lives under the key of this one"
            ),
            Event::Partitioned(true) => {
                tracing::warn!("most members went at once: this node seems to be cut off");
            }
            Event::Partitioned(false) => tracing::info!("most members are in sight again"),
            _ => {}
        }
    }

    fn close(&mut self, link: Link, reason: CloseReason) {
        // what was handed down before is sent first: it may say why
        let Some(held) = self.wires.remove(&link) else {
            return;
        };
        self.blocked.remove(&link);
        if let Some(shared) = self.shared.upgrade() {
            shared.wires.lock().end(&held.name, link);
        }
        match reason {
            CloseReason::Unneeded => held.wire.close(),
            CloseReason::Misbehaved | CloseReason::TooSlow | CloseReason::Version => {
                tracing::warn!(peer = %held.name, ?reason, "a gossip link is ended");
                held.wire.close();
            }
        }
    }

    /// Ends all links in good order.
    fn close_all(&mut self) {
        self.keeper.keep_end(&self.node.saved(clock(self.began)));
        for held in std::mem::take(&mut self.wires).into_values() {
            held.wire.close();
        }
    }

    /// Ends all links at once.
    fn hang_up(&mut self, code: Code) {
        let shared = self.shared.upgrade();
        for (link, held) in std::mem::take(&mut self.wires) {
            held.wire.reset(code.to_wire());
            if let Some(shared) = &shared {
                shared.wires.lock().end(&held.name, link);
            }
        }
        self.blocked.clear();
        self.unread.clear();
    }

    // The state of the world

    fn look_around(&mut self, shared: &Arc<Shared>) {
        if let Some(endpoint) = self.endpoint.upgrade() {
            for stats in endpoint.links() {
                self.node
                    .handle_rtt(super::keys::id(&stats.peer.key), stats.rtt);
            }
        }
        if self.keeper.looks_at_peers(Instant::now()) {
            self.keeper.keep_peers(&self.node.saved(clock(self.began)));
        }
        let neglected = shared.inbox.neglected(Instant::now());
        if neglected >= self.drain_timeout && self.suspended.is_none() {
            self.suspend(shared);
        }
    }

    /// Nobody has taken an event for long: an application that hangs. Its node must not
    /// look alive.
    fn suspend(&mut self, shared: &Arc<Shared>) {
        tracing::error!(
            seconds = self.drain_timeout.as_secs(),
            remedy = "look for what holds up the process barrel_p2p_gossip",
            "nobody takes events; this node leaves the overlay until somebody does"
        );
        shared.wires.lock().set_closed(true);
        self.suspended = Some(self.node.overlay().active().collect());
        let links: Vec<Link> = self.wires.keys().copied().collect();
        self.hang_up(Code::Internal);
        let now = self.now();
        for link in links {
            self.node.handle_link_down(now, link, LinkDown::Failed);
        }
    }

    /// Somebody does again.
    fn resume(&mut self, shared: &Arc<Shared>) {
        let Some(peers) = self.suspended.take() else {
            return;
        };
        shared.wires.lock().set_closed(false);
        if self.node.members().has_left() {
            return; // the first that somebody did was to leave
        }
        tracing::warn!("events are taken again; this node joins again");
        let now = self.now();
        for peer in peers {
            self.node.join(now, Contact::Peer(peer));
        }
    }
}

/// What is told of a member.
fn card((claims, status): (Claims, Status)) -> Card {
    let announcement = Announcement::decode(&claims.addresses);
    Card {
        key: PublicKey(claims.key),
        addresses: announcement.to_dial(),
        outside: announcement.outside,
        hidden: announcement.hidden,
        incarnation: claims.incarnation,
        reachable: status < Status::Unreachable,
    }
}

/// The clocks of the node.
fn clock(began: Instant) -> Now {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH);
    let wall_ms = wall.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0));
    #[cfg(feature = "faults")]
    let wall_ms = wall_ms.saturating_add_signed(crate::util::faults::AS.clock_ms);
    Now {
        mono: began.elapsed(),
        wall_ms,
    }
}

/// Whether a stream ended by failure. A peer that shuts down without having left is one
/// that has died, only politer.
fn reason(end: &StreamEnd) -> LinkDown {
    match end {
        StreamEnd::Finished | StreamEnd::Unread | StreamEnd::Local => LinkDown::Closed,
        // asked, and silent
        StreamEnd::Link(LinkEnd::Local(Code::Unanswered)) => LinkDown::Failed,
        StreamEnd::Link(LinkEnd::Local(_)) => LinkDown::Closed,
        StreamEnd::Link(LinkEnd::PeerClosed(Code::Drained | Code::Superseded)) => LinkDown::Closed,
        StreamEnd::Reset(_) | StreamEnd::Link(_) | StreamEnd::Protocol(_) | StreamEnd::Panicked => {
            LinkDown::Failed
        }
    }
}
