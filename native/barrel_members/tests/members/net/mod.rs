// SPDX-License-Identifier: Apache-2.0

//! A simulated cluster in virtual time.
//!
//! A broadcast reaches each node after a random delay. Neighbours are fixed pairs that relink
//! every two seconds if both are reachable. A dial makes five attempts, one second apart. Loss
//! delays or drops broadcasts and makes dial attempts fail.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use barrel_members::{
    Claim, Config, DownReason, Event, Members, Message, Output, RecordError, RecordSummary, Status,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub(crate) type Id = u32;

const RELINK: Duration = Duration::from_secs(2);
const TRIES: u32 = 5;

pub(crate) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

enum Action {
    Wake,
    Claim {
        from: Id,
        claim: Claim<Id>,
    },
    Message {
        from: Id,
        msg: Message<Id>,
    },
    Record {
        member: Id,
        summary: Arc<RecordSummary>,
    },
    Dial {
        to: Id,
        tries: u32,
        msg: Option<Message<Id>>,
    },
    Lost {
        peer: Id,
    },
    Closes {
        peer: Id,
        link: u64,
    },
    LinkTimeout {
        peer: Id,
        link: u64,
        since: Duration,
    },
    Sync,
}

pub(crate) struct Peer {
    pub(crate) members: Members<Id>,
    pub(crate) up: bool,
    pub(crate) frozen_until: Duration,
    frozen_since: Duration,
    pub(crate) island: u8,
    pub(crate) incarnation: u64,
    summary: Arc<RecordSummary>,
    wake_at: Option<Duration>,
    /// Per member: whether this node reported it up, and whether it hid its entries.
    pub(crate) shown: Vec<bool>,
    pub(crate) hidden: Vec<bool>,
    pub(crate) bumps: u32,
}

pub(crate) struct Down {
    pub(crate) at: Duration,
    pub(crate) by: Id,
    pub(crate) member: Id,
    pub(crate) reason: DownReason,
}

pub(crate) struct Net {
    pub(crate) now: Duration,
    pub(crate) peers: Vec<Peer>,
    pub(crate) rng: ChaCha8Rng,
    /// Loss rate per thousand.
    pub(crate) loss: u32,
    /// Whether syncs also carry records.
    pub(crate) records: bool,
    pub(crate) downs: Vec<Down>,
    pub(crate) broadcasts: u64,
    pub(crate) config: Config,
    neighbours: BTreeSet<(Id, Id)>,
    links: BTreeMap<(Id, Id), u64>,
    queue: BTreeMap<(Duration, u64), (Id, Action)>,
    count: u64,
    relink_at: Duration,
}

fn pair(a: Id, b: Id) -> (Id, Id) {
    (a.min(b), a.max(b))
}

fn summary(id: Id, incarnation: u64, seq: u64, config: &Config) -> Arc<RecordSummary> {
    Arc::new(RecordSummary {
        name: format!("n{id}").into(),
        incarnation,
        seq,
        ttl: config.record_ttl,
        pinned: false,
    })
}

