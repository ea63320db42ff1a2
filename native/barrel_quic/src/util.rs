//! Helpers that the other folders share: atomic files, a limit on log entries, panic
//! reporting, pools of threads, and faults for tests.

pub(crate) mod descriptors;
pub mod encoding;
#[cfg(feature = "faults")]
pub mod faults;
pub mod fsutil;
pub mod log_limit;
pub mod panics;
pub mod pool;
