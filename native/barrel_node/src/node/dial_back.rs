// SPDX-License-Identifier: Apache-2.0

//! Dial-back requests, for members that cannot be dialled because of a NAT or a firewall.
//!
//! A request is a broadcast whose body is the member's id. It therefore arrives over the member's
//! existing links, even without a common neighbour.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};
use barrel_plumtree::DeliveryOutcome;
use bytes::Bytes;

use super::Node;
use crate::links::per_second;
use crate::topic::{MessageId, Topic};
use crate::{NodeId, Now};

/// After a request between two members, neither sends one for gossip for this time. The dial that
/// follows a request would otherwise cause a request in the other direction, without end.
const GOSSIP_QUIET: Duration = Duration::from_secs(3);

/// How often a waiting application repeats its request. A request can be over a rate limit, and
/// the dial that it causes can fail, for example while the member knows no outside address.
pub const DIAL_BACK_REPEAT: Duration = Duration::from_secs(1);

/// Between two members, at most one request is sent and one is followed in this time. It is less
/// than [`DIAL_BACK_REPEAT`], so that a delay of one request does not suppress the next.
const SPACING: Duration = Duration::from_millis(500);

/// Requests for applications, per node and second: a full mesh of 50 is connected at once.
const APPLICATION_RATE: u32 = 10;

/// Each node receives every request, so those for gossip share one budget: one in this time for the
/// whole cluster, which costs a node about 5 kB/s.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(20);

/// How much of that budget a node may use at once.
const GOSSIP_BURST: Duration = Duration::from_secs(10);

/// What a link is needed for. Each purpose has a rate limit of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialPurpose {
    /// A probe, a shuffle, a sync or a new neighbour.
    Gossip,
    /// A distribution channel or a stream.
    Application,
}

/// The limits on requests.
#[derive(Clone, Debug, Default)]
pub(super) struct DialBacks {
    sent: LastRequests,
    followed: LastRequests,
    gossip: RateLimiter,
    application: RateLimiter,
}

/// The time of the last request for each member, kept for [`GOSSIP_QUIET`].
#[derive(Clone, Debug, Default)]
struct LastRequests(BTreeMap<NodeId, Duration>);

impl LastRequests {
    fn is_within(&self, now: Duration, member: NodeId, period: Duration) -> bool {
        self.0.get(&member).is_some_and(|at| now < *at + period)
    }

    fn record(&mut self, now: Duration, member: NodeId) {
        self.0.retain(|_, at| now < *at + GOSSIP_QUIET);
        self.0.insert(member, now);
    }
}

impl DialBacks {
    fn is_too_soon(&self, now: Duration, member: NodeId, purpose: DialPurpose) -> bool {
        match purpose {
            DialPurpose::Application => self.sent.is_within(now, member, SPACING),
            DialPurpose::Gossip => {
                self.sent.is_within(now, member, GOSSIP_QUIET)
                    || self.followed.is_within(now, member, GOSSIP_QUIET)
            }
        }
    }

    fn admit(&mut self, now: Duration, purpose: DialPurpose, members: usize) -> bool {
        match purpose {
            DialPurpose::Application => {
                self.application.try_take(now, per_second(APPLICATION_RATE))
            }
            DialPurpose::Gossip => {
                let interval = GOSSIP_INTERVAL * u32::try_from(members).unwrap_or(u32::MAX);
                self.gossip
                    .try_take(now, Rate::with_lead(interval, GOSSIP_BURST))
            }
        }
    }
}

impl Node {
    /// Asks the member of that name to dial this node. Does nothing if it is not up, or beyond the
    /// rate limits. There is no answer other than the link.
    pub fn request_dial_back(&mut self, now: Now, name: &str, purpose: DialPurpose) {
        let Some(member) = self.members.by_name(name) else {
            return;
        };
        if self.is_other_member_up(member)
            && !self.dial_backs.is_too_soon(now.mono, member, purpose)
            && self.dial_backs.admit(now.mono, purpose, self.members.up())
        {
            self.dial_backs.sent.record(now.mono, member);
            self.start_broadcast(now, Topic::DIAL_BACK, Bytes::copy_from_slice(&member.0));
        }
    }

    /// Dials the origin of a request if it is for this node.
    pub(super) fn deliver_dial_back(
        &mut self,
        now: Now,
        id: MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        let me = self.id().0;
        if body.len() != me.len() {
            return DeliveryOutcome::Rejected;
        }
        let is_for_me = body[..] == me;
        if !self.stores.cache.insert(now.mono, id, body) {
            return DeliveryOutcome::Duplicate;
        }
        if is_for_me
            && self.is_other_member_up(id.origin)
            && !self
                .dial_backs
                .followed
                .is_within(now.mono, id.origin, SPACING)
        {
            self.dial_backs.followed.record(now.mono, id.origin);
            self.members.handle_dial_request(now.mono, id.origin);
            self.probe(now, id.origin);
        }
        DeliveryOutcome::New
    }

    fn is_other_member_up(&self, member: NodeId) -> bool {
        member != self.id() && self.members.is_up(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_gossip_delays_the_next_one_for_gossip_but_not_one_for_an_application() {
        let member = NodeId::from(1u128);
        let (mut sender, mut follower) = (DialBacks::default(), DialBacks::default());
        sender.sent.record(Duration::ZERO, member);
        follower.followed.record(Duration::ZERO, member);
        for limits in [sender, follower] {
            assert!(!limits.is_too_soon(DIAL_BACK_REPEAT, member, DialPurpose::Application));
            assert!(limits.is_too_soon(DIAL_BACK_REPEAT, member, DialPurpose::Gossip));
            assert!(!limits.is_too_soon(GOSSIP_QUIET, member, DialPurpose::Gossip));
        }
    }

    #[test]
    fn requests_for_gossip_get_rarer_in_a_large_cluster_and_leave_applications_their_share() {
        for (members, per_minute) in [(10, 350), (1000, 4)] {
            let mut limits = DialBacks::default();
            let times = (0..60_000).map(Duration::from_millis);
            let admitted = times.filter(|now| limits.admit(*now, DialPurpose::Gossip, members));
            assert_eq!(admitted.count(), per_minute);
            assert!(limits.admit(Duration::from_secs(60), DialPurpose::Application, members));
        }
    }
}
