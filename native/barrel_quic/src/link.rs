//! One link: a QUIC connection to an authenticated peer, and its streams.

pub(crate) mod control;
pub mod gate;
pub(crate) mod handshake;
pub(crate) mod hub;
pub(crate) mod liveness;
pub(crate) mod migration;
pub mod table;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::{Connection, RecvStream, SendStream};
use crate::identity::PublicKey;
use crate::link::control::{Control, SEES};
use crate::link::liveness::{Doubt, Verdict};
use crate::link::migration::Session;
use crate::seam::{
    Code, LinkEnd, LinkId, LinkStats, MigrateError, OpenError, Peer, StreamEnd, StreamEvents, Upper,
};
use crate::socket::interfaces;
use crate::socket::paths::{Kind, Paths, Tried};
use crate::socket::routes::{MAIN, Path};
use crate::stream::{self, Answer, Stream};
use crate::util::panics::{guarded, watched};

/// A link without a stream is kept this long: long enough for a reconnect to
/// find it, short enough not to keep a socket busy. A guess.
const LINGER: Duration = Duration::from_secs(10);

/// The same for a link that has carried gossip only. The gossip node has kept its stream open for a
/// while already, it visits other members next, and the keep-alives of unused links would be half of
/// what an idle node does.
const GOSSIP_LINGER: Duration = Duration::from_millis(500);

/// Time a peer has to send the preamble of a stream it opened.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Streams that a peer may open on a new link. QUIC keeps a table entry for each that
/// it allows, so more are allowed only when half of them are in use.
const FIRST_STREAMS: u32 = 24;

/// Streams of a peer at once on one link, at most: as many as members.
const MAX_STREAMS: u32 = 16_384;

/// Bit of the features: links may move to another path.
pub(crate) const MOVES: u64 = 2;

/// The longest wait for a peer that follows when the time for it is over.
const LAST_MOMENT: Duration = Duration::from_secs(1);

/// How often an acceptor checks whether its peer has another address, as after a restart of its router.
const ADDRESS_CHECK: Duration = Duration::from_secs(5);

/// One live link.
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) peer: Peer,
    /// The keys that the peer had before, the latest first.
    before: Vec<PublicKey>,
    conn: Connection,
    /// Guards the counts that decide when a drained link is done.
    counts: Mutex<Counts>,
    /// A count changed; heard by `watch_counts` alone.
    changed: Notify,
    /// The link has begun or ended, or its last stream has ended.
    turned: Notify,
    doubt: Doubt,
    /// A PING is to be sent; heard by `watch_counts` alone.
    ping: Notify,
    /// The peer's address is to be reported to it; awaited by `watch_counts` alone.
    report_address: Notify,
    /// Guards the address of this end as the peer has reported it.
    seen: Mutex<Option<SocketAddr>>,
    paths: Arc<Paths>,
    /// `None` when one of the two ends does not let links move.
    session: Option<Arc<Session>>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Both sides have accepted the hellos, and `up` was told.
    begun: bool,
    /// Opens that may still become a stream.
    opening: usize,
    opened: u64,
    accepted: u64,
    /// Streams alive, either side's, by a number of our own. `None` while the
    /// preamble is under way.
    active: BTreeMap<u64, Option<Stream>>,
    next: u64,
    /// Streams that the peer may have open.
    allowed: u32,
    /// `None` before the first stream.
    is_gossip_only: Option<bool>,
    /// No more opens.
    draining: bool,
    /// The endpoint closes: no more streams, of either side.
    closing: bool,
    /// The peer's DRAIN.
    peer_opened: Option<u64>,
    ended: bool,
}

impl Counts {
    /// How long the link is kept without a stream.
    fn linger(&self) -> Duration {
        match self.is_gossip_only {
            Some(true) => GOSSIP_LINGER,
            _ => LINGER,
        }
    }

    /// How many streams the peer may have from now on, if that changes.
    fn more_streams(&self) -> Option<u32> {
        let crowded = self.active.len() > self.allowed as usize / 2;
        (crowded && self.allowed < MAX_STREAMS).then(|| MAX_STREAMS.min(self.allowed * 2))
    }
}

/// Keeps one stream counted while it lives.
struct Active {
    link: Arc<Link>,
    number: u64,
}

impl Active {
    /// Counts a stream that has just come to be.
    fn count(link: &Arc<Link>, counts: &mut Counts) -> Self {
        counts.next += 1;
        counts.active.insert(counts.next, None);
        Self {
            link: Arc::clone(link),
            number: counts.next,
        }
    }

