//! Remembers the address at which each run of a member has answered this node directly.
//!
//! Only such an address says something about a run. The others in its record may be private to its
//! host, and lead to an unrelated machine from here. A place outlasts the link and the record, so
//! it also shows a death behind a netsplit that has healed since.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::Peer;

/// Most places remembered. Beyond it the one with the oldest link is forgotten.
const MAX_PLACES: usize = 1024;

/// One endpoint of a member's VM. It stays the same when that VM rejoins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    /// The name of the member.
    pub name: NodeName,
    /// The incarnation of its endpoint.
    pub incarnation: u64,
}

impl Run {
    /// Returns `None` for a client.
    pub(crate) fn of_peer(peer: &Peer) -> Option<Self> {
        Some(Self {
            name: peer.name.member()?.clone(),
            incarnation: peer.incarnation,
        })
    }
}

/// No two runs have the same address.
#[derive(Default)]
pub(crate) struct Places(BTreeMap<Run, Place>);

struct Place {
    address: SocketAddr,
    linked_at: Instant,
}

impl Places {
    /// Records a direct link. Returns the other run that had this address.
    pub(crate) fn insert(&mut self, now: Instant, run: Run, address: SocketAddr) -> Option<Run> {
        self.0.remove(&run);
        let mut all = self.0.iter();
        let former = all.find(|(_, place)| place.address == address);
        let former = former.map(|(former, _)| former.clone());
        if let Some(former) = &former {
            self.0.remove(former);
        }
        if self.0.len() >= MAX_PLACES {
            let oldest = self.0.iter().min_by_key(|(_, place)| place.linked_at);
            if let Some(oldest) = oldest.map(|(oldest, _)| oldest.clone()) {
                self.0.remove(&oldest);
            }
        }
        let linked_at = now;
        self.0.insert(run, Place { address, linked_at });
        former
    }

    /// Forgets the place of a run that no longer announces it. A record rarely has the loopback
    /// address, at which a member of this machine listens too.
    pub(crate) fn handle_record(&mut self, run: &Run, announced: &[SocketAddr]) {
        let Some(address) = self.address(run) else {
            return;
        };
        let is_same = |one: &SocketAddr| {
            *one == address || address.ip().is_loopback() && one.port() == address.port()
        };
        if !announced.iter().any(is_same) {
            self.0.remove(run);
        }
    }

    pub(crate) fn address(&self, run: &Run) -> Option<SocketAddr> {
        Some(self.0.get(run)?.address)
    }

    /// The runs with this name, and their addresses.
    pub(crate) fn of_name(&self, name: &NodeName) -> Vec<(Run, SocketAddr)> {
        let named = self.0.iter().filter(|(run, _)| run.name == *name);
        named
            .map(|(run, place)| (run.clone(), place.address))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn run(name: &str, incarnation: u64) -> Run {
        let name = NodeName::parse(format!("{name}@host")).unwrap();
        Run { name, incarnation }
    }

    fn address(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], port))
    }

    #[test]
    fn any_other_run_at_the_address_displaces_the_former_one_once() {
        for next in [run("a", 2), run("b", 1)] {
            let (mut places, now) = (Places::default(), Instant::now());
            let mut insert = |run| places.insert(now, run, address(1, 1));
            assert_eq!(insert(run("a", 1)), None);
            assert_eq!(insert(run("a", 1)), None);
            assert_eq!(insert(next.clone()), Some(run("a", 1)));
            assert_eq!(insert(next), None);
        }
    }

    #[test]
    fn a_namesake_at_another_address_displaces_no_run() {
        let (mut places, now) = (Places::default(), Instant::now());
        places.insert(now, run("a", 1), address(1, 1));
        assert_eq!(places.insert(now, run("a", 2), address(2, 1)), None);
        assert_eq!(places.insert(now, run("a", 3), address(1, 2)), None);
        assert_eq!(places.of_name(&run("a", 1).name).len(), 3);
    }

    #[test]
    fn a_run_that_has_moved_is_not_displaced_at_its_former_address() {
        let (mut places, now) = (Places::default(), Instant::now());
        places.insert(now, run("a", 1), address(1, 1));
        places.insert(now, run("a", 1), address(2, 1));
        assert_eq!(places.insert(now, run("b", 1), address(1, 1)), None);
        places.handle_record(&run("a", 1), &[address(3, 1)]);
        assert_eq!(places.insert(now, run("c", 1), address(2, 1)), None);
    }

    #[test]
    fn a_record_with_the_port_keeps_a_place_on_loopback() {
        let (mut places, now) = (Places::default(), Instant::now());
        let loopback = SocketAddr::from(([127, 0, 0, 1], 7));
        places.insert(now, run("a", 1), loopback);
        places.handle_record(&run("a", 1), &[address(1, 7)]);
        assert_eq!(places.address(&run("a", 1)), Some(loopback));
        places.handle_record(&run("a", 1), &[address(1, 8)]);
        assert_eq!(places.address(&run("a", 1)), None);
    }

    #[test]
    fn a_full_table_forgets_the_oldest_link() {
        let (mut places, start) = (Places::default(), Instant::now());
        for port in 0..=MAX_PLACES as u16 {
            let now = start + Duration::from_secs(port.into());
            places.insert(now, run("a", port.into()), address(1, port));
        }
        assert_eq!(places.0.len(), MAX_PLACES);
        assert_eq!(places.address(&run("a", 0)), None);
    }
}
