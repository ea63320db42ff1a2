//! The time and the hybrid logical clock of this VM: the functions `clock_*` and `hlc_*`.
//!
//! They work without an endpoint or a node name, and live as long as the library. The stores use
//! a separate logical clock, which belongs to the gossip node.

use std::sync::LazyLock;

use barrel_gossip::clock;
use barrel_node::hlc::{Clock, Hlc};
use parking_lot::Mutex;
use rustler::{Encoder, Env, Term};

use crate::signal::atoms;

/// Guards the clock; held for a few comparisons.
static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(Mutex::default);

#[rustler::nif]
fn clock_now() -> u64 {
    clock::read().time_us
}

#[rustler::nif]
fn clock_step() -> i64 {
    clock::read().step_ms
}

#[rustler::nif]
fn hlc_now() -> u64 {
    CLOCK
        .lock()
        .now_after(clock::read().stamp(), Hlc::ZERO)
        .to_u64()
}

#[rustler::nif]
fn hlc_update<'a>(env: Env<'a>, stamp: u64, max_drift_ms: u64) -> Term<'a> {
    let now_ms = clock::read().time_ms();
    let mut clock = CLOCK.lock();
    clock.set_max_drift_ms(max_drift_ms);
    match clock.receive(now_ms, Hlc::from_u64(stamp)) {
        Ok(stamp) => (atoms::ok(), stamp.to_u64()).encode(env),
        Err(drift) => (atoms::error(), drift.ahead_ms).encode(env),
    }
}
