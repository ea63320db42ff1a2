//! The boundary between the BEAM and `barrel_quic`: a thin NIF library.
//!
//! `barrel_p2p_nif.erl` has the contract: every function with its spec, every
//! message with its meaning. Here each file holds the functions of one noun.
//!
//! * No function blocks: try-send, try-receive, short locks. Those that touch a
//!   file or a socket are `DirtyIo`.
//! * Messages go up from the I/O thread, as `{barrel_p2p, Handle, Signal}`; what a stream of
//!   an application brings goes to its owner as `{barrel_p2p_stream, Handle, Event}`.
//! * A handle has owner processes; they die, the stream or the endpoint closes.
//! * `unsafe` lives in `raw`, and nowhere else.

mod addresses;
mod dist;
mod endpoint;
mod events;
mod gossip;
mod halt;
mod hlc;
mod identity;
mod lease;
mod library;
mod log;
mod maps;
mod port;
mod raw;
mod signal;
mod stream;
mod timing;
mod trust;

rustler::init!("barrel_p2p_nif", load = library::on_load);
