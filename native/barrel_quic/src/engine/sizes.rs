//! Decides when a link searches for its datagram size, and remembers the result for new links.
//!
//! A search costs up to thirty padded probes, far more than gossip or small calls gain from it. A link
//! with large data searches upwards again after ten minutes (RFC 8899, section 5.2).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use quinn_proto::PathStats;

use crate::socket::routes::{canonical, is_tunnel};

/// After this time a new link searches again, and finds a path that has become wider.
const LIFETIME: Duration = Duration::from_hours(1);

/// Paths that are remembered: one for each member of the largest cluster.
const MAX_PATHS: usize = 16_384;

/// A search that ends this close to `max_datagram` has found no path limit.
pub(super) const PRECISION: u16 = 64;

/// A search is over when it has sent no probe for this time, while the peer acknowledged packets.
const SEARCH_PAUSE: Duration = Duration::from_secs(3);

/// A link searches when it has sent this many bytes of full datagrams within [`DEMAND_TIME`]. That is
/// about the cost of a search, and less than the first congestion window.
const DEMAND_BYTES: usize = 16 << 10;

/// The demand also lasts this long after the latest probe, so a search that has begun is completed.
/// Longer than [`SEARCH_PAUSE`], and than the pause after a black hole.
const DEMAND_TIME: Duration = Duration::from_secs(10);

/// Whether a connection has data that gains from larger datagrams.
#[derive(Default)]
pub(super) struct SizeDemand {
    /// The bytes of full datagrams in the current period, and its end.
    counted: Option<(usize, Instant)>,
    until: Option<Instant>,
}

impl SizeDemand {
    pub(super) fn is_present(&self) -> bool {
        self.until.is_some()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.until.take_if(|until| *until <= now);
    }

    pub(super) fn count_full(&mut self, now: Instant, bytes: usize) {
        self.counted.take_if(|(_, end)| *end <= now);
        let (sum, _) = self.counted.get_or_insert((0, now + DEMAND_TIME));
        *sum += bytes;
        if *sum >= DEMAND_BYTES {
            (self.counted, self.until) = (None, Some(now + DEMAND_TIME));
        }
    }

    pub(super) fn note_probe(&mut self, now: Instant) {
        self.until = self.until.map(|_| now + DEMAND_TIME);
    }
}

pub(super) struct Sizes {
    /// A size of at least this applies to every port of a host. A smaller one may be the limit of one
    /// node or relay.
    full: u16,
    /// Size and expiry by address; port 0 stands for the host.
    known: BTreeMap<SocketAddr, (u16, Instant)>,
}

/// The search of one connection.
pub(super) struct Search {
    /// `None` if the result says nothing about a direct path.
    remote: Option<SocketAddr>,
    known: Option<u16>,
    /// The number of probes sent, and the time and the acknowledgement count at the latest probe.
    progress: (u64, Instant, u64),
    black_holes: u64,
}

impl Search {
    /// The size that the connection starts with, if it need not search.
    pub(super) fn known(&self) -> Option<u16> {
        self.known
    }

    /// The connection may not probe now, so the time without a probe does not show the end of a search.
    pub(super) fn note_pause(&mut self, now: Instant) {
        self.progress.1 = now;
    }

    pub(super) fn is_for(&self, remote: SocketAddr) -> bool {
        !is_tunnel(remote) && self.remote == Some(canonical(remote))
    }

    /// The connection has moved through a tunnel.
    pub(super) fn abandon(&mut self) {
        self.remote = None;
    }
}

fn host(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip(), 0)
}

impl Sizes {
    pub(super) fn new(max_datagram: u16) -> Self {
        Self {
            full: max_datagram.saturating_sub(PRECISION),
            known: BTreeMap::new(),
        }
    }

    pub(super) fn plan_search(&self, now: Instant, remote: SocketAddr) -> Search {
        let remote = (!is_tunnel(remote)).then(|| canonical(remote));
        let lookup = |key| self.known.get(&key).filter(|(_, expiry)| now < *expiry);
        let found = remote.and_then(|remote| lookup(remote).or_else(|| lookup(host(remote))));
        Search {
            remote,
            known: found.map(|(size, _)| *size),
            progress: (0, now, 0),
            black_holes: 0,
        }
    }

