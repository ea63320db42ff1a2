//! Keeps the evidence that a silent member has died, for its links and its sleeping channel alike.
//!
//! A *vacancy* is a sign that a member has left its address: the port was closed, or another node has
//! answered there. One such sign proves nothing, because a firewall causes it too. A removed container
//! gives no second one.
//!
//! ```text
//!                a vacancy, seen here                 the member           no answer to a
//!                or by another member                 is unreachable       last check
//!   no evidence ─────────────────────► has evidence ───────────────► check ──────────────► ended
//!        ▲                                  │                          │
//!        └──────────────────────────────────┴──────────────────────────┘
//!                           a frame, a new link or a refutation
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::Hub;
use super::sleepers::is_own_address;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::policy::ANSWER_TIME;
use crate::seam::Peer;

/// For this time after a vacancy, work that began before `nodedown` may still address the member.
const RECENT: Duration = Duration::from_secs(30);

/// Guards the time of the evidence about each peer. Only links and sleepers get any.
#[derive(Default)]
pub(super) struct Vacancies(Mutex<BTreeMap<NodeName, Instant>>);

impl Vacancies {
    pub(super) fn void(&self, name: &NodeName) {
        self.0.lock().remove(name);
    }

    /// Voids the evidence that is older than the latest frame of this link.
    pub(super) fn void_if_heard(&self, link: &Link) {
        let (Some(name), Some(heard_at)) = (link.peer.name.member(), link.conn.received_at())
        else {
            return;
        };
        let mut all = self.0.lock();
        if all.get(name).is_some_and(|since| *since < heard_at) {
            all.remove(name);
        }
    }
}

/// What the cluster has found out about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberNews {
    /// It is suspected, or is no longer up.
    Doubted,
    /// It has refuted a suspicion.
    Alive,
    /// A member has seen a vacancy.
    Vacancy,
}

impl Hub {
    /// Also asks for a sign of life, because the next keep-alive may be far.
    pub(crate) fn handle_member_news(&self, name: &NodeName, news: MemberNews) {
        match news {
            MemberNews::Alive => self.vacancies.void(name),
            MemberNews::Vacancy if self.name.member() == Some(name) => self.reopen_flows(),
            MemberNews::Vacancy if self.paths.icmp().is_some() => {
                self.record_vacancy(name);
            }
            MemberNews::Vacancy | MemberNews::Doubted => {}
        }
        self.ping_links(name);
    }

    /// Starts the last check of the links to an unreachable member, if there is evidence of its death.
    /// Returns whether there is.
    pub(crate) fn check_unreachable(&self, name: &NodeName) -> bool {
        if !self.has_vacancy(name) {
            return false;
        }
        for link in self.links_to(name) {
            link.reported_dead.notify_one();
        }
        true
    }

    /// Ends if the dial for a member that has just died gets no quick answer. One call of `global`
    /// dials such a member three times in a row. The dial itself goes on, in case it has restarted.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(super) async fn await_futile_dial(&self, name: &NodeName) {
        let has_just_died = || {
            let since = self.vacancies.0.lock().get(name).copied();
            since.is_some_and(|since| since.elapsed() < RECENT)
                && self.member(name).is_some_and(|member| !member.is_up)
        };
        while has_just_died() {
            sleep(ANSWER_TIME).await;
            if self.dials_without_answer().contains(name) && has_just_died() {
                return;
            }
        }
        std::future::pending().await
    }

    pub(super) fn has_vacancy(&self, name: &NodeName) -> bool {
        for link in self.links_to(name) {
            self.vacancies.void_if_heard(&link);
        }
        self.vacancies.0.lock().contains_key(name)
    }

    /// Handles a closed port or another node at the address of this link.
    pub(super) fn witness_on_link(&self, link: &Link) {
        if let Some(heard_at) = link.conn.received_at().filter(|_| link.is_direct()) {
            self.witness(&link.peer, link.remote(), heard_at);
        }
    }

    /// The same for the address of a sleeper. If that peer has a link, its address may be another.
    pub(super) fn witness_on_sleeper(&self, address: SocketAddr, is_meant: impl Fn(&Peer) -> bool) {
        if let Some(sleeper) = self.sleepers.find_at(address)
            && let Some(name) = sleeper.peer.name.member()
            && is_meant(&sleeper.peer)
            && self.links_to(name).is_empty()
        {
            self.witness(&sleeper.peer, address, sleeper.since);
        }
    }

    /// A node at `address` has refused a dial for `name`, in the way of a node with another name. The
    /// member itself does that after a change of the secret, but then it answers on its link.
    pub(super) fn handle_stranger(&self, name: &NodeName, address: SocketAddr) {
        for link in self.links_to(name) {
            if link.remote() == address && !link.is_answering() {
                self.witness_on_link(&link);
            }
        }
        self.witness_on_sleeper(address, |peer| peer.name.member() == Some(name));
    }

    /// A new link is a sign of life of its peer, and a vacancy of any other peer at its address.
    pub(super) fn update_vacancies(&self, new: &Link) {
        if let Some(name) = new.peer.name.member() {
            self.vacancies.void(name);
        }
        if !new.is_direct() {
            return;
        }
        let address = new.remote();
        let is_other = |peer: &Peer| peer.name != new.peer.name;
        for link in self.links() {
            if link.remote() == address && is_other(&link.peer) {
                self.witness_on_link(&link);
            }
        }
        self.witness_on_sleeper(address, is_other);
    }

    /// Records and spreads a vacancy, unless the address says nothing about this one peer.
    fn witness(&self, peer: &Peer, address: SocketAddr, heard_at: Instant) {
        if let Some(name) = peer.name.member()
            && let Some(directory) = self.upper.directory()
            && let Some(member) = directory.member(name)
            && member.key == peer.key
            && is_own_address(&member, address)
            && !directory.is_shared(name, address, heard_at)
            && self.record_vacancy(name)
        {
            directory.report_vacancy(name);
        }
    }

    /// Returns whether the evidence is new.
    fn record_vacancy(&self, name: &NodeName) -> bool {
        let is_peer = |name: &NodeName| {
            !self.links_to(name).is_empty() || self.sleepers.find(Some(name)).is_some()
        };
        if !is_peer(name) || self.has_vacancy(name) {
            return false;
        }
        let mut all = self.vacancies.0.lock();
        all.retain(|other, since| since.elapsed() < RECENT || is_peer(other));
        all.insert(name.clone(), Instant::now());
        true
    }
}
