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
use barrel_quic::stream::pipe::{Delivery, Pipe};
use parking_lot::Mutex;

use crate::dist::ChannelNotifier;
use crate::raw;
use crate::stream::{StreamContext, StreamTable};

/// How long peers may take to receive what a VM has sent before it halted. The disk gets as long.
const HALT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a crash dump may wait for locks.
const CRASH_TIMEOUT: Duration = Duration::from_millis(200);

/// Guards the endpoints of this process, each with its application streams.
static OPEN: Mutex<Vec<(Weak<Endpoint>, Weak<StreamTable>)>> = Mutex::new(Vec::new());

type Backlog = Channel<ChannelNotifier>;

/// Guards the backlogs of the channels that are not awake.
static BACKLOGS: Mutex<Vec<(PeerName, Weak<Backlog>)>> = Mutex::new(Vec::new());

pub(crate) fn register_backlog(peer: PeerName, backlog: &Arc<Backlog>) {
    let mut backlogs = BACKLOGS.lock();
    backlogs.retain(|(_, backlog)| backlog.strong_count() > 0);
    backlogs.push((peer, Arc::downgrade(backlog)));
}

pub(crate) fn register(endpoint: &Arc<Endpoint>, streams: &Arc<StreamTable>) {
    let mut open = OPEN.lock();
    open.retain(|(endpoint, _)| endpoint.strong_count() > 0);
    open.push((Arc::downgrade(endpoint), Arc::downgrade(streams)));
}

/// Sends what is queued, closes the links, and stores what has arrived. Runs while the VM halts.
pub(crate) fn shut_down_endpoints() {
    let open = std::mem::take(&mut *OPEN.lock());
    let tables = open.iter().filter_map(|(_, streams)| streams.upgrade());
    let streams: Vec<_> = tables.flat_map(|table| table.list()).collect();
    for endpoint in open.iter().filter_map(|(endpoint, _)| endpoint.upgrade()) {
        endpoint.halt(HALT_TIMEOUT);
    }
    barrel_gossip::persist::commit_all(HALT_TIMEOUT);
    report_backlogs();
    report_streams(&streams);
}

/// A wake needs the VM.
fn report_backlogs() {
    let backlogs = std::mem::take(&mut *BACKLOGS.lock());
    for (peer, backlog) in backlogs {
        let bytes = backlog.upgrade().map_or(0, |backlog| backlog.stat().queued);
        if bytes > 0 {
            report(&format!(
                "messages were dropped, because the VM halted before their channel was awake, \
                 bytes: {bytes}, peer: {peer}"
            ));
        }
    }
}

fn report_streams(streams: &[Arc<Pipe<StreamContext>>]) {
    for stream in streams {
        if let Delivery::Lost(bytes) | Delivery::Pending(bytes) = stream.delivery() {
            report(&format!(
                "a closed stream was cut, because the VM halted, bytes: {bytes}, {}",
                stream.notifier().describe()
            ));
        }
    }
}

/// The logger needs the VM.
fn report(loss: &str) {
    let line = format!("barrel_p2p: {loss}, remedy: wait for a reply, or stop with init:stop/0\n");
    // There is no other place to report a failure.
    let _ = std::io::stderr().write_all(line.as_bytes());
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
    let endpoints = open.iter().flatten().map(|(endpoint, _)| endpoint);
    for endpoint in endpoints.filter_map(Weak::upgrade) {
        endpoint.abort(deadline, |socket| close(socket.as_raw_fd()));
    }
    raw::driver::for_each_selected(deadline, close);
}
