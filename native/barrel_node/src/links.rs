// SPDX-License-Identifier: Apache-2.0

//! The state of each link and pending dial, and the list of banned peers.
//!
//! A link is dialled on demand and closed after it has been idle for a while. Shuffle replies,
//! probes and syncs use such temporary links; only links between neighbours stay open. Only the
//! initiator closes an idle link, so that the acceptor cannot close it before the first message.
//!
//! In a small cluster the links to all members stay open. The same two nodes would otherwise make a
//! handshake every few seconds, and each costs as many bytes as a minute of keep-alives.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};
use barrel_ormap::Hlc;
use bytes::Bytes;

use crate::queue::{Class, Full, SendQueue};
use crate::{Link, NodeId};

/// The most concurrent dials. A further dial fails immediately, and the protocol tries its next
/// candidate. Each protocol normally needs only a few.
pub(crate) const MAX_DIALS: usize = 64;

/// The most frames queued for one dial. One or two are usual.
const MAX_WAITING: usize = 32;

/// The most bytes queued for one dial; the first frame is always accepted. Enough for a shuffle
/// reply with the records of a whole passive view. Bounded because a peer can invent dial targets.
pub(crate) const MAX_WAITING_BYTES: usize = 64 << 10;

/// A link with a large queue that sends nothing for this long is closed, because its queue counts
/// against `busy_above`. An estimate: the time until a dead link times out.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Only a link with this many queued bytes can be stalled, so that a pause of this process does
/// not close links with small queues.
const STALL_MIN_BYTES: usize = 256 << 10;

/// A link is closed after this many violations. An honest peer commits none; a few are tolerated
/// in case of a bug.
const MAX_VIOLATIONS: u32 = 16;

/// One violation is forgiven per interval, so that rare stale or damaged messages do not add up
/// over weeks and close a working link. A higher rate closes it eventually. An estimate.
const FORGIVEN_AFTER: Duration = Duration::from_secs(60);

/// How long links from and to a banned peer are refused. An estimate: long enough to make the cost
/// of its violations negligible.
const BAN_DURATION: Duration = Duration::from_secs(60);

/// The most banned peers. Beyond it, the ban that ends first is lifted. Each entry needs a key that
/// was admitted to the cluster.
const MAX_BANNED: usize = 256;

/// All links of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    up: BTreeMap<NodeId, LinkState>,
    peers: BTreeMap<Link, NodeId>,
    dials: BTreeMap<NodeId, PendingDial>,
    /// Banned peers, and when each ban ends.
    banned: BTreeMap<NodeId, Duration>,
}

/// A dial without a result.
#[derive(Clone, Debug, Default)]
struct PendingDial {
    frames: Vec<(Class, Bytes)>,
    is_answered: bool,
}

/// One link.
#[derive(Clone, Debug)]
pub(crate) struct LinkState {
    pub(crate) link: Link,
    pub(crate) queue: SendQueue,
    /// The peer's greeting has arrived.
    pub(crate) greeted: bool,
    /// The newest version of the gossip that both greetings have named.
    pub(crate) version: Option<u16>,
    /// The address of this end and of the peer's, as the driver has reported them.
    pub(crate) ends: Option<(Bytes, Bytes)>,
    /// The peer has reported the same addresses, so no NAT or relay is in between.
    pub(crate) is_direct: bool,
    /// The peer is a neighbour.
    pub(crate) neighbor: bool,
    /// The smoothed round-trip time, once the driver has reported it.
    pub(crate) rtt: Option<Duration>,
    /// This node dialled the link, so it closes the link when idle.
    is_initiator: bool,
    /// `Output::Ready` has been emitted, and the driver has not emptied the queue since.
    notified: bool,
    /// Set while the queue is large and no frame leaves it.
    stall: Option<Stall>,
    /// Frames that the driver has taken.
    taken: u64,
    last_use: Duration,
    /// The peer's protocol violations.
    pub(crate) violations: Violations,
    /// The peer's wrong clock has been reported, locally and to the peer.
    pub(crate) clock_reported: bool,
    /// The peer has reported this node's clock as wrong.
    pub(crate) clock_report_received: bool,
    /// The latest stamp of the peer's clock, as of its last sync of a map that differed.
    pub(crate) latest: Option<Hlc>,
    /// Limits the peer's claims above its share.
    pub(crate) claims: RateLimiter,
    /// Limits the peer's unanswerable grafts.
    pub(crate) grafts: RateLimiter,
    /// Limits the unknown nodes that the peer introduces.
    pub(crate) introduced: RateLimiter,
}

