//! The time of this VM: its one [`NodeTime`], which the gossip node and the layer above read.
//!
//! Tokens, certificates and vouchers use the wall clock instead. Their times come from outside the
//! cluster, and no peer may prolong them.

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use barrel_node::hlc::Hlc;
use barrel_node::{NodeTime, Now};
use parking_lot::Mutex;

/// A reading that is this close to the last one needs no lock.
const UNCHANGED_US: u64 = 1_000;

/// If reading both clocks takes longer, the thread has stood still, which would look like a step.
const MAX_READ_US: i64 = 10_000;

static CLOCK: LazyLock<VmClock> = LazyLock::new(VmClock::new);

/// The gossip node of this VM knows other members, reachable or not.
static HAS_OTHER_MEMBERS: AtomicBool = AtomicBool::new(false);

struct VmClock {
    origin: Instant,
    /// Guards the time. The clocks are read under it, so that readings apply in their order.
    time: Mutex<NodeTime>,
    /// A copy of [`NodeTime::offset_us`], as of the last reading under the lock.
    offset_us: AtomicI64,
}

/// The time of this VM at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Microseconds since 1970.
    pub time_us: u64,
    /// The milliseconds by which the wall clock is ahead of that time. 0 if it is followed.
    pub step_ms: i64,
}

impl Reading {
    /// Milliseconds since 1970.
    pub fn time_ms(self) -> u64 {
        self.time_us / 1000
    }

    /// Microseconds within that millisecond.
    pub fn micros(self) -> u16 {
        (self.time_us % 1000) as u16
    }

    /// The first stamp of that microsecond.
    pub fn stamp(self) -> Hlc {
        Hlc::at(self.time_ms(), self.micros())
    }

    /// This time for the gossip node, with its monotonic time.
    pub(crate) fn with_mono(self, mono: Duration) -> Now {
        Now {
            mono,
            wall_ms: self.time_ms(),
            micros: self.micros(),
        }
    }
}

/// Reads the time.
pub fn read() -> Reading {
    let clock = &*CLOCK;
    let wall_us = read_wall_us();
    let expected_us = elapsed_us(clock.origin).saturating_add(clock.offset_us.load(Relaxed));
    if wall_us.abs_diff(expected_us) < UNCHANGED_US {
        return Reading {
            time_us: wall_us.max(0).cast_unsigned(),
            step_ms: 0,
        };
    }
    let mut time = clock.time.lock();
    let (mono_us, wall_offset_us) = read_both(clock.origin);
    let step_ms = time.handle_reading(wall_offset_us, HAS_OTHER_MEMBERS.load(Relaxed));
    clock.offset_us.store(time.offset_us(), Relaxed);
    let time_us = mono_us.saturating_add(time.offset_us());
    Reading {
        time_us: time_us.max(0).cast_unsigned(),
        step_ms,
    }
}

/// Follows a step that the neighbours have confirmed.
pub(crate) fn follow(step_ms: i64) {
    let mut time = CLOCK.time.lock();
    time.follow(step_ms);
    CLOCK.offset_us.store(time.offset_us(), Relaxed);
}

pub(crate) fn set_has_other_members(has_other_members: bool) {
    HAS_OTHER_MEMBERS.store(has_other_members, Relaxed);
}

impl VmClock {
    fn new() -> Self {
        let origin = Instant::now();
        let (_, wall_offset_us) = read_both(origin);
        Self {
            origin,
            time: Mutex::new(NodeTime::new(wall_offset_us)),
            offset_us: AtomicI64::new(wall_offset_us),
        }
    }
}

/// Returns the monotonic time, and the offset of the wall clock from it.
fn read_both(origin: Instant) -> (i64, i64) {
    loop {
        let before_us = elapsed_us(origin);
        let wall_us = read_wall_us();
        let mono_us = elapsed_us(origin);
        if mono_us - before_us <= MAX_READ_US {
            return (mono_us, wall_us.saturating_sub(mono_us));
        }
    }
}

fn elapsed_us(origin: Instant) -> i64 {
    origin.elapsed().as_micros() as i64
}

fn read_wall_us() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let wall_us = i64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(0);
    #[cfg(feature = "faults")]
    let wall_us = wall_us.saturating_add(barrel_quic::util::faults::POSE.clock_ms * 1000);
    wall_us
}
