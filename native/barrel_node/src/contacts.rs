// SPDX-License-Identifier: Apache-2.0

//! The contacts of a node: names that an operator gave, and when each is dialled next.
//!
//! A node without neighbours dials all of them. A node with neighbours dials only the configured ones, and of
//! these only those that are no member of its cluster: a contact may have started again without its data, or
//! two parts of a cluster may have started apart, and then nothing else leads from one part to the other.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng, RngExt};

/// The longest time between two attempts, and the time between two looks whether a configured contact is a
/// member: a cluster that comes up, or was split, is found within it.
const LONGEST: Duration = Duration::from_secs(60);

/// With a shorter first wait than that of production, the longest one is shorter, too.
const GROWTH: u32 = 12;

/// The most contacts: more than an operator writes down.
const MAX_CONTACTS: usize = 64;

/// The contacts and when each is dialled next.
#[derive(Clone, Debug)]
pub(crate) struct Contacts {
    first_wait: Duration,
    longest: Duration,
    configured: Vec<Bytes>,
    known: Vec<Seed>,
}

#[derive(Clone, Debug)]
struct Seed {
    address: Bytes,
    dialling: bool,
    configured: bool,
    /// The time between the attempts of now.
    wait: Duration,
    /// When a node without neighbours dials it.
    again_at: Duration,
    /// When a node with neighbours looks whether it is a member.
    look_at: Duration,
}

impl Contacts {
    pub(crate) fn new(first_wait: Duration, configured: Vec<Bytes>) -> Self {
        Self {
            first_wait,
            longest: LONGEST.min(first_wait * GROWTH),
            configured,
            known: Vec::new(),
        }
    }

    /// Adds a contact; whether to dial it now.
    pub(crate) fn add(&mut self, now: Duration, address: Bytes) -> bool {
        if let Some(seed) = self.find(&address) {
            return !std::mem::replace(&mut seed.dialling, true);
        }
        if self.known.len() >= MAX_CONTACTS {
            let oldest = self.known.iter().position(|seed| !seed.configured);
            self.known.remove(oldest.unwrap_or(0));
        }
        self.known.push(Seed {
            configured: self.configured.contains(&address),
            address,
            dialling: true,
            wait: self.first_wait,
            again_at: now,
            look_at: now,
        });
        true
    }

    /// The contact has answered and was asked to become a neighbour. In a crowd of newcomers it refuses and names
    /// others. This node is alone until one of them has answered, and asks the contact less and less often.
    pub(crate) fn on_up(&mut self, now: Duration, address: &Bytes, rng: &mut impl Rng) {
        let longest = self.longest;
        if let Some(seed) = self.find(address) {
            seed.dialling = false;
            seed.again_at = now + seed.wait;
            seed.look_at = now + about(longest, rng);
            seed.wait = (seed.wait * 2).min(longest);
        }
    }

    /// This node was alone and has a neighbour.
    pub(crate) fn on_first_neighbor(&mut self) {
        for seed in &mut self.known {
            seed.wait = self.first_wait;
        }
    }

    /// A dial to the contact has failed.
    pub(crate) fn on_failed(&mut self, now: Duration, address: &Bytes) {
        let longest = self.longest;
        if let Some(seed) = self.find(address) {
            seed.dialling = false;
            seed.again_at = now + seed.wait;
            seed.look_at = seed.again_at;
            seed.wait = (seed.wait * 2).min(longest);
        }
    }

    /// The contacts to dial now. `alone`: this node has no neighbour. A configured contact that `is_member`
    /// costs no dial.
    pub(crate) fn due(
        &mut self,
        now: Duration,
        alone: bool,
        is_member: impl Fn(&Bytes) -> bool,
        rng: &mut impl Rng,
    ) -> Vec<Bytes> {
        let mut due = Vec::new();
        for seed in &mut self.known {
            if seed.due_at(alone).is_none_or(|at| at > now) {
                continue;
            }
            if !alone && is_member(&seed.address) {
                seed.wait = self.first_wait;
                seed.look_at = now + about(self.longest, rng);
                continue;
            }
            seed.dialling = true;
            due.push(seed.address.clone());
        }
        due
    }

    /// When [`Contacts::due`] is to be called next.
    pub(crate) fn due_at(&self, alone: bool) -> Option<Duration> {
        self.known
            .iter()
            .filter_map(|seed| seed.due_at(alone))
            .min()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.known.clear();
    }