/// The start of a period without progress.
#[derive(Clone, Copy, Debug)]
struct Stall {
    since: Duration,
    /// [`LinkState::taken`] at that time.
    taken: u64,
}

/// The violations on one link. One is forgiven per [`FORGIVEN_AFTER`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Violations(RateLimiter);

/// The result of [`Links::send`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Sent {
    /// Queued on a link; the caller must notify the driver.
    Notify(Link),
    /// Queued on a link whose driver is notified already, or for a pending dial.
    Queued,
    /// Queued for a new dial, which the caller must start.
    Dial,
    /// There was no room.
    Dropped(Option<Link>),
}

impl Links {
    /// Whether the link to a peer is up, and its greeting has been accepted.
    pub(crate) fn is_greeted(&self, peer: NodeId) -> bool {
        self.up(peer).is_some_and(|up| up.greeted)
    }

    /// Queues a frame on the peer's link, or for a dial if there is no link.
    pub(crate) fn send(&mut self, now: Duration, to: NodeId, class: Class, frame: Bytes) -> Sent {
        if let Some(up) = self.up.get_mut(&to) {
            up.last_use = now;
            return match up.queue.push(class, frame) {
                Ok(()) if up.notified => Sent::Queued,
                Ok(()) => {
                    up.notified = true;
                    Sent::Notify(up.link)
                }
                Err(Full) => Sent::Dropped(Some(up.link)),
            };
        }
        if let Some(dial) = self.dials.get_mut(&to) {
            let waiting = &mut dial.frames;
            let bytes: usize = waiting.iter().map(|(_, frame)| frame.len()).sum();
            let fits = waiting.is_empty() || bytes + frame.len() <= MAX_WAITING_BYTES;
            if waiting.len() >= MAX_WAITING || !fits {
                return Sent::Dropped(None);
            }
            waiting.push((class, frame));
            return Sent::Queued;
        }
        if self.dials.len() >= MAX_DIALS {
            return Sent::Dropped(None);
        }
        self.dials
            .entry(to)
            .or_default()
            .frames
            .push((class, frame));
        Sent::Dial
    }

    /// Registers a dial without a frame, for a probe. Returns `false` if there are too many.
    pub(crate) fn add_dial(&mut self, to: NodeId) -> bool {
        if self.dials.len() >= MAX_DIALS {
            return false;
        }
        self.dials.entry(to).or_default();
        true
    }

    /// Adds a link. Returns the frames that were queued for its dial.
    pub(crate) fn on_up(
        &mut self,
        now: Duration,
        peer: NodeId,
        link: Link,
        is_initiator: bool,
    ) -> Vec<(Class, Bytes)> {
        debug_assert!(
            !self.up.contains_key(&peer),
            "the older link goes down first"
        );
        self.peers.insert(link, peer);
        self.up.insert(
            peer,
            LinkState {
                link,
                queue: SendQueue::default(),
                greeted: false,
                version: None,
                ends: None,
                is_direct: false,
                neighbor: false,
                rtt: None,
                is_initiator,
                notified: false,
                stall: None,
                taken: 0,
                last_use: now,
                violations: Violations::default(),
                clock_reported: false,
                clock_report_received: false,
                latest: None,
                claims: RateLimiter::default(),
                grafts: RateLimiter::default(),
                introduced: RateLimiter::default(),
            },
        );
        self.dials.remove(&peer).unwrap_or_default().frames
    }

    /// Removes a link. Returns its peer.
    pub(crate) fn on_down(&mut self, link: Link) -> Option<NodeId> {
        let peer = self.peers.remove(&link)?;
        self.up.remove(&peer);
        Some(peer)
    }

    /// Removes a failed dial. Returns whether it was pending.
    pub(crate) fn on_dial_failed(&mut self, peer: NodeId) -> bool {
        self.dials.remove(&peer).is_some()
    }

