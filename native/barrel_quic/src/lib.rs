//! The outside world of a barrel_p2p node: authenticated QUIC links.
//!
//! A node has one [`endpoint`]: one UDP socket, one I/O thread. To each peer it
//! keeps one *link*, a QUIC connection whose two ends have proven an Ed25519
//! key and the cluster secret in a [`hello`] before anything else passed. A
//! link carries *streams*, each with a tag that says what it is for.
//!
//! ```text
//! seam      what the layers above see: links, streams, no QUIC type
//!   channel   whole packets over one stream, with bounded queues
//!     frame     packets on a byte stream
//!   pipe      bytes over one stream, with a window of its own
//!   gossip    membership, stores and broadcasts: one node on a thread of its own
//!     persist   what of it outlives a restart: one file on a thread of its own
//! endpoint  socket, I/O thread, life
//!   gate      which incoming connections may start a handshake
//!   hub       dialling, admission, opening
//!     handshake  the exchange of hellos       links  which link serves whom
//!   link      one connection and its streams
//!     control   messages of its control stream
//!     stream    one stream: its handle, preamble and end
//!     doubt    is it still there, when its port is said to be closed
//!     migration  this end moves to another path, or the other one has
//!   engine    drives the QUIC state machines, on the I/O thread or a scheduler
//!   socket    UDP under the engine      congestion    when it may send
//!     patience   what a loss means      trips     how long it takes
//!     backlog    how long packets may wait on a slow line
//!     flight     how much a fast path holds
//!     paths     all sockets, and which link is on which
//!       routes    what quinn is told of that
//!       challenge   datagrams that ask whether a path works
//!     wire      one socket of the system
//!     errqueue  what ICMP says of datagrams that were sent
//!     quotes    whether they were sent
//!     cut       peers that are out of reach on purpose, in tests
//! hello, identity, voucher, keydir, newkey, trust, certs, tls, name, lease: what is proven,
//!   and where it is kept
//! watch     no panic is swallowed      repeats  no log is flooded
//! faults    panics on purpose, in tests      fuzzing   decoders for fuzzers
//! ```
#![forbid(unsafe_code)]

mod backlog;
pub mod certs;
mod challenge;
pub mod channel;
mod congestion;
mod control;
mod cut;
mod doubt;
pub mod endpoint;
mod engine;
mod errqueue;
#[cfg(feature = "faults")]
pub mod faults;
mod flight;
pub mod frame;
pub mod fsutil;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod gate;
pub mod gossip;
mod handshake;
pub mod hello;
mod hub;
pub mod identity;
mod interfaces;
pub mod keydir;
pub mod lease;
mod link;
pub mod links;
mod migration;
pub mod name;
pub mod newkey;
mod paths;
mod patience;
pub mod persist;
pub mod pipe;
mod probe;
mod quotes;
pub mod repeats;
mod routes;
pub mod seam;
pub mod socket;
pub mod stream;
pub mod tls;
mod tries;
mod trips;
pub mod trust;
pub mod voucher;
pub mod watch;
mod wire;
