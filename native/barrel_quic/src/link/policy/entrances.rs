//! Decides when to dial an *entrance*: the address of a contact, at which any member may answer.
//!
//! A load balancer gives each connection another member. So an entrance is no candidate of a link.
//! The node dials it until it has links to two members, which then relay.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ANSWER_TIME, backoff};
use crate::identity::name::NodeName;
use crate::seam::Protocol;

/// Most remembered entrances. They come from the configuration and from DNS.
const MAX_ENTRANCES: usize = 64;

/// Members that are remembered for one entrance.
const MAX_MEMBERS: usize = 8;

/// Dials in a row that reach one member before the entrance counts as sticky. A balancer that
/// chooses between two at random does that once in 256 times.
const STICKY_DIALS: u32 = 8;

/// Urgent dials between two doublings of their pause. They fill the default idle timeout.
const URGENT_DIALS: u32 = 10;

const MAX_URGENT_PAUSE: Duration = Duration::from_secs(4);
const MAX_SPARE_PAUSE: Duration = Duration::from_mins(5);

pub(crate) type Address = (Protocol, SocketAddr);

/// Why an entrance is dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// For a second relay.
    Spare,
    /// A link or a dial has no path without it.
    Urgent,
}

/// Whether the address is in the record of the member that has answered last, and of no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Unknown,
    Member,
    /// A load balancer or a forwarded port.
    Forwarder,
}

#[derive(Clone, Debug)]
pub(crate) struct Entrance {
    pub(crate) address: Address,
    pub(crate) owner: Owner,
    /// The members that have answered, the latest first. Never empty.
    pub(crate) members: VecDeque<NodeName>,
    need: Option<Need>,
    /// The dials for this need, and the time of the latest one.
    dials: u32,
    dialled_at: Duration,
    /// Dials in a row that have reached the same member again.
    repeats: u32,
    /// No member has answered since the latest dial.
    pub(crate) is_unanswered: bool,
}

impl Entrance {
    pub(crate) fn latest(&self) -> &NodeName {
        &self.members[0]
    }

    /// Whether a link at this address suggests that the node has no direct paths.
    pub(crate) fn is_indirect(&self) -> bool {
        self.address.0 == Protocol::Tcp || self.owner == Owner::Forwarder
    }

    /// Whether another dial may reach another member.
    pub(crate) fn is_forwarded(&self) -> bool {
        self.is_indirect() && self.owner != Owner::Member
    }

    /// Whether no other member has answered, as at a forwarded port.
    pub(crate) fn is_only_for(&self, name: &NodeName) -> bool {
        self.members.len() == 1 && self.latest() == name
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.need == Some(Need::Urgent)
    }

    pub(crate) fn has_just_failed(&self) -> bool {
        self.is_urgent() && self.is_unanswered && self.dials <= URGENT_DIALS
    }

    pub(crate) fn is_sticky(&self) -> bool {
        self.need == Some(Need::Spare) && self.repeats >= STICKY_DIALS
    }

    fn due_at(&self) -> Option<Duration> {
        let pause = match self.need? {
            _ if self.dials == 0 => ANSWER_TIME,
            Need::Urgent => backoff(
                2 * ANSWER_TIME,
                MAX_URGENT_PAUSE,
                1 + self.dials / URGENT_DIALS,
            ),
            Need::Spare => backoff(ANSWER_TIME, MAX_SPARE_PAUSE, self.dials),
        };
        Some(self.dialled_at + pause)
    }
}

/// The entrances, the one that has answered last first.
#[derive(Default)]
pub(crate) struct EntrancePolicy(VecDeque<Entrance>);

impl EntrancePolicy {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Entrance> {
        self.0.iter()
    }

