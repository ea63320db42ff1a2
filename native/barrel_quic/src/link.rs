//! Links: authenticated QUIC connections to peers.
//!
//! This file holds the state of one link and its control loop. The `hub` dials and admits links, and
//! `refusal` lists why a peer is refused. The other files each cover one part of a link.
//!
//! # Terms
//!
//! - *sibling*: another link to the same peer.
//! - *circuit*: a tunnel through a relay, or through two.
//! - *hop*: the path of a link that a circuit uses between two of its nodes.
//! - *candidate*: a path that a link may take: an address, a TCP port or a relay.
//! - *path trial*: a burst of challenges that measures a path.
//! - *entrance*: the address of a contact, at which any member may answer.
//! - *vacancy*: a sign that a member has left its address.
//! - *witness*: a node that has found the port of a member closed, and has missed its keep-alive.
//! - *relaxed*: a link with rare keep-alives.

pub(crate) mod backlog;
pub(crate) mod circuit;
pub(crate) mod control;
mod directory;
pub mod gate;
pub(crate) mod handshake;
pub(crate) mod hub;
pub(crate) mod liveness;
pub(crate) mod losses;
pub(crate) mod migration;
mod path;
mod path_health;
pub(crate) mod policy;
pub(crate) mod refusal;
mod streams;
pub mod table;
mod token;
mod translation;
mod upper;
mod vm_check;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::engine::{Connection, Pipes, RecvStream, SendStream};
use crate::identity::PublicKey;
use crate::identity::hello::Secret;
use crate::identity::key_exchange;
pub use crate::link::circuit::RELAY_TAG;
use crate::link::control::Control;
pub use crate::link::directory::{Directory, Member};
use crate::link::hub::Hub;
use crate::link::liveness::{Liveness, LivenessCheck};
use crate::link::losses::Losses;
use crate::link::migration::Migrator;
use crate::link::token::{LinkToken, TokenUpdates};
use crate::link::translation::{FEATURE_TRANSLATED, Translation};
pub use crate::link::upper::Upper;
use crate::link::vm_check::VmCheck;
use crate::seam::{Code, LinkEnd, LinkId, LinkStats, Peer, StreamEnd};
use crate::socket::paths::Paths;
use crate::socket::routes::PathKind;
use crate::stream::Stream;
use crate::util::panics::catch_panic_async;

/// How long a link without streams is kept: long enough for a reconnect to reuse it, short enough
/// that its keep-alives do not matter. The value is an estimate.
const LINGER: Duration = Duration::from_secs(10);

/// [`LINGER`] after a [transient](Stream::set_transient) stream. The gossip
/// node has already kept its stream open for a while, and it syncs with other members next.
/// Keep-alives of unused links would be half of the work of an idle node.
const TRANSIENT_LINGER: Duration = Duration::from_millis(500);

/// Streams that a peer may open on a new link. QUIC keeps a table entry for each allowed stream, so
/// the limit rises only when half of them are in use.
const FIRST_STREAMS: u32 = 24;

/// Most application streams that one end opens on a link. Equal to the limit on members.
const MAX_APPLICATION_STREAMS: usize = 16_384;

/// Most concurrent streams of a peer on one link. Besides those of applications it has room for
/// circuits, channels and gossip, and for the eighth that quinn frees before it tells the peer.
const MAX_STREAMS: u32 = 20_480;

/// Feature bit: links may migrate to another path.
pub(crate) const FEATURE_MIGRATION: u64 = 2;

/// Feature bit: application streams have the frames RECALL, RETURN and ARRIVED.
pub(crate) const FEATURE_PIPE_NOTICES: u64 = 1 << 15;

/// What the hello of a peer has proven besides its key. [`Link`] describes the fields.
struct Credentials {
    previous_keys: Vec<PublicKey>,
    token: Option<LinkToken>,
    secret: Secret,
}

