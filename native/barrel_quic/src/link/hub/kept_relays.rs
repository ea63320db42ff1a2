//! The relays that this node knows. It keeps links to two while other members cannot dial it, and
//! its record names them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Hub;
use super::candidates::Scope;
use crate::identity::PublicKey;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::circuit::{CircuitMessage, RelayStream};
use crate::seam::Candidate;
use crate::socket::interfaces;
use crate::socket::routes::PathKind;
use crate::util::panics::catch_panic_async;

/// One relay may die.
pub(super) const KEPT: usize = 2;

/// The pauses between dials for a missing relay. The cluster may have no other one.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The time after a new link in which its peer reports the address of this node. It also limits the
/// work that a burst of links causes.
const SETTLE_TIME: Duration = Duration::from_millis(250);

/// Members among which one is chosen for a dial.
const CANDIDATES: usize = 16;

/// Relays that are remembered because they have worked.
const RECENT: usize = 2;

/// The relays that this node knows.
#[derive(Default)]
pub(super) struct Relays {
    /// Guards the relays that this node keeps.
    kept: Mutex<Vec<(NodeName, PublicKey)>>,
    /// Guards the relays that have worked, the latest first.
    recent: Mutex<VecDeque<NodeName>>,
    /// Guards the limit of [`Hub::search_later`].
    searches: Mutex<RateLimiter>,
    /// A link is up or has moved, or the addresses of this node have changed.
    may_change: Notify,
}

impl Hub {
    /// The relays that this node keeps, and those that have worked.
    pub(super) fn known_relays(&self) -> Vec<NodeName> {
        let mut relays: Vec<_> = self.relays.recent.lock().iter().cloned().collect();
        relays.extend(self.kept_relays().into_iter().map(|(name, _)| name));
        relays
    }

    /// Remembers the relay of a path that a link to `peer` has taken.
    pub(super) fn note_relay(&self, peer: &NodeName, path: &Candidate) {
        if let Candidate::Relay(relay) = path
            && relay != peer
        {
            let mut recent = self.relays.recent.lock();
            recent.retain(|known| known != relay);
            recent.push_front(relay.clone());
            recent.truncate(RECENT);
        }
    }

    /// Follows a failed dial that asked only the known relays. If the member is still up when a death
    /// would be known, it is dialled with a search, and later dials ask the relay that was found.
    ///
    /// By default the search follows after 15 s, and at most once a minute.
    pub(super) fn search_later(self: &Arc<Self>, name: NodeName) {
        let delay = self.handshake_timeout * 3 / 2;
        let rate = Rate::every(delay * 4, 1);
        if !self.member(&name).is_some_and(|member| member.is_up)
            || !self.relays.searches.lock().try_take(self.now(), rate)
        {
            return;
        }
        let hub = Arc::downgrade(self);
        tokio::spawn(catch_panic_async("search", async move {
            sleep(delay).await;
            let hub = hub.upgrade()?;
            let member = hub.member(&name).filter(|member| member.is_up)?;
            hub.dial_member(&name, member, Scope::Search).await
        }));
    }

    /// The relays that this node keeps.
    pub(crate) fn kept_relays(&self) -> Vec<(NodeName, PublicKey)> {
        self.relays.kept.lock().clone()
    }

    /// Checks whether this node needs relays, or has better ones.
    pub(crate) fn recheck_relays(&self) {
        self.relays.may_change.notify_one();
        self.entrances.recheck();
    }

