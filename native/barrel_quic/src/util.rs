//! Helpers that the other folders share: atomic files, a limit on log entries, panic
//! reporting, pools of threads, and hooks for tests and fuzzers.

#[cfg(feature = "faults")]
pub mod faults;
pub mod fsutil;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod log_limit;
pub mod panics;
pub mod pool;
