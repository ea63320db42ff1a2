//! The boundary between the BEAM and `barrel_quic`: a thin NIF library.
//!
//! `barrel_p2p_nif.erl` documents every function and every message. Each file here holds the
//! functions of one subject.
//!
//! * Functions on normal schedulers do not block: they only take short locks. Functions that
//!   touch a file or a socket are `DirtyIo`.
//! * Native threads send `{barrel_p2p, Handle, Signal}` to Erlang. The events of an application
//!   stream go to its owner as `{barrel_p2p_stream, Handle, Event}`.
//! * A channel, stream or endpoint closes when a process that owns its handle exits.
//! * All `unsafe` code is in `raw`.

mod absences;
mod addresses;
#[cfg(target_os = "linux")]
mod allocator;
mod args;
mod cron;
mod dist;
mod endpoint;
mod endpoint_file;
mod events;
mod gossip;
mod halt;
mod hlc;
mod identity;
mod library;
mod log;
mod maps;
mod node_dir;
mod node_handle;
mod path_report;
mod port;
mod raw;
mod signal;
mod stats;
mod stream;
mod timing;
mod token;
mod trust;

rustler::init!("barrel_p2p_nif", load = library::on_load);
