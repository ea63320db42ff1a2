//! Checks whether a peer is alive after its port was reported as closed, usually by ICMP.
//!
//! The host of a killed process answers with *port unreachable*. So does a host whose firewall is
//! being reloaded, and an on-path attacker can forge the report. Therefore the link sends PINGs. The
//! check fails only if a series of them stays unanswered *and* the reports continue until the end of
//! the series. `hub/witnesses.rs` then decides whether the link closes. Otherwise a silent peer is
//! left to `hub/vacancies.rs` and the idle timeout. An unanswered PING does not count if the local
//! timer fired late.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::socket::closed_ports::SERIES_TIME;

/// PINGs in a row that must stay unanswered. They take [`SERIES_TIME`] and two round trips. With a
/// keep-alive every second, a killed peer is detected within 2.5 s.
const MAX_UNANSWERED: u32 = 12;

/// A report stays valid for this number of PINGs. Linux limits reports to one a second after a
/// burst, so with a PING every 100 ms the check may have to wait for the next report.
const REPORT_LIFETIME: u32 = 6;

/// Most PINGs of one check. After them the peer counts as alive, and the next report starts a new
/// check.
const MAX_PINGS: u32 = 3 * MAX_UNANSWERED;

/// Upper limit for the round trip used here. A longer one is caused by a queue, not by the path.
const MAX_RTT: Duration = Duration::from_secs(2);

/// The liveness check of one link.
#[derive(Debug, Default)]
pub(crate) struct LivenessCheck {
    /// Closed-port reports since the check started; 0 if no check is running.
    reports: AtomicU32,
    /// Checks started so far.
    checks: AtomicU64,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The peer answered, or the reports have stopped.
    Alive,
    /// The peer does not answer, and its port is still reported as closed.
    Dead,
}

impl LivenessCheck {
    /// Counts a closed-port report. If it returns `true`, the caller must [`run`](Self::run) the check.
    pub(crate) fn note_port_closed(&self) -> bool {
        let first = self.reports.fetch_add(1, Ordering::Relaxed) == 0;
        self.checks.fetch_add(u64::from(first), Ordering::Relaxed);
        first
    }

    /// Whether a check is running.
    pub(crate) fn is_running(&self) -> bool {
        self.reports.load(Ordering::Relaxed) > 0
    }

    /// How many checks were started.
    pub(crate) fn check_count(&self) -> u64 {
        self.checks.load(Ordering::Relaxed)
    }

