//! Limits which incoming connections may start a handshake.
//!
//! A handshake costs the acceptor a signature and some memory before the peer is authenticated. So
//! the gate has three limits:
//!
//! * From [`RETRY_AT`] handshakes in progress, a peer must first validate its address with a Retry
//!   (RFC 9000 section 8.1), which needs no state here.
//! * Beyond [`MAX_HANDSHAKES`], the oldest handshake of the busiest network is aborted. A flood
//!   replaces all handshakes in half a second, and a distant or busy peer needs longer.
//! * At most [`PER_SECOND`] handshakes start in a second. Further attempts are ignored, and a real
//!   peer repeats its first packet.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use tokio::task::AbortHandle;

pub use crate::config::MAX_HANDSHAKES;

/// Number of handshakes in progress from which a Retry is required.
pub const RETRY_AT: usize = 32;

/// Most handshakes started in one second. An authenticated one costs the I/O thread about 1 ms, so
/// half of its time remains for traffic.
pub const PER_SECOND: u32 = 500;

/// What to do with an incoming connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateDecision {
    /// Queue it for its handshake.
    Admit,
    /// Demand a proof of the address first.
    Retry,
    /// Do not answer.
    Ignore,
}

/// The limit that the gate has reached, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    /// New connections must validate their address.
    Retry,
    /// Some new connections are ignored.
    Ignore,
    /// The oldest handshakes are aborted.
    GiveUp,
}

impl fmt::Display for Pressure {
    /// The cause, then the remedy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retry => write!(
                f,
                "{RETRY_AT} handshakes are under way, so new peers must prove their address first"
            ),
            Self::Ignore => write!(
                f,
                "{PER_SECOND} handshakes began within a second, so some new peers are not answered"
            ),
            Self::GiveUp => write!(
                f,
                "{MAX_HANDSHAKES} handshakes are under way, so the oldest are given up"
            ),
        }?;
        f.write_str("; if the address is not that of a node, keep it out with a firewall")
    }
}

/// The state of the gate.
#[derive(Debug, Default)]
pub struct Gate {
    under_way: BTreeMap<u64, (AbortHandle, IpAddr)>,
    next: u64,
    /// Start of the current second, and the handshakes begun in it.
    second: Duration,
    begun: u32,
}

impl Gate {
    /// Decides on an incoming connection. `validated`: its address was validated by a Retry. `waiting`:
    /// the admitted connections whose handshake has not begun.
    pub fn decide(&mut self, now: Duration, validated: bool, waiting: usize) -> GateDecision {
        if now.saturating_sub(self.second) >= Duration::from_secs(1) {
            self.second = now;
            self.begun = 0;
        }
        if !validated && self.under_way.len() + waiting >= RETRY_AT {
            return GateDecision::Retry;
        }
        if self.begun >= PER_SECOND {
            return GateDecision::Ignore;
        }
        self.begun += 1;
        GateDecision::Admit
    }

