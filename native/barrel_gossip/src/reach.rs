//! Tells the transport how members are reached, and which of them may be relays.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use barrel_node::{DialPurpose, RecordClaims, Status};
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::link::{Directory, Member};

use crate::announcement::{Announcement, Tunnels, short_key};
use crate::{Gossip, Shared, TAG, keys};

/// Candidates that are chosen for their addresses. The others are random, because a gateway may have
/// only one address.
const BY_ADDRESS: usize = 3;

/// A member was still alive this long before it became unreachable. Detection takes about half of that.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// A copy of the other members' records, for the threads of the transport.
#[derive(Default)]
pub(crate) struct Members(BTreeMap<NodeName, Reach>);

struct Reach {
    key: PublicKey,
    is_up: bool,
    /// When this node has learned of this key at one of its addresses.
    announced_at: Instant,
    /// When `is_up` got its value.
    changed_at: Instant,
    announcement: Announcement,
    tunnels: Tunnels,
}

impl Reach {
    fn up_until(&self, now: Instant) -> Instant {
        if self.is_up { now } else { self.changed_at }
    }

    fn may_relay(&self) -> bool {
        self.is_up && !self.tunnels.refuses_relaying
    }

    fn may_be_dialled(&self) -> bool {
        self.announcement.outside.is_none()
    }
}

impl Members {
    /// Takes the new state of a member, or `None` if it was removed.
    pub(crate) fn update(&mut self, name: &str, member: Option<&(RecordClaims, Status)>) {
        let Ok(name) = NodeName::parse(name) else {
            return;
        };
        let Some((claims, status)) = member else {
            self.0.remove(&name);
            return;
        };
        let mut reach = Reach {
            key: PublicKey(claims.key),
            announced_at: Instant::now(),
            changed_at: Instant::now(),
            is_up: *status < Status::Unreachable,
            announcement: Announcement::decode(&claims.addresses),
            tunnels: Tunnels::decode(&claims.addresses),
        };
        if let Some(before) = self.0.get(&name).filter(|before| before.key == reach.key) {
            let known = &before.announcement.addresses;
            if (reach.announcement.addresses.iter()).any(|one| known.contains(one)) {
                reach.announced_at = before.announced_at;
            }
            if before.is_up == reach.is_up {
                reach.changed_at = before.changed_at;
            }
        }
        self.0.insert(name, reach);
    }

    /// A node that has inherited the address does not count, and neither does its dead former owner.
    fn is_shared(
        &self,
        now: Instant,
        name: &NodeName,
        address: SocketAddr,
        heard_at: Instant,
    ) -> bool {
        let Some(member) = self.0.get(name) else {
            return false;
        };
        let mut others = self.0.iter().filter(|(other, _)| *other != name);
        others.any(|(_, other)| {
            let was_early = other.announced_at <= heard_at
                || other.announced_at + DETECTION_TIME <= member.up_until(now);
            let has_lasted =
                other.up_until(now) >= heard_at.min(member.announced_at + DETECTION_TIME);
            other.announcement.addresses.contains(&address) && was_early && has_lasted
        })
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// The outside address of a member that is up and behind a NAT.
    pub(crate) fn outside_address(&self, name: &NodeName) -> Option<SocketAddr> {
        let reach = self.0.get(name).filter(|reach| reach.is_up)?;
        reach.announcement.outside
    }

    fn member(&self, name: &NodeName) -> Option<Member> {
        let reach = self.0.get(name)?;
        let find_relay = |wanted: &u64| {
            let mut all = self.0.iter();
            let (name, _) = all.find(|(_, one)| one.is_up && short_key(&one.key) == *wanted)?;
            Some(name.clone())
        };
        Some(Member {
            key: reach.key,
            addresses: reach.announcement.to_dial(),
            outside: reach.announcement.outside,
            is_up: reach.is_up,
            tcp_port: reach.tunnels.tcp_port,
            relays: reach.tunnels.relays.iter().filter_map(find_relay).collect(),
            is_open_relay: reach.may_relay() && reach.may_be_dialled(),
        })
    }

    /// Members that can be dialled come first. A gateway has addresses near those of both ends.
    fn candidates(
        &self,
        own: &[SocketAddr],
        target: Option<&NodeName>,
        most: usize,
    ) -> Vec<NodeName> {
        let relays = self.0.iter();
        let mut relays: Vec<_> = relays
            .filter(|(name, one)| one.may_relay() && Some(*name) != target)
            .collect();
        let random = RandomState::new();
        relays.sort_by_cached_key(|(name, one)| {
            let has_relays = !one.tunnels.relays.is_empty();
            (!one.may_be_dialled(), has_relays, random.hash_one(name))
        });
        if let Some(target) = target.and_then(|name| self.0.get(name)) {
            let nearness = |one: &Reach| {
                let [own, far] = [own, &target.announcement.addresses]
                    .map(|end| longest_prefix(end, &one.announcement.addresses));
                (one.may_be_dialled(), own.min(far))
            };
            for place in 0..BY_ADDRESS.min(relays.len()) {
                let rest = &mut relays[place..];
                let best = (0..rest.len()).max_by_key(|index| nearness(rest[*index].1));
                rest[..=best.unwrap_or(0)].rotate_right(1);
            }
        }
        let chosen = relays.into_iter().take(most);
        chosen.map(|(name, _)| name.clone()).collect()
    }
}

/// The most leading bits that an address of one list shares with one of the other, within the 32
/// bits that usually tell networks apart.
fn longest_prefix(these: &[SocketAddr], those: &[SocketAddr]) -> u32 {
    let shared = |one: &SocketAddr, other: &SocketAddr| match (one.ip(), other.ip()) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros().min(64) / 2
        }
        _ => 0,
    };
    let pairs = these
        .iter()
        .flat_map(|one| those.iter().map(move |other| (one, other)));
    pairs
        .map(|(one, other)| shared(one, other))
        .max()
        .unwrap_or(0)
}

