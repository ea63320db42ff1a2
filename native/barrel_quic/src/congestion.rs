//! Congestion control: Cubic, patient or not, or BBR, with a way out for the last packet.
//!
//! quinn-proto 0.11.19 holds CONNECTION_CLOSE back like data: while the window
//! is full, or kept by the pacer, a closed connection stays silent, and since it
//! hears no acknowledgement any more it stays so for ever. The peer learns of
//! the close from its idle timeout, and of the code never. (Known as issue 2785
//! of quinn, mended there after that release.) RFC 9002 section 7 limits
//! packets in flight only, and a packet with nothing but a close is not.
//!
//! So [`Meter::open_window`] first opens the window of that one connection: what follows is
//! the close alone, since a closed connection sends nothing else.
//!
//! The first window is wider than the 12 000 bytes of quinn: a probe of the
//! datagram size would fill it, and hold back the hello beside it.

pub(crate) mod backlog;
pub(crate) mod flight;
pub(crate) mod patience;
pub(crate) mod rtt;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use quinn::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::congestion::backlog::Backlog;
use crate::congestion::flight::Flight;
use crate::congestion::patience::Judge;
use crate::congestion::rtt::Trips;

/// First window: a probe and three datagrams of 8900 bytes. On a path of 1452
/// bytes these are 24 packets; RFC 9002 section 7.2 recommends 10, servers of
/// the web use 32 and more.
const INITIAL_WINDOW: u64 = 4 * 8900;

/// How the sending rate of a link is found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// Cubic, but only a loss that comes with a queue makes it slower, and so does a long queue.
    #[default]
    Patient,
    /// RFC 9438, as in most TCP stacks: each loss makes it slower.
    Cubic,
    /// BBR version 1: follows the measured rate, whatever is lost. quinn calls its
    /// implementation experimental.
    Bbr,
}

/// What the engine and the controllers of one connection share. All access is under the lock of the
/// connection; the fields are atomic because quinn owns the controllers.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The window is open for good.
    open: AtomicBool,
    /// The window is open for one transmit.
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

    /// Lets the packets of one transmit leave, whatever the window holds back.
    pub(crate) fn let_one_pass(&self) {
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

/// The round trips of the path of a controller.
pub(crate) fn trips(controller: &dyn Controller) -> Trips {
    let gate = controller.clone_box().into_any().downcast::<Gate>();
    gate.map(|gate| gate.trips).unwrap_or_default()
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
        Box::new(Gate {
            inner,
            judge: self.patient.then(|| Judge::new(current_mtu)),
            backlog: self.patient.then(|| Backlog::new(current_mtu)),
            trips: Trips::default(),
            flight: Flight::new(now),
            meter: Arc::clone(&self.meter),
        })
    }
}

/// A controller whose window can be opened for good.
struct Gate {
    inner: Box<dyn Controller>,
    /// Decides which losses the controller hears of; without it, of all.
    judge: Option<Judge>,
    backlog: Option<Backlog>,
    trips: Trips,
    flight: Flight,
    meter: Arc<Meter>,
}

impl Gate {
    fn usable_window(&self) -> u64 {
        let window = self.inner.window();
        self.backlog
            .as_ref()
            .map_or(window, |backlog| backlog.apply(window))
    }
}

impl Controller for Gate {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        #[cfg(feature = "faults")]
        crate::util::faults::strike(crate::util::faults::Fault::Quic);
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
        self.trips.acked(now, sent, rtt.get());
        self.flight.handle_ack(now, sent, bytes);
        if let Some(judge) = &mut self.judge {
            judge.acked(now, sent, bytes, self.inner.window());
        }
        if let Some(backlog) = &mut self.backlog {
            backlog.handle_ack(now, sent, bytes, self.inner.window());
        }
        // A window that is not used must not grow.
        let is_unused = app_limited || self.usable_window() < self.inner.window();
        self.inner.on_ack(now, sent, bytes, is_unused, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.trips.in_flight = in_flight;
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
        let full = match &mut self.judge {
            Some(judge) => judge.lost(lost_bytes, self.inner.window()),
            None => true,
        };
        // Without lost bytes it is a mark of the network (ECN): that is congestion.
        let marked = lost_bytes == 0;
        if marked || is_persistent_congestion || full {
            self.inner
                .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        if let Some(judge) = &mut self.judge {
            judge.set_mtu(new_mtu);
        }
        if let Some(backlog) = &mut self.backlog {
            backlog.set_mtu(new_mtu);
        }
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.meter.consulted.store(true, Ordering::Relaxed);
        if self.meter.open.load(Ordering::Relaxed) || self.meter.one.load(Ordering::Relaxed) {
            // So wide that quinn does not pace either.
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
            judge: self.judge.clone(),
            backlog: self.backlog.clone(),
            trips: self.trips,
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
        meter.let_one_pass();
        assert_eq!(used.window(), u64::MAX);
        used.on_sent(now, 1200, 1);
        assert_eq!(used.window(), INITIAL_WINDOW);
    }

    #[test]
    fn patient_is_made_slower_by_congestion_only() {
        const LATER: std::time::Duration = std::time::Duration::from_millis(20);
        let now = Instant::now();
        let mut patient = controller(Congestion::Patient, &Arc::default());
        let first = patient.window();
        patient.on_congestion_event(now, now, false, 1200);
        assert_eq!(patient.window(), first);
        patient.on_congestion_event(now, now, false, 0);
        let second = patient.window();
        assert!(second < first, "a mark of the network");
        patient.on_congestion_event(now + LATER, now + LATER, true, 1200);
        assert!(patient.window() < second, "persistent congestion");
        let mut cubic = controller(Congestion::Cubic, &Arc::default());
        cubic.on_congestion_event(now, now, false, 1200);
        assert!(cubic.window() < first, "each loss");
    }
}
