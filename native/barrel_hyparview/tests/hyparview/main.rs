// SPDX-License-Identifier: Apache-2.0

//! Tests of the overlay. They are one program, so that their helpers are compiled once.

mod net;
mod overlay;
mod quiet;
mod rules;
mod schedules;
mod world;
