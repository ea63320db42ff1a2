// SPDX-License-Identifier: Apache-2.0

//! What the protocol crates share. Like them, it has no clock: the caller passes the time.
#![forbid(unsafe_code)]

mod mutant;
mod pace;
mod rate;

pub use mutant::Mutant;
pub use pace::Pace;
pub use rate::{Rate, RateLimiter};
