//! Logs the events of the gossip node and converts them for the layer above.

use barrel_node::{Contact, Event, NodeId, RecordClaims, Refusal, Status};
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::identity::token::Chain;
use barrel_quic::util::log_limit::NOTICE;

use super::Driver;
use crate::{Announcement, MemberInfo, Notification, Run};

impl Driver {
    /// Converts an event and queues it for the inbox.
    pub(super) fn emit_event(&mut self, event: Event) {
        self.log_event(&event);
        self.pass_on_doubt(&event);
        self.pass_on_sign(&event);
        match event {
            // The writer gets `Notification::Written` instead.
            Event::Durable(_) => return,
            Event::MapPut { map, .. }
            | Event::MapRemoved { map, .. }
            | Event::MapReady(map)
            | Event::MapDamage { map, .. }
                if self.is_provisional(map) =>
            {
                return;
            }
            // The layer above knows the services of this node.
            Event::ServiceUp { origin, .. } | Event::ServiceDown { origin, .. }
                if origin == self.node.id() =>
            {
                return;
            }
            // The next start waits for the saved peers, but not for one that has left.
            Event::Left | Event::NodeDown { left: true, .. } => {
                self.persistence
                    .save_peers(&self.node.saved(self.clock.now()));
                self.persistence.commit();
            }
            // A node without contacts finds the cluster again through its neighbours alone.
            Event::PeerUp(_) if self.node.overlay().active().nth(1).is_none() => {
                self.persistence
                    .save_peers(&self.node.saved(self.clock.now()));
            }
            _ => {}
        }
        let about = match &event {
            Event::PeerUp(peer)
            | Event::JoinFailed(Contact::Peer(peer))
            | Event::ContactLeft(peer)
            | Event::Questioned(peer)
            | Event::Vacancy { node: peer, .. }
            | Event::ClosedPort { node: peer, .. }
            | Event::Misbehaved { peer, .. }
            | Event::Incompatible { peer, .. } => Some(*peer),
            Event::ServiceUp { origin, .. }
            | Event::ServiceDown { origin, .. }
            | Event::EntryUp { origin, .. }
            | Event::EntryDown { origin, .. } => Some(*origin),
            _ => None,
        };
        let error = match &event {
            Event::JoinFailed(_) => self.error.clone(),
            _ => None,
        };
        let notification = match event {
            Event::Member { name, .. } => {
                // Erlang keeps members by name, and the node of the event may have another by now.
                let holder = self.node.members().by_name(&name);
                let member = holder.and_then(|holder| self.node.member(holder));
                if let Some(shared) = self.shared.upgrade() {
                    shared.members.lock().update(&name, member.as_ref());
                }
                let info = member.map(member_info);
                if let (Some(info), Ok(name)) = (&info, NodeName::parse(&*name)) {
                    let incarnation = info.endpoint_incarnation;
                    self.places
                        .handle_record(&Run { name, incarnation }, &info.addresses);
                }
                if let Some(info) = info
                    .as_ref()
                    .filter(|info| info.reachable && info.grant.is_some())
                    && let (Some(endpoint), Ok(name)) =
                        (self.endpoint.upgrade(), NodeName::parse(&*name))
                {
                    endpoint.close_superseded(&name, &info.key, info.incarnation);
                }
                Notification::Member { name, info }
            }
            event => Notification::Event {
                name: match &event {
                    Event::PeerDown { name, .. } => name.clone(),
                    _ => about.and_then(|peer| self.node.name(peer)),
                },
                event,
                error,
            },
        };
        self.events.push(notification);
    }

