//! Passes the doubts about members to the transport, whose links may not notice a death themselves.

use barrel_node::{Event, NodeId, Status};
use barrel_quic::endpoint::MemberNews;
use barrel_quic::identity::name::NodeName;

use super::Driver;
use crate::Notification;

impl Driver {
    pub(super) fn pass_on_doubt(&mut self, event: &Event) {
        match event {
            Event::Questioned(member) => {
                let news = match self.node.members().state(*member) {
                    Some(claim) if claim.status == Status::Alive => MemberNews::Alive,
                    _ => MemberNews::Doubted,
                };
                self.pass_on_news(self.transport_name(*member), news);
            }
            Event::Vacancy { node: member, .. } => {
                self.pass_on_news(self.transport_name(*member), MemberNews::Vacancy);
                self.check_if_unreachable(*member);
            }
            Event::NodeDown { node, name, .. } => {
                self.pass_on_news(NodeName::parse(&**name).ok(), MemberNews::Doubted);
                self.check_if_unreachable(*node);
            }
            Event::ClosedPort { node, incarnation } => self.report_death(*node, *incarnation),
            _ => {}
        }
    }

    fn transport_name(&self, member: NodeId) -> Option<NodeName> {
        NodeName::parse(&*self.node.name(member)?).ok()
    }

    fn pass_on_news(&self, name: Option<NodeName>, news: MemberNews) {
        if let (Some(endpoint), Some(name)) = (self.endpoint.upgrade(), name) {
            endpoint.handle_member_news(&name, news);
        }
    }

    /// A tunnelled or relaxed link cannot tell a death by itself, and needs the report of a witness.
    fn report_death(&self, member: NodeId, incarnation: u64) {
        if let (Some(endpoint), Some(name)) = (self.endpoint.upgrade(), self.transport_name(member))
        {
            endpoint.handle_death_report(&name, incarnation);
        }
    }

    /// The layer above checks a sleeping channel in the same way as after a report of a closed port.
    fn check_if_unreachable(&mut self, node: NodeId) {
        let members = self.node.members();
        if let Some(claim) = members.state(node).filter(|_| !members.is_up(node))
            && let Some(name) = self.transport_name(node)
            && let Some(endpoint) = self.endpoint.upgrade()
            && endpoint.check_unreachable(&name)
        {
            let incarnation = claim.incarnation;
            self.events.push(Notification::Event {
                name: self.node.name(node),
                event: Event::ClosedPort { node, incarnation },
                error: None,
            });
        }
    }
}