    pub(crate) fn handle_answer(&mut self, now: Duration, address: Address, member: &NodeName) {
        let index = self.0.iter().position(|one| one.address == address);
        let known = index.and_then(|index| self.0.remove(index));
        let mut entrance = known.unwrap_or(Entrance {
            address,
            owner: Owner::Unknown,
            members: VecDeque::new(),
            need: None,
            dials: 0,
            dialled_at: now,
            repeats: 0,
            is_unanswered: false,
        });
        entrance.is_unanswered = false;
        let is_repeat = entrance.members.front() == Some(member);
        entrance.repeats = if is_repeat {
            entrance.repeats.saturating_add(1)
        } else {
            0
        };
        entrance.members.retain(|known| known != member);
        entrance.members.push_front(member.clone());
        entrance.members.truncate(MAX_MEMBERS);
        self.0.push_front(entrance);
        self.0.truncate(MAX_ENTRANCES);
    }

    /// A member's own UDP port is forgotten, because each dial of that member tries it.
    pub(crate) fn set_owner(&mut self, address: Address, owner: Owner) {
        if (address.0, owner) == (Protocol::Udp, Owner::Member) {
            self.0.retain(|one| one.address != address);
        } else if let Some(entrance) = self.find(address) {
            entrance.owner = owner;
        }
    }

    pub(crate) fn set_need(&mut self, address: Address, need: Option<Need>) {
        if let Some(entrance) = self.find(address).filter(|one| one.need != need) {
            entrance.need = need;
            entrance.dials = 0;
            entrance.repeats = 0;
        }
    }

    /// The next entrance to dial. It does not wait for earlier dials, which may have met a dead backend.
    pub(crate) fn poll_dial(&mut self, now: Duration) -> Option<Entrance> {
        let mut all = self.0.iter_mut();
        let entrance = all.find(|one| one.due_at().is_some_and(|at| at <= now))?;
        entrance.dials = entrance.dials.saturating_add(1);
        entrance.dialled_at = now;
        entrance.is_unanswered = true;
        Some(entrance.clone())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.all().filter_map(Entrance::due_at).min()
    }

    fn find(&mut self, address: Address) -> Option<&mut Entrance> {
        self.0.iter_mut().find(|one| one.address == address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address() -> Address {
        (Protocol::Tcp, ([192, 0, 2, 1], 9100).into())
    }

    /// Runs an entrance with this many backends, and counts its dials.
    fn run(need: Option<Need>, backends: usize, seconds: u64) -> (usize, EntrancePolicy) {
        let backend = |n: usize| NodeName::parse(format!("g{}@host", n % backends)).unwrap();
        let (mut policy, mut dials) = (EntrancePolicy::default(), 0);
        policy.handle_answer(Duration::ZERO, address(), &backend(0));
        policy.set_need(address(), need);
        while let Some(now) = policy.poll_timeout().filter(|at| at.as_secs() < seconds) {
            assert!(policy.poll_dial(now).is_some() && policy.poll_dial(now).is_none());
            dials += 1;
            policy.handle_answer(now, address(), &backend(dials));
        }
        (dials, policy)
    }

    #[test]
    fn dials_back_off_by_their_need() {
        assert_eq!(run(None, 1, 3600).0, 0);
        assert_eq!(run(Some(Need::Urgent), 1, 5).0, 10);
        assert!(run(Some(Need::Urgent), 1, 3600).0 < 1000);
        assert!(run(Some(Need::Spare), 1, 3600).0 < 25);
    }

    #[test]
    fn an_urgent_dial_does_not_wait_for_the_pause_of_a_spare_one() {
        let (_, mut policy) = run(Some(Need::Spare), 1, 3600);
        policy.set_need(address(), Some(Need::Urgent));
        assert!(policy.poll_dial(Duration::from_secs(3601)).is_some());
    }

    #[test]
    fn only_an_entrance_that_always_gives_one_member_is_sticky() {
        let is_sticky = |backends, seconds| {
            let (_, policy) = run(Some(Need::Spare), backends, seconds);
            policy.all().any(Entrance::is_sticky)
        };
        assert!(is_sticky(1, 40) && !is_sticky(1, 5) && !is_sticky(2, 3600));
    }
}
