// SPDX-License-Identifier: Apache-2.0

//! Spreads the evidence that a member has died. Each report has a claim about that member, so that a
//! refutation outdates it.

use barrel_base::Rate;
use barrel_hyparview::LinkDown;
use barrel_plumtree::DeliveryOutcome;
use bytes::Bytes;

use super::Node;
use crate::event::Event;
use crate::topic::{MessageId, Topic};
use crate::{Link, NodeId, Now, wire};

/// A node can report all peers of a full mesh at once. After that, a firewall that keeps flapping
/// causes one broadcast a second.
const VACANCY_BURST: u32 = 64;

impl Node {
    /// Whether both ends of a link see the same addresses, so that no NAT or relay is between them.
    pub fn is_direct(&self, link: Link) -> bool {
        let up = self.links.peer(link).and_then(|peer| self.links.up(peer));
        up.is_some_and(|up| up.is_direct)
    }

    /// Reports that a link has failed because ICMP says that the port of the peer is closed. That is
    /// evidence only on a direct link: a NAT says the same when it has lost a mapping or a rule.
    pub fn handle_closed_port(&mut self, now: Now, link: Link) {
        let peer = self.links.peer(link).filter(|_| self.is_direct(link));
        let report = peer.and_then(|peer| self.members.handle_closed_port(now.mono, peer));
        self.handle_link_down(now, link, LinkDown::Failed);
        if let Some(suspicion) = report {
            self.start_broadcast(now, Topic::CLOSED_PORT, wire::encode_claim(&suspicion));
        }
    }

    /// Reports that a peer has shut down its endpoint. Unless it has left, all members learn that its
    /// port is closed, which no ICMP shows if its address ends with it. This node is no witness.
    pub fn handle_peer_shutdown(&mut self, now: Now, peer: NodeId) {
        if let Some(suspicion) = self.members.next_suspicion(peer) {
            self.start_broadcast(now, Topic::CLOSED_PORT, wire::encode_claim(&suspicion));
        }
    }

    /// Reports one sign that the member of this name has left its address. It changes no status, and
    /// all members get [`Event::Vacancy`].
    pub fn report_vacancy(&mut self, now: Now, name: &str) {
        let member = self.members.by_name(name);
        let Some(claim) = member.and_then(|member| self.members.state(member)) else {
            return;
        };
        self.emit(Event::Vacancy {
            node: claim.member,
            incarnation: claim.incarnation,
        });
        let rate = Rate::per_second(1, VACANCY_BURST);
        if self.vacancy_reports.try_take(now.mono, rate) {
            self.start_broadcast(now, Topic::VACANCY, wire::encode_claim(&claim));
        }
    }

    /// Outdates the vacancies of this node on all members, with a refutation.
    pub fn announce_life(&mut self, now: Now) {
        self.members.question_self(now.mono);
        self.pump(now);
    }

    /// A malformed report is no violation, because a node may forward it unread.
    pub(super) fn deliver_evidence(
        &mut self,
        now: Now,
        id: MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        let Ok(claim) = wire::decode_claim(body.clone()) else {
            return DeliveryOutcome::Rejected;
        };
        if !self.stores.cache.insert(now.mono, id, body) {
            return DeliveryOutcome::Duplicate;
        }
        let is_current = self.members.state(claim.member).is_some_and(|known| {
            known.incarnation == claim.incarnation && known.refutation_seq <= claim.refutation_seq
        });
        if is_current {
            self.emit(Event::Vacancy {
                node: claim.member,
                incarnation: claim.incarnation,
            });
        }
        if id.topic == Topic::CLOSED_PORT {
            self.members
                .handle_closed_port_report(now.mono, id.origin, claim);
            self.emit(Event::ClosedPort {
                node: claim.member,
                incarnation: claim.incarnation,
            });
        }
        DeliveryOutcome::New
    }
}
