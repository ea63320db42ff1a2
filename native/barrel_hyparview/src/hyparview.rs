// SPDX-License-Identifier: Apache-2.0

//! The state machine and its public methods. `handle_message` is in `receive.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use barrel_base::{Pace, RateLimiter};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Peer;
use crate::active::ActiveView;
use crate::backoff::Backoff;
use crate::component::ComponentTracker;
use crate::config::{ACTIVE_SIZE, Config, MAX_VIEW};
use crate::ended_links::EndedLinks;
use crate::island::Surroundings;
use crate::lost::LostPeers;
use crate::mass_join::MassJoin;
use crate::message::{Component, DisconnectReason, MAX_PEERS, Message};
use crate::output::{DownReason, Event, Link, LinkDown, Output};
use crate::passive::PassiveView;
use crate::rate_limit::RateLimiters;
use crate::request::{Purpose, Requests};
use crate::routine::Period;
use crate::sampler::Sampler;
use crate::seekers::Seekers;
use crate::shuffle::PendingShuffle;
use crate::stats::Stats;
use crate::switch::Role;

/// Peers whose group is remembered. Only the groups of recent requesters matter.
const MAX_GROUPS: usize = 256;

/// The views of one node.
#[derive(Clone, Debug)]
pub struct HyParView<P> {
    pub(crate) me: P,
    pub(crate) config: Config,
    pub(crate) rng: ChaCha8Rng,
    /// The cluster size from the directory; 0 while unknown.
    pub(crate) members: usize,
    /// The largest cluster size since the last unsuccessful search.
    pub(crate) most_members: usize,
    /// Shuffle periods that the search for missing members has taken so far.
    pub(crate) search_periods: u32,
    pub(crate) left: bool,

    pub(crate) active: ActiveView<P>,
    pub(crate) surroundings: Surroundings<P>,
    pub(crate) passive: PassiveView<P>,
    pub(crate) sampler: Sampler<P>,
    pub(crate) lost: LostPeers<P>,
    pub(crate) component_tracker: ComponentTracker<P>,

    pub(crate) requests: Requests<P>,
    /// Candidates to skip in this repair pass. A pass usually ends with the shuffle period.
    pub(crate) refused: BTreeSet<P>,
    /// Further shuffle periods that this pass may last if all members have refused.
    pub(crate) pass_extensions: u32,
    /// Whether this pass has run out of candidates.
    pub(crate) exhausted: bool,
    pub(crate) under_filled_since: Option<Duration>,
    /// The backoff after refused repair requests.
    pub(crate) backoff: Backoff,
    /// Set while this node takes part in a mass join.
    pub(crate) mass_join: Option<MassJoin>,
    /// Set while dials are slow or many nodes join: the end of the pause of routine work.
    pub(crate) paused_until: Option<Duration>,
    /// The cluster size at the start of this period, if this node had a neighbour then.
    pub(crate) members_at_tick: Option<usize>,
    /// Peers with a free slot, as named in the last refusal that this node received.
    pub(crate) hints: Vec<P>,
    /// Peers that this node recently refused.
    pub(crate) seekers: Seekers<P>,
    pub(crate) ended: EndedLinks<P>,

    /// The time of the next shuffle; `None` until the first input.
    pub(crate) shuffle_at: Option<Duration>,
    pub(crate) pace: Pace,
    pub(crate) period: Period,
    pub(crate) pending_shuffle: Option<PendingShuffle<P>>,
    /// Probed peers, with the deadline for their reply.
    pub(crate) probing: BTreeMap<P, Duration>,
    /// Shuffle periods until this node may merge with another component again.
    pub(crate) merge_pause: u32,
    pub(crate) role: Option<Role<P>>,

    pub(crate) groups: VecDeque<(P, u64)>,
    pub(crate) forced_limit: RateLimiters<Group<P>>,
    pub(crate) forced_total_limit: RateLimiter,
    pub(crate) hub_limit: RateLimiter,
    pub(crate) urgent_limit: RateLimiters<P>,
    pub(crate) ordinary_limit: RateLimiters<P>,
    /// Per receiver: the rate of messages sent on behalf of other peers.
    pub(crate) relayed_limit: RateLimiters<P>,

