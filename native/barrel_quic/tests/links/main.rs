//! Tests of endpoints on loopback. They are one program, so that their helpers are compiled once.
//! The tests that capture the log of their process are programs of their own.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod admission;
mod balancers;
mod cluster_names;
mod ecn;
mod engine;
mod first_flight;
#[cfg(target_os = "linux")]
mod hints;
mod hostile;
mod loopback;
#[cfg(target_os = "linux")]
mod migration;
mod older;
mod outages;
#[cfg(target_os = "linux")]
mod own_sockets;
mod rotation;
mod slow;
mod stalls;
mod ties;
mod tokens;
mod tunnel_deaths;
mod tunnel_strangers;
mod tunnels;
#[cfg(target_os = "linux")]
mod witnesses;