    /// Runs the check. `received` counts the frames from the peer, and `ping` sends a PING. `wait`
    /// sleeps for the given time and returns the time that has really passed.
    pub(crate) async fn run(
        &self,
        rtt: Duration,
        received: impl Fn() -> u64,
        ping: impl Fn(),
        wait: impl AsyncFn(Duration) -> Duration,
    ) -> Liveness {
        let pause = (SERIES_TIME + 2 * rtt.min(MAX_RTT)) / MAX_UNANSWERED;
        let (mut silent, mut answers) = (0, 0);
        // `age` counts the PINGs since the latest report.
        let (mut reports, mut age) = (self.reports.load(Ordering::Relaxed), 0);
        let is_dead = |silent, age| silent >= MAX_UNANSWERED && age < REPORT_LIFETIME;
        for _ in 0..MAX_PINGS {
            let before = received();
            ping();
            let passed = wait(pause).await;
            let counted = self.reports.load(Ordering::Relaxed);
            age = if counted == reports { age + 1 } else { 0 };
            reports = counted;
            if received() == before {
                // If the timer fired late, this machine is overloaded. A local peer, or the
                // reading of its answer, may be late as well.
                if passed <= 2 * pause {
                    silent += 1;
                }
            } else {
                silent = 0;
                answers += 1;
            }
            // Two answers are needed: the first may have been in flight when the peer died.
            if answers == 2 || is_dead(silent, age) {
                break;
            }
        }
        self.reports.store(0, Ordering::Relaxed);
        if is_dead(silent, age) {
            Liveness::Dead
        } else {
            Liveness::Alive
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    /// What happens after one PING.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Answer,
        Silence,
        Report,
        /// A report arrives, and the local timer fires late.
        Late,
    }

    /// Runs a check that one report has started, in virtual time. Returns its result and duration.
    fn simulate(rtt: Duration, steps: &[Step]) -> (Liveness, Duration) {
        let check = LivenessCheck::default();
        let (received, time) = (Cell::new(0), Cell::new(Duration::ZERO));
        let steps = RefCell::new(steps.iter());
        assert!(check.note_port_closed());
        let late = Cell::new(false);
        let ping = || {
            let step = *steps.borrow_mut().next().unwrap_or(&Step::Silence);
            late.set(matches!(step, Step::Late));
            match step {
                Step::Answer => received.set(received.get() + 1),
                Step::Silence => {}
                Step::Report | Step::Late => {
                    assert!(!check.note_port_closed(), "a check is already running")
                }
            }
        };
        let wait = async |pause| {
            let passed = if late.get() { 3 * pause } else { pause };
            time.set(time.get() + passed);
            passed
        };
        let result = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(check.run(rtt, || received.get(), ping, wait));
        assert!(
            check.note_port_closed(),
            "the check has ended, so another may start"
        );
        (result, time.get())
    }

    #[test]
    fn a_silent_peer_whose_port_stays_closed_is_dead() {
        let (result, time) = simulate(Duration::ZERO, &[Step::Report; 12]);
        assert_eq!((result, time), (Liveness::Dead, SERIES_TIME));
    }

    #[test]
    fn a_peer_that_answers_after_a_second_of_reports_is_alive() {
        let steps = [&[Step::Report; 11][..], &[Step::Answer; 2]].concat();
        assert_eq!(simulate(Duration::ZERO, &steps).0, Liveness::Alive);
    }

    #[test]
    fn reports_that_stop_early_do_not_close_the_link() {
        for reports in 0..=MAX_UNANSWERED as usize - REPORT_LIFETIME as usize {
            let (result, _) = simulate(Duration::ZERO, &vec![Step::Report; reports]);
            assert_eq!(result, Liveness::Alive, "{reports}");
        }
    }

    /// After a burst, a host sends one report a second.
    #[test]
    fn one_report_a_second_is_enough() {
        for first in 0..10 {
            let mut steps = vec![Step::Silence; first];
            for _ in 0..2 {
                steps.push(Step::Report);
                steps.extend([Step::Silence; 9]);
            }
            let (result, time) = simulate(Duration::ZERO, &steps);
            assert_eq!(result, Liveness::Dead, "{first}");
            assert!(time <= SERIES_TIME * 4 / 3, "{first}: {time:?}");
        }
    }

    #[test]
    fn a_peer_that_answers_is_alive_despite_reports() {
        for lost in 0..MAX_UNANSWERED as usize {
            let mut steps = vec![Step::Report; lost];
            steps.extend([Step::Answer; 2]);
            assert_eq!(simulate(Duration::ZERO, &steps).0, Liveness::Alive);
        }
    }

    #[test]
    fn one_answer_in_flight_does_not_hide_a_dead_peer() {
        let steps = [&[Step::Answer][..], &[Step::Report; 12]].concat();
        assert_eq!(simulate(Duration::ZERO, &steps).0, Liveness::Dead);
    }

    #[test]
    fn a_long_round_trip_extends_the_check() {
        let rtt = Duration::from_millis(300);
        let (result, time) = simulate(rtt, &[Step::Report; 12]);
        assert_eq!((result, time), (Liveness::Dead, SERIES_TIME + 2 * rtt));
        let (_, time) = simulate(Duration::from_secs(3600), &[Step::Report; 12]);
        assert!(time <= SERIES_TIME + 2 * MAX_RTT);
    }

    #[test]
    fn silence_while_this_machine_is_late_does_not_count() {
        let steps = [&[Step::Late; 20][..], &[Step::Answer; 2]].concat();
        assert_eq!(simulate(Duration::ZERO, &steps).0, Liveness::Alive);
        let steps = [&[Step::Late; 20][..], &[Step::Report; 12]].concat();
        assert_eq!(simulate(Duration::ZERO, &steps).0, Liveness::Dead);
    }

    #[test]
    fn a_check_has_a_bounded_duration() {
        let turns = [Step::Silence, Step::Silence, Step::Answer, Step::Silence];
        let (_, time) = simulate(Duration::ZERO, &turns.repeat(20));
        assert!(time <= SERIES_TIME * MAX_PINGS / MAX_UNANSWERED);
    }
}
