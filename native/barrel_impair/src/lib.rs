//! A network emulator for tests and benchmarks. It delays, loses, duplicates and reorders packets,
//! limits their rate and size, and changes the address of one side. It is not used in production.
//!
//! [`queue`] decides, in virtual time, what happens to a packet. [`path`] combines two queues and
//! parses the commands that configure them. [`udp`] relays datagrams, and [`tun`] moves IP packets
//! between network namespaces. [`driver`] runs either of the two.
//!
//! ```text
//! barrel_impair udp --forward 127.0.0.1:7000=127.0.0.1:9100 --set 'both delay 20'
//! barrel_impair tun --near here --far there --create yes --mtu 1500
//! ```
//!
//! The program prints `ready` with its addresses or namespaces, and then reads commands. Each field of
//! [`Settings`] is a key of `set`. Times are in milliseconds, switches are `on` or `off`, and `off` also
//! clears an optional value.
//!
//! # Accuracy
//! As root the program has real-time priority, and packets leave about 30 us late. Otherwise the error
//! depends on the load, so check `late_mean_us` and `late_max_us` in `stats`. With packets of 1500 bytes
//! on two cores, `tun` carries 1.5 Gbit/s and `udp` 0.5 Gbit/s. Bursts larger than the socket buffer
//! (`net.core.rmem_max`) are lost before they are counted.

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