    fn find(&mut self, address: &Bytes) -> Option<&mut Seed> {
        self.known.iter_mut().find(|seed| seed.address == *address)
    }
}

impl Seed {
    fn due_at(&self, alone: bool) -> Option<Duration> {
        match (self.dialling, alone) {
            (true, _) => None,
            (false, true) => Some(self.again_at),
            (false, false) => self.configured.then_some(self.look_at),
        }
    }
}

/// Up to a quarter shorter or longer: many nodes with the same contact do not dial it at once.
fn about(time: Duration, rng: &mut impl Rng) -> Duration {
    time * rng.random_range(750..=1_250) / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    const WAIT: Duration = Duration::from_secs(5);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn rng() -> ChaCha8Rng {
        ChaCha8Rng::seed_from_u64(1)
    }

    #[test]
    fn a_contact_that_answered_is_not_dialled_again_at_once() {
        let (seed, mut rng) = (Bytes::from_static(b"a@host"), rng());
        let mut contacts = Contacts::new(WAIT, Vec::new());
        assert!(contacts.add(at(1), seed.clone()));
        contacts.on_up(at(2), &seed, &mut rng);
        assert_eq!(contacts.due_at(true), Some(at(7)));
        assert_eq!(contacts.due_at(false), None, "it was given once");
        assert!(contacts.due(at(6), true, |_| false, &mut rng).is_empty());
        assert_eq!(
            contacts.due(at(7), true, |_| false, &mut rng),
            std::slice::from_ref(&seed)
        );
        let again = contacts.due(at(8), true, |_| false, &mut rng);
        assert!(again.is_empty(), "it is being dialled");
        contacts.on_up(at(8), &seed, &mut rng);
        assert_eq!(
            contacts.due_at(true),
            Some(at(18)),
            "less often while it refuses"
        );
        contacts.on_first_neighbor();
        contacts.on_up(at(20), &seed, &mut rng);
        assert_eq!(contacts.due_at(true), Some(at(25)));
    }

    #[test]
    fn a_contact_that_does_not_answer_is_asked_less_and_less_often() {
        let (seed, mut rng) = (Bytes::from_static(b"a@host"), rng());
        let mut contacts = Contacts::new(WAIT, vec![seed.clone()]);
        assert!(contacts.add(at(0), seed.clone()));
        let mut now = at(0);
        for wait in [5, 10, 20, 40, 60, 60] {
            contacts.on_failed(now, &seed);
            assert_eq!(contacts.due_at(false), Some(now + at(wait)));
            now += at(wait);
            let due = contacts.due(now, false, |_| false, &mut rng);
            assert_eq!(due.len(), 1);
        }
        let other = Bytes::from_static(b"b@host");
        assert!(contacts.add(now, other.clone()));
        contacts.on_failed(now, &other);
        assert!(contacts.due_at(false).is_none(), "it was given once");
        assert!(contacts.due_at(true).is_some());
    }

    #[test]
    fn many_joins_do_not_displace_a_configured_contact() {
        let seed = Bytes::from_static(b"a@host");
        let mut contacts = Contacts::new(WAIT, vec![seed.clone()]);
        contacts.add(at(0), seed.clone());
        for number in 0..2 * MAX_CONTACTS {
            contacts.add(at(0), format!("n{number}@host").into());
        }
        assert_eq!(contacts.known.len(), MAX_CONTACTS);
        assert!(contacts.find(&seed).is_some());
    }

    #[test]
    fn a_configured_contact_is_dialled_once_a_minute_while_it_is_no_member() {
        let (seed, mut rng) = (Bytes::from_static(b"a@host"), rng());
        let mut contacts = Contacts::new(WAIT, vec![seed.clone()]);
        assert!(contacts.add(at(0), seed.clone()));
        contacts.on_up(at(0), &seed, &mut rng);
        let (mut dials, mut looks) = ([0, 0], 0);
        for hour in 0..2 {
            while let Some(now) = contacts
                .due_at(false)
                .filter(|now| *now < at(3600 * (hour + 1)))
            {
                looks += 1;
                let due = contacts.due(now, false, |_| hour == 0, &mut rng);
                dials[hour as usize] += due.len();
                due.iter()
                    .for_each(|seed| contacts.on_up(now, seed, &mut rng));
            }
        }
        assert_eq!(dials[0], 0, "a member costs no dial");
        assert!((50..=70).contains(&dials[1]), "{dials:?}");
        assert!((100..=140).contains(&looks));
    }
}