/// One live link.
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) peer: Peer,
    /// The peer's previous keys, the latest first.
    previous_keys: Vec<PublicKey>,
    /// Set if a token has admitted the peer.
    token: Option<LinkToken>,
    /// The secret that both ends have proven, unless they have tokens.
    secret: Secret,
    conn: Connection,
    /// Guards the stream counts and the phase of the link.
    counts: Mutex<Counts>,
    /// A count has changed. Awaited only by `write_control`.
    changed: Notify,
    /// The link has started or ended, or its last stream has ended.
    phase_changed: Notify,
    liveness: LivenessCheck,
    /// Guards the end of the latest check that got closed-port reports and no answer.
    rejected_at: Mutex<Option<std::time::Instant>>,
    /// A member has reported the peer as dead. Awaited only by `watch_death_reports`.
    reported_dead: Notify,
    /// A PING must be sent. Awaited only by `write_control`.
    ping: Notify,
    /// The peer's address must be reported to it. Awaited only by `write_control`.
    report_address: Notify,
    /// Guards the address of this end as the peer has reported it.
    seen: Mutex<Option<SocketAddr>>,
    translation: Translation,
    vm_check: VmCheck,
    /// Either end knows that the link was dialled at a UDP load balancer.
    is_balanced: AtomicBool,
    /// The peer must learn that. Awaited only by `write_control`.
    report_balancer: Notify,
    /// The layer above has moved this end.
    is_moved_on_request: AtomicBool,
    /// Guards a recent round trip, for callers that must not wait for the lock of the connection.
    rtt: Mutex<Duration>,
    pipes: Arc<Pipes>,
    paths: Arc<Paths>,
    losses: Arc<Losses>,
    /// `None` if either end has disabled migration.
    migrator: Option<Arc<Migrator>>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Both hellos are accepted, and [`Upper::up`] was called.
    started: bool,
    /// Opens that may still become a stream.
    opening: usize,
    opened: u64,
    accepted: u64,
    /// The live streams of both sides, by a local number. `None` until the preamble is exchanged.
    active: BTreeMap<u64, Option<Stream>>,
    next: u64,
    /// The application streams that this end has opened or is opening.
    applications: usize,
    /// The live streams of circuits. They keep the link, but a shutdown does not wait for them.
    held: usize,
    /// There was such a stream, so the path must be wide enough for circuits.
    has_held: bool,
    /// Streams that the peer may have open.
    allowed: u32,
    /// Until then the link is kept for the streams that have ended. `None` before the first end.
    kept_until: Option<Instant>,
    /// The link closes with its last stream.
    draining: bool,
    /// The endpoint is closing: neither side may open a stream.
    closing: bool,
    /// The stream count in the peer's DRAIN, once that has arrived.
    peer_opened: Option<u64>,
    ended: bool,
}

impl Counts {
    /// How long the link is kept without a stream.
    fn linger(&self) -> Duration {
        match self.kept_until {
            Some(until) => (until - Instant::now()).max(TRANSIENT_LINGER),
            None => LINGER,
        }
    }

    fn note_stream_end(&mut self, stream: &Stream) {
        let linger = if stream.is_transient() {
            TRANSIENT_LINGER
        } else {
            LINGER
        };
        self.kept_until = self.kept_until.max(Some(Instant::now() + linger));
    }

    fn is_unused(&self) -> bool {
        self.active.is_empty() && self.opening == 0 && self.held == 0
    }

    /// The peer's new stream limit, if the limit must rise.
    fn more_streams(&self) -> Option<u32> {
        let crowded = self.active.len() + self.held > self.allowed as usize / 2;
        (crowded && self.allowed < MAX_STREAMS).then(|| MAX_STREAMS.min(self.allowed * 2))
    }
}

/// Counts of STREAM frames sent and ACK frames received.
pub(crate) struct Flow {
    pub(crate) sent: u64,
    pub(crate) acknowledged: u64,
}

impl Link {
    fn new(
        id: LinkId,
        peer: Peer,
        credentials: Credentials,
        conn: Connection,
        paths: Arc<Paths>,
        losses: Arc<Losses>,
    ) -> Arc<Self> {
        let migrator = (peer.features & FEATURE_MIGRATION != 0)
            .then(|| Migrator::new(&conn, peer.dialled))
            .and_then(Result::ok)
            .map(Arc::new);
        if let Some(migrator) = &migrator {
            paths.register_migrator(migrator.token(), Arc::downgrade(migrator) as _);
        }
        Arc::new(Self {
            id,
            pipes: Arc::new(Pipes::new(peer.features & FEATURE_PIPE_NOTICES != 0)),
            peer,
            previous_keys: credentials.previous_keys,
            token: credentials.token,
            secret: credentials.secret,
            rtt: Mutex::new(conn.least_rtt()),
            conn,
            counts: Mutex::default(),
            changed: Notify::new(),
            phase_changed: Notify::new(),
            liveness: LivenessCheck::default(),
            rejected_at: Mutex::default(),
            reported_dead: Notify::new(),
            ping: Notify::new(),
            report_address: Notify::new(),
            seen: Mutex::default(),
            translation: Translation::default(),
            vm_check: VmCheck::default(),
            is_balanced: AtomicBool::new(false),
            report_balancer: Notify::new(),
            is_moved_on_request: AtomicBool::new(false),
            paths,
            losses,
            migrator,
        })
    }

