//! Records when each link was usable, to decide whether a missed delivery was avoidable.
//!
//! The log is independent of the protocol. A direction of a link is *usable* while both ends are up
//! and it is not blocked. A message can cross it if it leaves and arrives within one such span. If a
//! chain of spans reaches a node in time and the node lacks the message, the protocol is at fault.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::machine::NodeNo;
use super::time::Time;

/// One run of a node, from its start to its crash. Memory does not carry over to the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Incarnation {
    /// The node.
    pub node: NodeNo,
    /// The number of its starts so far.
    pub incarnation: u32,
}

/// A period in which one direction of a link was usable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The sender.
    pub from: Incarnation,
    /// The receiver.
    pub to: Incarnation,
    /// First moment.
    pub start: Time,
    /// Last moment.
    pub end: Time,
    /// The one-way delay in nanoseconds.
    pub latency: u64,
}

/// The spans of all links since the log was started.
#[derive(Clone, Debug, Default)]
pub struct LinkLog {
    open: BTreeMap<(Incarnation, Incarnation), (Time, u64)>,
    spans: Vec<Span>,
}

impl LinkLog {
    /// Records whether a direction is usable from now on.
    pub(crate) fn note(
        &mut self,
        now: Time,
        from: Incarnation,
        to: Incarnation,
        latency: u64,
        usable: bool,
    ) {
        if usable {
            self.open.entry((from, to)).or_insert((now, latency));
        } else if let Some((start, latency)) = self.open.remove(&(from, to)) {
            self.spans.push(Span {
                from,
                to,
                start,
                end: now,
                latency,
            });
        }
    }

    /// All spans. Those that are still open end at `until`.
    #[must_use]
    pub fn spans(&self, until: Time) -> Vec<Span> {
        let open = self
            .open
            .iter()
            .map(|(&(from, to), &(start, latency))| Span {
                from,
                to,
                start,
                end: until,
                latency,
            });
        self.spans.iter().copied().chain(open).collect()
    }

    /// The earliest time at which each incarnation could have received a message that `from` sent
    /// at `sent`. Those that it could not reach by `until` are absent.
    #[must_use]
    pub fn reach(&self, from: Incarnation, sent: Time, until: Time) -> BTreeMap<Incarnation, Time> {
        let mut outgoing: BTreeMap<Incarnation, Vec<Span>> = BTreeMap::new();
        for span in self.spans(until) {
            if span.end >= sent && span.start <= until {
                outgoing.entry(span.from).or_default().push(span);
            }
        }
        let mut reached = BTreeMap::new();
        let mut next = BinaryHeap::from([Reverse((sent, from))]);
        while let Some(Reverse((at, who))) = next.pop() {
            if reached.contains_key(&who) {
                continue;
            }
            reached.insert(who, at);
            for span in outgoing.get(&who).into_iter().flatten() {
                let arrival = Time(at.max(span.start).0.saturating_add(span.latency));
                if arrival <= span.end.min(until) && !reached.contains_key(&span.to) {
                    next.push(Reverse((arrival, span.to)));
                }
            }
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(node: NodeNo) -> Incarnation {
        Incarnation {
            node,
            incarnation: 1,
        }
    }

    fn log(spans: &[(NodeNo, NodeNo, u64, u64)]) -> LinkLog {
        let mut log = LinkLog::default();
        for &(from, to, start, end) in spans {
            log.note(Time(start), incarnation(from), incarnation(to), 10, true);
            log.note(Time(end), incarnation(from), incarnation(to), 10, false);
        }
        log
    }

    #[test]
    fn a_path_must_respect_time() {
        let late_first = log(&[(1, 2, 100, 200), (2, 3, 0, 90)]);
        let reached = late_first.reach(incarnation(1), Time(0), Time(1000));
        assert_eq!(reached.get(&incarnation(2)), Some(&Time(110)));
        assert_eq!(reached.get(&incarnation(3)), None);
        let in_order = log(&[(1, 2, 100, 200), (2, 3, 500, 600)]);
        assert_eq!(
            in_order
                .reach(incarnation(1), Time(0), Time(1000))
                .get(&incarnation(3)),
            Some(&Time(510))
        );
    }

    #[test]
    fn a_span_shorter_than_the_latency_carries_nothing() {
        let reached = log(&[(1, 2, 100, 109)]).reach(incarnation(1), Time(0), Time(1000));
        assert_eq!(reached.len(), 1);
    }

    #[test]
    fn a_span_carries_one_direction_only() {
        let reached = log(&[(1, 2, 0, 100)]).reach(incarnation(2), Time(0), Time(1000));
        assert_eq!(reached.get(&incarnation(1)), None);
    }

    #[test]
    fn a_path_does_not_continue_across_a_restart() {
        let mut log = log(&[(1, 2, 0, 100)]);
        let second = Incarnation {
            node: 2,
            incarnation: 2,
        };
        log.note(Time(200), second, incarnation(3), 10, true);
        let reached = log.reach(incarnation(1), Time(0), Time(1000));
        assert!(reached.contains_key(&incarnation(2)));
        assert!(!reached.contains_key(&incarnation(3)));
    }

    #[test]
    fn an_open_span_counts_until_the_end() {
        let mut log = LinkLog::default();
        log.note(Time(5), incarnation(1), incarnation(2), 10, true);
        log.note(Time(6), incarnation(1), incarnation(2), 10, true);
        assert_eq!(log.spans(Time(50)).len(), 1);
        assert_eq!(
            log.reach(incarnation(1), Time(20), Time(50))
                .get(&incarnation(2)),
            Some(&Time(30))
        );
        assert_eq!(
            log.reach(incarnation(1), Time(45), Time(50))
                .get(&incarnation(2)),
            None
        );
    }
}