    /// Bans a peer for [`BAN_DURATION`].
    pub(crate) fn ban(&mut self, now: Duration, peer: NodeId) {
        self.banned.retain(|_, until| *until > now);
        self.banned.insert(peer, now + BAN_DURATION);
        if self.banned.len() > MAX_BANNED {
            let first = self
                .banned
                .iter()
                .min_by_key(|(_, until)| **until)
                .map(|(peer, _)| *peer);
            first.and_then(|peer| self.banned.remove(&peer));
        }
    }

    pub(crate) fn is_banned(&self, now: Duration, peer: NodeId) -> bool {
        self.banned.get(&peer).is_some_and(|until| *until > now)
    }

    pub(crate) fn peer(&self, link: Link) -> Option<NodeId> {
        self.peers.get(&link).copied()
    }

    pub(crate) fn up(&self, peer: NodeId) -> Option<&LinkState> {
        self.up.get(&peer)
    }

    pub(crate) fn up_mut(&mut self, peer: NodeId) -> Option<&mut LinkState> {
        self.up.get_mut(&peer)
    }

    pub(crate) fn is_up(&self, peer: NodeId) -> bool {
        self.up.contains_key(&peer)
    }

    pub(crate) fn is_dialled(&self, peer: NodeId) -> bool {
        self.dials.contains_key(&peer)
    }

    /// Records that a peer has answered its dial. Returns whether one is pending.
    pub(crate) fn mark_answered(&mut self, peer: NodeId) -> bool {
        let Some(dial) = self.dials.get_mut(&peer) else {
            return false;
        };
        dial.is_answered = true;
        true
    }

    /// Whether the peer has a link, or has answered its dial. The driver reports a later silence.
    pub(crate) fn is_answering(&self, peer: NodeId) -> bool {
        self.is_up(peer) || self.dials.get(&peer).is_some_and(|dial| dial.is_answered)
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.up.keys().copied()
    }

    /// The targets of the pending dials.
    pub(crate) fn dialled(&self) -> impl Iterator<Item = NodeId> {
        self.dials.keys().copied()
    }

    /// Restarts the idle timer of the peer's link.
    pub(crate) fn touch(&mut self, now: Duration, peer: NodeId) {
        if let Some(up) = self.up.get_mut(&peer) {
            up.last_use = now;
        }
    }

    /// Makes all links send their queued frames before any later frame.
    pub(crate) fn promote_queued(&mut self) {
        self.up
            .values_mut()
            .for_each(|up| up.queue.promote_queued());
    }

    /// The next frame of a link, of this class or a more urgent one.
    pub(crate) fn pop(&mut self, link: Link, at_most: Class) -> Option<Bytes> {
        let up = self.up.get_mut(self.peers.get(&link)?)?;
        let frame = up.queue.pop(at_most);
        up.taken += u64::from(frame.is_some());
        frame
    }

    /// Records that the queue is empty, so that the next frame notifies the driver again.
    pub(crate) fn rearm_ready(&mut self, link: Link) {
        if let Some(up) = self.peers.get(&link).and_then(|peer| self.up.get_mut(peer)) {
            up.notified = false;
        }
    }

    /// Marks a link as ready for frames that are built on demand. Returns the link if the driver
    /// must be notified.
    pub(crate) fn mark_ready(&mut self, peer: NodeId) -> Option<Link> {
        let up = self.up.get_mut(&peer)?;
        (!std::mem::replace(&mut up.notified, true)).then_some(up.link)
    }

    /// The links with a large queue that have sent nothing for [`STALL_TIMEOUT`].
    pub(crate) fn stalled(&mut self, now: Duration) -> Vec<Link> {
        let mut stalled = Vec::new();
        for up in self.up.values_mut() {
            let taken = up.taken;
            let stall = up.stall.get_or_insert(Stall { since: now, taken });
            if up.queue.len() < STALL_MIN_BYTES || stall.taken != taken {
                up.stall = None;
            } else if stall.since + STALL_TIMEOUT <= now {
                stalled.push(up.link);
            }
        }
        stalled
    }

    /// Keeps the link open, because the peer is a neighbour.
    pub(crate) fn mark_neighbor(&mut self, peer: NodeId) {
        if let Some(up) = self.up.get_mut(&peer) {
            up.neighbor = true;
        }
    }

    /// Lets the link idle out, because the peer is no longer a neighbour.
    pub(crate) fn release(&mut self, now: Duration, peer: NodeId) {
        if let Some(up) = self.up.get_mut(&peer) {
            up.neighbor = false;
            up.last_use = now;
        }
    }