    /// Whether both ends have this feature bit.
    fn has_feature(&self, bit: u64) -> bool {
        self.peer.features & bit != 0
    }

    /// Whether this is the peer's key, or a previous key that vouches for the current one.
    pub(crate) fn matches_key(&self, key: &PublicKey) -> bool {
        self.peer.key == *key || self.previous_keys.contains(key)
    }

    /// Ends the preference for this link. It closes when its streams have ended.
    pub(crate) fn drain(&self) {
        self.counts.lock().draining = true;
        self.changed.notify_one();
    }

    /// Whether either side has started to drain the link.
    pub(crate) fn is_draining(&self) -> bool {
        self.counts.lock().draining
    }

    /// Whether nothing has arrived for [`SILENT_AFTER`](crate::engine::SILENT_AFTER). A silent link
    /// keeps its channels and application streams. Its transient streams end, and it gets no new ones.
    pub(crate) fn is_silent(&self) -> bool {
        self.conn.is_silent()
    }

    /// Allows streams to be opened, and raises the peer's stream and window limits from those of an
    /// unauthenticated peer to the configured ones.
    pub(crate) fn start(&self) {
        self.conn.admit();
        self.allow_streams(FIRST_STREAMS);
        self.counts.lock().started = true;
        self.phase_changed.notify_waiters();
    }

    fn allow_streams(&self, allowed: u32) {
        self.counts.lock().allowed = allowed;
        self.conn.allow_streams(allowed);
    }

    /// Marks the link as ended, and wakes the tasks that wait for it.
    pub(crate) fn mark_ended(&self) {
        {
            let mut counts = self.counts.lock();
            counts.draining = true;
            counts.ended = true;
        }
        self.phase_changed.notify_waiters();
    }

    /// Closes the link at once.
    pub(crate) fn close(&self, code: Code) {
        self.conn.close(code);
    }

