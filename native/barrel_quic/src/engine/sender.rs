//! The sending half of a turn: takes slices from the streams, and sends the datagrams that quinn makes.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::{ConnectionStats, Transmit};

use super::close_repeat::CloseRepeater;
use super::outlet::Outlet;
use super::pump::Pump;
use super::quic::Quic;
use super::turn::{BULK, Runner};
use crate::congestion::Meter;
use crate::socket::EndpointSocket;
use crate::socket::paths::Paths;
use crate::socket::room::Permit;
use crate::socket::udp::UdpIo;

/// Bytes that a task sends for one link before it serves the socket and other links.
const IO_BUDGET: usize = 256 << 10;

/// A slice is a quarter of the congestion window within these limits. The upper one fills a system call.
const MIN_SLICE: u64 = 4 << 10;
const MAX_SLICE: u64 = 64 << 10;

/// More than the headers of a datagram, so that the estimate of unsent bytes is never too low.
const OVERHEAD: usize = 64;

/// The layer above should queue what the link sends in this time.
const QUEUE_TIME: Duration = Duration::from_micros(400);

/// A link with fewer bytes in flight sends without waiting for room. That covers small calls, and
/// the data whose acknowledgement the peer delays.
const SMALL_FLIGHT: u64 = 4 << 10;

/// If more links wait for room, they get no [`SMALL_FLIGHT`]. Together they would fill the socket.
const MAX_SMALL_FLIGHTS: usize = 8;

thread_local! {
    /// Datagrams are assembled here, so that an idle link has no buffer.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Sender {
    pub(super) meter: Arc<Meter>,
    pub(super) outlet: Outlet,
    /// Set by the task for the turn after a wait for room.
    pub(super) permit: Option<Permit>,
    /// The latest turn has found no room.
    is_waiting: bool,
    /// The ACK frames that were sent, and [`to_acknowledge`] at the latest of them.
    acknowledged: (u64, u64),
    /// Estimate of the bytes that quinn has accepted and must still send.
    unsent: u64,
    /// Bytes of all datagrams.
    pub(super) sent: u64,
    /// The bytes that a scheduler sends in one turn.
    pub(super) bulk: usize,
    /// A transmit that a full socket has refused. It is sent first in the next turn.
    refused: Option<(Transmit, Vec<u8>)>,
    /// quinn has something to send that the congestion window or the pacer holds back.
    is_held_back: bool,
    /// The PING frames that had arrived by the latest turn.
    pings: u64,
    pub(super) close_repeat: Option<Box<CloseRepeater>>,
}

/// Why sending stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// Nothing more can be sent before the next event.
    Done,
    /// The budget of the turn is used.
    Budget,
    /// The next stream is not direct, so a scheduler may not serve it.
    NotDirect,
    /// The rest must wait for [room](crate::socket::room).
    SocketFull,
}

enum Transmitted {
    Bytes(usize),
    /// quinn has no datagram now.
    Nothing,
    /// The socket is full.
    Refused,
}

/// The received frames whose acknowledgement the peer needs in time.
fn to_acknowledge(stats: &ConnectionStats) -> u64 {
    stats.frame_rx.stream + stats.frame_rx.ping
}

impl Sender {
    pub(super) fn new(meter: Arc<Meter>) -> Self {
        Self {
            meter,
            outlet: Outlet::default(),
            permit: None,
            is_waiting: false,
            acknowledged: (0, 0),
            unsent: 0,
            sent: 0,
            bulk: BULK,
            refused: None,
            is_held_back: false,
            pings: 0,
            close_repeat: None,
        }
    }

    /// Takes the number of PING frames that have arrived. Returns whether a new one needs another turn.
    ///
    /// quinn holds acknowledgements back behind data that waits for the window, until its own probe
    /// timeout. That can be later than the peer's idle timeout, so one transmit passes the window.
    pub(super) fn must_answer_pings(&mut self, pings: u64) -> bool {
        let must_answer = std::mem::replace(&mut self.pings, pings) != pings && self.is_held_back;
        if must_answer {
            self.meter.allow_one_transmit();
        }
        must_answer
    }

    /// Whether there is no unsent, held-back or lost data.
    pub(super) fn is_idle(&self) -> bool {
        self.refused.is_none() && !self.is_held_back && self.unsent == 0 && !self.meter.has_lost()
    }

    pub(super) fn end_turn(&mut self, stats: &ConnectionStats, stop: Stop) {
        self.is_waiting = stop == Stop::SocketFull;
        if stats.frame_tx.acks != self.acknowledged.0 {
            self.acknowledged = (stats.frame_tx.acks, to_acknowledge(stats));
        }
    }

