//! What the earlier keys of a node say of its present one.
//!
//! A node that changes its key signs the new one with the old one, and shows that for a
//! while: the *overlap*. A peer that knows the old key takes the new one instead. Several
//! changes in one overlap make a chain, so a peer may have missed some of them.
//!
//! ```text
//!  bytes
//!     32  the earlier key
//!      8  until when it counts: milliseconds since 1970
//!     64  signature by the earlier key over "barrel_p2p voucher 1\0", the key that
//!         follows it, and the time
//! ```
//!
//! Vouchers stand in a row, the newest first: the first one is for the present key, each
//! other one for the key that signed the one before it. There is no name in them. The new
//! key takes over what the old one has, and that is one name at each peer.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::identity::{self, Identity, KEY_SIZE, PublicKey, SIGNATURE_SIZE};

/// No other signature of the same key can be taken for a voucher's.
const LABEL: &[u8] = b"barrel_p2p voucher 1\0";

const VOUCHER_SIZE: usize = KEY_SIZE + 8 + SIGNATURE_SIZE;

/// Most changes of a key in one overlap: each costs every hello its bytes, and every
/// peer a signature to check. More than two are hardly on purpose.
pub const MAX_VOUCHERS: usize = 3;

/// Most bytes of [`Vouchers::encode`].
pub const MAX_SIZE: usize = MAX_VOUCHERS * VOUCHER_SIZE;

/// The vouchers for one key, the newest first. Nothing is proven by having them: see
/// [`Vouchers::predecessors`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vouchers(Vec<Voucher>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Voucher {
    by: PublicKey,
    until_ms: u64,
    signature: [u8; SIGNATURE_SIZE],
}

impl Vouchers {
    /// Reads what [`Vouchers::encode`] wrote; takes any bytes and never panics.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (vouchers, rest) = bytes.as_chunks::<VOUCHER_SIZE>();
        let good = rest.is_empty() && vouchers.len() <= MAX_VOUCHERS;
        good.then(|| Self(vouchers.iter().map(Voucher::decode).collect()))
    }

    /// As they are sent and kept.
    pub fn encode(&self) -> Vec<u8> {
        let each = |voucher: &Voucher| {
            [
                voucher.by.0.as_slice(),
                &voucher.until_ms.to_be_bytes(),
                &voucher.signature,
            ]
            .concat()
        };
        self.0.iter().flat_map(each).collect()
    }

    /// Nobody vouches.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys that `key` follows, the latest first: as far as each voucher is signed and
    /// has not expired.
    pub fn predecessors(&self, key: &PublicKey, now: SystemTime) -> Vec<PublicKey> {
        let mut heir = *key;
        let holds = |voucher: &&Voucher| {
            let holds = voucher.holds(&heir, now);
            heir = voucher.by;
            holds
        };
        let vouchers = self.0.iter().take_while(holds);
        vouchers.map(|voucher| voucher.by).collect()
    }

    /// Those that count for `key`. One for a key that never came into use, because its node
    /// died before it was written, is passed over.
    pub(crate) fn of(&self, key: &PublicKey, now: SystemTime) -> Self {
        let from = |skipped: usize| {
            let rest = Self(self.0[skipped..].to_vec());
            let count = rest.predecessors(key, now).len();
            Self(rest.0[..count].to_vec())
        };
        let mut candidates = (0..self.0.len()).map(from);
        candidates
            .find(|vouchers| !vouchers.is_empty())
            .unwrap_or_default()
    }

    /// `old`, which these are for, vouches for its successor. `None`: there are as many as
    /// there may be.
    pub(crate) fn and(&self, old: &Identity, heir: &PublicKey, until: SystemTime) -> Option<Self> {
        if self.0.len() >= MAX_VOUCHERS {
            return None;
        }
        let until_ms = millis(until);
        let newest = Voucher {
            by: old.public(),
            until_ms,
            signature: old.sign(&signed(heir, until_ms)),
        };
        let all = std::iter::once(newest).chain(self.0.iter().cloned());
        Some(Self(all.collect()))
    }
}

