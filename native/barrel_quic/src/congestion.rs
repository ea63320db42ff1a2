//! Congestion control. This file wraps the controller of a path: `patient`, which builds on `cubic`,
//! `loss` and `overflow`, or quinn's Cubic or BBR. `delay` tells queues from a long route, `backlog` limits the
//! queueing delay on slow lines, `flight` limits the bytes in flight on fast ones, and `rtt` keeps
//! statistics. `engine/line_tests` tests them together.
//!
//! The wrapper also works around a bug of quinn-proto 0.11.19 (quinn issue 2785, fixed after that
//! release), which holds CONNECTION_CLOSE back while the window is full or the pacer waits. A closed
//! connection processes no acknowledgements, so the close is never sent: the peer times out and
//! never learns the code. RFC 9002 section 7 does not limit a packet that holds only a close. So
//! [`Meter::open_window`] lifts the limit for a closed connection, which sends nothing else.

pub(crate) mod backlog;
pub(crate) mod cubic;
pub(crate) mod delay;
pub(crate) mod flight;
pub(crate) mod loss;
mod overflow;
pub(crate) mod patient;
pub(crate) mod rtt;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{BbrConfig, Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use crate::congestion::backlog::Backlog;
use crate::congestion::delay::Delay;
use crate::congestion::flight::Flight;
use crate::congestion::patient::{Ack, Patient};
use crate::congestion::rtt::RttStats;

/// The initial window: an MTU probe and three datagrams of 8900 bytes. A probe would fill quinn's
/// default of 12 000 bytes and delay the hello. On a path of 1452 bytes this is 24 packets; RFC 9002
/// section 7.2 recommends 10, and web servers use 32 or more.
const INITIAL_WINDOW: u64 = 4 * 8900;

/// A base that has risen by less than this is noise of the machines, and the route is the same.
const MIN_ROUTE_CHANGE: Duration = Duration::from_millis(5);

/// The congestion controller of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// Cubic that learns the random loss of a path and ignores it, and keeps the queue of a slow line short.
    #[default]
    Patient,
    /// RFC 9438, as in most TCP stacks: each loss makes it slower.
    Cubic,
    /// BBR version 1: follows the measured rate, regardless of loss. quinn calls its
    /// implementation experimental.
    Bbr,
}

/// What the engine and the controllers of one connection share. All access is under the lock of the
/// connection; the fields are atomic because quinn owns the controllers.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The window is unlimited from now on.
    open: AtomicBool,
    /// The window is unlimited for one transmit.
    one: AtomicBool,
    consulted: AtomicBool,
    acknowledged: AtomicBool,
    /// The peer has reported that its socket has dropped datagrams.
    overflowed: AtomicBool,
    lost: AtomicU64,
    in_flight: AtomicU64,
    flight_limit: AtomicU64,
    /// See [`delay`].
    draining: AtomicBool,
    /// The size of the latest probe of the datagram size.
    probe: AtomicU64,
    /// Microseconds; see [`route_rtt`](Self::route_rtt).
    longer_route: AtomicU64,
    /// Losses of large packets since the last one that arrived.
    large_losses: AtomicU64,
    /// Nanoseconds, or 0 without a sample; see [`take_shortest_rtt`](Self::take_shortest_rtt).
    shortest_rtt: AtomicU64,
    /// A round trip has lasted longer than [`PAUSE_RTT`].
    measured_pause: AtomicBool,
}

/// No queue is this long, so such a round trip includes a pause of one end. It raises the smoothed
/// round trip by 2 s, and quinn then paces one window over that time.
const PAUSE_RTT: Duration = Duration::from_secs(16);

/// A packet of this size is large, although every path must carry it.
const LARGE: u64 = 1000;

/// So many losses in a row suggest a path that passes only small packets.
const NARROW_LOSSES: u64 = 6;

impl Meter {
    pub(crate) fn open_window(&self) {
        self.open.store(true, Ordering::Relaxed);
    }

    /// Lets one transmit bypass the window.
    pub(crate) fn allow_one_transmit(&self) {
        self.one.store(true, Ordering::Relaxed);
    }

    pub(crate) fn allows_one_transmit(&self) -> bool {
        self.one.load(Ordering::Relaxed)
    }

