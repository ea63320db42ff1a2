// SPDX-License-Identifier: Apache-2.0

//! What a replica needs for the files of 0.1.0 and 0.2.0, and beside a peer that has loaded one.
//!
//! Those versions prune logs. They *move* the values of an old log: they rewrite them into their own
//! log, with their stamp and their [birth](super::Birth). Then they *close* the empty log, and keep
//! only a *floor* for its writer. All operations of a closed log count as applied.
//!
//! This version begins neither step. It follows a peer that has closed a log, because their roots
//! would differ for ever, and it stores and passes on the floor.
//!
//! Closing forgets where a log ended. So a write that only an absent node has can be lost, and a
//! removed value can return through replicas that never saw the floor.

mod floors;
mod moved;

pub(super) use floors::{Floors, RECENT_MS, is_floor};
pub(super) use moved::Moved;
