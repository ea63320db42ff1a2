// SPDX-License-Identifier: Apache-2.0

//! Dial-back requests, for members that cannot be dialled because of a NAT or a firewall.
//!
//! A request is a broadcast whose body is the member's id. It therefore arrives over the member's
//! existing links, even without a common neighbour, and older versions forward it.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_plumtree::DeliveryOutcome;
use bytes::Bytes;

use crate::links::RateLimiter;
use crate::node::Node;
use crate::topic::{MessageId, Topic};
use crate::{NodeId, Now};

/// After a request between two members, neither sends or follows another one for this time. Less
/// than a dial lasts, so that each new dial has its request.
const QUIET: Duration = Duration::from_secs(3);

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
pub(crate) struct DialBacks {
    /// The end of [`QUIET`], at most one for each member.
    quiet_until: BTreeMap<NodeId, Duration>,
    gossip: RateLimiter,
    application: RateLimiter,
}

impl DialBacks {
    fn is_quiet(&self, now: Duration, member: NodeId) -> bool {
        self.quiet_until.get(&member).is_some_and(|end| now < *end)
    }

    fn start_quiet(&mut self, now: Duration, member: NodeId) {
        self.quiet_until.retain(|_, end| now < *end);
        self.quiet_until.insert(member, now + QUIET);
    }

    fn admit(&mut self, now: Duration, purpose: DialPurpose, members: usize) -> bool {
        match purpose {
            DialPurpose::Application => self.application.admit(now, APPLICATION_RATE),
            DialPurpose::Gossip => {
                let interval = GOSSIP_INTERVAL * u32::try_from(members).unwrap_or(u32::MAX);
                self.gossip.admit_every(now, interval, GOSSIP_BURST)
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
        if self.is_dial_back_due(now, member)
            && self.dial_backs.admit(now.mono, purpose, self.members.up())
        {
            self.dial_backs.start_quiet(now.mono, member);
            self.start_broadcast(now, Topic::DIAL_BACK, Bytes::copy_from_slice(&member.0));
        }
    }

    /// Dials the origin of a request if it is for this node.
    pub(crate) fn deliver_dial_back(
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
        if is_for_me && self.is_dial_back_due(now, id.origin) {
            self.dial_backs.start_quiet(now.mono, id.origin);
            self.probe(now, id.origin);
        }
        DeliveryOutcome::New
    }

    fn is_dial_back_due(&self, now: Now, member: NodeId) -> bool {
        member != self.id()
            && self.members.is_up(member)
            && !self.dial_backs.is_quiet(now.mono, member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
