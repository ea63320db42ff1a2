//! Whether a peer is still there when its host reports that its port is closed.
//!
//! The host of a process that was killed answers for it: *port unreachable*. So does a host whose
//! firewall is being reloaded, and anybody who sees the packets can forge such an answer. So a link in doubt sends
//! PINGs, and ends only when a row of them stays unanswered *and* refusals go on until its end:
//! however silent the peer, without them the link is left to the idle timeout. Silence
//! counts only while this machine itself keeps time.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// PINGs in a row that must stay unanswered.
const SILENT: u32 = 12;

/// A refusal counts for this number of PINGs. Linux sends one a second to a host that has had some: with a PING each 100 ms
/// the row may have to wait for the next one.
const FRESH: u32 = 6;

/// PINGs after which the peer is there or, if it answers only now and then,
/// doubted again by the next refusal.
const ASKED: u32 = 3 * SILENT;

/// Time that all answers together have, beside two round trips: longer than the second in which the rules of a
/// firewall are reloaded. With a keep-alive each second a peer that was killed is given up within 2.5 s.
const ANSWER: Duration = Duration::from_millis(1200);

/// A round trip that took longer says more about a queue than about the path.
const MAX_RTT: Duration = Duration::from_secs(2);

/// The doubt about one link.
#[derive(Debug, Default)]
pub(crate) struct Doubt {
    /// Refusals since the doubt began; 0: there is none.
    refusals: AtomicU32,
    /// How often one began.
    begun: AtomicU64,
}

/// What came of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The peer answered, or nothing speaks against it but silence.
    There,
    /// Nobody answers, and the port is closed.
    Gone,
}

impl Doubt {
    /// Counts a refusal. Whoever is told `true` must [`settle`](Self::settle) it.
    pub(crate) fn refused(&self) -> bool {
        let first = self.refusals.fetch_add(1, Ordering::Relaxed) == 0;
        self.begun.fetch_add(u64::from(first), Ordering::Relaxed);
        first
    }

