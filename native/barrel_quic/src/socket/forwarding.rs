//! What a relay does with datagrams: it passes those of a [circuit](super::tunnels) from one of its
//! two hops to the other, unchanged. It answers none, so it cannot be used to reflect traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use barrel_base::{Rate, RateLimiter};
use parking_lot::Mutex;

use crate::socket::load::Traffic;
use crate::socket::paths::Paths;
use crate::socket::routes::Path;
use crate::socket::tunnels::{Hop, SLOW_HOP, Ticket, wrap};

/// Most circuits through this node: one for each member of the largest cluster.
const MAX_CIRCUITS: usize = 16_384;

/// Datagrams up to this size may use a tenth of the rate in advance. They hold the acknowledgements
/// and keep-alives, so the bulk of one link ends no other.
const SMALL: usize = 256;

/// The rate may be exceeded by what it allows in a twentieth of a second, or by this many bytes.
const MIN_BURST: u32 = 32 << 10;

/// Each circuit may use its part of half the rate in advance, and this many bytes at once. So a
/// handshake or a call passes beside the bulk of another link.
const SHARE_BURST: u32 = 32 << 10;

/// The circuits through this node.
pub(crate) struct Forwarding {
    /// Guards the circuits and the limit.
    table: Mutex<Table>,
    started: Instant,
    forwarded_bytes: AtomicU64,
    drops: AtomicU64,
}

#[derive(Default)]
struct Table {
    circuits: BTreeMap<Ticket, Hops>,
    /// Both hops of each circuit.
    hops: BTreeSet<(Path, Ticket)>,
    limit: Option<Limit>,
}

struct Hops {
    requester: Hop,
    target: Hop,
    /// The requester has used the ticket, which proves that it receives at its address. The target
    /// has proven that by its answer.
    is_proven: bool,
    /// What the circuit has used in advance.
    share: RateLimiter,
}

struct Limit {
    bytes_per_second: u32,
    all: RateLimiter,
    small: RateLimiter,
}

impl Forwarding {
    pub(super) fn new() -> Self {
        Self {
            table: Mutex::default(),
            started: Instant::now(),
            forwarded_bytes: AtomicU64::new(0),
            drops: AtomicU64::new(0),
        }
    }

    /// Limits all circuits together.
    pub(crate) fn set_rate(&self, bytes_per_second: Option<u64>) {
        self.table.lock().limit = bytes_per_second.map(Limit::new);
    }

    /// Returns false if there are too many circuits, or the ticket is in use.
    pub(crate) fn insert(&self, ticket: Ticket, requester: Hop, target: Hop) -> bool {
        let Table { circuits, hops, .. } = &mut *self.table.lock();
        let has_room = circuits.len() < MAX_CIRCUITS && !circuits.contains_key(&ticket);
        if has_room {
            circuits.insert(ticket, Hops::new(requester, target));
            hops.extend([(requester.path, ticket), (target.path, ticket)]);
        }
        has_room
    }

    pub(crate) fn remove(&self, ticket: &Ticket) {
        let mut table = self.table.lock();
        if let Some(removed) = table.circuits.remove(ticket) {
            table.hops.remove(&(removed.requester.path, *ticket));
            table.hops.remove(&(removed.target.path, *ticket));
        }
    }

    pub(super) fn hop_sockets(&self) -> BTreeSet<u32> {
        let table = self.table.lock();
        table.hops.iter().map(|(hop, _)| hop.socket_id).collect()
    }

    pub(crate) fn has_hop(&self, path: Path) -> bool {
        let tickets = (path, [u8::MIN; 8])..=(path, [u8::MAX; 8]);
        self.table.lock().hops.range(tickets).next().is_some()
    }

    /// The number of circuits, the forwarded bytes and the dropped datagrams.
    pub(crate) fn counts(&self) -> (usize, u64, u64) {
        (
            self.table.lock().circuits.len(),
            self.forwarded_bytes.load(Ordering::Relaxed),
            self.drops.load(Ordering::Relaxed),
        )
    }

    /// Sends [`SLOW_HOP`] to the other end of each circuit that has the hop `slow`.
    pub(crate) fn report_slow_hop(&self, paths: &Paths, slow: Path) {
        let ends: Vec<(Ticket, Hop)> = (self.table.lock().circuits.iter_mut())
            .filter(|(_, hops)| hops.is_proven)
            .filter_map(|(ticket, hops)| Some((*ticket, hops.next(slow)?)))
            .collect();
        for (ticket, hop) in ends {
            let mut datagram = Vec::new();
            wrap(&ticket, SLOW_HOP, &mut datagram);
            // The next report replaces one that a full socket has refused.
            let _ = hop.send(paths, &datagram, datagram.len());
        }
    }