    /// Follows a change of path. Call it before [`send`](Self::send).
    pub(super) fn follow(&mut self, paths: &Paths, quic: &Quic) {
        let before = self.outlet.path();
        self.outlet.follow(paths, quic);
        // The link waits only for its current socket, so a transmit for another path counts as lost.
        let has_moved = self.outlet.path() != before;
        (self.refused)
            .take_if(|(transmit, _)| has_moved || transmit.destination != quic.remote_address());
    }

    /// Whether the link shares a half-full socket, and has no permit.
    pub(super) fn lacks_shared_room(&self, paths: &Paths) -> bool {
        let udp = self.outlet.socket(paths).filter(|udp| !udp.is_own());
        self.permit.is_none() && udp.is_some_and(|udp| udp.is_half_full())
    }

    pub(super) fn send(
        &mut self,
        quic: &mut Quic,
        pump: &mut Pump,
        socket: &EndpointSocket,
        now: Instant,
        runner: Runner,
    ) -> Stop {
        if let Some((transmit, contents)) = &self.refused {
            if socket.send(transmit, contents).is_err() {
                return Stop::SocketFull;
            }
            self.refused = None;
        }
        let mut budget = if runner == Runner::Scheduler {
            self.bulk
        } else {
            IO_BUDGET
        };
        let udp = self.outlet.socket(socket.paths());
        let size = usize::from(quic.current_mtu());
        let share = udp
            .as_deref()
            .map_or(usize::MAX, |udp| udp.room().share())
            .max(size);
        let segments = socket.segments(quic.current_mtu());
        // What is left of the share of a permit. No transmit is larger than a share.
        let mut permitted = share;
        while budget > 0 {
            if self.permit.is_none() || permitted < size {
                self.permit = None;
                permitted = share;
            }
            if self.permit.is_none() && !udp.as_deref().is_none_or(UdpIo::has_room) {
                return self.send_urgent(quic, pump, socket, now, runner);
            }
            // Data beyond the share would leave in the packets of acknowledgements.
            let limit = match self.permit {
                Some(_) => permitted.saturating_sub(self.unsent as usize),
                None => usize::MAX,
            };
            let stop = self.fill(quic, pump, runner, limit);
            // A probe or its answer must not add a whole burst to a full path.
            let segments = if self.meter.allows_one_transmit() {
                1
            } else {
                segments.min(permitted / size)
            };
            match self.transmit(quic, socket, udp.as_deref(), now, segments) {
                Transmitted::Bytes(bytes) => {
                    budget = budget.saturating_sub(bytes);
                    permitted = permitted.saturating_sub(bytes);
                }
                Transmitted::Nothing if self.correct_unsent() && pump.has_writes() => {}
                Transmitted::Nothing => return stop,
                Transmitted::Refused => return Stop::SocketFull,
            }
        }
        Stop::Budget
    }

    /// Sends what must not wait for room: acknowledgements, keep-alives, handshakes, and the data of
    /// a link that has little in flight.
    fn send_urgent(
        &mut self,
        quic: &mut Quic,
        pump: &mut Pump,
        socket: &EndpointSocket,
        now: Instant,
        runner: Runner,
    ) -> Stop {
        let udp = self.outlet.socket(socket.paths());
        let is_crowded = udp
            .as_ref()
            .is_some_and(|udp| udp.room().waiting() > MAX_SMALL_FLIGHTS);
        let small_flight = if self.is_waiting && is_crowded {
            0
        } else {
            SMALL_FLIGHT
        };
        // quinn fills the packet of such a frame with waiting data, so only one passes.
        let mut has_urgent_frame = self.meter.allows_one_transmit()
            || to_acknowledge(&quic.stats()) != self.acknowledged.1;
        loop {
            self.count_lost();
            let allowance = small_flight.saturating_sub(self.meter.in_flight());
            let stop = self.fill(
                quic,
                pump,
                runner,
                allowance.saturating_sub(self.unsent) as usize,
            );
            let is_bulk = allowance == 0 && self.unsent > 0 && !quic.is_closed();
            if is_bulk && !has_urgent_frame {
                return Stop::SocketFull;
            }
            has_urgent_frame = false;
            match self.transmit(quic, socket, udp.as_deref(), now, 1) {
                Transmitted::Bytes(_) => {}
                Transmitted::Nothing if self.correct_unsent() && pump.has_writes() => {}
                Transmitted::Nothing if stop == Stop::Done && pump.has_writes() => {
                    return Stop::SocketFull;
                }
                Transmitted::Nothing => return stop,
                Transmitted::Refused => return Stop::SocketFull,
            }
        }
    }

