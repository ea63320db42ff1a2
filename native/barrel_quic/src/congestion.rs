//! Congestion control. This file wraps quinn's Cubic or BBR controller. `loss` decides which losses
//! mean congestion, `boost` regains the window afterwards, `backlog` limits the queueing delay on slow
//! lines, `flight` limits the bytes in flight on fast ones, and `rtt` keeps statistics.
//!
//! The wrapper also works around a bug of quinn-proto 0.11.19 (quinn issue 2785, fixed after that
//! release), which holds CONNECTION_CLOSE back while the window is full or the pacer waits. A closed
//! connection processes no acknowledgements, so the close is never sent: the peer times out and
//! never learns the code. RFC 9002 section 7 does not limit a packet that holds only a close. So
//! [`Meter::open_window`] lifts the limit for a closed connection, which sends nothing else.

pub(crate) mod backlog;
pub(crate) mod boost;
pub(crate) mod flight;
#[cfg(test)]
mod line_tests;
pub(crate) mod loss;
pub(crate) mod rtt;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use quinn::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::congestion::backlog::Backlog;
use crate::congestion::boost::{Boost, Signal};
use crate::congestion::flight::Flight;
use crate::congestion::loss::LossClassifier;
use crate::congestion::rtt::RttStats;

/// The initial window: an MTU probe and three datagrams of 8900 bytes. A probe would fill quinn's
/// default of 12 000 bytes and delay the hello. On a path of 1452 bytes this is 24 packets; RFC 9002
/// section 7.2 recommends 10, and web servers use 32 or more.
const INITIAL_WINDOW: u64 = 4 * 8900;

/// The congestion controller of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// Cubic that ignores random loss. It slows down for loss with queueing, heavy loss, or a long queue.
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
    lost: AtomicU64,
    in_flight: AtomicU64,
    flight_limit: AtomicU64,
}

impl Meter {
    pub(crate) fn open_window(&self) {
        self.open.store(true, Ordering::Relaxed);
    }

    /// Lets one transmit bypass the window.
    pub(crate) fn allow_one_transmit(&self) {
        self.one.store(true, Ordering::Relaxed);
    }

    /// Whether the window was read since the last call. quinn reads it only if it has frames to
    /// send, and shows that in no other way.
    pub(crate) fn take_consulted(&self) -> bool {
        self.consulted.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed) > 0
    }

    /// Bytes that were declared lost since the last call.
    pub(crate) fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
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
    controllers: Arc<dyn ControllerFactory + Send + Sync>,
    patient: bool,
    meter: Arc<Meter>,
}

impl Factory {
    pub(crate) fn new(congestion: Congestion, meter: Arc<Meter>) -> Self {
        let controllers: Arc<dyn ControllerFactory + Send + Sync> = match congestion {
            Congestion::Patient | Congestion::Cubic => {
                let mut cubic = CubicConfig::default();
                cubic.initial_window(INITIAL_WINDOW);
                Arc::new(cubic)
            }
            Congestion::Bbr => {
                let mut bbr = BbrConfig::default();
                bbr.initial_window(INITIAL_WINDOW);
                Arc::new(bbr)
            }
        };
        Self {
            controllers,
            patient: congestion == Congestion::Patient,
            meter,
        }
    }
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::clone(&self.controllers).build(now, current_mtu);
        Box::new(MeteredController {
            inner,
            classifier: self.patient.then(|| LossClassifier::new(current_mtu)),
            backlog: self.patient.then(|| Backlog::new(current_mtu)),
            boost: Boost::new(now),
            rtt_stats: RttStats::default(),
            flight: Flight::new(now),
            meter: Arc::clone(&self.meter),
        })
    }
}

/// Wraps one of quinn's controllers, adds the limits of this module, and reports to the [`Meter`].
struct MeteredController {
    inner: Box<dyn Controller>,
    /// Decides which losses reach `inner`. With `None`, all do.
    classifier: Option<LossClassifier>,
    backlog: Option<Backlog>,
    /// Stays zero without a classifier.
    boost: Boost,
    rtt_stats: RttStats,
    flight: Flight,
    meter: Arc<Meter>,
}