    /// Forwards or drops datagrams of `stride` bytes that have arrived with this ticket.
    pub(super) fn forward(
        &self,
        paths: &Paths,
        (from, ticket): (Path, &Ticket),
        run: &[u8],
        stride: usize,
    ) {
        let next = {
            let Table {
                circuits, limit, ..
            } = &mut *self.table.lock();
            let count = circuits.len();
            circuits.get_mut(ticket).and_then(|hops| {
                let hop = hops.next(from)?;
                let both = [hops.requester, hops.target];
                let share = (&mut hops.share, count);
                let take = |limit: &mut Limit| {
                    limit.take(self.started.elapsed(), share, run.len(), stride)
                };
                Some((hop, both, limit.as_mut().map_or(run.len(), take)))
            })
        };
        let mut sent = 0;
        if let Some((hop, both, length)) = next {
            note_traffic(paths, both, length, stride);
            if has_room(paths, hop, length) && hop.send(paths, &run[..length], stride).is_ok() {
                sent = length;
            }
        }
        let dropped = (run.len() - sent).div_ceil(stride);
        (self.forwarded_bytes).fetch_add(sent as u64, Ordering::Relaxed);
        self.drops.fetch_add(dropped as u64, Ordering::Relaxed);
    }
}

/// Counts forwarded datagrams, so that busy hops get own sockets.
fn note_traffic(paths: &Paths, hops: [Hop; 2], bytes: usize, stride: usize) {
    let now = Instant::now();
    let traffic = Traffic {
        datagrams: bytes.div_ceil(stride) as u64,
        bytes: bytes as u64,
    };
    for hop in hops {
        if let Some(used) = paths.used().get(hop.path) {
            paths.own().note_traffic(now, &used, hop.local_ip, traffic);
        }
    }
}

/// A relay has no queue. So it drops large datagrams that would fill the
/// [free half](super::room) of a shared buffer.
fn has_room(paths: &Paths, hop: Hop, bytes: usize) -> bool {
    if bytes <= SMALL {
        return true;
    }
    let used = paths.used().get(hop.path);
    let udp = used.and_then(|used| paths.socket_of(&used, hop.local_ip));
    udp.is_none_or(|udp| udp.is_own() || !udp.is_half_full() || udp.room().take_for_circuit(bytes))
}

impl Hops {
    fn new(requester: Hop, target: Hop) -> Self {
        Self {
            requester,
            target,
            is_proven: false,
            share: RateLimiter::default(),
        }
    }

    fn next(&mut self, from: Path) -> Option<Hop> {
        if from == self.requester.path {
            self.is_proven = true;
            return Some(self.target);
        }
        (from == self.target.path && self.is_proven).then_some(self.requester)
    }
}

impl Limit {
    fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.try_into().unwrap_or(u32::MAX),
            all: RateLimiter::default(),
            small: RateLimiter::default(),
        }
    }

    /// Returns how many of `length` bytes may pass, in whole datagrams.
    fn take(
        &mut self,
        now: Duration,
        (share, circuits): (&mut RateLimiter, usize),
        length: usize,
        stride: usize,
    ) -> usize {
        let rate = |bytes: u32| Rate::per_second(bytes.max(1), MIN_BURST.max(bytes / 20));
        let all = rate(self.bytes_per_second);
        let taken = self.all.take_up_to(now, all, length);
        let is_small = stride.min(length) <= SMALL;
        let small = rate(self.bytes_per_second / 10);
        let part = self.bytes_per_second / 2 / circuits as u32;
        let part = Rate::per_second(part.max(1), SHARE_BURST);
        let is_advanced = taken < length
            && (is_small && self.small.take_or_owe(now, small, length)
                || share.take_or_owe(now, part, length));
        let allowed = if is_advanced {
            length
        } else {
            taken.next_multiple_of(stride).min(length)
        };
        self.all.take(now, all, allowed - taken);
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket::routes::MAIN;

    fn hop(port: u16) -> Hop {
        let (socket_id, remote) = (MAIN, ([192, 0, 2, 1], port).into());
        Hop {
            path: Path { socket_id, remote },
            local_ip: None,
        }
    }

    #[test]
    fn datagrams_pass_only_between_the_two_hops_and_the_requester_sends_first() {
        let mut hops = Hops::new(hop(1), hop(2));
        let next = [2, 3, 1, 2, 3].map(|port| hops.next(hop(port).path));
        assert_eq!(next, [None, None, Some(hop(2)), Some(hop(1)), None]);
    }

    #[test]
    fn the_number_of_circuits_is_limited_and_a_ticket_is_not_replaced() {
        let forwarding = Forwarding::new();
        let insert =
            |number: usize| forwarding.insert((number as u64).to_be_bytes(), hop(1), hop(2));
        assert!(insert(0) && !insert(0));
        assert!((1..MAX_CIRCUITS).all(insert));
        assert!(!insert(MAX_CIRCUITS));
        forwarding.remove(&[0; 8]);
        assert!(insert(MAX_CIRCUITS));
    }

    #[test]
    fn bulk_keeps_to_the_rate_and_leaves_room_for_small_datagrams_and_other_circuits() {
        let (mut limit, mut passed) = (Limit::new(1_000_000), 0);
        let (mut busy, mut other) = (RateLimiter::default(), RateLimiter::default());
        for millis in 0..10_000 {
            let now = Duration::from_millis(millis);
            let bulk = limit.take(now, (&mut busy, 2), 10 * 1400, 1400);
            assert_eq!(bulk % 1400, 0);
            assert_eq!(limit.take(now, (&mut busy, 2), 50, 50), 50);
            let call = if millis % 100 == 0 { 5 * 1200 } else { 0 };
            assert_eq!(limit.take(now, (&mut other, 2), call, 1200), call);
            passed += bulk + 50 + call;
        }
        assert!((9_990_000..10_090_000).contains(&passed), "{passed}");
    }
}