    /// Sends the next datagrams with one system call. `udp` is the socket of the outlet.
    fn transmit(
        &mut self,
        quic: &mut Quic,
        socket: &EndpointSocket,
        udp: Option<&UdpIo>,
        now: Instant,
        segments: usize,
    ) -> Transmitted {
        BUFFER.with_borrow_mut(|buffer| {
            let Some(transmit) = self.poll_transmit(quic, now, segments, buffer) else {
                return Transmitted::Nothing;
            };
            let sent = match (self.outlet.direct_path(transmit.destination), udp) {
                (Some(used), Some(udp)) => socket.send_used(used, udp, &transmit, buffer, now),
                _ => socket.send(&transmit, buffer),
            };
            if sent.is_err() {
                self.refused = Some((transmit, buffer.clone()));
                return Transmitted::Refused;
            }
            let bytes = transmit.size;
            if let Some(close_repeat) = &mut self.close_repeat {
                close_repeat.remember(transmit, buffer);
            }
            Transmitted::Bytes(bytes)
        })
    }

    /// Writes the next datagrams to `buffer`.
    pub(super) fn poll_transmit(
        &mut self,
        quic: &mut Quic,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        self.count_lost();
        buffer.clear();
        self.meter.take_consulted();
        let Some(transmit) = quic.poll_transmit(now, segments, buffer) else {
            self.is_held_back = self.meter.take_consulted();
            if self.is_held_back {
                quic.expect_packet();
            }
            return None;
        };
        if quic.is_probe(&transmit) {
            self.meter.note_probe(transmit.size);
        }
        self.count_sent(&transmit);
        Some(transmit)
    }

    /// Call it when quinn has no more datagrams. Returns whether the estimate of unsent bytes was too
    /// high, so that there is room for another slice.
    pub(super) fn correct_unsent(&mut self) -> bool {
        !self.is_held_back && std::mem::take(&mut self.unsent) > 0
    }

    fn count_lost(&mut self) {
        if self.meter.has_lost() {
            self.unsent += self.meter.take_lost();
        }
    }

    pub(super) fn count_written(&mut self, bytes: usize) {
        self.unsent += bytes as u64;
    }

    fn count_sent(&mut self, transmit: &Transmit) {
        let datagrams = transmit
            .segment_size
            .map_or(1, |size| transmit.size.div_ceil(size));
        let payload = transmit.size.saturating_sub(datagrams * OVERHEAD) as u64;
        let payload = payload.min(self.unsent);
        self.sent += transmit.size as u64;
        self.unsent -= payload;
        self.meter.add_in_flight(payload);
    }

    /// The bytes that a stream may write now. It keeps one slice ready in quinn, within the limit of
    /// bytes in flight.
    ///
    /// That limit is not a congestion window, because quinn holds acknowledgements back behind data
    /// that waits for the window.
    pub(super) fn next_slice(&mut self, quic: &Quic, is_own: bool) -> Option<usize> {
        self.count_lost();
        let slice = (self.window(quic) / 4).clamp(MIN_SLICE, MAX_SLICE);
        // Applications leave room for distribution and gossip.
        let limit = self.meter.flight_limit() + if is_own { slice } else { 0 };
        let has_room = self.unsent < slice && self.meter.in_flight() + self.unsent < limit;
        (has_room && !self.meter.is_draining()).then_some(slice as usize)
    }

    fn window(&self, quic: &Quic) -> u64 {
        let window = quic.congestion_state().window();
        window.min(self.meter.flight_limit())
    }

    /// Passes slices to quinn, of about `limit` bytes in all at most.
    fn fill(&mut self, quic: &mut Quic, pump: &mut Pump, runner: Runner, mut limit: usize) -> Stop {
        while limit > 0
            && let Some(stream) = pump.next_writer()
        {
            let per_queue_time = QUEUE_TIME.div_duration_f64(quic.rtt().max(QUEUE_TIME));
            stream.set_queue_target((self.window(quic) as f64 * per_queue_time) as usize);
            let Some(slice) = self.next_slice(quic, stream.is_own()) else {
                break;
            };
            if !runner.may_serve(stream) {
                return Stop::NotDirect;
            }
            let written = pump.write(quic, slice.min(limit));
            limit = limit.saturating_sub(written);
            self.count_written(written);
        }
        Stop::Done
    }
}
