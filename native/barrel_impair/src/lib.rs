//! A network emulator for tests and benchmarks. It delays, loses, duplicates and reorders packets,
//! limits their rate and size, and changes the address of one side. It is not used in production.
//!
//! [`queue`] decides, in virtual time, what happens to a packet. [`path`] combines two queues and
//! parses the commands that configure them. [`udp`] relays datagrams, and [`tun`] moves IP packets
//! between network namespaces. [`driver`] runs either of the two.

#![forbid(unsafe_code)]

pub mod driver;
pub mod ip;
pub mod path;
pub mod queue;
pub mod settings;
#[cfg(target_os = "linux")]
pub mod tun;
pub mod udp;

pub use path::{Direction, Path};
pub use queue::{Outcome, Queue, Stats};
pub use settings::Settings;
