//! What the lock of a connection guards, and the steps of a turn.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use quinn_proto::{
    ConnectionError, ConnectionStats, Dir, EndpointEvent, Event, StreamEvent, VarInt,
};

use super::Engine;
use super::close_repeat::CloseRepeater;
use super::delayed_ack::DelayedAck;
use super::halves::Waiters;
use super::pump::Pump;
use super::quic::Quic;
use super::receive_window::{ReceiveWindow, Usage};
use super::sender::{Sender, Stop};
use super::silence::Silence;
use super::sizes::Search;
use super::timer::Timer;
use super::turn::{Mail, Runner};
use crate::congestion::Meter;
use crate::identity::key_exchange;
use crate::seam::{Code, LinkEnd};

/// After this many bytes of datagrams their stream data is taken from quinn, which allows a stream
/// only 1024 pieces. The frame of a small message has about 40 bytes.
const COLLECT_AFTER: usize = 16 << 10;

pub(super) struct State {
    pub(super) quic: Quic,
    pub(super) pump: Pump,
    pub(super) sender: Sender,
    pub(super) waiters: Waiters,
    pub(super) search: Search,
    /// Until when the task should run on a worker.
    pub(super) on_worker_until: Option<Instant>,
    /// `None` until the peer is admitted.
    pub(super) window: Option<ReceiveWindow>,
    /// The handshake has completed the post-quantum [`key_exchange`].
    pub(super) is_post_quantum: bool,
    pub(super) is_connected: bool,
    pub(super) end: Option<LinkEnd>,
    /// The reason phrase with which the peer has closed.
    pub(super) peer_reason: Bytes,
    /// The connection was established or has ended, or streams can be opened or accepted.
    pub(super) has_news: bool,
    /// Events that the task passes to the router.
    pub(super) for_router: Vec<EndpointEvent>,
    pub(super) timer: Timer,
    pub(super) silence: Silence,
    /// [`Silence::is_unanswered`] after the latest turn.
    pub(super) is_unanswered: bool,
    /// The mail of the current turn. Kept for its allocations.
    pub(super) mail: Mail,
    delayed_ack: DelayedAck,
    /// The thread of this turn takes another one soon if it is asked to, and whether it must.
    pub(super) may_hold: bool,
    pub(super) has_held: bool,
}

impl State {
    pub(super) fn new(
        quic: quinn_proto::Connection,
        is_post_quantum: bool,
        meter: Arc<Meter>,
        search: Search,
        silence: Silence,
    ) -> Self {
        Self {
            quic: Quic::new(quic),
            pump: Pump::default(),
            sender: Sender::new(meter),
            waiters: Waiters::default(),
            search,
            on_worker_until: None,
            window: None,
            is_post_quantum,
            is_connected: false,
            end: None,
            peer_reason: Bytes::new(),
            has_news: false,
            for_router: Vec::new(),
            timer: Timer::default(),
            silence,
            is_unanswered: false,
            mail: Mail::default(),
            delayed_ack: DelayedAck::default(),
            may_hold: false,
            has_held: false,
        }
    }

    pub(super) fn turn(&mut self, engine: &Engine, now: Instant, runner: Runner) -> Stop {
        let datagrams = self.mail.events.len() as u64;
        let mut has_written = self.handle_datagrams(now);
        for id in self.mail.marked.drain(..) {
            self.pump.mark(id);
        }
        if runner == Runner::Task {
            self.handle_timeout(engine, now);
        }
        has_written |= self.dispatch_events();
        let delivery = (self.pump).read(&mut self.quic, now, runner, self.end.as_ref());
        let has_resized = self.resize_window(now, delivery.bytes);
        let is_pending = has_written
            || has_resized
            || delivery.must_transmit
            || self.pump.has_writes()
            || self.end.is_some();
        if delivery.has_gap {
            self.delayed_ack.note_loss(now);
        }
        let is_request = runner != Runner::Task && delivery.bytes > 0;
        self.sender.follow(engine.socket.paths(), &self.quic);
        let may_defer = is_request && !is_pending && self.sender.is_idle();
        let may_await_timer = may_defer && self.delayed_ack.add(now, datagrams, delivery.bytes);
        let stop = if may_await_timer || may_defer && self.may_hold {
            self.has_held = !may_await_timer;
            Stop::Done
        } else if self.silence.may_wait_for_neighbour()
            && self.sender.lacks_shared_room(engine.socket.paths())
        {
            // The other half is for links whose peers answer. A close does not wait.
            self.delayed_ack.clear();
            match self.end {
                None => Stop::SocketFull,
                Some(_) => Stop::Done,
            }
        } else {
            self.delayed_ack.clear();
            (self.sender).send(&mut self.quic, &mut self.pump, &engine.socket, now, runner)
        };
        while let Some(event) = self.quic.poll_endpoint_events() {
            self.for_router.push(event);
        }
        stop
    }

    /// Passes the result of an admitted link's turn to its path.
    pub(super) fn report_load(
        &mut self,
        engine: &Engine,
        now: Instant,
        stats: &ConnectionStats,
        stop: Stop,
    ) {
        if self.window.is_none() || self.end.is_some() {
            return;
        }
        let paths = engine.socket.paths();
        let Sender { outlet, meter, .. } = &mut self.sender;
        outlet.report_traffic(paths, now, stats);
        if stop == Stop::SocketFull && !self.silence.is_silent() {
            outlet.report_wait(paths, now);
        }
        outlet.resize(paths, now, meter.in_flight(), &stats.path);
    }

