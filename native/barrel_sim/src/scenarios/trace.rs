//! Writes the member events that whole nodes report through a series of faults.
//!
//! `coordination_properties_SUITE` replays the trace. Each line begins with its time in milliseconds:
//!
//! | line | |
//! |---|---|
//! | `members N...` | the first line: these nodes run and see each other |
//! | `up N M...`, `down N M...` | node `N` reports these members up, or down |
//! | `kill N`, `start N` | a node that starts sees no member |
//! | `pause N MS` | the node stands still for this time |
//! | `split N...`, `heal` | no traffic passes between these nodes and the others, until `heal` |
//! | `settled` | a phase ends: each node sees exactly its side, and no other line is younger than 30 s |

use std::io::{self, Write};
use std::time::Duration;

use barrel_node::Event;

use super::converged::{Cluster, link_timeout};
use crate::adapter::number;
use crate::kernel::{Latency, NodeNo, SimRng, Time, mix};

/// A phase ends this long after its last fault or member event.
const QUIET: Duration = Duration::from_secs(30);

/// A phase that takes longer has found a fault of the membership protocol.
const MAX_PHASE: Duration = Duration::from_secs(600);

/// The interval between the checks for the end of a phase.
const STEP: Duration = Duration::from_secs(1);

/// The faults of one kind are spread over about this time, so that their detections overlap.
const SPREAD_MS: u64 = 4000;

/// One node in this many joins later, and as many are killed.
const SHARE: u32 = 20;

/// Writes the trace of `nodes` members, at least ten.
///
/// # Errors
/// If `out` fails, or if the members do not agree within ten virtual minutes of a fault.
pub fn write_trace(nodes: u32, seed: u64, out: &mut impl Write) -> io::Result<()> {
    let few = (nodes / SHARE).max(2);
    let latency = Latency::Random {
        least: Duration::from_millis(1),
        most: Duration::from_millis(50),
        seed,
    };
    let cluster = Cluster::converged(nodes - few, seed, latency);
    if !cluster.is_converged() {
        return Err(io::Error::other("the first members have not converged"));
    }
    let now = cluster.world.now();
    let mut recorder = Recorder {
        cluster,
        out,
        rng: SimRng::new(mix(seed ^ 0x7ace)),
        origin: now,
        last_event: now,
        minority: Vec::new(),
    };
    recorder.run_phases(few as usize)?;
    recorder.out.flush()
}

struct Recorder<'a, W> {
    cluster: Cluster,
    out: &'a mut W,
    rng: SimRng,
    /// Time 0 of the trace.
    origin: Time,
    last_event: Time,
    /// The smaller side of the partition, or empty.
    minority: Vec<NodeNo>,
}