    /// Whether the window was read since the last call. quinn reads it only if it has frames to
    /// send, and shows that in no other way.
    pub(crate) fn take_consulted(&self) -> bool {
        self.consulted.swap(false, Ordering::Relaxed)
    }

    /// Whether a packet was acknowledged for the first time since the last call.
    pub(crate) fn take_acknowledged(&self) -> bool {
        self.acknowledged.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn note_overflow(&self) {
        self.overflowed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed) > 0
    }

    /// Bytes that were declared lost since the last call.
    pub(crate) fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
    }

    /// Whether only small packets seem to arrive.
    pub(crate) fn is_narrow(&self) -> bool {
        self.large_losses.load(Ordering::Relaxed) >= NARROW_LOSSES
    }

    pub(crate) fn clear_large_losses(&self) {
        self.large_losses.store(0, Ordering::Relaxed);
    }

    /// Bytes in flight: exact after each acknowledgement, an estimate in between.
    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn add_in_flight(&self, bytes: u64) {
        self.in_flight.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn flight_limit(&self) -> u64 {
        self.flight_limit.load(Ordering::Relaxed).max(flight::FLOOR)
    }

    /// Whether the link must send no new data, until an acknowledgement shows that its flight is empty.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn note_probe(&self, bytes: usize) {
        self.probe.store(bytes as u64, Ordering::Relaxed);
    }

    fn note_rtt(&self, rtt: Duration) {
        let nanos = (rtt.as_nanos() as u64).max(1);
        let shortest = self.shortest_rtt.load(Ordering::Relaxed);
        if shortest == 0 || nanos < shortest {
            self.shortest_rtt.store(nanos, Ordering::Relaxed);
        }
    }

    /// The shortest round trip since the last call, if a packet was acknowledged.
    pub(crate) fn take_shortest_rtt(&self) -> Option<Duration> {
        let nanos = self.shortest_rtt.swap(0, Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// Whether a round trip since the last call has included a long pause.
    pub(crate) fn take_measured_pause(&self) -> bool {
        self.measured_pause.swap(false, Ordering::Relaxed)
    }

    /// The round trip of the current route. quinn's `min_rtt` never rises.
    pub(crate) fn route_rtt(&self, min_rtt: Duration) -> Duration {
        min_rtt + Duration::from_micros(self.longer_route.load(Ordering::Relaxed))
    }
}

/// The round-trip statistics of a controller's path.
pub(crate) fn rtt_stats(controller: &dyn Controller) -> RttStats {
    let metered = controller
        .clone_box()
        .into_any()
        .downcast::<MeteredController>();
    metered.map(|metered| metered.rtt_stats).unwrap_or_default()
}

/// Makes the controller of each path of one connection.
pub(crate) struct Factory {
    congestion: Congestion,
    meter: Arc<Meter>,
}

impl Factory {
    pub(crate) fn new(congestion: Congestion, meter: Arc<Meter>) -> Self {
        Self { congestion, meter }
    }
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let inner = match self.congestion {
            Congestion::Patient => {
                Inner::Patient(Patient::new(now, INITIAL_WINDOW, mtu), Backlog::new(mtu))
            }
            Congestion::Cubic => {
                let mut cubic = CubicConfig::default();
                cubic.initial_window(INITIAL_WINDOW);
                Inner::Quinn(Arc::new(cubic).build(now, mtu))
            }
            Congestion::Bbr => {
                let mut bbr = BbrConfig::default();
                bbr.initial_window(INITIAL_WINDOW);
                Inner::Quinn(Arc::new(bbr).build(now, mtu))
            }
        };
        Box::new(MeteredController {
            inner,
            is_bbr: self.congestion == Congestion::Bbr,
            mtu,
            delay: Delay::new(now),
            flight: Flight::new(),
            peaks: [0; 2],
            rtt_stats: RttStats::default(),
            latest_acked: None,
            smoothed_rtt: None,
            meter: Arc::clone(&self.meter),
        })
    }
}

#[allow(clippy::large_enum_variant, reason = "the large one is the default")]
enum Inner {
    Patient(Patient, Backlog),
    Quinn(Box<dyn Controller>),
}