    /// From now on [`Link::finish_streams`] reaches it.
    fn begin(&self, stream: &Stream, tag: &[u8]) {
        let mut counts = self.link.counts.lock();
        *counts.is_gossip_only.get_or_insert(true) &= tag == crate::gossip::TAG;
        counts.active.insert(self.number, Some(stream.clone()));
        if counts.closing {
            stream.finish();
        }
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        let last = {
            let mut counts = self.link.counts.lock();
            counts.active.remove(&self.number);
            counts.active.is_empty()
        };
        self.link.changed.notify_one();
        if last {
            self.link.turned.notify_waiters();
        }
    }
}

/// Frames with data of streams, and acknowledgements of anything.
pub(crate) struct Flow {
    pub(crate) sent: u64,
    pub(crate) acknowledged: u64,
}

impl Link {
    pub(crate) fn new(
        id: LinkId,
        peer: Peer,
        before: Vec<PublicKey>,
        conn: Connection,
        paths: Arc<Paths>,
    ) -> Arc<Self> {
        let session = (peer.features & MOVES != 0)
            .then(|| Session::new(&conn, peer.dialled))
            .and_then(Result::ok)
            .map(Arc::new);
        if let Some(session) = &session {
            paths.listen(session);
        }
        Arc::new(Self {
            id,
            peer,
            before,
            conn,
            counts: Mutex::default(),
            changed: Notify::new(),
            turned: Notify::new(),
            doubt: Doubt::default(),
            ping: Notify::new(),
            report_address: Notify::new(),
            seen: Mutex::default(),
            paths,
            session,
        })
    }

    /// Whether the peer has this key, or had it and changed it in good order.
    pub(crate) fn answers_for(&self, key: &PublicKey) -> bool {
        self.peer.key == *key || self.before.contains(key)
    }

    /// Opens a tagged stream and starts to serve it, once the link has begun.
    ///
    /// # Errors
    /// No stream was opened, or the peer refused it.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the stream; the link is unaffected.
    pub(crate) async fn open(
        self: &Arc<Self>,
        tag: &[u8],
        events: Arc<dyn StreamEvents>,
        started: impl FnOnce(Stream),
    ) -> Result<(), OpenError> {
        self.wait_for(|counts| counts.begun || counts.ended).await;
        let opening = Opening::begin(self)?;
        let (mut send, mut recv) = self.conn.open_bi().await.map_err(OpenError::Link)?;
        let active = opening.opened();
        match stream::open(&mut send, &mut recv, tag).await {
            Ok(Answer::Accepted) => {}
            Ok(Answer::NoAcceptor) => return Err(OpenError::NoAcceptor),
            Err(StreamEnd::Link(end)) => return Err(OpenError::Link(end)),
            Err(_) => return Err(OpenError::NoAcceptor),
        }
        let stream = Stream::new(tag);
        active.begin(&stream, tag);
        started(stream.clone());
        let ending = Ending::new(events);
        tokio::spawn(serve_stream(active, stream, send, recv, ending));
        Ok(())
    }

    /// Gives the link up in good order.
    pub(crate) fn drain(&self) {
        self.counts.lock().draining = true;
        self.changed.notify_one();
    }

    /// Opens no more streams, whichever side decided so.
    pub(crate) fn is_draining(&self) -> bool {
        self.counts.lock().draining
    }

    /// From now on streams may be opened. The peer is no stranger any more, so
    /// its streams and windows are those of the configuration.
    pub(crate) fn begin(&self) {
        self.conn.admit();
        self.allow_streams(FIRST_STREAMS);
        self.counts.lock().begun = true;
        self.turned.notify_waiters();
    }

    fn allow_streams(&self, allowed: u32) {
        self.counts.lock().allowed = allowed;
        self.conn.allow_streams(allowed);
    }

    /// The link is no more: nothing is opened on it, and nobody waits for it.
    pub(crate) fn end(&self) {
        {
            let mut counts = self.counts.lock();
            counts.draining = true;
            counts.ended = true;
        }
        self.turned.notify_waiters();
    }

    /// Closes the link at once.
    pub(crate) fn close(&self, code: Code) {
        self.conn.close(code);
    }

    /// Ends every stream once what it took is sent, and lets no other begin.
    pub(crate) fn finish_streams(&self) {
        let mut counts = self.counts.lock();
        counts.closing = true;
        for stream in counts.active.values().flatten() {
            stream.finish();
        }
    }

