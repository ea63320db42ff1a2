//! The transport of a barrel_p2p node: authenticated QUIC links.
//!
//! A node has one [`endpoint`]: a UDP socket and the threads behind it. To each peer it keeps
//! one *link*, a QUIC connection whose two ends have authenticated with an Ed25519 key and the cluster
//! secret. A link carries tagged *streams*.
//!
//! Each module uses only those below it in this table. A test checks that.
//!
//! ```text
//! fuzzing        private decoders for the targets in fuzz/
//! endpoint       opens and closes the transport
//! link           dialling, handshake, admission, refusal, liveness, migration and relaying of links
//! stream         distribution channels and application streams
//! engine         drives quinn's state machines
//! seam           the types that the layer above sees; no QUIC type is among them
//! config         the settings of an endpoint
//! congestion     decides how fast a link sends
//! socket         UDP sockets, tunnels, paths and ICMP reports
//! endpoint_file  the files by which local nodes find each other
//! identity       keys, trust, tokens and the hello
//! util           files, panics, threads and the limit on log entries
//! ```
#![deny(unsafe_code)]

mod config;
mod congestion;
pub mod endpoint;
pub mod endpoint_file;
mod engine;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod identity;
#[cfg(test)]
mod layer_tests;
pub mod link;
pub mod seam;
pub mod socket;
pub mod stream;
pub mod util;