impl Net {
    /// Creates nodes that know each other, with the given pairs of neighbours.
    pub(crate) fn new(
        nodes: u32,
        neighbours: BTreeSet<(Id, Id)>,
        config: Config,
        seed: u64,
    ) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let summaries: Vec<_> = (0..nodes).map(|id| summary(id, 1, 1, &config)).collect();
        let mut first = Members::new(0, "n0", 1, config.clone(), seed);
        for (id, summary) in (0..).zip(&summaries) {
            assert_eq!(
                first.handle_record(Duration::ZERO, id, summary.clone()),
                Ok(())
            );
        }
        let new_peer = |(id, summary): (Id, Arc<RecordSummary>)| Peer {
            members: Members::with_directory(
                id,
                summary.name.clone(),
                1,
                config.clone(),
                rng.random(),
                first.directory(),
            ),
            up: true,
            frozen_until: Duration::ZERO,
            frozen_since: Duration::ZERO,
            island: 0,
            incarnation: 1,
            summary,
            wake_at: None,
            shown: vec![true; nodes as usize],
            hidden: vec![false; nodes as usize],
            bumps: 0,
        };
        let peers: Vec<Peer> = (0..).zip(summaries).map(new_peer).collect();
        let mut net = Self {
            now: Duration::ZERO,
            peers,
            rng,
            loss: 0,
            records: true,
            downs: Vec::new(),
            broadcasts: 0,
            config,
            neighbours,
            links: BTreeMap::new(),
            queue: BTreeMap::new(),
            count: 0,
            relink_at: Duration::ZERO,
        };
        for id in 0..nodes {
            net.schedule_sync(id);
            net.drain(id);
        }
        net.relink();
        net
    }

    pub(crate) fn peer(&mut self, id: Id) -> &mut Peer {
        &mut self.peers[id as usize]
    }

    fn at(&self, id: Id) -> &Peer {
        &self.peers[id as usize]
    }

    pub(crate) fn ids(&self) -> std::ops::Range<Id> {
        0..self.peers.len() as Id
    }

    pub(crate) fn responds(&self, id: Id) -> bool {
        self.at(id).up && self.now >= self.at(id).frozen_until
    }

    fn reaches(&self, a: Id, b: Id) -> bool {
        self.responds(a) && self.responds(b) && self.at(a).island == self.at(b).island
    }

    fn between(&mut self, from: u64, to: u64) -> Duration {
        millis(self.rng.random_range(from..to))
    }

    pub(crate) fn neighbours_of(&self, id: Id) -> Vec<Id> {
        let pairs = self.neighbours.iter();
        let mine = pairs.filter(|&&(a, b)| a == id || b == id);
        mine.map(|&(a, b)| if a == id { b } else { a }).collect()
    }

    fn links_of(&self, id: Id) -> Vec<(Id, u64)> {
        let links = self.links.iter();
        let mine = links.filter(|&(&(a, b), _)| a == id || b == id);
        mine.map(|(&(a, b), &link)| (if a == id { b } else { a }, link))
            .collect()
    }

    // Faults and other actions on nodes.

    /// Stops the node without notifying its peers.
    pub(crate) fn crash(&mut self, id: Id) {
        self.peer(id).up = false;
        self.schedule_link_timeouts(id);
    }

    /// Restarts the node with no state except, if `remembers`, its incarnation.
    pub(crate) fn restart(&mut self, id: Id, remembers: bool) {
        for (peer, _) in self.links_of(id) {
            self.links.remove(&pair(id, peer));
            if self.at(peer).up {
                self.push(Duration::ZERO, peer, Action::Lost { peer: id });
            }
        }
        let incarnation = if remembers {
            self.at(id).incarnation + 1
        } else {
            1
        };
        let (config, seed) = (self.config.clone(), self.rng.random());
        let name = self.at(id).summary.name.clone();
        let peer = self.peer(id);
        peer.members = Members::new(id, name, incarnation, config.clone(), seed);
        peer.up = true;
        peer.frozen_until = Duration::ZERO;
        peer.incarnation = incarnation;
        peer.wake_at = None;
        peer.shown.fill(false);
        peer.hidden.fill(false);
        self.publish(id, summary(id, incarnation, 1, &config));
        self.push(millis(500), id, Action::Sync);
        self.drain(id);
    }

    pub(crate) fn freeze(&mut self, id: Id, time: Duration) {
        let now = self.now;
        let peer = self.peer(id);
        if now >= peer.frozen_until {
            peer.frozen_since = now;
        }
        peer.frozen_until = peer.frozen_until.max(now + time);
        self.schedule_link_timeouts(id);
    }

    /// Moves the node to an island. Only nodes on the same island reach each other.
    pub(crate) fn move_to_island(&mut self, id: Id, island: u8) {
        if self.at(id).island != island {
            self.peer(id).island = island;
            self.schedule_link_timeouts(id);
        }
    }

    pub(crate) fn leave(&mut self, id: Id) {
        let now = self.now;
        self.peer(id).members.leave(now);
        self.drain(id);
        for (peer, _) in self.links_of(id) {
            self.unlink(id, peer, false);
        }
        self.peer(id).up = false;
    }

    /// Rejoins without a restart.
    pub(crate) fn rejoin(&mut self, id: Id) {
        let now = self.now;
        self.peer(id).up = true;
        self.peer(id).wake_at = None;
        self.peer(id).members.rejoin(now);
        self.push(millis(500), id, Action::Sync);
        self.drain(id);
    }

    /// Fails one link of the node while both ends are alive.
    pub(crate) fn break_link(&mut self, id: Id) {
        if let Some(&(peer, _)) = self.links_of(id).first() {
            self.unlink(id, peer, true);
        }
    }

    pub(crate) fn break_one_of_all_links(&mut self) {
        let at = self.rng.random_range(0..self.links.len() as u32) as usize;
        if let Some((&(a, b), _)) = self.links.iter().nth(at) {
            self.unlink(a, b, true);
        }
    }

    /// Broadcasts a forged claim from `from`.
    pub(crate) fn lie(&mut self, from: Id, claim: Claim<Id>) {
        self.broadcast(from, claim);
    }

    // Simulation internals.

    fn push(&mut self, after: Duration, to: Id, action: Action) {
        self.count += 1;
        self.queue
            .insert((self.now + after, self.count), (to, action));
    }

    fn schedule_link_timeouts(&mut self, id: Id) {
        let since = self.now;
        for (peer, link) in self.links_of(id) {
            let action = Action::LinkTimeout { peer, link, since };
            self.push(self.config.link_timeout, id, action);
        }
    }

    fn link(&mut self, a: Id, b: Id) {
        if self.links.contains_key(&pair(a, b)) {
            return;
        }
        self.count += 1;
        self.links.insert(pair(a, b), self.count);
        let now = self.now;
        for (id, other) in [(a, b), (b, a)] {
            self.peer(id).members.handle_link_up(now, other);
            self.drain(id);
        }
    }

    fn unlink(&mut self, a: Id, b: Id, failed: bool) {
        if self.links.remove(&pair(a, b)).is_none() {
            return;
        }
        let now = self.now;
        for (id, other) in [(a, b), (b, a)] {
            if self.responds(id) {
                self.peer(id).members.handle_link_lost(now, other, failed);
                self.drain(id);
            } else if self.at(id).up {
                self.push(Duration::ZERO, id, Action::Lost { peer: other });
            }
        }
    }

    fn relink(&mut self) {
        self.relink_at = self.now + RELINK;
        for (a, b) in self.neighbours.clone() {
            if self.reaches(a, b) {
                self.link(a, b);
            }
        }
    }

    fn schedule_sync(&mut self, id: Id) {
        let after = self.between(10_000, 20_000);
        self.push(after, id, Action::Sync);
    }

    fn publish(&mut self, id: Id, summary: Arc<RecordSummary>) {
        self.peer(id).summary = summary.clone();
        let now = self.now;
        let _known = self
            .peer(id)
            .members
            .handle_record(now, id, summary.clone());
        for to in self.ids().filter(|&to| to != id) {
            let after = self.between(20, 300);
            let summary = summary.clone();
            self.push(
                after,
                to,
                Action::Record {
                    member: id,
                    summary,
                },
            );
        }
    }

    fn broadcast(&mut self, from: Id, claim: Claim<Id>) {
        self.broadcasts += 1;
        if self.links_of(from).is_empty() {
            return;
        }
        for to in self.ids().filter(|&to| to != from) {
            let mut after = self.between(20, 300);
            if self.rng.random_range(0..1_000) < self.loss {
                // The tree repairs the loss, or else a sync does.
                if self.rng.random_range(0..1_000) < self.loss {
                    continue;
                }
                after += millis(1_000);
            }
            self.push(after, to, Action::Claim { from, claim });
        }
    }

    /// Carries out the node's outputs and schedules its next timeout.
    pub(crate) fn drain(&mut self, id: Id) {
        while let Some(output) = self.peer(id).members.poll_output() {
            match output {
                Output::Broadcast(claim) => self.broadcast(id, claim),
                Output::Send { to, msg } => self.start_dial(id, to, Some(msg)),
                Output::Probe(to) => self.start_dial(id, to, None),
                Output::Hide(member) => {
                    self.peer(id).hidden[member as usize] = true;
                }
                Output::Show(member) => {
                    self.peer(id).hidden[member as usize] = false;
                }
                Output::Depart { member, .. } => {
                    self.peer(id).hidden[member as usize] = false;
                }
                Output::Forget(member) => {
                    panic!("{member} is evicted from a directory that has room")
                }
                Output::Reconsider(member) | Output::Yield { to: member } => {
                    panic!("name conflict with {member}, although names are unique")
                }
                Output::Refresh => {
                    let (incarnation, seq) = (self.at(id).incarnation, self.at(id).summary.seq);
                    let summary = summary(id, incarnation, seq + 1, &self.config);
                    self.publish(id, summary);
                }
                Output::NewIncarnation { incarnation } => {
                    self.peer(id).incarnation = incarnation;
                    self.peer(id).bumps += 1;
                    let summary = summary(id, incarnation, 1, &self.config);
                    self.publish(id, summary);
                }
                Output::Event(event) => self.event(id, event),
            }
        }
        let wake = self.at(id).members.poll_timeout();
        if wake != self.at(id).wake_at && self.at(id).up {
            self.peer(id).wake_at = wake;
            if let Some(at) = wake {
                self.push(at.saturating_sub(self.now), id, Action::Wake);
            }
        }
    }

    /// Asserts that up and down events alternate.
    fn event(&mut self, id: Id, event: Event<Id>) {
        match event {
            Event::NodeUp { member, .. } => {
                let shown = &mut self.peer(id).shown[member as usize];
                assert!(
                    !std::mem::replace(shown, true),
                    "{id} reports twice that {member} is up"
                );
            }
            Event::NodeDown { member, reason, .. } => {
                let shown = &mut self.peer(id).shown[member as usize];
                assert!(
                    std::mem::replace(shown, false),
                    "{id} reports twice that {member} is down"
                );
                self.downs.push(Down {
                    at: self.now,
                    by: id,
                    member,
                    reason,
                });
            }
            _ => {}
        }
    }

    fn start_dial(&mut self, from: Id, to: Id, msg: Option<Message<Id>>) {
        let tries = 0;
        self.push(millis(30), from, Action::Dial { to, tries, msg });
    }

    fn on_dial(&mut self, from: Id, to: Id, tries: u32, msg: Option<Message<Id>>) {
        let now = self.now;
        let linked = self.links.contains_key(&pair(from, to));
        let lost = self.rng.random_range(0..1_000) < 2 * self.loss;
        if !linked && self.reaches(from, to) && !lost {
            self.link(from, to);
            if !self.neighbours.contains(&pair(from, to)) {
                let link = self.links[&pair(from, to)];
                self.push(millis(1_500), from, Action::Closes { peer: to, link });
            }
        }
        if self.links.contains_key(&pair(from, to)) {
            if linked && msg.is_none() {
                self.peer(from).members.handle_link_up(now, to);
            }
            if let Some(msg) = msg {
                // Links are reliable, but messages in flight are lost when one fails.
                self.push(millis(30), to, Action::Message { from, msg });
            }
        } else if tries + 1 < TRIES {
            let tries = tries + 1;
            self.push(millis(1_000), from, Action::Dial { to, tries, msg });
        } else {
            self.peer(from).members.handle_dial_failed(now, to);
        }
    }

    fn sync(&mut self, id: Id) {
        self.schedule_sync(id);
        let others: Vec<Id> = self
            .ids()
            .filter(|&to| to != id && self.reaches(id, to))
            .collect();
        if others.is_empty() {
            return;
        }
        let with = others[self.rng.random_range(0..others.len() as u32) as usize];
        for (from, to) in [(id, with), (with, id)] {
            if self.records {
                self.copy_records(from, to);
            }
            if self.at(from).members.digest() != self.at(to).members.digest() {
                let claims: Vec<_> = self.at(from).members.exceptions().collect();
                for claim in claims {
                    self.on_claim(to, from, claim);
                }
            }
            self.drain(to);
        }
    }

    fn copy_records(&mut self, from: Id, to: Id) {
        let now = self.now;
        let summaries: Vec<_> = self
            .at(from)
            .members
            .iter()
            .map(|(m, c)| (m, c.clone()))
            .collect();
        for (member, summary) in summaries {
            self.on_record(now, to, member, summary);
        }
    }

    fn on_record(&mut self, now: Duration, to: Id, member: Id, summary: Arc<RecordSummary>) {
        match self.peer(to).members.handle_record(now, member, summary) {
            Ok(()) | Err(RecordError::Stale | RecordError::Departed | RecordError::Clash) => {}
            Err(other) => panic!("{to} refuses {member}: {other:?}"),
        }
    }

    fn on_claim(&mut self, to: Id, from: Id, claim: Claim<Id>) {
        let now = self.now;
        let outcome = self.peer(to).members.handle_claim(now, from, claim);
        assert!(
            !outcome.is_new() || self.at(to).members.covers(&claim),
            "what was new is known now"
        );
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let next = self.queue.first_key_value().map(|(&(at, _), _)| at);
            let next = next.unwrap_or(end).min(self.relink_at).min(end);
            self.now = next;
            if next == self.relink_at {
                self.relink();
            }
            match self.queue.first_entry() {
                Some(entry) if entry.key().0 <= next => {
                    let (to, action) = entry.remove();
                    self.step(to, action);
                }
                _ if next == end => return,
                _ => {}
            }
        }
    }

    fn step(&mut self, to: Id, action: Action) {
        let now = self.now;
        if let Action::LinkTimeout { peer, link, since } = action {
            return self.on_link_timeout(to, peer, link, since);
        }
        if !self.at(to).up {
            match action {
                Action::Sync => self.schedule_sync(to),
                // A node that has left is still notified of lost links.
                Action::Lost { peer } => self.peer(to).members.handle_link_lost(now, peer, true),
                _ => {}
            }
            return;
        }
        if now < self.at(to).frozen_until {
            let thaws = self.at(to).frozen_until - now;
            return self.push(thaws, to, action);
        }
        let same = |net: &Self, from: Id| net.at(from).island == net.at(to).island;
        match action {
            Action::Wake if self.at(to).wake_at.is_some_and(|at| at <= now) => {
                self.peer(to).wake_at = None;
                self.peer(to).members.handle_timeout(now);
            }
            Action::Claim { from, claim } if same(self, from) => self.on_claim(to, from, claim),
            Action::Message { from, msg } if same(self, from) => {
                let result = self.peer(to).members.handle_message(now, from, msg);
                assert_eq!(result, Ok(()), "no simulated node misbehaves");
            }
            Action::Record { member, summary } if same(self, member) => {
                self.on_record(now, to, member, summary);
            }
            Action::Dial {
                to: target,
                tries,
                msg,
            } => self.on_dial(to, target, tries, msg),
            Action::Lost { peer } if !self.links.contains_key(&pair(to, peer)) => {
                self.peer(to).members.handle_link_lost(now, peer, true);
            }
            Action::Closes { peer, link } => {
                let same = self.links.get(&pair(to, peer)) == Some(&link);
                if same && self.reaches(to, peer) {
                    self.unlink(to, peer, false);
                }
            }
            Action::Sync => self.sync(to),
            _ => {}
        }
        self.drain(to);
    }

    /// Fails the link if it has been silent for the whole link timeout.
    fn on_link_timeout(&mut self, a: Id, b: Id, link: u64, since: Duration) {
        let still = |net: &Self, id: Id| {
            let peer = net.at(id);
            !peer.up || net.now < peer.frozen_until && peer.frozen_since <= since
        };
        let parted = self.at(a).island != self.at(b).island;
        if self.links.get(&pair(a, b)) == Some(&link)
            && (parted || still(self, a) || still(self, b))
        {
            self.unlink(a, b, true);
        }
    }

    fn all_know(&self, member: Id) -> bool {
        let mut live = self.ids().filter(|&id| self.at(id).up);
        live.all(|id| self.at(id).members.state(member).is_some())
    }

    /// Describes a live node's view that differs from the true state, if there is one.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let live = self.ids().filter(|&id| self.at(id).up);
        for id in live {
            let peer = self.at(id);
            for other in self.ids().filter(|&other| other != id) {
                let state = peer.members.state(other);
                let truth = self.at(other);
                let left = truth.members.has_left();
                let good = match state {
                    None => left || !truth.up,
                    // No live node received the `Left` claim.
                    Some(state) if left => {
                        state.status == Status::Unreachable && self.all_know(other)
                    }
                    Some(state) if truth.up => {
                        state.status == Status::Alive
                            && state.incarnation == truth.incarnation
                            && state.refutation_seq == truth.members.refutation_seq()
                    }
                    Some(state) => state.status == Status::Unreachable,
                };
                let up = state.is_some_and(|state| state.status < Status::Unreachable);
                let hidden = state.is_some_and(|state| state.status == Status::Unreachable);
                let reported = peer.shown[other as usize] == up;
                if !good || !reported || peer.hidden[other as usize] != hidden {
                    return Some(format!("{id} of {other}: {state:?}, reported {reported}"));
                }
            }
        }
        None
    }

    /// Runs until all nodes agree, for at most `within`. Returns any remaining disagreement.
    pub(crate) fn converge(&mut self, within: Duration) -> Option<String> {
        let end = self.now + within;
        while self.now < end && self.disagreement().is_some() {
            self.run(millis(5_000));
        }
        self.disagreement()
    }
}