impl Clone for Inner {
    fn clone(&self) -> Self {
        match self {
            Self::Patient(patient, backlog) => Self::Patient(patient.clone(), backlog.clone()),
            Self::Quinn(inner) => Self::Quinn(inner.clone_box()),
        }
    }
}

/// Wraps a controller, adds the limits of this module, and reports to the [`Meter`].
#[derive(Clone)]
struct MeteredController {
    inner: Inner,
    is_bbr: bool,
    mtu: u16,
    delay: Delay,
    flight: Flight,
    /// The most bytes in flight in the current round and in the previous one.
    peaks: [u64; 2],
    rtt_stats: RttStats,
    /// When the latest packet of the current ACK frame was sent, and quinn's estimate before that frame.
    latest_acked: Option<(Instant, RttEstimator)>,
    /// That estimate before the previous frame.
    smoothed_rtt: Option<Duration>,
    meter: Arc<Meter>,
}

impl MeteredController {
    fn peak(&self) -> u64 {
        self.peaks[0].max(self.peaks[1])
    }

    /// A window that is not used must not grow (RFC 9002, section 7.8). quinn takes a sender that waits
    /// for the pacer for one that uses its window.
    fn is_used(&self, window: u64) -> bool {
        self.peak() > window / 2
    }

    /// Whether at most one packet of data is in flight. quinn does not report the loss of a probe, so
    /// a drain must not wait for one.
    fn is_flight_empty(&self) -> bool {
        self.meter.in_flight() <= u64::from(self.mtu) + self.meter.probe.load(Ordering::Relaxed)
    }

    fn record_rtt(&mut self, now: Instant, sent: Instant, estimate: &RttEstimator) {
        self.rtt_stats.handle_ack(now, sent, estimate.get());
        self.meter.note_rtt(self.rtt_stats.latest);
        if self.rtt_stats.latest > PAUSE_RTT {
            self.meter.measured_pause.store(true, Ordering::Relaxed);
        }
        if let Some(before) = self.smoothed_rtt.replace(estimate.get()) {
            let adjusted = rtt::adjusted_sample(before, estimate.get());
            self.meter.note_rtt(adjusted.max(estimate.min()));
        }
    }

    fn set_in_flight(&mut self, now: Instant, bytes: u64) {
        self.meter.in_flight.store(bytes, Ordering::Relaxed);
        if self.is_flight_empty() {
            self.delay.handle_empty(now);
        } else {
            let is_limited = matches!(self.inner, Inner::Patient(..))
                && self.delay.recent() > backlog::target(&self.delay);
            self.delay.consider_drain(now, is_limited);
        }
        (self.meter.draining).store(self.delay.is_draining(), Ordering::Relaxed);
    }
}