impl Directory for Shared {
    fn member(&self, name: &NodeName) -> Option<Member> {
        self.members.lock().member(name)
    }

    fn relay_candidates(&self, target: Option<&NodeName>, most: usize) -> Vec<NodeName> {
        let own = self.announced.lock().addresses.clone();
        self.members.lock().candidates(&own, target, most)
    }

    /// The gossip node dials members that are most likely dead, and has other peers to choose from.
    fn may_search(&self, tag: &[u8]) -> bool {
        tag != TAG
    }

    fn is_behind_nat(&self) -> bool {
        self.announced.lock().outside.is_some()
    }

    fn handle_relays_changed(&self) {
        self.hooks.addresses_changed();
    }

    fn has_neighbour(&self) -> bool {
        !self.neighbours.lock().is_empty()
    }

    fn is_neighbour(&self, key: &PublicKey) -> bool {
        self.neighbours.lock().contains(&keys::id(key))
    }

    fn is_shared(&self, name: &NodeName, address: SocketAddr, heard_at: Instant) -> bool {
        let members = self.members.lock();
        members.is_shared(Instant::now(), name, address, heard_at)
    }

    fn report_vacancy(self: Arc<Self>, name: &NodeName) {
        let name = name.clone();
        // If the gossip node is busy, the evidence still counts on this node.
        let _ = Gossip(self).call(move |node, now| node.report_vacancy(now, name.as_str()));
    }

    /// A member that is asked to dial back opens a gossip stream on the link that it has.
    fn request_probe(self: Arc<Self>, name: &NodeName) {
        let name = name.clone();
        // If the gossip node is busy, the next keep-alive of the member has the same effect.
        let _ = Gossip(self).call(move |node, now| {
            node.request_dial_back(now, name.as_str(), DialPurpose::Gossip);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn name(text: &str) -> NodeName {
        NodeName::parse(format!("{text}@host")).unwrap()
    }

    fn addresses(ips: &[[u8; 4]]) -> Vec<SocketAddr> {
        ips.iter().map(|ip| (*ip, 9100).into()).collect()
    }

    fn add<'a>(members: &'a mut Members, text: &str, ips: &[[u8; 4]]) -> &'a mut Reach {
        let reach = Reach {
            key: PublicKey([members.0.len() as u8; 32]),
            is_up: true,
            announced_at: Instant::now(),
            changed_at: Instant::now(),
            announcement: Announcement {
                addresses: addresses(ips),
                ..Announcement::default()
            },
            tunnels: Tunnels::default(),
        };
        members.0.entry(name(text)).or_insert(reach)
    }

    #[test]
    fn a_gateway_comes_first_and_repeated_searches_try_all_other_members() {
        let (mut members, mut tried) = (Members::default(), BTreeSet::new());
        for host in 2..20 {
            add(&mut members, &format!("here{host}"), &[[10, 0, 0, host]]);
            add(&mut members, &format!("there{host}"), &[[10, 0, 1, host]]);
        }
        add(&mut members, "gateway", &[[10, 0, 0, 200], [10, 0, 1, 200]]);
        for _ in 0..500 {
            let found = members.candidates(&addresses(&[[10, 0, 0, 1]]), Some(&name("there2")), 9);
            assert_eq!((found.len(), &found[0]), (9, &name("gateway")));
            tried.extend(found);
        }
        assert!(tried.len() == members.0.len() - 1 && !tried.contains(&name("there2")));
    }

    #[test]
    fn a_member_behind_a_nat_comes_last_and_one_that_is_down_or_refuses_is_left_out() {
        let mut members = Members::default();
        add(&mut members, "nat", &[]).announcement.outside = addresses(&[[192, 0, 2, 1]]).pop();
        add(&mut members, "down", &[]).is_up = false;
        add(&mut members, "refuses", &[]).tunnels.refuses_relaying = true;
        add(&mut members, "open", &[]);
        assert_eq!(members.candidates(&[], None, 9), ["open", "nat"].map(name));
    }

    /// The member is known from second 100, was last heard at 200, and is unreachable from 300.
    #[test]
    fn an_address_is_shared_only_by_members_that_had_it_at_the_same_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let ip = [[10, 0, 0, 1]];
        for (other, announced, down, is_shared) in [
            ("backend", 0, None, true),
            ("paused_backend", 150, Some(300), true),
            ("later_backend", 250, None, true),
            ("former_owner", 0, Some(105), false),
            ("quick_successor", 293, None, false),
            ("late_successor", 310, None, false),
        ] {
            let mut members = Members::default();
            for (text, announced, down) in [("member", 100, Some(300)), (other, announced, down)] {
                let reach = add(&mut members, text, &ip);
                reach.announced_at = at(announced);
                reach.changed_at = at(down.unwrap_or(announced));
                reach.is_up = down.is_none();
            }
            let found = members.is_shared(at(350), &name("member"), addresses(&ip)[0], at(200));
            assert_eq!(found, is_shared, "{other}");
        }
    }

    #[test]
    fn the_relays_of_a_record_are_those_members_that_are_up() {
        let mut members = Members::default();
        let up = short_key(&add(&mut members, "up", &[]).key);
        let down = add(&mut members, "down", &[]);
        down.is_up = false;
        let relays = vec![short_key(&down.key), up, 77];
        add(&mut members, "nat", &[]).tunnels.relays = relays;
        assert_eq!(members.member(&name("nat")).unwrap().relays, [name("up")]);
    }
}
