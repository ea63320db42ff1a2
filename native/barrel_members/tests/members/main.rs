// SPDX-License-Identifier: Apache-2.0

//! Tests of the member directory. They are one program, so that their helpers are compiled once.

mod closed_ports;
mod directory;
mod forgotten;
mod hostile;
mod large;
mod liveness;
mod names;
mod net;
mod node;
mod quiet;
mod schedules;
mod slow;