    /// Waits until the link and all its streams have ended.
    pub(crate) async fn wait_gone(&self) {
        self.wait_for(|counts| counts.ended && counts.active.is_empty())
            .await;
    }

    /// Waits until no stream is left.
    pub(crate) async fn wait_streamless(&self) {
        self.wait_for(|counts| counts.active.is_empty()).await;
    }

    async fn wait_for(&self, reached: impl Fn(&Counts) -> bool) {
        loop {
            let mut turned = pin!(self.turned.notified());
            turned.as_mut().enable();
            if reached(&self.counts.lock()) {
                return;
            }
            turned.await;
        }
    }

    /// Somebody said that the port of the peer is closed. Whoever is told `true`
    /// must [find out](Self::settle_doubt).
    pub(crate) fn refused(&self) -> bool {
        self.doubt.refused()
    }

    /// Asks the peer, and closes the link when it is gone.
    pub(crate) async fn settle_doubt(&self) {
        let wait = async |pause| {
            let began = Instant::now();
            sleep(pause).await;
            began.elapsed()
        };
        let rtt = self.conn.rtt();
        let verdict = self
            .doubt
            .settle(rtt, || self.heard(), || self.elicit_answer(), wait)
            .await;
        if verdict == Verdict::Gone {
            self.close(Code::Unanswered);
        }
    }

    /// Whether something moves: both figures grow when the peer takes what streams send.
    pub(crate) fn flow(&self) -> Flow {
        let stats = self.conn.stats();
        Flow {
            sent: stats.frame_tx.stream,
            acknowledged: stats.frame_rx.acks,
        }
    }

    /// Grows with what comes from the peer.
    fn heard(&self) -> u64 {
        let frames = self.conn.stats().frame_rx;
        frames.acks + frames.stream + frames.ping
    }

    /// What it has in common with links that move when it does.
    pub(crate) fn kind(&self) -> Kind {
        (self.known(), self.peer.dialled, self.conn.local_ip())
    }

    fn path(&self) -> Path {
        self.paths.path(self.known(), self.peer.dialled)
    }

    /// Where the peer is now.
    pub(crate) fn remote(&self) -> SocketAddr {
        self.path().remote
    }