    /// How often there was one.
    pub(crate) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// Asks until it is clear. `heard` counts what came from the peer, `ask` sends
    /// a PING, `wait` lets the time of an answer pass and answers how much passed.
    pub(crate) async fn settle(
        &self,
        rtt: Duration,
        heard: impl Fn() -> u64,
        ask: impl Fn(),
        wait: impl AsyncFn(Duration) -> Duration,
    ) -> Verdict {
        let pause = (ANSWER + 2 * rtt.min(MAX_RTT)) / SILENT;
        let (mut silent, mut answers) = (0, 0);
        // PINGs since the latest refusal.
        let (mut refusals, mut age) = (self.refusals.load(Ordering::Relaxed), 0);
        let is_gone = |silent, age| silent >= SILENT && age < FRESH;
        for _ in 0..ASKED {
            let before = heard();
            ask();
            let passed = wait(pause).await;
            let counted = self.refusals.load(Ordering::Relaxed);
            age = if counted == refusals { age + 1 } else { 0 };
            refusals = counted;
            if heard() == before {
                // Late: with so little time to run on, peers on this machine, or
                // what they sent, may be late as well.
                if passed <= 2 * pause {
                    silent += 1;
                }
            } else {
                silent = 0;
                answers += 1;
            }
            // The first answer may have been on its way when the peer died.
            if answers == 2 || is_gone(silent, age) {
                break;
            }
        }
        self.refusals.store(0, Ordering::Relaxed);
        if is_gone(silent, age) {
            Verdict::Gone
        } else {
            Verdict::There
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    /// A peer in virtual time: what it does with each PING.
    #[derive(Clone, Copy, Debug)]
    enum Act {
        Answer,
        Silence,
        Refusal,
        /// A refusal, and this machine is busy with other things.
        Late,
    }

    /// Plays a doubt that began with one refusal. Answers the verdict, and the time
    /// it took.
    fn play(rtt: Duration, acts: &[Act]) -> (Verdict, Duration) {
        let doubt = Doubt::default();
        let (heard, time) = (Cell::new(0), Cell::new(Duration::ZERO));
        let acts = RefCell::new(acts.iter());
        assert!(doubt.refused());
        let late = Cell::new(false);
        let ask = || {
            let act = *acts.borrow_mut().next().unwrap_or(&Act::Silence);
            late.set(matches!(act, Act::Late));
            match act {
                Act::Answer => heard.set(heard.get() + 1),
                Act::Silence => {}
                Act::Refusal | Act::Late => assert!(!doubt.refused(), "in doubt already"),
            }
        };
        let wait = async |pause| {
            let passed = if late.get() { 3 * pause } else { pause };
            time.set(time.get() + passed);
            passed
        };
        let verdict = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(doubt.settle(rtt, || heard.get(), ask, wait));
        assert!(doubt.refused(), "the doubt is over, another may begin");
        (verdict, time.get())
    }

    #[test]
    fn a_silent_peer_whose_port_stays_closed_is_gone() {
        let (verdict, time) = play(Duration::ZERO, &[Act::Refusal; 12]);
        assert_eq!((verdict, time), (Verdict::Gone, ANSWER));
    }

    #[test]
    fn a_host_that_refuses_for_a_second_and_then_answers_is_there() {
        let acts = [&[Act::Refusal; 11][..], &[Act::Answer; 2]].concat();
        assert_eq!(play(Duration::ZERO, &acts).0, Verdict::There);
    }

    #[test]
    fn refusals_that_stop_before_the_end_end_nothing() {
        for refusals in 0..=SILENT as usize - FRESH as usize {
            let (verdict, _) = play(Duration::ZERO, &vec![Act::Refusal; refusals]);
            assert_eq!(verdict, Verdict::There, "{refusals}");
        }
    }

    /// A host that has sent some refusals sends one a second from then on.
    #[test]
    fn one_refusal_a_second_is_enough() {
        for first in 0..10 {
            let mut acts = vec![Act::Silence; first];
            for _ in 0..2 {
                acts.push(Act::Refusal);
                acts.extend([Act::Silence; 9]);
            }
            let (verdict, time) = play(Duration::ZERO, &acts);
            assert_eq!(verdict, Verdict::Gone, "{first}");
            assert!(time <= ANSWER * 4 / 3, "{first}: {time:?}");
        }
    }

    #[test]
    fn a_peer_that_answers_is_there_whatever_others_say() {
        for lost in 0..SILENT as usize {
            let mut acts = vec![Act::Refusal; lost];
            acts.extend([Act::Answer; 2]);
            assert_eq!(play(Duration::ZERO, &acts).0, Verdict::There);
        }
    }

    #[test]
    fn an_answer_that_was_on_its_way_does_not_save_a_dead_peer() {
        let acts = [&[Act::Answer][..], &[Act::Refusal; 12]].concat();
        assert_eq!(play(Duration::ZERO, &acts).0, Verdict::Gone);
    }

    #[test]
    fn a_long_way_has_more_time() {
        let rtt = Duration::from_millis(300);
        let (verdict, time) = play(rtt, &[Act::Refusal; 12]);
        assert_eq!((verdict, time), (Verdict::Gone, ANSWER + 2 * rtt));
        let (_, time) = play(Duration::from_secs(3600), &[Act::Refusal; 12]);
        assert!(time <= ANSWER + 2 * MAX_RTT);
    }

    #[test]
    fn silence_while_this_machine_is_late_does_not_count() {
        let acts = [&[Act::Late; 20][..], &[Act::Answer; 2]].concat();
        assert_eq!(play(Duration::ZERO, &acts).0, Verdict::There);
        let acts = [&[Act::Late; 20][..], &[Act::Refusal; 12]].concat();
        assert_eq!(play(Duration::ZERO, &acts).0, Verdict::Gone);
    }

    #[test]
    fn it_comes_to_an_end() {
        let turns = [Act::Silence, Act::Silence, Act::Answer, Act::Silence];
        let (_, time) = play(Duration::ZERO, &turns.repeat(20));
        assert!(time <= ANSWER * ASKED / SILENT);
    }
}
