// SPDX-License-Identifier: Apache-2.0

//! Tests of the map's guarantees, on random schedules and by example.
//!
//! `BARREL_SCHEDULES` is the number of schedules per property.

mod ages;
mod cluster;
mod damage;
mod examples;
mod history;
mod hostile;
mod laws;
mod moves;
mod presence;
mod released;
mod removals;
mod replica;
mod restarts;
mod schedules;