    /// The address of this machine that the link uses, if the peer is on another one.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        let path = self.path();
        let source = interfaces::source_abroad(path.remote)?;
        // Where the peer has dialled to, and is still.
        let dialled = self.conn.local_ip().filter(|_| path.wire == MAIN);
        Some(dialled.map_or(source, |ip| ip.to_canonical()))
    }

    /// The address at which the peer sees the endpoint's port. `None` for a link that uses another
    /// port: that one closes with the link.
    pub(crate) fn seen(&self) -> Option<SocketAddr> {
        let seen = *self.seen.lock();
        seen.filter(|_| self.path().wire == MAIN)
    }

    /// Has each address of an initiator on another machine reported to it. Never ends.
    async fn watch_address(&self) {
        if self.peer.dialled || self.peer.features & SEES == 0 || self.remote().ip().is_loopback() {
            return std::future::pending().await;
        }
        loop {
            let reported = self.remote();
            self.report_address.notify_one();
            while self.remote() == reported {
                sleep(ADDRESS_CHECK).await;
            }
        }
    }

    /// The address by which quinn knows the peer now.
    pub(crate) fn known(&self) -> SocketAddr {
        self.conn.remote_address()
    }

    /// Moves this end to another socket.
    ///
    /// # Errors
    /// It stays where it is.
    pub(crate) async fn migrate(&self, to: &Tried, limit: Duration) -> Result<(), MigrateError> {
        let session = self.session.as_ref().ok_or(MigrateError::Unsupported)?;
        let there = || self.path().wire == to.wire;
        let moved = tokio::select! {
            moved = timeout(limit, session.migrate(&self.paths, to)) => moved,
            _ = self.conn.closed() => return Err(MigrateError::NotConnected),
        };
        if moved.is_err() && !there() {
            // The peer may have had its answer at the last moment.
            sleep(self.conn.rtt().min(LAST_MOMENT)).await;
        }
        let result = if moved.is_ok() || there() {
            Ok(())
        } else {
            Err(MigrateError::Timeout)
        };
        self.paths.count(&result);
        result
    }

    /// Moves this end whenever nothing is heard for so long. Never ends.
    pub(crate) async fn watch_path(&self, patience: Duration) {
        let step = patience / 4;
        let (mut heard, mut silent) = (self.heard(), Duration::ZERO);
        loop {
            let began = Instant::now();
            sleep(step).await;
            let now = self.heard();
            // Late: whatever came may wait for this very thread.
            if now != heard || began.elapsed() > 2 * step {
                (heard, silent) = (now, Duration::ZERO);
                continue;
            }
            silent += step;
            if silent < patience {
                continue;
            }
            silent = Duration::ZERO;
            let moved = match self.paths.refuge(self.path(), self.kind()) {
                Ok(to) => self.migrate(&to, patience).await,
                Err(cause) => Err(MigrateError::Bind(cause.to_string())),
            };
            match moved {
                Ok(()) => tracing::info!(peer = %self.peer.name, "a silent path was left"),
                Err(cause) => {
                    tracing::info!(peer = %self.peer.name, %cause, "a path is silent, and so are others");
                }
            }
        }
    }

    pub(crate) fn stats(&self) -> LinkStats {
        let (stats, trips) = (self.conn.stats(), self.conn.trips());
        let counts = self.counts.lock();
        LinkStats {
            peer: self.peer.clone(),
            remote: self.remote(),
            local: self.paths.local(self.path()),
            streams: counts.active.len(),
            draining: counts.draining,
            rtt: stats.path.rtt,
            trips,
            mtu: stats.path.current_mtu,
            cwnd: stats.path.cwnd,
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            doubts: self.doubt.begun(),
        }
    }

    /// Has the peer hear of each move of this end, whatever is on its way. Never ends.
    async fn announce_moves(&self) {
        let Some(session) = &self.session else {
            return std::future::pending().await;
        };
        loop {
            session.moved().await;
            self.elicit_answer();
        }
    }

    /// Sends something that the peer acknowledges at once, also while what was lost before fills the windows.
    fn elicit_answer(&self) {
        self.ping.notify_one();
        self.conn.ping();
    }

    /// Serves the link until it ends.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        upper: &Arc<dyn Upper>,
        control: (SendStream, RecvStream),
        watchdog: Option<Duration>,
    ) -> LinkEnd {
        let watch_path = async {
            match watchdog.filter(|_| self.session.is_some()) {
                Some(patience) => self.watch_path(patience).await,
                None => std::future::pending().await,
            }
        };
        let (send, recv) = control;
        let served = watched("link", async {
            tokio::select! {
                end = self.conn.closed() => end,
                end = self.accept_streams(upper) => end,
                () = self.read_control(recv) => self.conn.closed().await,
                () = self.watch_counts(send) => self.conn.closed().await,
                () = watch_path => self.conn.closed().await,
                () = self.watch_address() => self.conn.closed().await,
                () = self.announce_moves() => self.conn.closed().await,
            }
        })
        .await;
        served.unwrap_or_else(|_| {
            self.close(Code::Internal);
            LinkEnd::Panicked
        })
    }

    async fn accept_streams(self: &Arc<Self>, upper: &Arc<dyn Upper>) -> LinkEnd {
        loop {
            match self.conn.accept_bi().await {
                Ok((send, recv)) => {
                    #[cfg(feature = "faults")]
                    crate::util::faults::strike(crate::util::faults::Fault::Link);
                    let (active, allowed) = {
                        let mut counts = self.counts.lock();
                        counts.accepted += 1;
                        let active = Active::count(self, &mut counts);
                        (active, counts.more_streams())
                    };
                    if let Some(allowed) = allowed {
                        self.allow_streams(allowed);
                    }
                    tokio::spawn(accept_stream(active, Arc::clone(upper), send, recv));
                }
                Err(end) => return end,
            }
        }
    }

    /// Ends with the control stream, or when the peer breaks its grammar.
    async fn read_control(&self, mut recv: RecvStream) {
        loop {
            match Control::read(&mut recv).await {
                Ok(Control::Drain(opened)) => {
                    {
                        let mut counts = self.counts.lock();
                        counts.peer_opened = Some(opened);
                        counts.draining = true;
                    }
                    self.changed.notify_one();
                }
                Ok(Control::Ping) => {
                    if let Some(session) = &self.session {
                        session.look();
                    }
                }
                Ok(Control::Seen(address)) if self.peer.dialled => {
                    *self.seen.lock() = Some(address)
                }
                Ok(Control::Seen(_)) => return self.close(Code::Protocol),
                Err(StreamEnd::Link(_)) => return,
                Err(_) => return self.close(Code::Protocol),
            }
        }
    }

    /// Drains an idle link, says DRAIN, and closes the link when all is done.
    async fn watch_counts(&self, mut send: SendStream) {
        let mut said = false;
        loop {
            let (idle, say, done) = {
                let counts = self.counts.lock();
                let idle = counts.active.is_empty() && counts.opening == 0;
                let arrived = counts
                    .peer_opened
                    .is_some_and(|count| counts.accepted >= count);
                let say = counts.draining && counts.opening == 0 && !said;
                (
                    idle && !counts.draining,
                    say.then_some(counts.opened),
                    said && idle && arrived,
                )
            };
            if let Some(opened) = say {
                if send
                    .write_all(Control::Drain(opened).encode())
                    .await
                    .is_err()
                {
                    // The peer stopped its control stream; or the link has
                    // ended, and this changes nothing.
                    return self.close(Code::Protocol);
                }
                said = true;
                continue;
            }
            if done && self.peer.dialled {
                return self.close(Code::Drained);
            }
            let linger = self.counts.lock().linger();
            let message = tokio::select! {
                () = self.changed.notified() => continue,
                () = self.ping.notified() => Control::Ping,
                () = self.report_address.notified() => Control::Seen(self.remote()),
                () = sleep(linger), if idle => {
                    let mut counts = self.counts.lock();
                    if counts.active.is_empty() && counts.opening == 0 {
                        counts.draining = true;
                    }
                    continue;
                }
            };
            if send.write_all(message.encode()).await.is_err() {
                return self.close(Code::Protocol);
            }
        }
    }
}