    /// A number for the handshake about to begin.
    pub fn ticket(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Registers a started handshake. Beyond [`MAX_HANDSHAKES`], aborts one and returns `true`.
    pub fn register(&mut self, ticket: u64, task: AbortHandle, from: IpAddr) -> bool {
        self.under_way.insert(ticket, (task, from));
        if self.under_way.len() <= MAX_HANDSHAKES {
            return false;
        }
        let sources = self
            .under_way
            .iter()
            .map(|(ticket, (_, ip))| (*ip, *ticket));
        if let Some(ticket) = oldest_of_busiest(sources)
            && let Some((task, _)) = self.under_way.remove(&ticket)
        {
            task.abort();
        }
        true
    }

    /// The address with the most handshakes in progress, and their number. An address that was not
    /// validated may be forged.
    pub fn busiest(&self) -> Option<(IpAddr, usize)> {
        let mut counts = BTreeMap::new();
        for (_, from) in self.under_way.values() {
            *counts.entry(*from).or_insert(0) += 1;
        }
        counts.into_iter().max_by_key(|(_, count)| *count)
    }

    /// Removes a handshake that has succeeded or failed.
    pub fn release(&mut self, ticket: u64) {
        self.under_way.remove(&ticket);
    }
}

/// Follows the prefix with the most entries byte by byte, and returns the lowest value of the address
/// that remains. Of two prefixes with as many entries, it follows the one with the lowest value.
pub(crate) fn oldest_of_busiest<T: Copy + Ord>(
    entries: impl Iterator<Item = (IpAddr, T)>,
) -> Option<T> {
    let octets = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let oldest = |network: &[([u8; 16], T)]| network.iter().map(|(_, value)| *value).min();
    let mut sorted: Vec<_> = entries.map(|(ip, value)| (octets(ip), value)).collect();
    sorted.sort_unstable();
    let mut network = sorted.as_slice();
    for byte in 0..16 {
        let parts = network.chunk_by(|one, next| one.0[byte] == next.0[byte]);
        network = parts.max_by_key(|part| (part.len(), Reverse(oldest(part))))?;
    }
    oldest(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_handshake(gate: &mut Gate, last: u8) -> (tokio::task::JoinHandle<()>, bool) {
        let ticket = gate.ticket();
        let task = tokio::spawn(std::future::pending::<()>());
        let full = gate.register(ticket, task.abort_handle(), [192, 0, 2, last].into());
        (task, full)
    }

    async fn fill(gate: &mut Gate, count: usize) -> Vec<tokio::task::JoinHandle<()>> {
        (0..count)
            .map(|_| {
                let (task, full) = start_handshake(gate, 1);
                assert!(!full);
                task
            })
            .collect()
    }

    #[tokio::test]
    async fn under_pressure_an_address_must_be_proven() {
        let mut gate = Gate::default();
        assert_eq!(gate.decide(Duration::ZERO, false, 0), GateDecision::Admit);
        let _tasks = fill(&mut gate, RETRY_AT).await;
        assert_eq!(gate.decide(Duration::ZERO, false, 0), GateDecision::Retry);
        assert_eq!(gate.decide(Duration::ZERO, true, 0), GateDecision::Admit);
        gate.release(1);
        assert_eq!(gate.decide(Duration::ZERO, false, 1), GateDecision::Retry);
        assert_eq!(gate.decide(Duration::ZERO, false, 0), GateDecision::Admit);
    }

    #[tokio::test]
    async fn a_full_gate_gives_up_the_oldest_handshake() {
        let mut gate = Gate::default();
        let mut tasks = fill(&mut gate, MAX_HANDSHAKES).await;
        assert!(start_handshake(&mut gate, 1).1);
        assert_eq!(gate.under_way.len(), MAX_HANDSHAKES);
        assert!(tasks.remove(0).await.unwrap_err().is_cancelled());
        assert!(!tasks[0].is_finished());
    }

    #[test]
    fn a_network_with_many_addresses_does_not_displace_an_older_handshake_of_another() {
        for flood in ["192.0.3.", "198.51.100.", "2001:db8::"] {
            let flood = (1..100).map(|n| (format!("{flood}{n}").parse().unwrap(), n));
            let honest = ([192, 0, 2, 1].into(), 0);
            assert_eq!(oldest_of_busiest(flood.chain([honest])), Some(1));
        }
    }

    #[tokio::test]
    async fn the_address_with_the_most_handshakes_is_known() {
        let mut gate = Gate::default();
        assert_eq!(gate.busiest(), None);
        let _tasks: Vec<_> = [7, 9, 8, 9, 9, 7]
            .map(|last| start_handshake(&mut gate, last))
            .into();
        assert_eq!(gate.busiest(), Some(([192, 0, 2, 9].into(), 3)));
    }

    #[test]
    fn a_second_has_a_bounded_number_of_handshakes() {
        let mut gate = Gate::default();
        for _ in 0..PER_SECOND {
            assert_eq!(
                gate.decide(Duration::from_millis(10), true, 0),
                GateDecision::Admit
            );
        }
        assert_eq!(
            gate.decide(Duration::from_millis(900), true, 0),
            GateDecision::Ignore
        );
        assert_eq!(
            gate.decide(Duration::from_millis(1001), true, 0),
            GateDecision::Admit
        );
    }
}