impl Voucher {
    fn decode(bytes: &[u8; VOUCHER_SIZE]) -> Self {
        let (by, rest) = bytes.split_at(KEY_SIZE);
        let (until, signature) = rest.split_at(8);
        let whole = "the parts of an array have their sizes";
        Self {
            by: PublicKey(by.try_into().expect(whole)),
            until_ms: u64::from_be_bytes(until.try_into().expect(whole)),
            signature: signature.try_into().expect(whole),
        }
    }

    fn holds(&self, heir: &PublicKey, now: SystemTime) -> bool {
        let message = signed(heir, self.until_ms);
        millis(now) < self.until_ms && identity::verify(&self.by, &message, &self.signature).is_ok()
    }
}

fn signed(heir: &PublicKey, until_ms: u64) -> Vec<u8> {
    [LABEL, &heir.0, &until_ms.to_be_bytes()].concat()
}

/// A time before 1970 is 1970: a clock that is so wrong lets old vouchers count.
fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn identity(n: u8) -> Identity {
        Identity::from_seed(&[n; 32])
    }

    fn key(n: u8) -> PublicKey {
        identity(n).public()
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Key 1, then 2, and so on; each change counts a hundred seconds and begins ten after
    /// the one before it.
    fn chain(last: u8) -> Vouchers {
        (1..last).fold(Vouchers::default(), |vouchers, n| {
            let until = at(u64::from(n) * 10 + 100);
            vouchers.and(&identity(n), &key(n + 1), until).unwrap()
        })
    }

    #[test]
    fn a_chain_leads_back_to_every_key_in_it() {
        let vouchers = chain(4);
        assert_eq!(
            vouchers.predecessors(&key(4), at(40)),
            [key(3), key(2), key(1)]
        );
        assert_eq!(vouchers.encode().len(), MAX_SIZE);
        assert_eq!(vouchers.and(&identity(4), &key(5), at(500)), None);
    }

    #[test]
    fn a_chain_ends_where_a_voucher_has_expired() {
        let vouchers = chain(4);
        assert_eq!(vouchers.predecessors(&key(4), at(110)), [key(3), key(2)]);
        assert_eq!(vouchers.predecessors(&key(4), at(129)), [key(3)]);
        assert!(vouchers.predecessors(&key(4), at(130)).is_empty());
        // then there is room again
        let left = vouchers.of(&key(4), at(110));
        assert!(left.and(&identity(4), &key(5), at(500)).is_some());
    }

    #[test]
    fn a_voucher_for_another_key_says_nothing() {
        assert!(chain(2).predecessors(&key(3), at(0)).is_empty());
        assert!(chain(2).predecessors(&key(1), at(0)).is_empty());
    }

    #[test]
    fn nobody_vouches_in_the_name_of_another_key() {
        let mut forged = chain(2);
        forged.0[0].by = key(9);
        assert!(forged.predecessors(&key(2), at(0)).is_empty());
        let mut longer = chain(2);
        longer.0[0].until_ms += 1;
        assert!(longer.predecessors(&key(2), at(0)).is_empty());
    }

    #[test]
    fn a_voucher_for_a_key_that_never_came_is_passed_over() {
        let abandoned = chain(2).and(&identity(2), &key(3), at(500)).unwrap();
        assert_eq!(abandoned.of(&key(2), at(0)), chain(2));
        assert!(abandoned.of(&key(7), at(0)).is_empty());
    }

    proptest! {
        #[test]
        fn any_bytes_are_vouchers_or_none(bytes in proptest::collection::vec(any::<u8>(), 0..MAX_SIZE + 120)) {
            match Vouchers::decode(&bytes) {
                Some(vouchers) => {
                    prop_assert!(vouchers.predecessors(&key(1), at(0)).is_empty());
                    prop_assert_eq!(vouchers.encode(), bytes);
                }
                None => prop_assert!(bytes.len() > MAX_SIZE || bytes.len() % VOUCHER_SIZE != 0),
            }
        }

        #[test]
        fn one_bit_breaks_a_voucher(at_bit in 0..VOUCHER_SIZE * 8) {
            let mut bytes = chain(2).encode();
            bytes[at_bit / 8] ^= 1 << (at_bit % 8);
            let altered = Vouchers::decode(&bytes).unwrap();
            prop_assert!(altered.predecessors(&key(2), at(0)).is_empty());
        }
    }
}