impl Controller for MeteredController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        #[cfg(feature = "faults")]
        crate::util::faults::inject(crate::util::faults::Fault::Quic);
        self.meter.one.store(false, Ordering::Relaxed);
        self.peaks[0] = self.peaks[0].max(self.meter.in_flight() + bytes);
        if !self.is_flight_empty() {
            self.delay.handle_load(now);
        }
        if let Inner::Quinn(inner) = &mut self.inner {
            inner.on_sent(now, bytes, last_packet_number);
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        if bytes >= LARGE {
            self.meter.clear_large_losses();
        }
        self.latest_acked = Some((sent, *rtt));
        let sample = now.saturating_duration_since(sent);
        let is_new_round = self.delay.handle_ack(now, sent);
        if is_new_round {
            self.peaks = [0, self.peaks[0]];
        }
        (self.flight).handle_ack(sample, bytes, is_new_round, &self.delay);
        let is_used = self.is_used(match &self.inner {
            Inner::Patient(patient, _) => patient.window(),
            Inner::Quinn(inner) => inner.window(),
        });
        match &mut self.inner {
            Inner::Patient(patient, backlog) => {
                let window = patient.window();
                backlog.handle_ack(sample, backlog::target(&self.delay), bytes, window);
                let ack = Ack {
                    now,
                    sent,
                    bytes,
                    is_new_round,
                    is_window_used: is_used && backlog.apply(window) == window,
                };
                patient.handle_ack(&ack, &self.delay);
            }
            // BBR keeps its window at twice the flight on purpose.
            Inner::Quinn(inner) => {
                inner.on_ack(
                    now,
                    sent,
                    bytes,
                    app_limited || !is_used && !self.is_bbr,
                    rtt,
                );
            }
        }
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        // The earlier packets have waited at the peer, so they are no samples.
        if let Some((sent, estimate)) = self.latest_acked.take() {
            self.record_rtt(now, sent, &estimate);
            self.meter.acknowledged.store(true, Ordering::Relaxed);
        }
        self.rtt_stats.in_flight = in_flight;
        self.set_in_flight(now, in_flight);
        let limit = self.flight.limit();
        self.meter.flight_limit.store(limit, Ordering::Relaxed);
        let added = Some(self.delay.added()).filter(|added| *added >= MIN_ROUTE_CHANGE);
        let micros = added.unwrap_or_default().as_micros() as u64;
        self.meter.longer_route.store(micros, Ordering::Relaxed);
        match &mut self.inner {
            Inner::Quinn(inner) => {
                inner.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
            }
            Inner::Patient(patient, _) if self.meter.overflowed.load(Ordering::Relaxed) => {
                self.meter.overflowed.store(false, Ordering::Relaxed);
                patient.handle_overflow(now, &self.delay);
            }
            Inner::Patient(..) => {}
        }
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.meter.lost.fetch_add(lost_bytes, Ordering::Relaxed);
        (self.meter.large_losses).fetch_add(u64::from(lost_bytes >= LARGE), Ordering::Relaxed);
        self.set_in_flight(now, self.meter.in_flight().saturating_sub(lost_bytes));
        let delay = &self.delay;
        match &mut self.inner {
            Inner::Quinn(inner) => {
                inner.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
            }
            Inner::Patient(patient, _) if is_persistent_congestion => patient.handle_outage(now),
            Inner::Patient(patient, _) => patient.handle_loss((now, sent), lost_bytes, delay),
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        match &mut self.inner {
            Inner::Patient(patient, backlog) => {
                patient.set_mtu(new_mtu);
                backlog.set_mtu(new_mtu);
            }
            Inner::Quinn(inner) => inner.on_mtu_update(new_mtu),
        }
    }

    fn window(&self) -> u64 {
        self.meter.consulted.store(true, Ordering::Relaxed);
        if self.meter.open.load(Ordering::Relaxed) || self.meter.one.load(Ordering::Relaxed) {
            // At this size quinn does not pace either.
            return u64::MAX;
        }
        match &self.inner {
            Inner::Patient(patient, backlog) => backlog.apply(patient.window()),
            Inner::Quinn(inner) => inner.window(),
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn controller(congestion: Congestion, meter: &Arc<Meter>) -> Box<dyn Controller> {
        Arc::new(Factory::new(congestion, Arc::clone(meter))).build(Instant::now(), 1200)
    }

    #[test]
    fn a_window_that_is_opened_is_open_in_every_copy() {
        for congestion in [Congestion::Patient, Congestion::Cubic, Congestion::Bbr] {
            let meter = Arc::default();
            let copy = controller(congestion, &meter).clone_box();
            assert_eq!(copy.window(), INITIAL_WINDOW);
            meter.open_window();
            assert_eq!(copy.window(), u64::MAX);
        }
    }

    #[test]
    fn one_transmit_passes_and_the_next_one_waits() {
        let (now, meter) = (Instant::now(), Arc::default());
        let mut used = controller(Congestion::Patient, &meter);
        meter.allow_one_transmit();
        assert_eq!(used.window(), u64::MAX);
        used.on_sent(now, 1200, 1);
        assert_eq!(used.window(), INITIAL_WINDOW);
    }

    #[test]
    fn patient_slows_down_only_for_congestion() {
        const LATER: std::time::Duration = std::time::Duration::from_millis(20);
        let now = Instant::now();
        let mut patient = controller(Congestion::Patient, &Arc::default());
        let first = patient.window();
        patient.on_congestion_event(now, now, false, 1200);
        assert_eq!(patient.window(), first);
        patient.on_congestion_event(now + LATER, now + LATER, true, 1200);
        assert!(patient.window() < first, "persistent congestion");
        let mut cubic = controller(Congestion::Cubic, &Arc::default());
        cubic.on_congestion_event(now, now, false, 1200);
        assert!(cubic.window() < first, "each loss");
    }
}
