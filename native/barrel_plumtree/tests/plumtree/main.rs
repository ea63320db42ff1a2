// SPDX-License-Identifier: Apache-2.0

//! Tests of the broadcast. They are one program, so that their helpers are compiled once.

mod figures;
mod network;
mod rules;
mod schedules;
