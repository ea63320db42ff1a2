//! Tells a slow peer from one whose VM is stuck.
//!
//! The threads of this crate go on while the schedulers of the VM hang, so acknowledgements and
//! keep-alives do not show that a handshake can end. A node therefore confirms that its VM runs:
//!
//! - While a hello waits for the secrets, with an empty hello in each interval.
//! - On a link, with `VM_RUNS` in answer to `CHECK_VM`.
//!
//! A process that gets too little processor time confirms without its VM, which may need many seconds
//! for one step. A peer without [`FEATURE_VM_CHECK`] confirms nothing, and always counts as slow.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::{Link, Upper};

/// Feature bit: the sender confirms that its VM runs, and reads such confirmations.
pub(super) const FEATURE_VM_CHECK: u64 = 1 << 13;

/// The time between two confirmations. It is that of the keep-alives, which they replace.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// A timer that fires this late shows a starved process. A CPU limit alone delays it by up to 100 ms.
pub(super) const STARVED_DELAY: Duration = Duration::from_millis(250);

/// The confirmations of a peer, for callers that poll them.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The first poll after the latest confirmation.
    awaited_since: Option<Instant>,
}

impl Confirmations {
    pub(super) fn note_confirmation(&mut self) {
        self.awaited_since = None;
    }

    /// Whether the VM counts as running. The interval begins with a poll, so that a caller that is late
    /// misses no confirmation.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        now < *self.awaited_since.get_or_insert(now) + INTERVAL
    }
}

/// The checks on one link, in both directions.
#[derive(Debug, Default)]
pub(super) struct VmCheck {
    /// Guards the confirmations of the peer.
    pub(super) confirmations: Mutex<Confirmations>,
    /// `CHECK_VM` must be sent. Awaited only by `write_control`.
    pub(super) send_check: Notify,
    /// `CHECK_VM` has arrived. Awaited only by `answer_vm_checks`.
    pub(super) checked: Notify,
    /// `VM_RUNS` must be sent. Awaited only by `write_control`.
    pub(super) send_confirmation: Notify,
}

impl Link {
    /// Whether the peer has confirmed the latest check, or still has time for that. Sends the next one.
    pub(super) fn poll_vm(&self) -> bool {
        if !self.has_feature(FEATURE_VM_CHECK) {
            return true;
        }
        let mut confirmations = self.vm_check.confirmations.lock();
        if confirmations.awaited_since.is_none() {
            self.vm_check.send_check.notify_one();
        }
        confirmations.poll(Instant::now())
    }

    /// # Cancel safety
    /// A check may stay unanswered.
    pub(super) async fn answer_vm_checks(&self, upper: &dyn Upper) -> ! {
        loop {
            self.vm_check.checked.notified().await;
            await_own_vm(upper).await;
            self.vm_check.send_confirmation.notify_one();
        }
    }
}

/// Ends when the VM of this node has answered, or this process is found starved.
///
/// # Cancel safety
/// Holds no state.
pub(super) async fn await_own_vm(upper: &dyn Upper) {
    let (answer, answered) = oneshot::channel();
    upper.check_vm(answer);
    tokio::select! {
        Ok(()) = answered => {}
        () = await_starvation() => {}
    }
}

async fn await_starvation() {
    loop {
        let due = Instant::now() + INTERVAL / 2;
        sleep(INTERVAL / 2).await;
        if due.elapsed() > STARVED_DELAY {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_counts_as_running_for_one_interval_after_a_poll() {
        let (mut confirmations, start) = (Confirmations::default(), Instant::now());
        let polls = [0, 999, 1000, 60_000].map(Duration::from_millis);
        let results = polls.map(|after| confirmations.poll(start + after));
        assert_eq!(results, [true, true, false, false]);
    }

    #[test]
    fn a_late_poll_misses_no_confirmation() {
        let (mut confirmations, start) = (Confirmations::default(), Instant::now());
        confirmations.poll(start);
        confirmations.note_confirmation();
        assert!(confirmations.poll(start + 60 * INTERVAL));
        assert!(!confirmations.poll(start + 61 * INTERVAL));
    }

    #[tokio::test]
    async fn a_timer_that_fires_late_shows_starvation() {
        let holding_up = async {
            std::thread::sleep(INTERVAL);
        };
        let both = async { tokio::join!(await_starvation(), holding_up) };
        assert!(tokio::time::timeout(30 * INTERVAL, both).await.is_ok());
    }
}
