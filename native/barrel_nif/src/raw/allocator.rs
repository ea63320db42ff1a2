//! The allocator of the library on Linux, and the thread that returns its free memory to the system.
//!
//! mimalloc would return memory within some allocation, on whichever thread makes it. After a burst
//! that takes milliseconds, which is too long for a scheduler.

use std::ffi::{c_int, c_long};
use std::hint::black_box;
use std::sync::Once;
use std::thread;
use std::time::Duration;

unsafe extern "C" {
    fn mi_collect(force: bool);
    fn mi_option_get(option: c_int) -> c_long;
    fn mi_option_set(option: c_int, value: c_long);
}

/// Datagrams are allocated by the I/O thread and freed by schedulers. glibc gives such
/// memory back to the system and faults it in again, for each burst: up to a seventh
/// of the processor time of a bulk transfer.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of mimalloc.h.
const PURGE_DELAY: c_int = 15;

/// A delay that never passes, because each purge restarts it. A negative one would disable purges.
const ONE_DAY_MS: c_long = 24 * 60 * 60 * 1000;

/// Time between two purges. Each wakes a thread, also on an idle node.
const PERIOD: Duration = Duration::from_secs(5);

/// Starts the purge thread once; it ends with the VM. If the thread cannot be spawned, mimalloc
/// purges by itself.
pub(crate) fn start_purging() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        // SAFETY: options are not synchronised, and the library has no other thread yet.
        let former = unsafe {
            let former = mi_option_get(PURGE_DELAY);
            mi_option_set(PURGE_DELAY, ONE_DAY_MS);
            former
        };
        let builder = thread::Builder::new().name("barrel memory".to_owned());
        if builder.spawn(purge_periodically).is_err() {
            // SAFETY: as above, because the thread has not started.
            unsafe { mi_option_set(PURGE_DELAY, former) };
        }
    });
}

fn purge_periodically() {
    loop {
        thread::sleep(PERIOD);
        // mimalloc ignores the call of a thread that has never allocated.
        drop(black_box(Box::new(0u8)));
        // SAFETY: the function has no preconditions.
        unsafe { mi_collect(true) };
    }
}
