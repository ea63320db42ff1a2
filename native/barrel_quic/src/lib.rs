//! The transport of a barrel_p2p node: authenticated QUIC links.
//!
//! A node has one [`endpoint`]: a UDP socket and the threads behind it. To each peer it keeps
//! one *link*, a QUIC connection whose two ends have authenticated with an Ed25519 key and the cluster
//! secret. A link carries tagged *streams*.
//!
//! ```text
//! seam                  the interface of the transport; no QUIC type crosses it
//! endpoint              opens and closes the transport
//! stream                distribution channels and application streams
//! link                  dialling, handshake, admission, refusal, liveness and migration of links
//! engine, congestion    drive quinn's state machines, and decide how fast a link sends
//! socket                UDP sockets, paths and ICMP reports
//! identity, lease       keys, trust and the hello; the files by which local nodes find each other
//! ```
#![forbid(unsafe_code)]

mod config;
mod congestion;
pub mod endpoint;
mod engine;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod identity;
pub mod lease;
pub mod link;
pub mod seam;
pub mod socket;
pub mod stream;
pub mod util;
