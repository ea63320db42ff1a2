//! Whether a dial has had an answer, and the time limits that follow from it.
//!
//! A peer that answers is slow and not dead. Giving it up would discard the work of both ends, and
//! the next dial would add to their load. So a dial ends after a silence, and otherwise only at
//! [`longest_dial`](crate::config::Config::longest_dial), because the answers of a handshake are not
//! authenticated. The hello of the acceptor needs its VM, so a dial also ends when
//! [that is stuck](crate::link::vm_check).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::Hub;
use crate::engine::{Connection, RESTART_AFTER, RecvStream};
use crate::identity::name::NodeName;
use crate::link::handshake;
use crate::link::refusal::HandshakeFailure;
use crate::link::vm_check::{Confirmations, STARVED_DELAY};
use crate::socket::routes::canonical;

/// The interval at which an attempt looks for datagrams. No event reports a Retry.
const STEP: Duration = Duration::from_millis(500);

/// Shared by all attempts of one dial. The lock guards their answers.
#[derive(Clone, Default)]
pub(super) struct Progress(Arc<Mutex<Answers>>);

#[derive(Default)]
struct Answers {
    addresses: BTreeSet<SocketAddr>,
    /// Set while the acceptor reports that its hello waits for its VM.
    vm_wait: Option<VmWait>,
}

struct VmWait {
    /// The latest confirmation of the peer, or the latest request for the dial.
    since: Instant,
    confirmations: Confirmations,
}

/// Why an attempt ends before its TLS handshake does.
pub(super) enum Stall {
    /// Nothing has arrived in the time of an attempt.
    Silent,
    /// The attempt goes on with a new connection, which may be silent for this long.
    Restart(Duration),
}

impl Progress {
    pub(super) fn note_answer(&self, conn: &Connection) {
        let address = canonical(conn.remote_address());
        self.0.lock().addresses.insert(address);
    }

    /// Call it when the attempt at this address has failed. The answer may have been another node's.
    pub(super) fn forget_answer(&self, address: SocketAddr) {
        self.0.lock().addresses.remove(&canonical(address));
    }

    pub(super) fn is_answered(&self) -> bool {
        !self.0.lock().addresses.is_empty()
    }

    /// Reads the hello of the acceptor, and records its confirmations until then.
    pub(super) async fn await_hello(
        &self,
        recv: &mut RecvStream,
    ) -> Result<Vec<u8>, HandshakeFailure> {
        let confirm = || {
            self.0.lock().vm_wait = Some(VmWait {
                since: Instant::now(),
                confirmations: Confirmations::default(),
            });
        };
        let hello = handshake::read_answer(recv, confirm).await;
        self.0.lock().vm_wait = None;
        hello
    }

    /// A request that joins the dial gives a stuck VM the whole time again.
    pub(super) fn note_request(&self) {
        if let Some(wait) = &mut self.0.lock().vm_wait {
            wait.since = Instant::now();
        }
    }

    /// Whether the peer has answered, and nothing shows that its VM is stuck.
    fn poll_vm(&self) -> bool {
        let mut answers = self.0.lock();
        match &mut answers.vm_wait {
            Some(wait) => wait.confirmations.poll(Instant::now()),
            None => !answers.addresses.is_empty(),
        }
    }

    /// Ends when the VM of the peer has been stuck for this long.
    async fn await_hang(&self, longest: Duration) {
        let is_over = |wait: &VmWait| wait.since.elapsed() >= longest;
        loop {
            let due = Instant::now() + STEP;
            sleep(STEP).await;
            // After a late step, a confirmation may wait in the socket.
            let is_in_time = due.elapsed() <= STARVED_DELAY;
            if is_in_time && self.0.lock().vm_wait.as_ref().is_some_and(is_over) {
                return;
            }
        }
    }
}

impl Hub {
    /// Whether this member has answered the dial under way.
    pub(crate) fn is_dial_answered(&self, name: &NodeName) -> bool {
        let table = self.table.lock();
        (table.dials.get(name)).is_some_and(|dial| dial.progress.is_answered())
    }

    /// Whether this member has answered the dial under way, or keeps sending on a link.
    pub(crate) fn is_answering(&self, name: &NodeName) -> bool {
        self.is_dial_answered(name) || self.links_to(name).iter().any(|link| link.is_answering())
    }

    /// Like [`is_answering`](Self::is_answering), but not while the VM of the member is stuck.
    pub(crate) fn poll_vm(&self, name: &NodeName) -> bool {
        let mut is_running = {
            let table = self.table.lock();
            (table.dials.get(name)).is_some_and(|dial| dial.progress.poll_vm())
        };
        for link in self.links_to(name) {
            is_running |= link.poll_vm() && link.is_answering();
        }
        is_running
    }

    /// Runs a dial. `None`: its time is over.
    ///
    /// # Cancel safety
    /// That of `dialling`.
    pub(super) async fn limit_dial<T>(
        &self,
        progress: &Progress,
        dialling: impl Future<Output = T>,
    ) -> Option<T> {
        let end = Instant::now() + self.longest_dial;
        let unanswered = async {
            sleep(self.handshake_timeout).await;
            if progress.is_answered() {
                // Either limit ends the dial.
                let _ = timeout_at(end, progress.await_hang(self.longest_hang)).await;
            }
        };
        tokio::select! {
            biased;
            result = dialling => Some(result),
            () = unanswered => None,
        }
    }

    /// Watches a connection until the peer begins its part of the handshake, and never returns after
    /// that. The idle timeout of the connection then measures the silence.
    ///
    /// A Retry shows that the peer has queued the attempt. It sets `was_queued`, and the next connection
    /// gets the whole time again.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(super) async fn await_stall(
        &self,
        conn: &Connection,
        progress: &Progress,
        mut time_left: Duration,
        was_queued: &mut bool,
    ) -> Stall {
        let restart_at = Instant::now() + RESTART_AFTER;
        loop {
            let began = Instant::now();
            let step = STEP.min(time_left).min(restart_at - began);
            sleep(step).await;
            let stats = conn.stats();
            if stats.frame_rx.crypto > 0 {
                progress.note_answer(conn);
                return std::future::pending().await;
            }
            if stats.udp_rx.datagrams > 0 {
                progress.note_answer(conn);
                *was_queued = true;
                time_left = self.attempt_time();
            } else if began.elapsed() < step + STEP / 2 {
                // After a late step, the answer may wait in the socket.
                time_left -= step;
            }
            if time_left.is_zero() {
                return Stall::Silent;
            }
            if Instant::now() >= restart_at {
                return Stall::Restart(time_left);
            }
        }
    }
}
