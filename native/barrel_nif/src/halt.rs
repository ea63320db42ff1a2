//! Closes all links of this OS process when the VM halts or crashes.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_quic::endpoint::Endpoint;
use barrel_quic::identity::name::PeerName;
use barrel_quic::stream::channel::Channel;
use parking_lot::Mutex;

use crate::dist::ChannelNotifier;
use crate::raw;

/// How long peers may take to receive what a VM has sent before it halted. The disk gets as long.
const HALT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a crash dump may wait for locks.
const CRASH_TIMEOUT: Duration = Duration::from_millis(200);

/// Guards the endpoints of this process.
static OPEN: Mutex<Vec<Weak<Endpoint>>> = Mutex::new(Vec::new());

type Backlog = Channel<ChannelNotifier>;

/// Guards the backlogs of the channels that are not awake.
static BACKLOGS: Mutex<Vec<(PeerName, Weak<Backlog>)>> = Mutex::new(Vec::new());

pub(crate) fn register_backlog(peer: PeerName, backlog: &Arc<Backlog>) {
    let mut backlogs = BACKLOGS.lock();
    backlogs.retain(|(_, backlog)| backlog.strong_count() > 0);
    backlogs.push((peer, Arc::downgrade(backlog)));
}

pub(crate) fn register(endpoint: &Arc<Endpoint>) {
    let mut open = OPEN.lock();
    open.retain(|endpoint| endpoint.strong_count() > 0);
    open.push(Arc::downgrade(endpoint));
}

/// Sends what is queued, closes the links, and stores what has arrived. Runs while the VM halts.
pub(crate) fn shut_down_endpoints() {
    let open = std::mem::take(&mut *OPEN.lock());
    for endpoint in open.iter().filter_map(Weak::upgrade) {
        endpoint.halt(HALT_TIMEOUT);
    }
    barrel_gossip::persist::commit_all(HALT_TIMEOUT);
    report_backlogs();
}

/// A wake needs the VM, and so does the logger.
fn report_backlogs() {
    let backlogs = std::mem::take(&mut *BACKLOGS.lock());
    for (peer, backlog) in backlogs {
        let bytes = backlog.upgrade().map_or(0, |backlog| backlog.stat().queued);
        if bytes > 0 {
            let line = format!(
                "barrel_p2p: messages were dropped, because the VM halted before their channel was \
                 awake, bytes: {bytes}, peer: {peer}, remedy: wait for a reply, or stop with \
                 init:stop/0\n"
            );
            // There is no other place to report a failure.
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Closes the links and sockets at once. ERTS calls it for each port before it writes a crash dump,
/// which may take long.
///
/// Members that check on this node must find its port closed, and its successor must be able to bind
/// it. The schedulers are suspended and will never release their references to a socket. So each
/// descriptor is closed in place.
pub(crate) fn abort_endpoints() {
    static HAS_RUN: AtomicBool = AtomicBool::new(false);
    if HAS_RUN.swap(true, Ordering::SeqCst) {
        return;
    }
    let deadline = Instant::now() + CRASH_TIMEOUT;
    let placeholder = UnixDatagram::unbound().ok();
    let placeholder = placeholder.filter(|socket| socket.set_nonblocking(true).is_ok());
    let close = |descriptor| raw::close_in_place(descriptor, placeholder.as_ref());
    let open = OPEN
        .try_lock_until(deadline)
        .map(|mut open| std::mem::take(&mut *open));
    for endpoint in open.iter().flatten().filter_map(Weak::upgrade) {
        endpoint.abort(deadline, |socket| close(socket.as_raw_fd()));
    }
    raw::driver::for_each_selected(deadline, close);
}
