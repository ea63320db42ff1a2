//! Whether a dial has had an answer, and the time limits that follow from it.
//!
//! A peer that answers is slow and not dead. Giving it up would discard the work of both ends, and
//! the next dial would add to their load. So a dial ends after a silence, and otherwise only at
//! [`longest_dial`](crate::config::Config::longest_dial), because the answers of a handshake are not
//! authenticated.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::Hub;
use crate::engine::{Connection, RESTART_AFTER};
use crate::identity::name::NodeName;
use crate::socket::routes::canonical;

/// The interval at which an attempt looks for datagrams. No event reports a Retry.
const STEP: Duration = Duration::from_millis(500);

/// Shared by all attempts of one dial. The lock guards the addresses that have answered.
#[derive(Clone, Default)]
pub(super) struct Progress(Arc<Mutex<BTreeSet<SocketAddr>>>);

/// Why an attempt ends before its TLS handshake does.
pub(super) enum Stall {
    /// Nothing has arrived in the time of an attempt.
    Silent,
    /// The attempt goes on with a new connection, which may be silent for this long.
    Restart(Duration),
}

impl Progress {
    pub(super) fn note_answer(&self, conn: &Connection) {
        self.0.lock().insert(canonical(conn.remote_address()));
    }

    /// Call it when the attempt at this address has failed. The answer may have been another node's.
    pub(super) fn forget_answer(&self, address: SocketAddr) {
        self.0.lock().remove(&canonical(address));
    }

    pub(super) fn is_answered(&self) -> bool {
        !self.0.lock().is_empty()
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
                sleep_until(end).await;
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
