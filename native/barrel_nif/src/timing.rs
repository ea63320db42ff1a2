//! Measures the processor time of the driver's callbacks, for the benchmark. It is off otherwise,
//! because reading the clock of a thread is a system call.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use nix::time::ClockId;

/// The longest time that ERTS recommends for a driver callback.
const LIMIT: Duration = Duration::from_millis(1);

static IS_ON: AtomicBool = AtomicBool::new(false);
static CALLS: AtomicU64 = AtomicU64::new(0);
static LONG_CALLS: AtomicU64 = AtomicU64::new(0);
static LONGEST_US: AtomicU64 = AtomicU64::new(0);

fn thread_time() -> Option<Duration> {
    let now = IS_ON
        .load(Relaxed)
        .then(|| ClockId::CLOCK_THREAD_CPUTIME_ID.now());
    now?.ok().map(Duration::from)
}

pub(crate) fn measure<T>(callback: impl FnOnce() -> T) -> T {
    let start = thread_time();
    let result = callback();
    if let Some(took) = start.and_then(|start| thread_time()?.checked_sub(start)) {
        CALLS.fetch_add(1, Relaxed);
        LONG_CALLS.fetch_add((took > LIMIT).into(), Relaxed);
        LONGEST_US.fetch_max(took.as_micros() as u64, Relaxed);
    }
    result
}

#[rustler::nif]
fn dist_port_timing(on: bool) -> (u64, u64, u64) {
    IS_ON.store(on, Relaxed);
    [&CALLS, &LONG_CALLS, &LONGEST_US]
        .map(|count| count.swap(0, Relaxed))
        .into()
}
