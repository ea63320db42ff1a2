//! Reports the signs that a run of a member lives or has ended. The layer above weighs them.

use std::net::SocketAddr;
use std::time::Instant;

use barrel_node::{Event, Link, NodeId, Status};
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{Candidate, LinkStats, OpenError, PathFailure, PathReport};

use super::Driver;
use crate::{Announcement, Notification, Run, Sign};

impl Driver {
    /// Passes on the signs that the gossip node has from this node and from other members.
    pub(super) fn pass_on_sign(&mut self, event: &Event) {
        let (member, sign) = match *event {
            // Members without a link to this node get no other sign of life.
            Event::Vacancy { node, .. } if node == self.node.id() => {
                let now = self.now();
                return self.node.announce_life(now);
            }
            Event::Vacancy { node, incarnation } => {
                let state = self.node.members().state(node);
                // The record of a successor may have arrived since the event.
                if state.is_none_or(|claim| claim.incarnation != incarnation) {
                    return;
                }
                (node, Sign::ClosedPort)
            }
            Event::Questioned(node) => {
                let state = self.node.members().state(node);
                if state.is_none_or(|claim| claim.status != Status::Alive) {
                    return;
                }
                (node, Sign::Life)
            }
            _ => return,
        };
        if let Some(run) = self.current_run(member) {
            self.report_sign(run, sign);
        }
    }

    pub(super) fn report_sign(&mut self, run: Run, sign: Sign) {
        self.events.push(Notification::Sign { run, sign });
    }

    /// Records the address of a link as soon as its frames have shown that it is direct.
    pub(super) fn place_peer(&mut self, link: Link) {
        if let Some(entry) = self.links.get_mut(&link)
            && self.node.is_direct(link)
            && let Some((run, address)) = entry.unplaced.take()
            && let Some(former) = self.places.insert(Instant::now(), run, address)
        {
            self.report_sign(former, Sign::Vacancy);
        }
    }

    /// Handles a port that has stayed closed until the link to it has ended.
    pub(super) fn on_closed_port(&mut self, run: Run, address: SocketAddr) {
        if self.places.address(&run) == Some(address) {
            self.report_sign(run, Sign::ClosedPort);
        }
    }

    /// Reports the runs of this name at whose place a failed dial has found the port closed.
    pub(super) fn check_places(&mut self, name: &NodeName, error: &OpenError) {
        let (OpenError::ClosedPort(named), Some(endpoint)) = (error, self.endpoint.upgrade())
        else {
            return;
        };
        let places = self.places.of_name(name);
        // While a link exists, its own packets decide. A firewall may reject only new flows.
        let is_linked = |link: &LinkStats| link.peer.name.member() == Some(name);
        if places.is_empty() || endpoint.links().iter().any(is_linked) {
            return;
        }
        // The error names only one of the addresses that the dial has tried.
        let closed = find_closed_ports(endpoint.path_report(), name);
        for (run, address) in places {
            if address == *named || closed.contains(&address) {
                self.report_sign(run, Sign::ClosedPort);
            }
        }
    }

    fn current_run(&self, member: NodeId) -> Option<Run> {
        let (claims, _) = self.node.member(member)?;
        let announced = Announcement::decode(&claims.addresses).endpoint_incarnation;
        Some(Run {
            name: NodeName::parse(claims.name.as_bytes()).ok()?,
            incarnation: announced.unwrap_or(claims.incarnation),
        })
    }
}

fn find_closed_ports(report: PathReport, name: &NodeName) -> Vec<SocketAddr> {
    let dials = report.unreached.into_iter();
    let failures = dials
        .filter(|dial| dial.name == *name)
        .flat_map(|dial| dial.failures);
    let closed = failures.filter_map(|failure| match failure {
        (Candidate::Direct(address), PathFailure::ClosedPort) => Some(address),
        _ => None,
    });
    closed.collect()
}