    /// Finishes every stream after its queued data, and allows no new streams.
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
            let mut phase_changed = pin!(self.phase_changed.notified());
            phase_changed.as_mut().enable();
            if reached(&self.counts.lock()) {
                return;
            }
            phase_changed.await;
        }
    }

    /// Records at both ends that the link passes a UDP load balancer.
    pub(crate) fn mark_balanced(&self) {
        self.is_balanced.store(true, Ordering::Relaxed);
        self.report_balancer.notify_one();
    }

    /// Whether ICMP has just reported the peer's port as closed.
    pub(crate) fn has_closed_port(&self) -> bool {
        self.liveness.is_running() && self.path().kind() == PathKind::Direct
    }

    /// Whether the link carries a channel or a stream of an application.
    pub(crate) fn has_lasting_streams(&self) -> bool {
        let counts = self.counts.lock();
        (counts.active.values().flatten()).any(|stream| !stream.is_transient())
    }

    /// Whether the gossip node uses the link.
    fn has_transient_streams(&self) -> bool {
        let counts = self.counts.lock();
        counts.active.values().flatten().any(Stream::is_transient)
    }

    fn carries(&self, stream: &Stream) -> bool {
        let counts = self.counts.lock();
        (counts.active.values().flatten()).any(|other| other.is(stream))
    }

    /// The streams of all kinds that keep the link open.
    fn stream_count(&self) -> usize {
        let counts = self.counts.lock();
        counts.active.len() + counts.held
    }

    /// Whether the link is a hop of a circuit, or leads to a kept relay.
    pub(crate) fn has_relay_streams(&self) -> bool {
        self.counts.lock().held > 0
    }

    /// Closes the link if the peer does not answer after a member has reported it as dead. That report
    /// comes only once, so it stays valid until a frame arrives.
    async fn watch_death_reports(&self) {
        let check = LivenessCheck::default();
        let ping = || {
            check.note_port_closed();
            self.elicit_answer();
        };
        loop {
            self.reported_dead.notified().await;
            let before = self.frames_received();
            while self.frames_received() == before {
                if self.check_liveness(&check, ping).await == Liveness::Dead {
                    return self.close(Code::ReportedDead);
                }
            }
        }
    }

    async fn check_liveness(&self, check: &LivenessCheck, ping: impl Fn()) -> Liveness {
        let wait = async |pause| {
            let began = Instant::now();
            sleep(pause).await;
            began.elapsed()
        };
        let rtt = self.conn.rtt();
        check.run(rtt, || self.frames_received(), ping, wait).await
    }

    /// Both counts grow while the peer reads what the streams send.
    pub(crate) fn flow(&self) -> Flow {
        let stats = self.conn.stats();
        Flow {
            sent: stats.frame_tx.stream,
            acknowledged: stats.frame_rx.acks,
        }
    }

    /// Counts the STREAM frames of both directions.
    fn stream_frames(&self) -> u64 {
        let stats = self.conn.stats();
        stats.frame_tx.stream + stats.frame_rx.stream
    }

    /// Counts ACK, STREAM and PING frames from the peer.
    fn frames_received(&self) -> u64 {
        let frames = self.conn.stats().frame_rx;
        frames.acks + frames.stream + frames.ping
    }

    pub(crate) fn stats(&self) -> LinkStats {
        let (stats, rtt_stats) = (self.conn.stats(), self.conn.rtt_stats());
        let path = self.link_path();
        let key_exchange = self.conn.is_post_quantum().then_some(key_exchange::NAME);
        let silent_since = self.conn.received_at().filter(|_| self.conn.is_silent());
        let counts = self.counts.lock();
        LinkStats {
            peer: self.peer.clone(),
            remote: self.remote(),
            path,
            local: self.paths.local(self.path()),
            streams: counts.active.len(),
            draining: counts.draining,
            rtt: stats.path.rtt,
            rtt_stats,
            key_exchange,
            mtu: stats.path.current_mtu,
            cwnd: stats.path.cwnd,
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            doubts: self.liveness.check_count(),
            silent_for: silent_since.map(|since| since.elapsed()),
        }
    }

    /// Sends a packet that the peer acknowledges at once, even if lost data fills the windows.
    fn elicit_answer(&self) {
        self.ping.notify_one();
        self.conn.ping();
    }

    /// Serves the link until it ends.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        control: (SendStream, RecvStream),
        watchdog: Option<Duration>,
    ) -> LinkEnd {
        let watch_path = async {
            match watchdog.filter(|_| self.migrator.is_some()) {
                Some(max_silence) => self.watch_path(max_silence).await,
                None => std::future::pending().await,
            }
        };
        let watch_token = async {
            match &self.token {
                Some(token) => token.close_when_refused(&self.conn, &self.peer).await,
                None => std::future::pending().await,
            }
        };
        let (send, recv) = control;
        let served = catch_panic_async("link", async {
            tokio::select! {
                end = self.conn.closed() => end,
                end = self.accept_streams(hub) => end,
                never = hub.steer(self) => never,
                never = hub.adapt_keep_alives(self) => never,
                never = self.answer_vm_checks(&*hub.upper) => never,
                () = self.read_control(recv, watchdog) => self.conn.closed().await,
                () = self.write_control(send) => self.conn.closed().await,
                () = watch_token => self.conn.closed().await,
                () = watch_path => self.conn.closed().await,
                () = self.watch_death_reports() => self.conn.closed().await,
                () = self.watch_address(hub) => self.conn.closed().await,
                () = self.announce_moves() => self.conn.closed().await,
            }
        })
        .await;
        served.unwrap_or_else(|_| {
            self.close(Code::Internal);
            LinkEnd::Panicked
        })
    }

    /// Handles the peer's control messages. Ends with the control stream, or on an invalid message.
    async fn read_control(&self, mut recv: RecvStream, watchdog: Option<Duration>) {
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
                    if let Some(migrator) = &self.migrator {
                        migrator.recheck_path();
                    }
                }
                // The watchdog would take the longer silence for a broken path.
                Ok(Control::KeepAlive(_)) if watchdog.is_some() => {}
                Ok(Control::KeepAlive(interval)) => self.conn.set_peer_keep_alive(interval),
                Ok(Control::Balanced) => self.is_balanced.store(true, Ordering::Relaxed),
                Ok(Control::Overflow) => self.conn.note_peer_overflow(),
                Ok(Control::Seen(address)) if self.peer.dialled => {
                    *self.seen.lock() = Some(address);
                    self.check_translation(address.ip());
                }
                Ok(Control::Seen(address)) if self.has_feature(FEATURE_TRANSLATED) => {
                    self.check_translation(address.ip());
                }
                Ok(Control::Seen(_)) => return self.close(Code::Protocol),
                Ok(Control::Translated(ip)) => self.translation.note_report(ip),
                Ok(Control::CheckVm) => self.vm_check.checked.notify_one(),
                Ok(Control::VmRuns) => self.vm_check.confirmations.lock().note_confirmation(),
                Ok(Control::Revoked(revocation)) => {
                    let token = self.token.as_ref().ok_or(Code::Protocol);
                    if let Err(code) = token.and_then(|token| token.handle_revocation(revocation)) {
                        return self.close(code);
                    }
                    // Each may cost a signature check, and a peer may send a thousand.
                    tokio::task::yield_now().await;
                }
                Ok(Control::Cluster(theirs)) => {
                    let token = self.token.as_ref().ok_or(Code::Protocol);
                    if let Err(code) =
                        token.and_then(|token| token.handle_affiliation(&self.peer, &theirs))
                    {
                        return self.close(code);
                    }
                    tokio::task::yield_now().await;
                }
                Ok(Control::Chain(chain)) => {
                    let token = self.token.as_ref().ok_or(Code::Protocol);
                    if let Err(code) =
                        token.and_then(|token| token.handle_chain(&self.peer, &chain))
                    {
                        return self.close(code);
                    }
                    tokio::task::yield_now().await;
                }
                Err(StreamEnd::Link(_)) => return,
                Err(_) => return self.close(Code::Protocol),
            }
        }
    }

    /// Sends control messages. Starts to drain an idle link, and on the initiator closes a drained one.
    async fn write_control(&self, mut send: SendStream) {
        let mut drain_sent = false;
        let mut updates = self.token.as_ref().map(LinkToken::updates);
        if updates.is_some() {
            send.send_first();
        }
        if let Some(interval) = self.conn.keep_alive_to_announce() {
            let message = Control::KeepAlive(interval).encode();
            if send.write_all(message).await.is_err() {
                return self.close(Code::Protocol);
            }
        }
        loop {
            let (idle, send_drain, done) = {
                let counts = self.counts.lock();
                let idle = counts.is_unused();
                let arrived = counts
                    .peer_opened
                    .is_some_and(|count| counts.accepted >= count);
                let send_drain = counts.draining && counts.opening == 0 && !drain_sent;
                (
                    idle && !counts.draining,
                    send_drain.then_some(counts.opened),
                    drain_sent && idle && arrived,
                )
            };
            if let Some(opened) = send_drain {
                if send
                    .write_all(Control::Drain(opened).encode())
                    .await
                    .is_err()
                {
                    // The peer has stopped the control stream. If the link has ended instead, the
                    // close has no effect.
                    return self.close(Code::Protocol);
                }
                drain_sent = true;
                continue;
            }
            if done && self.peer.dialled {
                return self.close(Code::Drained);
            }
            let linger = self.counts.lock().linger();
            let message = tokio::select! {
                () = self.changed.notified() => continue,
                () = self.ping.notified() => Control::Ping.encode(),
                () = self.report_address.notified() => Control::Seen(self.remote()).encode(),
                () = self.report_balancer.notified() => Control::Balanced.encode(),
                () = self.conn.overflowed() => Control::Overflow.encode(),
                ip = self.translation.next_report() => Control::Translated(ip).encode(),
                () = self.vm_check.send_check.notified() => Control::CheckVm.encode(),
                () = self.vm_check.send_confirmation.notified() => Control::VmRuns.encode(),
                bytes = TokenUpdates::next(updates.as_mut()) => bytes,
                () = sleep(linger), if idle => {
                    let mut counts = self.counts.lock();
                    if counts.is_unused() {
                        counts.draining = true;
                    }
                    continue;
                }
            };
            if send.write_all(message).await.is_err() {
                return self.close(Code::Protocol);
            }
        }
    }
}