    /// The idle links that this node dialled to non-neighbours, with their peers and last uses.
    pub(crate) fn temporary(&self) -> impl Iterator<Item = (NodeId, Link, Duration)> {
        self.up
            .iter()
            .filter(|(_, up)| up.is_temporary())
            .map(|(peer, up)| (*peer, up.link, up.last_use))
    }

    /// Bytes queued for pending dials.
    pub(crate) fn waiting(&self) -> usize {
        self.dials
            .values()
            .flat_map(|dial| &dial.frames)
            .map(|(_, frame)| frame.len())
            .sum()
    }

    /// Whether the peer's queue has room for a frame of `len` bytes.
    pub(crate) fn has_room(&self, peer: NodeId, class: Class, len: usize) -> bool {
        let up = self.up.get(&peer);
        up.is_none_or(|up| up.queue.has_room(class, len))
    }

    /// Bytes queued on all links.
    pub(crate) fn queued(&self) -> usize {
        self.up.values().map(|up| up.queue.len()).sum()
    }
}

impl LinkState {
    fn is_temporary(&self) -> bool {
        self.is_initiator && !self.neighbor && self.queue.is_empty()
    }
}

/// A rate of `events` per second, with a burst of ten seconds' worth.
pub(crate) fn per_second(events: u32) -> Rate {
    const LEAD: Duration = Duration::from_secs(10);
    Rate::with_lead(Duration::from_secs(1) / events.max(1), LEAD)
}

impl Violations {
    /// Counts a violation. Returns whether the limit is exceeded.
    pub(crate) fn add(&mut self, now: Duration) -> bool {
        let tolerated = Rate::every(FORGIVEN_AFTER, MAX_VIOLATIONS - 1);
        !self.0.try_take(now, tolerated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_violations_exceed_the_limit_and_rare_ones_do_not() {
        let at = |n: u32, every: u64| Duration::from_secs(u64::from(n) * every);
        for every in [0, 1, 3] {
            let mut violations = Violations::default();
            let mut good = 0;
            while !violations.add(at(good, every)) {
                good += 1;
            }
            assert_eq!(good, MAX_VIOLATIONS - 1, "one in {every} s");
        }
        let mut violations = Violations::default();
        assert!(!(0..10_000).any(|n| violations.add(at(n, 60))));
        let later = at(10_000, 60) + FORGIVEN_AFTER * MAX_VIOLATIONS;
        assert_eq!((0..99).take_while(|_| !violations.add(later)).count(), 15);
    }

    #[test]
    fn a_rate_limiter_is_exhausted_and_refills() {
        let mut allowance = RateLimiter::default();
        let mut admitted = |at: u64| {
            (0..1000)
                .filter(|_| allowance.try_take(Duration::from_secs(at), per_second(10)))
                .count()
        };
        assert_eq!(admitted(100), 101);
        assert_eq!(admitted(101), 10);
        assert_eq!(admitted(200), 101);
    }

    #[test]
    fn bans_are_limited_in_number_and_expire() {
        let mut links = Links::default();
        let peer = |number: u16| {
            let mut id = [0; 16];
            id[..2].copy_from_slice(&number.to_be_bytes());
            NodeId(id)
        };
        let at = |ms: u16| Duration::from_millis(ms.into());
        (0..1000).for_each(|number| links.ban(at(number), peer(number)));
        assert_eq!(links.banned.len(), MAX_BANNED);
        assert!(links.is_banned(at(1000), peer(999)) && !links.is_banned(at(1000), peer(0)));
        assert!(!links.is_banned(at(1000) + BAN_DURATION, peer(999)));
    }

    #[test]
    fn the_queue_of_a_dial_is_bounded_in_bytes() {
        let mut links = Links::default();
        let to = NodeId([1; 16]);
        let frame = Bytes::from(vec![7; MAX_WAITING_BYTES / 3]);
        let mut sent = || links.send(Duration::ZERO, to, Class::Control, frame.clone());
        assert_eq!(sent(), Sent::Dial);
        assert_eq!(
            (sent(), sent(), sent()),
            (Sent::Queued, Sent::Queued, Sent::Dropped(None))
        );
        assert!(links.waiting() <= MAX_WAITING_BYTES);
    }
}