    /// Never ends.
    pub(crate) async fn keep_relays(self: Arc<Self>) {
        let (mut keeping, mut dialling) = (JoinSet::new(), JoinSet::new());
        let (mut pause, mut dial_at, mut is_lacking) = (MIN_PAUSE, Instant::now(), false);
        loop {
            tokio::select! {
                () = self.relays.may_change.notified() => {}
                () = sleep_until(dial_at), if is_lacking => {}
                Some(ended) = keeping.join_next() => {
                    self.change_relays(|kept| kept.retain(|(name, _)| ended.as_ref().ok() != Some(name)));
                    (pause, dial_at) = (MIN_PAUSE, Instant::now());
                }
            }
            is_lacking = false;
            if !self.needs_relays() {
                keeping = JoinSet::new();
                self.change_relays(Vec::clear);
                continue;
            }
            sleep(SETTLE_TIME).await;
            for link in self.hop_links() {
                if let Some((name, mut stream)) = self.keep_relay(&link).await {
                    self.change_relays(|kept| kept.push((name.clone(), link.peer.key)));
                    let hub = Arc::clone(&self);
                    keeping.spawn(async move {
                        tokio::select! {
                            () = stream.ended() => {}
                            () = hub.wait_unfit(&link) => {}
                        }
                        name
                    });
                }
            }
            is_lacking = keeping.len() < KEPT;
            if is_lacking && dial_at <= Instant::now() {
                (pause, dial_at) = ((pause * 2).min(MAX_PAUSE), Instant::now() + pause);
                while dialling.try_join_next().is_some() {}
                if let Some(name) = self.choose_relay() {
                    let hub = Arc::clone(&self);
                    dialling.spawn(async move { hub.hop_link(&name, true).await.is_some() });
                }
            }
        }
    }

    fn change_relays(&self, change: impl FnOnce(&mut Vec<(NodeName, PublicKey)>)) {
        let has_changed = {
            let mut kept = self.relays.kept.lock();
            let before = kept.len();
            change(&mut kept);
            kept.len() != before
        };
        if let Some(directory) = self.upper.directory().filter(|_| has_changed) {
            directory.handle_relays_changed();
        }
    }

    fn needs_relays(&self) -> bool {
        let is_outside = || {
            let links = self.links();
            let has_circuits = links
                .iter()
                .any(|link| link.path().kind() == PathKind::Circuit);
            links.iter().any(|link| {
                link.has_opened_tcp() || has_circuits && self.entrances.is_forwarded(link.path())
            })
        };
        self.upper.directory().is_some_and(|directory| {
            directory.is_behind_nat() || self.paths.has_moved() && is_outside()
        })
    }

    /// Asks the peer of a link to be a relay of this node, if it is needed and suitable.
    async fn keep_relay(&self, link: &Arc<Link>) -> Option<(NodeName, RelayStream)> {
        let (name, kept) = (link.peer.name.member()?, self.kept_relays());
        let is_needed = kept.len() < KEPT && kept.iter().all(|(kept, _)| kept != name);
        let is_outside = leads_outside(link) || self.entrances.is_forwarded(link.path());
        if !is_needed || !is_outside || !self.member(name)?.is_open_relay {
            return None;
        }
        if link.path().kind() == PathKind::Direct && self.entrances.is_forwarded(link.path()) {
            link.mark_balanced();
        }
        let asking = async {
            let mut stream = link.open_relay_stream(&CircuitMessage::Keep).await?;
            (stream.read().await? == CircuitMessage::Accept).then_some(stream)
        };
        let stream = timeout(MIN_PAUSE + 2 * link.conn.rtt(), asking).await;
        Some((name.clone(), stream.ok()??))
    }

    /// Waits until a link can no longer be the hop of a new circuit.
    async fn wait_unfit(&self, link: &Link) {
        while link.hop().is_some() && !link.is_draining() && !link.is_silent() {
            sleep(MIN_PAUSE).await;
        }
    }

    /// Returns an unlinked member that may be a relay.
    fn choose_relay(&self) -> Option<NodeName> {
        let needs_tcp = self.hop_links().iter().any(|link| link.has_opened_tcp());
        let is_suitable = |name: &NodeName| {
            let member = self.member(name);
            member.is_some_and(|one| one.is_open_relay && (!needs_tcp || one.tcp_port.is_some()))
                && self.table.lock().preferred(name).is_none()
        };
        let candidates = self.upper.directory()?.relay_candidates(None, CANDIDATES);
        candidates.into_iter().find(is_suitable)
    }
}

/// Whether the link passes the NAT or the firewall. A relay on this side of it would be of no use.
fn leads_outside(link: &Link) -> bool {
    let seen = link.seen_address();
    link.has_opened_tcp() || seen.is_some_and(|seen| !interfaces::is_local(seen.ip()))
}