impl<W: Write> Recorder<'_, W> {
    fn run_phases(&mut self, few: usize) -> io::Result<()> {
        self.write_fault("members", &self.cluster.world.running())?;
        self.settle()?;

        let killed = self.choose(few);
        self.spread(&killed, Self::kill)?;
        self.settle()?;

        // Only the first pause is long enough to be reported.
        let spans = [link_timeout() * 6, link_timeout() / 2];
        for (node, span) in self.choose(2).into_iter().zip(spans) {
            self.write_fault("pause", &[node, span.as_millis() as u32])?;
            self.cluster.world.freeze(node, span);
        }
        self.record(spans[0])?;
        self.last_event = self.cluster.world.now();
        self.settle()?;

        let added: Vec<NodeNo> = (0..few).map(|_| self.cluster.world.add()).collect();
        self.start_all(&added)?;
        self.settle()?;

        self.start_all(&killed)?;
        self.settle()?;

        // These nodes return before their deaths are detected.
        let restarted = self.choose(2);
        for node in &restarted {
            self.kill(*node)?;
        }
        self.record(STEP)?;
        self.start_all(&restarted)?;
        self.settle()?;

        self.minority = self.choose(self.cluster.world.len() / 3);
        self.write_fault("split", &self.minority.clone())?;
        self.cluster
            .world
            .partition(std::slice::from_ref(&self.minority));
        self.settle()?;

        self.minority.clear();
        self.write_fault("heal", &[])?;
        self.cluster.world.heal();
        self.settle()
    }

    /// Returns distinct running nodes.
    fn choose(&mut self, count: usize) -> Vec<NodeNo> {
        let mut nodes = self.cluster.world.running();
        self.rng.shuffle(&mut nodes);
        nodes.truncate(count);
        nodes
    }

    /// Applies `fault` to each node, with random intervals.
    fn spread(
        &mut self,
        nodes: &[NodeNo],
        mut fault: impl FnMut(&mut Self, NodeNo) -> io::Result<()>,
    ) -> io::Result<()> {
        for node in nodes {
            fault(self, *node)?;
            let interval = self.rng.below(2 * SPREAD_MS / nodes.len() as u64 + 1);
            self.record(Duration::from_millis(interval))?;
        }
        Ok(())
    }

    fn kill(&mut self, node: NodeNo) -> io::Result<()> {
        self.cluster.world.crash(node);
        self.write_fault("kill", &[node])
    }

    /// Starts nodes without saved state. Their contacts are nodes that ran before.
    fn start_all(&mut self, nodes: &[NodeNo]) -> io::Result<()> {
        let contacts = self.cluster.world.running();
        self.spread(nodes, |this, node| {
            this.cluster.start(node);
            let contact = contacts[this.rng.index(contacts.len())];
            this.cluster.join(node, contact);
            this.write_fault("start", &[node])
        })
    }

    /// Runs until each node sees its side, and no member event has occurred for [`QUIET`].
    fn settle(&mut self) -> io::Result<()> {
        let limit = self.cluster.world.now().after(MAX_PHASE);
        while self.cluster.world.now() < limit {
            let left = self.last_event.after(QUIET).since(self.cluster.world.now());
            if left.is_zero() && self.each_sees_its_side() {
                return self.write_fault("settled", &[]);
            }
            self.record(if left.is_zero() { STEP } else { left })?;
        }
        Err(io::Error::other("the members do not agree after a fault"))
    }

    fn each_sees_its_side(&self) -> bool {
        let running = self.cluster.world.running();
        running.iter().all(|node| {
            let side = if self.minority.contains(node) {
                self.minority.len()
            } else {
                running.len() - self.minority.len()
            };
            let seen = self.cluster.node(*node).map(|one| one.members().up());
            seen == Some(side)
        })
    }

    /// Runs for `span` and writes the member events. Consecutive events share a line if they differ
    /// only in the member.
    fn record(&mut self, span: Duration) -> io::Result<()> {
        let mut events = Vec::new();
        let until = self.cluster.world.now().after(span);
        self.cluster.watch(until, STEP, |at, observer, event| {
            let (word, member) = match event {
                Event::NodeUp { node, .. } => ("up", node),
                Event::NodeDown { node, .. } => ("down", node),
                _ => return,
            };
            events.extend(number(*member).map(|member| ((at, word, observer), member)));
        });
        for line in events.chunk_by(|one, other| one.0 == other.0) {
            let (at, word, observer) = line[0].0;
            let members = line.iter().map(|(_, member)| *member);
            let numbers: Vec<NodeNo> = std::iter::once(observer).chain(members).collect();
            self.write_line(at, word, &numbers)?;
        }
        Ok(())
    }

    fn write_fault(&mut self, word: &str, numbers: &[u32]) -> io::Result<()> {
        self.write_line(self.cluster.world.now(), word, numbers)
    }

    fn write_line(&mut self, at: Time, word: &str, numbers: &[u32]) -> io::Result<()> {
        self.last_event = at;
        write!(self.out, "{} {word}", at.since(self.origin).as_millis())?;
        for number in numbers {
            write!(self.out, " {number}")?;
        }
        writeln!(self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(seed: u64) -> String {
        let mut bytes = Vec::new();
        write_trace(10, seed, &mut bytes).expect("a trace");
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn the_seed_decides_the_trace() {
        assert_eq!(trace(1), trace(1));
        assert_ne!(trace(1), trace(2));
    }

    #[test]
    fn a_trace_is_in_order_and_has_each_kind_of_line() {
        let trace = trace(1);
        let column = |index| {
            trace
                .lines()
                .filter_map(move |line| line.split(' ').nth(index))
        };
        assert!(
            column(0)
                .map(|time| time.parse::<u64>().expect("a time"))
                .is_sorted()
        );
        for word in "members kill pause start split heal up down settled".split(' ') {
            assert!(column(1).any(|found| found == word), "{word}");
        }
    }
}