    /// Logs the events that an operator should know about.
    fn log_event(&self, event: &Event) {
        let name = |peer: NodeId| {
            let entry = self.links.values().find(|entry| entry.peer == peer);
            entry.map_or_else(|| format!("{peer:?}"), |entry| entry.name.to_string())
        };
        match event {
            Event::Incompatible { peer, theirs, ours } => tracing::warn!(
                peer = %name(*peer),
                theirs = %format_args!("{}-{}", theirs.0, theirs.1),
                ours = %format_args!("{}-{}", ours.0, ours.1),
                remedy = "run versions of barrel_p2p that can talk to each other",
                "a node speaks no version of the gossip that this node speaks"
            ),
            Event::Refused(refusal) => log_refusal(*refusal),
            Event::Misbehaved { peer, what } => tracing::warn!(
                peer = %name(*peer),
                what = %what,
                "a node does not keep to the protocol"
            ),
            Event::ClockAhead { peer, ahead_ms } => tracing::error!(
                peer = %name(*peer),
                ahead_ms,
                remedy = "set the clocks of both by NTP; until then the peer lets what this node \
                          writes into maps wait",
                "the clock of this node is ahead of that of another"
            ),
            Event::NameClash {
                name: claimed,
                keeps,
                refused,
            } => tracing::error!(
                name = %claimed,
                keeps = ?keeps,
                refused = ?refused,
                remedy = "rename one of the two nodes; if one was set up anew, let all members accept its \
                          key: barrel_p2p trust accept NODE KEY --all",
                "two living nodes have one name; this node knows the first key"
            ),
            Event::NameLost { to } => tracing::error!(
                key = ?to,
                remedy = "give one of the two nodes another name; or end the other one, and call \
                          barrel_p2p:join/1 here",
                "another node with the name of this one was started later and keeps it; this node has \
                 left its cluster"
            ),
            Event::LeftProduction => tracing::error!(
                remedy = "remove the contacts of this node, or start it with the mode production",
                "mode is development, and a member is in production; this node has left that cluster"
            ),
            Event::Clash { incarnation } => tracing::error!(
                incarnation,
                remedy = "give each node a key directory of its own",
                "another node lives under the key of this one"
            ),
            Event::TakenForLeft => tracing::warn!(
                "the other members had forgotten this node, as after a long netsplit or the command \
                 forget; it joins them again"
            ),
            Event::Partitioned(true) => {
                tracing::warn!("most members went at once: this node seems to be cut off");
            }
            Event::Partitioned(false) => tracing::info!("most members are in sight again"),
            _ => {}
        }
    }
}

fn log_refusal(refusal: Refusal) {
    match refusal {
        Refusal::Member => tracing::error!(
            remedy = "raise max_members on all nodes, or drop dead members: barrel_p2p forget \
                      --unreachable",
            "the member directory is full, so this node does not know all members"
        ),
        Refusal::Contender => tracing::error!(
            remedy = "give each node its own name; the keys of stopped nodes expire after \
                      departed_ttl_ms",
            "too many keys use the names of other members, so no new key can take over a name"
        ),
        Refusal::OwnName => tracing::warn!(
            remedy = "raise max_names on all nodes, or use smaller metas",
            "a service of this node was refused, because the registry is full"
        ),
        Refusal::RemoteNames => tracing::error!(
            remedy = "raise max_names to the same value on all nodes",
            "the registry is full, so this node lacks services, groups or leaders of other nodes"
        ),
        Refusal::Broadcast => tracing::warn!(
            remedy = "broadcast less, or use a map for data that every node must get",
            "this node has missed broadcasts, because a link was too slow or has ended"
        ),
        Refusal::Forward => tracing::info!(
            target: NOTICE,
            remedy = "broadcast less, or use a map for data that every node must get",
            "a neighbour was too slow for some broadcasts, and gets them only if another node \
             forwards them"
        ),
    }
}

/// Converts a member's record and status for the layer above.
fn member_info((claims, status): (RecordClaims, Status)) -> MemberInfo {
    let announcement = Announcement::decode(&claims.addresses);
    MemberInfo {
        key: PublicKey(claims.key),
        addresses: announcement.to_dial(),
        outside: announcement.outside,
        hidden: announcement.hidden,
        incarnation: claims.incarnation,
        endpoint_incarnation: announcement
            .endpoint_incarnation
            .unwrap_or(claims.incarnation),
        reachable: status < Status::Unreachable,
        grant: Chain::decode(&claims.vouchers).map(|chain| chain.grant().clone()),
    }
}