    pub(crate) outputs: VecDeque<Output<P>>,
    pub(crate) stats: Stats,
}

/// A set of peers that share one eviction budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Group<P> {
    Named(u64),
    Alone(P),
}

/// The state to keep across a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saved<P> {
    /// Lost peers, and how long ago they were lost.
    pub lost: Vec<(P, Duration)>,
    /// Contacts to join through, most recent last.
    pub seeds: Vec<P>,
}

impl<P: Peer> HyParView<P> {
    /// Creates a node without neighbours. It accepts joins but does not join on its own.
    ///
    /// View sizes are capped at [`MAX_VIEW`], and the active view has at least one slot.
    #[must_use]
    pub fn new(me: P, config: Config, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (lost, seeds) = config
            .lost_peers
            .as_ref()
            .map_or((0, 0), |lost_config| (lost_config.size, lost_config.seeds));
        let passive = PassiveView::new(config.passive_size.min(MAX_VIEW), config.introducer_share);
        let sampler = Sampler::new(&mut rng, config.sampler.unwrap_or(0).min(MAX_VIEW));
        let seekers = config.seekers.unwrap_or(0);
        Self {
            me,
            config,
            rng,
            members: 0,
            most_members: 0,
            search_periods: 0,
            left: false,
            active: ActiveView::new(),
            surroundings: Surroundings::new(),
            passive,
            sampler,
            lost: LostPeers::new(lost.min(MAX_VIEW), seeds.min(MAX_VIEW)),
            component_tracker: ComponentTracker::new(me),
            requests: Requests::new(),
            refused: BTreeSet::new(),
            pass_extensions: 0,
            exhausted: false,
            under_filled_since: None,
            backoff: Backoff::default(),
            mass_join: None,
            paused_until: None,
            members_at_tick: None,
            hints: Vec::new(),
            seekers: Seekers::new(seekers.min(MAX_PEERS)),
            ended: EndedLinks::new(),
            shuffle_at: None,
            pace: Pace::default(),
            period: Period::Full,
            pending_shuffle: None,
            probing: BTreeMap::new(),
            merge_pause: 0,
            role: None,
            groups: VecDeque::new(),
            forced_limit: RateLimiters::new(),
            forced_total_limit: RateLimiter::default(),
            hub_limit: RateLimiter::default(),
            urgent_limit: RateLimiters::new(),
            ordinary_limit: RateLimiters::new(),
            relayed_limit: RateLimiters::new(),
            outputs: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Sets the initial component epoch; call it before any other input. If `epoch` has grown by
    /// at least one per shuffle period since the previous start, other nodes immediately accept
    /// this node as the owner of the component's smallest id again.
    pub fn set_initial_epoch(&mut self, epoch: u64) {
        self.component_tracker.set_initial_epoch(epoch);
    }

    /// Restores what [`Self::saved`] returned before a restart.
    pub fn restore(&mut self, now: Duration, saved: Saved<P>) {
        self.start_timers(now);
        for (peer, before) in saved.lost {
            if peer != self.me && !self.active.contains(peer) {
                self.lost.insert(now, peer, before);
            }
        }
        for seed in saved.seeds {
            if seed != self.me {
                self.lost.insert_seed(seed);
            }
        }
        self.finish_input(now);
    }

    /// The state to keep across a restart. Current neighbours are included as seeds, because a
    /// node that never joined through a contact has no others.
    #[must_use]
    pub fn saved(&self, now: Duration) -> Saved<P> {
        let known = |peer: &P| !self.active.contains(*peer);
        let seeds = self.lost.seeds().filter(known);
        Saved {
            lost: self.lost.saved(now),
            seeds: seeds.chain(self.active.peers()).collect(),
        }
    }

    /// The remembered contacts.
    pub fn seeds(&self) -> impl Iterator<Item = P> {
        self.lost.seeds()
    }

    /// Joins through `contact`. If it accepts, it becomes a neighbour even if the active view is
    /// full, so this can also merge two clusters.
    pub fn join(&mut self, now: Duration, contact: P) {
        self.start_timers(now);
        if contact == self.me {
            return;
        }
        self.left = false;
        self.restore_pace(now);
        self.lost.insert_seed(contact);
        // A pending JOIN is not repeated, because each one starts random walks.
        let request = self.requests.find(contact);
        let waits = request.is_some_and(|request| request.purpose == Purpose::Join);
        if !self.active.contains(contact) && !waits && !self.request(now, contact, Purpose::Join) {
            self.emit(Event::JoinFailed { contact });
        }
        self.finish_input(now);
    }

    /// Disconnects all neighbours, keeps them as seeds and clears both views. Until the next
    /// [`Self::join`], the node makes and accepts no requests.
    pub fn leave(&mut self, now: Duration) {
        self.start_timers(now);
        self.left = true;
        self.role = None;
        let active: Vec<P> = self.active.peers().collect();
        for peer in active {
            self.drop_neighbor(
                now,
                peer,
                DownReason::Leaving,
                Some(DisconnectReason::Leaving),
            );
            // A node that never joined through a contact has no other seeds for a restart.
            self.lost.insert_seed(peer);
        }
        let waiting = self.requests.iter().map(|request| request.peer);
        let waiting: Vec<P> = waiting.chain(self.probing.keys().copied()).collect();
        self.requests.clear();
        self.probing.clear();
        waiting.into_iter().for_each(|peer| self.release(peer));
        self.passive.clear();
        self.sampler.clear();
        self.refused.clear();
        self.backoff.reset();
        self.mass_join = None;
        self.hints.clear();
        self.seekers.clear();
        self.pending_shuffle = None;
        self.under_filled_since = None;
        self.component_tracker.restart();
        self.finish_input(now);
    }

    /// Reports that a link has ended. The peer need not be a neighbour.
    pub fn handle_link_down(&mut self, now: Duration, peer: P, link: Link, reason: LinkDown) {
        self.start_timers(now);
        self.ended.insert(peer, link);
        let waited = self.requests.contains(peer) || self.probing.contains_key(&peer);
        if self.active.find(peer).is_some_and(|n| n.link > link) {
            return;
        }
        let failed = reason == LinkDown::Failed;
        if self.active.contains(peer) {
            let reason = if failed {
                DownReason::LinkFailed
            } else {
                DownReason::LinkClosed
            };
            self.drop_neighbor(now, peer, reason, None);
        }
        self.initiator_lost(peer, link);
        if failed {
            self.probing.remove(&peer);
            self.request_failed(now, peer);
        } else {
            self.retry_request(peer);
        }
        if waited {
            self.release(peer);
        }
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// Reports that a dial for an [`Output::Send`] failed.
    pub fn handle_dial_failed(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        if self.active.contains(peer) {
            // The peer may have this node as a neighbour over a link that it dialled itself.
            let disconnect_reason = Some(DisconnectReason::Unwanted);
            self.drop_neighbor(now, peer, DownReason::LinkFailed, disconnect_reason);
        }
        self.probing.remove(&peer);
        self.passive.remove(peer);
        self.sampler.forget(&mut self.rng, peer);
        self.request_failed(now, peer);
        self.release(peer);
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// Sets the number of cluster members, including this node.
    pub fn handle_cluster_size(&mut self, now: Duration, members: usize) {
        self.start_timers(now);
        if let Some(mass_join) = self.mass_join.as_mut().filter(|_| members > self.members) {
            mass_join.extend(now);
        }
        if members != self.members {
            self.restore_pace(now);
            self.pass_extensions = 0;
        }
        self.members = members;
        self.most_members = self.most_members.max(members);
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// Reports that a member is reachable, after [`Self::handle_cluster_size`] has counted it.
    pub fn handle_member_up(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        if self.lost.contains(peer) {
            self.offer_free_slot(now, peer);
        }
        self.finish_input(now);
    }

    /// Assigns a peer to a group, such as a network prefix. The peers of a group share one
    /// eviction budget. An unassigned peer is a group of its own.
    pub fn handle_group(&mut self, now: Duration, peer: P, group: u64) {
        self.start_timers(now);
        self.groups.retain(|(other, _)| *other != peer);
        if self.groups.len() >= MAX_GROUPS {
            self.groups.pop_front();
        }
        self.groups.push_back((peer, group));
    }

    /// Removes a peer that is known to have left the cluster from all views and tables. Its own
    /// DISCONNECT may not have arrived.
    pub fn handle_left(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        self.forget(now, peer, DownReason::PeerLeft, None);
        self.lost.forget(peer);
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// Disconnects an untrusted peer and removes it from all views and tables.
    pub fn handle_forget(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        self.forget(
            now,
            peer,
            DownReason::Forgotten,
            Some(DisconnectReason::Unwanted),
        );
        self.lost.forget(peer);
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// Gives the peers that answer more time for the requests that are due. Call it before
    /// [`Self::handle_timeout`]. The driver must report it if such a peer falls silent.
    pub fn extend_waits(&mut self, now: Duration, is_answering: impl Fn(P) -> bool) {
        self.requests
            .extend(now, self.config.neighbor_timeout, is_answering);
    }

    /// Handles expired deadlines.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.start_timers(now);
        self.expire(now);
        self.backoff.expire(now);
        self.mass_join = self.mass_join.filter(|mass_join| mass_join.until() > now);
        self.paused_until = self.paused_until.filter(|until| *until > now);
        if self.shuffle_at.is_some_and(|at| at <= now) {
            self.schedule_shuffle(now);
            if !self.left {
                self.tick(now);
            }
        }
        self.fill_active_view(now);
        self.finish_input(now);
    }

    /// When [`Self::handle_timeout`] is to be called next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        let probing = self.probing.values().min().copied();
        let role = self.role.as_ref().map(Role::until);
        let shuffle = self.shuffle_at.unwrap_or(Duration::ZERO);
        [
            self.requests.next_timeout(),
            probing,
            role,
            self.backoff.until(),
            self.mass_join.map(MassJoin::until),
            self.paused_until,
            Some(shuffle),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next action for the driver. Call it until `None` after each input.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<Output<P>> {
        self.outputs.pop_front()
    }

    /// This node's id.
    pub fn me(&self) -> P {
        self.me
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The active view, oldest neighbour first.
    pub fn active(&self) -> impl Iterator<Item = P> {
        self.active.peers()
    }

    /// The passive view.
    pub fn passive(&self) -> impl Iterator<Item = P> {
        self.passive.peers()
    }

    /// Peers lost to failures and not found again.
    pub fn lost(&self) -> impl Iterator<Item = P> {
        self.lost.peers()
    }

    /// The peers that this node has asked to become neighbours, and that have not replied.
    pub fn requested(&self) -> impl Iterator<Item = P> {
        self.requests.iter().map(|request| request.peer)
    }

    /// Whether `peer` is a neighbour.
    #[must_use]
    pub fn is_active(&self, peer: P) -> bool {
        self.active.contains(peer)
    }

    /// Whether the overlay needs a link to `peer`.
    #[must_use]
    pub fn needs(&self, peer: P) -> bool {
        self.active.contains(peer)
            || self.requests.contains(peer)
            || self.probing.contains_key(&peer)
            || matches!(self.role, Some(Role::Candidate { initiator, .. }) if initiator == peer)
    }

    /// The current target and maximum size of the active view.
    #[must_use]
    pub fn target(&self) -> usize {
        let small = self.members <= self.config.small_cluster_size;
        let target = match self.config.active_size {
            Some(size) => size,
            None if small => ACTIVE_SIZE.max(self.members.saturating_sub(1)),
            None => ACTIVE_SIZE,
        };
        target.clamp(1, MAX_VIEW)
    }

    /// The component that this node believes it is in; `None` without [`Config::lost_peers`].
    #[must_use]
    pub fn component(&self) -> Option<Component<P>> {
        self.config
            .lost_peers
            .as_ref()
            .map(|_| self.component_tracker.component())
    }

    /// Counters since the start.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// On the first input, schedules the first shuffle at a random phase, so that nodes started
    /// together do not shuffle together.
    pub(crate) fn start_timers(&mut self, now: Duration) {
        if self.shuffle_at.is_none() {
            self.pace.restart(now);
            let period = self.config.shuffle_period.as_micros();
            let period = u64::try_from(period).unwrap_or(u64::MAX);
            let phase = self.rng.random_range(0..=period);
            self.shuffle_at = Some(now.saturating_add(Duration::from_micros(phase)));
        }
    }

    /// Schedules the next shuffle one period after the last, or after `now` if that is in the past.
    fn schedule_shuffle(&mut self, now: Duration) {
        let period = self.config.shuffle_period.max(Duration::from_millis(1));
        let next = self.shuffle_at.unwrap_or(now).saturating_add(period);
        self.shuffle_at = Some(if next > now {
            next
        } else {
            now.saturating_add(period)
        });
    }

    /// Ends the requests, switch and probes that have timed out.
    fn expire(&mut self, now: Duration) {
        while let Some(request) = self.requests.overdue(now) {
            self.request_failed(now, request.peer);
            self.release(request.peer);
        }
        self.expire_role(now);
        let late = |(peer, until): (&P, &Duration)| (*until <= now).then_some(*peer);
        let silent: Vec<P> = self.probing.iter().filter_map(late).collect();
        for peer in silent {
            self.probing.remove(&peer);
            self.release(peer);
        }
    }

    /// Removes the peer from both views and cancels all pending work with it.
    pub(crate) fn forget(
        &mut self,
        now: Duration,
        peer: P,
        reason: DownReason,
        disconnect: Option<DisconnectReason>,
    ) {
        let asked = self.requests.contains(peer) || self.probing.contains_key(&peer);
        self.drop_neighbor(now, peer, reason, disconnect);
        self.abandon_request(peer);
        self.probing.remove(&peer);
        self.passive.remove(peer);
        self.sampler.forget(&mut self.rng, peer);
        self.lost.remove(peer);
        self.seekers.remove(peer);
        if asked {
            self.release(peer);
        }
    }

    pub(crate) fn send(&mut self, to: P, msg: Message<P>) {
        self.outputs.push_back(Output::Send { to, msg });
    }

    /// Sends a message on behalf of another peer, or drops it at half of the receiver's rate
    /// limit. The other half is reserved for this node's own messages, so that a flood from a
    /// third peer cannot make the receiver blame this node.
    pub(crate) fn relay(&mut self, now: Duration, to: P, msg: Message<P>) {
        if let Some(limit) = &self.config.rate_limit {
            let (burst, period) = limit.ordinary;
            if !self
                .relayed_limit
                .try_take(now, to, (burst / 2, period * 2))
            {
                self.stats.walks_dropped += 1;
                return;
            }
        }
        self.send(to, msg);
    }

    pub(crate) fn emit(&mut self, event: Event<P>) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Emits `Release` unless the link to `peer` is still needed.
    pub(crate) fn release(&mut self, peer: P) {
        if !self.needs(peer) {
            self.outputs.push_back(Output::Release { peer });
        }
    }

    /// Runs at the end of every input.
    pub(crate) fn finish_input(&mut self, now: Duration) {
        self.prevent_island(now);
        let possible = match self.members {
            0 => self.target(),
            members => self.target().min(members - 1),
        };
        self.under_filled_since = if self.left || self.active.len() >= possible {
            None
        } else {
            self.under_filled_since.or(Some(now))
        };
        debug_assert_eq!(self.check(), Ok(()));
    }
}
