//! Closes all links of this OS process when the VM halts or crashes.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_quic::endpoint::Endpoint;
use parking_lot::Mutex;

/// How long peers may take to receive what a VM has sent before it halted.
const HALT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a crash dump may wait for locks.
const CRASH_TIMEOUT: Duration = Duration::from_millis(200);

/// Guards the endpoints of this process.
static OPEN: Mutex<Vec<Weak<Endpoint>>> = Mutex::new(Vec::new());

pub(crate) fn register(endpoint: &Arc<Endpoint>) {
    let mut open = OPEN.lock();
    open.retain(|endpoint| endpoint.strong_count() > 0);
    open.push(Arc::downgrade(endpoint));
}

/// Sends what is queued, then closes the links. Runs while the VM halts.
pub(crate) fn shut_down_endpoints() {
    let open = std::mem::take(&mut *OPEN.lock());
    for endpoint in open.iter().filter_map(Weak::upgrade) {
        endpoint.halt(HALT_TIMEOUT);
    }
}

/// Closes the links and sockets at once. Runs before the VM writes a crash dump, which may take long.
pub(crate) fn abort_endpoints() {
    let deadline = Instant::now() + CRASH_TIMEOUT;
    let open = OPEN
        .try_lock_until(deadline)
        .map(|mut open| std::mem::take(&mut *open));
    for endpoint in open.iter().flatten().filter_map(Weak::upgrade) {
        endpoint.abort(deadline);
        // Members that check on this node must find its port closed. The dump does not wait for that.
        let _ = std::thread::Builder::new().spawn(move || endpoint.halt(CRASH_TIMEOUT));
    }
}
