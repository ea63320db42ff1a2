// SPDX-License-Identifier: Apache-2.0

//! A deterministic simulator for the gossip node.
//!
//! The gossip node gets its network, clock and random seed from outside. The simulator supplies
//! them, so that up to ten thousand instances of the production code run in one thread, in virtual
//! time, from one seed.
//!
//! - [`kernel`] is independent of the gossip. It carries messages between machines over links that,
//!   like QUIC connections, are ordered and reliable while up, and take time to open and to fail.
//! - [`adapter`] wraps the complete node as a machine (a *whole* node). [`overlay`] wraps only the
//!   overlay and the tree (a *bare* node).
//! - [`measure`] inspects a world: the shape of the overlay, the reach of a broadcast.
//! - [`past`] generates the rows of a map with a long history, also for real nodes.
//! - [`scenarios`] has the experiments, and [`report`] formats their results.
//!
//! # Guarantees
//! The same seed produces the same events in the same order on every platform;
//! [`kernel::World::hash`] checks this. All decisions use integers, and floating point appears only
//! in reported figures. A world is `Clone`, so experiments can share one converged overlay.
//!
//! A missed message counts as *explained* only if the simulator's [`kernel::LinkLog`] shows that
//! the node was down or that no path of usable links reached it in time. Any other miss is a fault
//! of the protocol.

#![forbid(unsafe_code)]

pub mod adapter;
pub mod cli;
pub mod kernel;
pub mod measure;
pub mod overlay;
mod overlay_fold;
pub mod past;
pub mod report;
pub mod run;
pub mod scenarios;
pub mod signature_cache;
pub mod subject;
