//! Checks and collects the ICMP reports about closed ports, from all sockets of an endpoint.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use quinn::udp::RecvMeta;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::closed_ports::ClosedPorts;
use super::quotes::QUOTE;
use super::used_paths::UsedPaths;

/// Most queued closed-port reports. Further ones are dropped.
const MAX_REPORTS: usize = 64;

/// A report that a port has refused a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClosedPort {
    pub(crate) remote: SocketAddr,
    /// The port that has sent the datagram.
    pub(crate) local_port: u16,
}

/// The closed-port reports of all sockets of an endpoint.
pub(crate) struct Icmp {
    /// A report is accepted only if it quotes a datagram that these have recorded.
    paths: Arc<UsedPaths>,
    /// Guards the queue of reports.
    closed: Mutex<VecDeque<ClosedPort>>,
    /// The queue has a new entry.
    reported: Notify,
    /// Guards the record of the reports, including those to probes.
    pub(crate) ports: Mutex<ClosedPorts>,
    /// The record has a new report.
    recorded: Notify,
}

impl Icmp {
    pub(crate) fn new(paths: Arc<UsedPaths>) -> Self {
        Self {
            paths,
            closed: Mutex::default(),
            reported: Notify::new(),
            ports: Mutex::default(),
            recorded: Notify::new(),
        }
    }

    /// Handles a report about a datagram that begins with `quote`.
    pub(super) fn handle_report(&self, report: ClosedPort, quote: &[u8; QUOTE]) {
        let Some(sent_at) = self.paths.sent_at(report.remote, quote) else {
            return;
        };
        self.record(report.remote, sent_at);
        let mut closed = self.closed.lock();
        // Each report is queued once, so that repeated ones do not displace others.
        if closed.len() < MAX_REPORTS && !closed.contains(&report) {
            closed.push_back(report);
            self.reported.notify_one();
        }
    }

    /// Takes the sources of these datagrams out of the record of closed ports.
    pub(super) fn note_answers(&self, received: &[RecvMeta]) {
        for meta in received {
            self.ports.lock().note_answer(meta.addr);
        }
    }

    /// Records that the host of `address` has refused a datagram that was sent within `sent_at`.
    pub(crate) fn record(&self, address: SocketAddr, sent_at: Range<Instant>) {
        self.ports
            .lock()
            .note_report(Instant::now(), address, sent_at);
        self.recorded.notify_waiters();
    }

    /// Ends when the record lets a dial that begins now count as refused.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(crate) async fn await_presumed_refusal(&self, address: SocketAddr) {
        let start = Instant::now();
        loop {
            let recorded = self.recorded.notified();
            let due = self.ports.lock().refusal_time(start, address);
            match due.map(|at| at.checked_duration_since(Instant::now())) {
                None => recorded.await,
                Some(None) => return,
                Some(Some(rest)) => {
                    sleep(rest).await;
                    // If this thread was held up, the answer may still be in the socket.
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Waits for the next report, oldest first. Only one task may call this at a time.
    ///
    /// # Cancel safety
    /// Nothing is lost.
    pub(crate) async fn port_closed(&self) -> ClosedPort {
        loop {
            if let Some(report) = self.closed.lock().pop_front() {
                return report;
            }
            self.reported.notified().await;
        }
    }
}