/// Keeps DRAIN from being said while an open may still become a stream.
struct Opening(Option<Arc<Link>>);

impl Opening {
    fn begin(link: &Arc<Link>) -> Result<Self, OpenError> {
        let mut counts = link.counts.lock();
        if counts.closing {
            return Err(OpenError::Closed);
        }
        if counts.draining {
            return Err(OpenError::Link(LinkEnd::Local(Code::Drained)));
        }
        counts.opening += 1;
        Ok(Self(Some(Arc::clone(link))))
    }

    fn opened(mut self) -> Active {
        let link = self.0.take().expect("taken once, here");
        let active = {
            let mut counts = link.counts.lock();
            counts.opening -= 1;
            counts.opened += 1;
            Active::count(&link, &mut counts)
        };
        link.changed.notify_one();
        active
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if let Some(link) = self.0.take() {
            link.counts.lock().opening -= 1;
            link.changed.notify_one();
        }
    }
}

async fn accept_stream(
    active: Active,
    upper: Arc<dyn Upper>,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let Ok(Ok(tag)) = timeout(PREAMBLE_TIMEOUT, stream::read_tag(&mut recv)).await else {
        return send.reset(Code::Protocol.to_wire());
    };
    let stream = Stream::new(&tag);
    let closing = active.link.counts.lock().closing;
    let offered = guarded("incoming stream", || {
        if closing {
            return None;
        }
        upper.incoming(&active.link.peer, &tag, stream.clone())
    });
    match offered {
        Ok(Some(events)) => {
            let ending = Ending::new(events);
            active.begin(&stream, &tag);
            // A failure here shows again in the stream's own task.
            let _ = stream::answer(&mut send, Answer::Accepted).await;
            serve_stream(active, stream, send, recv, ending).await;
        }
        Ok(None) => {
            let _ = stream::answer(&mut send, Answer::NoAcceptor).await;
        }
        Err(_) => active.link.close(Code::Internal),
    }
}

async fn serve_stream(
    active: Active,
    stream: Stream,
    send: SendStream,
    recv: RecvStream,
    mut ending: Ending,
) {
    let events = Arc::clone(&ending.events);
    let served = watched("stream", stream::serve(&stream, send, recv, events)).await;
    ending.end = served.unwrap_or(StreamEnd::Panicked);
    if ending.end == StreamEnd::Panicked {
        active.link.close(Code::Internal);
    }
    drop(ending);
    // Only now: who waits for the link to be quiet has heard of every end.
    drop(active);
}

/// Tells the end of a stream, also when its task is dropped with the runtime.
struct Ending {
    events: Arc<dyn StreamEvents>,
    end: StreamEnd,
}

impl Ending {
    /// From here on the layer above will be told.
    fn new(events: Arc<dyn StreamEvents>) -> Self {
        Self {
            events,
            end: StreamEnd::Local,
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        let end = self.end.clone();
        // A panic in `closed` is logged; there is nothing left to close.
        let _ = guarded("stream end", || self.events.closed(end));
    }
}
