// SPDX-License-Identifier: Apache-2.0

//! The contacts of a node, and when each is dialled next.
//!
//! A node without neighbours dials all contacts. A node with neighbours dials only configured
//! contacts that are not members. Such a contact may have restarted without its data, or two parts
//! of a cluster may have started separately. Nothing else would connect them.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng, RngExt};

/// The longest interval between dials, and the interval between checks whether a configured contact
/// is a member. A cluster that starts later, or was split, is found within this time.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The longest interval is also at most this multiple of the first.
const GROWTH: u32 = 12;

/// The most contacts that are dialled again, besides the configured ones. Each is dialled once.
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
    /// The current backoff.
    wait: Duration,
    /// When a node without neighbours dials it.
    retry_at: Duration,
    /// When a node with neighbours checks whether it is a member.
    check_at: Duration,
}

impl Contacts {
    pub(crate) fn new(first_wait: Duration, configured: Vec<Bytes>) -> Self {
        Self {
            first_wait,
            longest: MAX_WAIT.min(first_wait * GROWTH),
            configured,
            known: Vec::new(),
        }
    }

    /// Adds a contact. Returns whether to dial it now.
    pub(crate) fn add(&mut self, now: Duration, address: Bytes) -> bool {
        if let Some(seed) = self.find(&address) {
            return !std::mem::replace(&mut seed.dialling, true);
        }
        if self.known.len() >= MAX_CONTACTS + self.configured.len()
            && let Some(oldest) = self.known.iter().position(|seed| !seed.configured)
        {
            self.known.remove(oldest);
        }
        self.known.push(Seed {
            configured: self.configured.contains(&address),
            address,
            dialling: true,
            wait: self.first_wait,
            retry_at: now,
            check_at: now,
        });
        true
    }

    /// Records that the contact has answered. The backoff still grows: when many nodes join at
    /// once, the contact refuses and names other nodes, and this node stays alone until one answers.
    pub(crate) fn on_up(&mut self, now: Duration, address: &Bytes, rng: &mut impl Rng) {
        let longest = self.longest;
        if let Some(seed) = self.find(address) {
            seed.dialling = false;
            seed.retry_at = now + seed.wait;
            seed.check_at = now + jitter(longest, rng);
            seed.wait = (seed.wait * 2).min(longest);
        }
    }

    /// Resets the backoff when this node gets its first neighbour.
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
            seed.retry_at = now + seed.wait;
            seed.check_at = seed.retry_at;
            seed.wait = (seed.wait * 2).min(longest);
        }
    }

    /// Returns the contacts to dial now. `alone`: this node has no neighbour. Otherwise a contact
    /// for which `is_member` holds is not dialled.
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
                seed.check_at = now + jitter(self.longest, rng);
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
            (false, true) => Some(self.retry_at),
            (false, false) => self.configured.then_some(self.check_at),
        }
    }
}

/// Adds up to 25 % jitter, so that nodes with the same contact do not dial it at the same time.
fn jitter(time: Duration, rng: &mut impl Rng) -> Duration {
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
        assert_eq!(
            contacts.due_at(false),
            None,
            "it is not a configured contact"
        );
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
    fn a_contact_that_does_not_answer_is_dialled_with_backoff() {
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
        assert!(
            contacts.due_at(false).is_none(),
            "it is not a configured contact"
        );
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
        assert_eq!(contacts.known.len(), MAX_CONTACTS + 1);
        assert!(contacts.find(&seed).is_some());
    }

    #[test]
    fn a_configured_contact_is_dialled_once_a_minute_while_it_is_no_member() {
        let (seed, mut rng) = (Bytes::from_static(b"a@host"), rng());
        let mut contacts = Contacts::new(WAIT, vec![seed.clone()]);
        assert!(contacts.add(at(0), seed.clone()));
        contacts.on_up(at(0), &seed, &mut rng);
        let (mut dials, mut checks) = ([0, 0], 0);
        for hour in 0..2 {
            while let Some(now) = contacts
                .due_at(false)
                .filter(|now| *now < at(3600 * (hour + 1)))
            {
                checks += 1;
                let due = contacts.due(now, false, |_| hour == 0, &mut rng);
                dials[hour as usize] += due.len();
                due.iter()
                    .for_each(|seed| contacts.on_up(now, seed, &mut rng));
            }
        }
        assert_eq!(dials[0], 0, "a member costs no dial");
        assert!((50..=70).contains(&dials[1]), "{dials:?}");
        assert!((100..=140).contains(&checks));
    }
}