    /// Returns whether there is something to send.
    fn handle_datagrams(&mut self, now: Instant) -> bool {
        let (mut events, mut uncollected) = (std::mem::take(&mut self.mail.events), 0);
        let mut has_written = false;
        for (event, cost) in events.drain(..) {
            if uncollected >= COLLECT_AFTER {
                has_written |= self.dispatch_events() | self.pump.collect(&mut self.quic);
                uncollected = 0;
            }
            if self.is_post_quantum {
                self.quic.handle_event(event);
            } else {
                ((), self.is_post_quantum) =
                    key_exchange::observe(|| self.quic.handle_event(event));
            }
            uncollected += cost;
        }
        self.mail.events = events;
        // quinn cannot drop a sample, and would pace by the length of the pause for a long time.
        if self.sender.meter.take_measured_pause() && self.is_connected {
            self.reset_path(now);
            self.quic.expect_packet();
        }
        has_written
    }

    /// Forgets the round trip, the congestion window and the datagram size.
    pub(super) fn reset_path(&mut self, now: Instant) {
        self.quic.path_changed(now);
        self.search.abandon();
    }

    fn handle_timeout(&mut self, engine: &Engine, now: Instant) {
        // quinn's timer is suspended while the close is repeated: a drained connection would miss the answer.
        if let Some(close_repeat) = &mut self.sender.close_repeat {
            let is_answered =
                self.quic.is_drained() || self.quic.stats().frame_rx.connection_close > 0;
            if !is_answered && close_repeat.repeat(now, &engine.socket) {
                return;
            }
            self.sender.close_repeat = None;
        }
        self.quic.handle_timeout(now);
    }

    /// Returns whether a waiting write has continued.
    fn dispatch_events(&mut self) -> bool {
        let mut has_written = false;
        while let Some(event) = self.quic.poll() {
            match event {
                Event::Connected => (self.is_connected, self.has_news) = (true, true),
                Event::ConnectionLost { reason } => {
                    if let ConnectionError::ApplicationClosed(close) = &reason {
                        self.peer_reason = close.reason.clone();
                    }
                    self.set_end(end_of(&reason));
                }
                Event::Stream(StreamEvent::Opened { dir: Dir::Uni }) => {
                    self.pump.receive_credits(&mut self.quic);
                }
                Event::Stream(StreamEvent::Readable { id }) if id.dir() == Dir::Uni => {
                    self.pump.receive_credits(&mut self.quic);
                }
                Event::Stream(StreamEvent::Opened { .. } | StreamEvent::Available { .. }) => {
                    self.has_news = true;
                }
                Event::Stream(event) => {
                    has_written |= self.waiters.handle_event(&mut self.quic, &event);
                    self.pump.handle_event(&event);
                }
                _ => {}
            }
        }
        has_written
    }

    pub(super) fn resize_window(&mut self, now: Instant, read: u64) -> bool {
        let usage = Usage {
            read,
            held: self.pump.held(),
            stalled: self.pump.stall_times().filter(|at| *at <= now).count() as u64,
        };
        let rtt = self.sender.meter.route_rtt(self.quic.min_rtt());
        let size = (self.window.as_mut()).and_then(|window| window.update(now, rtt, usage));
        if let Some(size) = size {
            self.quic.set_receive_window(varint(size));
        }
        size.is_some()
    }

    /// When the connection needs its next turn.
    pub(super) fn deadline(&mut self, now: Instant) -> Option<Instant> {
        if let Some(close_repeat) = &self.sender.close_repeat {
            return Some(close_repeat.deadline());
        }
        let stalls = self.pump.stall_times().filter(|at| *at > now);
        stalls
            .chain(self.quic.poll_timeout())
            .chain(self.on_worker_until)
            .chain(self.delayed_ack.deadline())
            .chain(self.window.as_ref().and_then(ReceiveWindow::deadline))
            .chain(self.end.is_none().then(|| self.silence.deadline()))
            .min()
    }

    pub(super) fn close(&mut self, code: Code) {
        self.close_with(code, Bytes::from_static(code.as_str().as_bytes()));
    }

    pub(super) fn close_with(&mut self, code: Code, reason: Bytes) {
        if self.end.is_some() {
            return;
        }
        let now = Instant::now();
        self.quic.close(now, varint(code.to_wire()), reason);
        // The close is not repeated to a peer that was not admitted.
        self.sender.close_repeat = self
            .window
            .is_some()
            .then(|| Box::new(CloseRepeater::new(now)));
        self.set_end(LinkEnd::Local(code));
    }

    fn set_end(&mut self, end: LinkEnd) {
        self.end.get_or_insert(end);
        self.has_news = true;
        self.sender.meter.open_window();
        self.waiters.wake_all();
        self.pump.handle_link_end();
    }
}

pub(super) fn varint(value: u64) -> VarInt {
    VarInt::from_u64(value).unwrap_or(VarInt::MAX)
}

fn end_of(error: &ConnectionError) -> LinkEnd {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            match Code::from_wire(close.error_code.into_inner()) {
                Code::Shutdown => LinkEnd::PeerShutdown,
                code => LinkEnd::PeerClosed(code),
            }
        }
        ConnectionError::TimedOut => LinkEnd::Timeout,
        ConnectionError::Reset => LinkEnd::Reset,
        other => LinkEnd::Transport(other.to_string()),
    }
}
