// SPDX-License-Identifier: Apache-2.0

//! Tests of the registry: scripted cases for each rule, and properties on random schedules.

mod budgets;
mod laws;
mod rng;
mod rules;
mod schedules;
mod world;