    /// Stores the result of a search that is over, and forgets a size that has failed.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        search: &mut Search,
        path: &PathStats,
        acks: u64,
    ) {
        let Some(remote) = search.remote else {
            return;
        };
        if path.black_holes_detected > search.black_holes {
            search.black_holes = path.black_holes_detected;
            self.known.remove(&remote);
            self.known.remove(&host(remote));
        }
        search.known.take_if(|size| path.current_mtu > *size);
        if search.known.is_some() || search.black_holes > 0 {
            return;
        }
        if path.sent_plpmtud_probes != search.progress.0 {
            search.progress = (path.sent_plpmtud_probes, now, acks);
        }
        let (_, probed_at, acks_then) = search.progress;
        let is_over = now > probed_at + SEARCH_PAUSE && acks > acks_then;
        let is_full = path.current_mtu >= self.full;
        if is_full || is_over {
            if self.known.len() >= MAX_PATHS {
                self.known.pop_first();
            }
            let key = if is_full { host(remote) } else { remote };
            self.known.insert(key, (path.current_mtu, now + LIFETIME));
            search.known = is_over.then_some(path.current_mtu);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    fn path(size: u16, black_holes: u64) -> PathStats {
        let mut path = PathStats::default();
        (path.current_mtu, path.black_holes_detected) = (size, black_holes);
        path.sent_plpmtud_probes = 9;
        path
    }

    #[test]
    fn the_full_size_holds_for_the_host_until_it_expires_or_fails() {
        let (now, mut sizes) = (Instant::now(), Sizes::new(8900));
        let mut first = sizes.plan_search(now, address(1));
        sizes.observe(now, &mut first, &path(8900, 0), 9);
        let mut second = sizes.plan_search(now, address(2));
        assert_eq!(second.known(), Some(8900));
        assert_eq!(sizes.plan_search(now + LIFETIME, address(1)).known(), None);
        sizes.observe(now, &mut second, &path(1200, 1), 9);
        assert_eq!(sizes.plan_search(now, address(1)).known(), None);
    }

    #[test]
    fn a_smaller_size_holds_for_one_port_once_the_search_is_over() {
        let (now, mut sizes) = (Instant::now(), Sizes::new(8900));
        let later = now + 2 * SEARCH_PAUSE;
        let mut search = sizes.plan_search(now, address(1));
        for (at, acks, known) in [(now, 9, None), (later, 9, None), (later, 10, Some(1452))] {
            sizes.observe(at, &mut search, &path(1452, 0), acks);
            assert_eq!(sizes.plan_search(at, address(1)).known(), known);
        }
        assert_eq!(sizes.plan_search(later, address(2)).known(), None);
    }

    #[test]
    fn the_size_of_a_paused_search_is_not_remembered() {
        let (start, mut sizes) = (Instant::now(), Sizes::new(8900));
        let mut search = sizes.plan_search(start, address(1));
        for acks in 0..5 {
            let now = start + acks * SEARCH_PAUSE;
            search.note_pause(now);
            sizes.observe(now, &mut search, &path(1200, 0), acks.into());
            assert_eq!(sizes.plan_search(now, address(1)).known(), None);
        }
    }

    #[test]
    fn rare_full_datagrams_are_no_demand() {
        let (start, mut demand) = (Instant::now(), SizeDemand::default());
        for period in 0..100 {
            demand.count_full(start + period * DEMAND_TIME, DEMAND_BYTES / 2);
            demand.note_probe(start + period * DEMAND_TIME);
            assert!(!demand.is_present());
        }
    }

    #[test]
    fn a_wider_path_that_a_link_has_found_is_remembered() {
        let (now, mut sizes) = (Instant::now(), Sizes::new(8900));
        sizes
            .known
            .insert(canonical(address(1)), (1452, now + LIFETIME));
        let mut search = sizes.plan_search(now, address(1));
        sizes.observe(now, &mut search, &path(8900, 0), 9);
        assert_eq!(sizes.plan_search(now, address(2)).known(), Some(8900));
    }
}