impl MeteredController {
    fn boosted_window(&self) -> u64 {
        self.inner.window().saturating_add(self.boost.bytes())
    }

    fn usable_window(&self) -> u64 {
        let window = self.boosted_window();
        self.backlog
            .as_ref()
            .map_or(window, |backlog| backlog.apply(window))
    }
}

fn is_in_slow_start(controller: &dyn Controller) -> bool {
    let metrics = controller.metrics();
    metrics.ssthresh > Some(metrics.congestion_window)
}

fn boost_signal(classifier: &LossClassifier, has_enough: bool) -> Signal {
    if classifier.is_congested() {
        Signal::Full
    } else if has_enough {
        Signal::Enough
    } else if classifier.has_room() {
        Signal::Room
    } else {
        Signal::Unclear
    }
}

impl Controller for MeteredController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        #[cfg(feature = "faults")]
        crate::util::faults::inject(crate::util::faults::Fault::Quic);
        self.meter.one.store(false, Ordering::Relaxed);
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.rtt_stats.handle_ack(now, sent, rtt.get());
        self.flight.handle_ack(now, sent, bytes);
        let window = self.boosted_window();
        if let Some(backlog) = &mut self.backlog {
            backlog.handle_ack(now, sent, bytes, window);
        }
        // A window that is not used must not grow.
        let is_unused = app_limited || self.usable_window() < window;
        if let Some(classifier) = &mut self.classifier {
            classifier.handle_ack(now, sent, bytes, window);
            let signal = boost_signal(classifier, is_unused || is_in_slow_start(&*self.inner));
            self.boost.handle_ack(now, bytes, window, signal);
        }
        self.inner.on_ack(now, sent, bytes, is_unused, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.rtt_stats.in_flight = in_flight;
        self.meter.in_flight.store(in_flight, Ordering::Relaxed);
        let limit = self.flight.limit();
        self.meter.flight_limit.store(limit, Ordering::Relaxed);
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.meter.lost.fetch_add(lost_bytes, Ordering::Relaxed);
        let in_flight = self.meter.in_flight().saturating_sub(lost_bytes);
        self.meter.in_flight.store(in_flight, Ordering::Relaxed);
        let window = self.boosted_window();
        let is_congested = match &mut self.classifier {
            Some(classifier) => classifier.handle_loss(lost_bytes, window),
            None => true,
        };
        // An event without lost bytes is an ECN mark, which always means congestion.
        let marked = lost_bytes == 0;
        if marked || is_persistent_congestion || is_congested {
            self.boost.end_search(now, window);
            if !marked && !is_persistent_congestion && self.boost.has_answered(sent) {
                return;
            }
            let before = self.inner.window();
            self.inner
                .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
            self.boost.handle_reduction(before, self.inner.window());
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        if let Some(classifier) = &mut self.classifier {
            classifier.set_mtu(new_mtu);
        }
        if let Some(backlog) = &mut self.backlog {
            backlog.set_mtu(new_mtu);
        }
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.meter.consulted.store(true, Ordering::Relaxed);
        if self.meter.open.load(Ordering::Relaxed) || self.meter.one.load(Ordering::Relaxed) {
            // At this size quinn does not pace either.
            return u64::MAX;
        }
        self.usable_window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            classifier: self.classifier.clone(),
            backlog: self.backlog.clone(),
            boost: self.boost.clone(),
            rtt_stats: self.rtt_stats,
            flight: self.flight.clone(),
            meter: Arc::clone(&self.meter),
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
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
        patient.on_congestion_event(now, now, false, 0);
        let second = patient.window();
        assert!(second < first, "an ECN mark");
        patient.on_congestion_event(now + LATER, now + LATER, true, 1200);
        assert!(patient.window() < second, "persistent congestion");
        let mut cubic = controller(Congestion::Cubic, &Arc::default());
        cubic.on_congestion_event(now, now, false, 1200);
        assert!(cubic.window() < first, "each loss");
    }
}
