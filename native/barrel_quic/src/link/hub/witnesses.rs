//! Decides whether a port that stays closed shows the death of a peer.
//!
//! A firewall that reloads, or that has forgotten a flow, rejects packets as the host of a killed
//! process does. Only the packets that a living peer sends on its own tell the two apart. So a
//! *witness* of a death must have missed such a packet, which a neighbour of the peer gets each second.
//! Other links and sleeping channels wait for the report of a witness, or for the verdict of membership.
//!
//! A NAT that rejects packets also stops those of the peer. So a link to its address is never a witness
//! ([`Hub::ends_at_middlebox`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Hub;
use super::sleepers::is_own_address;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::liveness::Liveness;
use crate::link::policy::Trouble;
use crate::seam::{Code, Peer};
use crate::socket::closed_ports::SERIES_TIME;
use crate::util::panics::catch_panic_async;

/// Within this time the probes of membership find a member that has died with all its neighbours.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);

/// Guards the time of the latest report of a witness about each member.
#[derive(Default)]
pub(super) struct Deaths(Mutex<BTreeMap<NodeName, Instant>>);

impl Deaths {
    fn record(&self, now: Instant, name: &NodeName) {
        let mut all = self.0.lock();
        all.retain(|_, at| now - *at < REPORT_LIFETIME);
        all.insert(name.clone(), now);
    }

    /// Whether a witness has reported this member since its last sign of life. After the death of
    /// several others, no neighbour may be left to do that.
    fn may_include(&self, now: Instant, name: &NodeName, heard_at: Instant) -> bool {
        let is_current = |at: &Instant| *at > heard_at && now - *at < REPORT_LIFETIME;
        let all = self.0.lock();
        all.get(name).is_some_and(is_current)
            || all.values().filter(|at| is_current(at)).count() > 1
    }
}

impl Hub {
    /// Counts a closed-port report, and starts a liveness check unless one is running.
    pub(super) fn handle_closed_port(self: &Arc<Self>, link: &Arc<Link>) {
        if !link.liveness.note_port_closed() {
            return;
        }
        link.doubt_path(Trouble::Silence);
        let (hub, link) = (Arc::clone(self), Arc::clone(link));
        // A panic is logged and does not affect the link.
        tokio::spawn(catch_panic_async("liveness", async move {
            let ping = || link.elicit_answer();
            if link.check_liveness(&link.liveness, ping).await == Liveness::Dead {
                *link.rejected_at.lock() = Some(Instant::now());
                hub.judge_rejected_link(&link);
            }
        }));
    }

    /// Handles the report of a witness, which may be this node.
    pub(crate) fn record_death(&self, name: &NodeName) {
        self.deaths.record(Instant::now(), name);
        for link in self.links() {
            if link.is_rejected() && self.is_reported(&link.peer, link.conn.received_at()) {
                link.close(Code::Unanswered);
            }
        }
    }

    /// Whether the closed port at this address is that of a sleeper, and no proof of its death.
    pub(super) fn awaits_witness(&self, address: SocketAddr) -> bool {
        self.sleepers.find_at(address).is_some_and(|sleeper| {
            self.is_watched_by_others(&sleeper.peer, address)
                && !self.is_reported(&sleeper.peer, Some(sleeper.since))
        })
    }

    fn judge_rejected_link(&self, link: &Link) {
        if self.is_witness(link) {
            link.close(Code::Unanswered);
            if let Some(name) = link.peer.name.member() {
                self.record_death(name);
            }
        } else if self.is_reported(&link.peer, link.conn.received_at()) {
            link.close(Code::Unanswered);
        }
    }

    /// Whether a living peer would have sent a packet on this link, or no other node would notice.
    fn is_witness(&self, link: &Link) -> bool {
        if !link.is_direct() {
            return true;
        }
        let may_be_relaxed =
            !self.leads_to_neighbour(link) && self.is_watched_by_others(&link.peer, link.remote());
        !may_be_relaxed && !link.awaits_rare_keep_alive()
    }

    /// A second link to a neighbour has no gossip, and may be relaxed.
    fn leads_to_neighbour(&self, link: &Link) -> bool {
        let directory = self.upper.directory();
        link.has_transient_streams()
            && directory.is_some_and(|all| all.is_neighbour(&link.peer.key))
    }

    /// Whether this node would learn from the neighbours of the peer that this port is closed.
    pub(super) fn is_watched_by_others(&self, peer: &Peer, address: SocketAddr) -> bool {
        let (Some(name), Some(directory)) = (peer.name.member(), self.upper.directory()) else {
            return false;
        };
        directory.has_neighbour()
            && directory.member(name).is_some_and(|member| {
                member.is_up && member.key == peer.key && is_own_address(&member, address)
            })
    }

    fn is_reported(&self, peer: &Peer, heard_at: Option<Instant>) -> bool {
        let (Some(name), Some(heard_at)) = (peer.name.member(), heard_at) else {
            return false;
        };
        self.deaths.may_include(Instant::now(), name, heard_at)
    }
}

impl Link {
    /// Whether a liveness check has failed, and no frame has arrived since.
    fn is_rejected(&self) -> bool {
        let rejected_at = *self.rejected_at.lock();
        rejected_at.is_some() && self.conn.received_at() < rejected_at
    }

    /// Whether an end has announced a long interval, and the peer's keep-alive is not overdue. The
    /// margin is shorter than a check, so it delays no verdict on an idle link.
    fn awaits_rare_keep_alive(&self) -> bool {
        let interval = self.conn.announced_keep_alive() + SERIES_TIME / 2;
        let heard_at = self.conn.received_at();
        heard_at.is_some_and(|at| at.elapsed() < interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn name(text: &str) -> NodeName {
        NodeName::parse(format!("{text}@host")).unwrap()
    }

    #[test]
    fn a_report_counts_until_a_sign_of_life_or_the_end_of_its_lifetime() {
        let deaths = Deaths::default();
        let start = Instant::now();
        deaths.record(start + SECOND, &name("a"));
        let now = start + 3 * SECOND;
        assert!(deaths.may_include(now, &name("a"), start));
        assert!(!deaths.may_include(now, &name("a"), start + 2 * SECOND));
        assert!(!deaths.may_include(now + REPORT_LIFETIME, &name("a"), start));
    }

    #[test]
    fn only_the_deaths_of_several_others_may_include_a_member() {
        let deaths = Deaths::default();
        let start = Instant::now();
        let now = start + 3 * SECOND;
        deaths.record(start + SECOND, &name("b"));
        deaths.record(start + SECOND, &name("b"));
        assert!(!deaths.may_include(now, &name("a"), start));
        deaths.record(now, &name("c"));
        assert!(deaths.may_include(now, &name("a"), start));
        assert!(!deaths.may_include(now, &name("a"), start + 2 * SECOND));
    }
}
