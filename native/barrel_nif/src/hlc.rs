//! The hybrid logical clock of this VM: the functions `hlc_*`.
//!
//! It works without an endpoint or a node name, and lives as long as the library. The stores use
//! a separate clock, which belongs to the gossip node.

use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use barrel_node::hlc::{Clock, Hlc};
use parking_lot::Mutex;
use rustler::{Encoder, Env, Term};

use crate::signal::atoms;

/// Guards the clock; held for a few comparisons.
static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(Mutex::default);

fn read_wall_clock() -> Hlc {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let wall_ms = u64::try_from(since.as_millis()).unwrap_or(0);
    Hlc::at(wall_ms, (since.subsec_micros() % 1000) as u16)
}

#[rustler::nif]
fn hlc_now() -> u64 {
    CLOCK
        .lock()
        .now_after(read_wall_clock(), Hlc::ZERO)
        .to_u64()
}

#[rustler::nif]
fn hlc_update<'a>(env: Env<'a>, stamp: u64, max_drift_ms: u64) -> Term<'a> {
    let mut clock = CLOCK.lock();
    clock.set_max_drift_ms(max_drift_ms);
    match clock.receive(read_wall_clock().wall_time(), Hlc::from_u64(stamp)) {
        Ok(stamp) => (atoms::ok(), stamp.to_u64()).encode(env),
        Err(drift) => (atoms::error(), drift.ahead_ms).encode(env),
    }
}
