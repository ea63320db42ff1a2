// SPDX-License-Identifier: Apache-2.0

//! The status of the members that are exceptions to the default. By default a member is alive and
//! has never had to refute a suspicion.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use crate::sorted::Sorted;
use crate::status::{Claim, MAX_REFUTATION_SEQ, Status};

/// Packed into 32 bytes for 16-byte ids, because half of a large cluster may be in this table.
#[derive(Clone, Debug)]
struct Exception<P> {
    member: P,
    incarnation: u64,
    /// When the claim was applied, in tenths of a second of the local clock.
    since: u32,
    /// Bits 8 to 31: refutation number. Bits 2 and 3: `ClaimSource`. Bits 0 and 1: status.
    packed: u32,
}

/// Where a claim came from, which determines when it is confirmed or takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimSource {
    /// Another node made the claim.
    Remote = 0,
    /// This node made the claim.
    Local = 4,
    /// Another node declared a member unreachable that was not suspected here. The member stays
    /// up for one suspect timeout, so that it can refute.
    Deferred = 8,
    /// A deferred claim about a member that has been suspected since, here or by another node.
    Supported = 12,
}

/// Converts to tenths of a second. That is precise enough for suspicions and makes them expire in
/// batches: a thousand in one second take ten scans of the table.
pub(crate) fn tenths(at: Duration) -> u32 {
    u32::try_from(at.as_millis() / 100).unwrap_or(u32::MAX)
}

impl<P: Copy> Exception<P> {
    fn new(claim: Claim<P>, now: Duration, source: ClaimSource) -> Self {
        let status = match claim.status {
            Status::Alive => 0,
            Status::Suspect => 1,
            Status::Unreachable => 2,
            Status::Left => 3,
        };
        Self {
            member: claim.member,
            incarnation: claim.incarnation,
            since: tenths(now),
            packed: claim.refutation_seq.min(MAX_REFUTATION_SEQ) << 8 | source as u32 | status,
        }
    }

    fn source(&self) -> ClaimSource {
        match self.packed & 12 {
            0 => ClaimSource::Remote,
            4 => ClaimSource::Local,
            8 => ClaimSource::Deferred,
            _ => ClaimSource::Supported,
        }
    }

    /// Whether this is a suspicion or a deferred `Unreachable` claim.
    fn is_pending(&self) -> bool {
        self.packed & 3 == 1
            || matches!(
                self.source(),
                ClaimSource::Deferred | ClaimSource::Supported
            )
    }

    /// Whether the member is unreachable and that has taken effect.
    fn is_unreachable(&self) -> bool {
        self.packed & 3 == 2 && !self.is_pending()
    }

    fn claim(&self) -> Claim<P> {
        let status = match self.packed & 3 {
            0 => Status::Alive,
            1 => Status::Suspect,
            2 => Status::Unreachable,
            _ => Status::Left,
        };
        Claim {
            member: self.member,
            incarnation: self.incarnation,
            refutation_seq: self.packed >> 8,
            status,
        }
    }
}

/// A suspicion, or a deferred `Unreachable` claim, that has not been refuted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspicion<P> {
    pub(crate) claim: Claim<P>,
    /// When it was applied, rounded down to a tenth of a second.
    pub(crate) since: Duration,
    pub(crate) source: ClaimSource,
}

/// The table of exceptions, with its digest and counters.
#[derive(Clone, Debug)]
pub(crate) struct Exceptions<P> {
    table: Sorted<Exception<P>>,
    digest: u128,
    pending: usize,
    unreachable: usize,
}

impl<P: Copy + Ord + Debug + Hash> Exceptions<P> {
    pub(crate) fn new() -> Self {
        Self {
            table: Sorted::new(),
            digest: 0,
            pending: 0,
            unreachable: 0,
        }
    }

    pub(crate) fn get(&self, member: P) -> Option<Claim<P>> {
        let found = self.table.get(|other| other.member.cmp(&member));
        found.map(Exception::claim)
    }

    /// When the member's current claim was applied.
    pub(crate) fn since(&self, member: P) -> Option<Duration> {
        let found = self.table.get(|other| other.member.cmp(&member));
        found.map(|found| Duration::from_millis(u64::from(found.since) * 100))
    }

    /// Whether the member has a deferred claim that no suspicion supports yet.
    pub(crate) fn is_deferred(&self, member: P) -> bool {
        let found = self.table.get(|other| other.member.cmp(&member));
        found.is_some_and(|found| found.source() == ClaimSource::Deferred)
    }

    /// Stores the claim as the current state of its member.
    pub(crate) fn set(&mut self, now: Duration, claim: Claim<P>, source: ClaimSource) {
        if claim.status == Status::Alive && claim.refutation_seq == 0 {
            return self.clear(claim.member);
        }
        let order = |other: &Exception<P>| other.member.cmp(&claim.member);
        let exception = Exception::new(claim, now, source);
        self.count(&exception, 1);
        if let Some(old) = self.table.insert(order, exception) {
            self.count(&old, -1);
        }
    }

    pub(crate) fn clear(&mut self, member: P) {
        if let Some(old) = self.table.remove(|other| other.member.cmp(&member)) {
            self.count(&old, -1);
        }
    }

    fn count(&mut self, exception: &Exception<P>, by: isize) {
        let hash = fingerprint(&exception.claim());
        self.digest = if by > 0 {
            self.digest.wrapping_add(hash)
        } else {
            self.digest.wrapping_sub(hash)
        };
        if exception.is_pending() {
            self.pending = self.pending.wrapping_add_signed(by);
        } else if exception.is_unreachable() {
            self.unreachable = self.unreachable.wrapping_add_signed(by);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn digest(&self) -> u128 {
        self.digest
    }

    /// Number of suspicions and deferred `Unreachable` claims.
    pub(crate) fn pending(&self) -> usize {
        self.pending
    }

    /// Whether the member is unreachable and that has taken effect.
    pub(crate) fn is_unreachable(&self, member: P) -> bool {
        let found = self.table.get(|other| other.member.cmp(&member));
        found.is_some_and(Exception::is_unreachable)
    }

    pub(crate) fn unreachable(&self) -> usize {
        self.unreachable
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Claim<P>> {
        self.table.iter().map(Exception::claim)
    }

    pub(crate) fn nth(&self, at: usize) -> Option<Claim<P>> {
        self.table.nth(at).map(Exception::claim)
    }

    pub(crate) fn suspicions(&self) -> impl Iterator<Item = Suspicion<P>> {
        let pending = self.table.iter().filter(|other| other.is_pending());
        pending.map(|other| Suspicion {
            claim: other.claim(),
            since: Duration::from_millis(u64::from(other.since) * 100),
            source: other.source(),
        })
    }

    pub(crate) fn check(&self) {
        self.table.check(|a, b| a.member < b.member);
        let count = |is: fn(&Exception<P>) -> bool| {
            self.table.iter().filter(|exception| is(exception)).count()
        };
        assert_eq!(self.pending, count(Exception::is_pending));
        assert_eq!(self.unreachable, count(Exception::is_unreachable));
        assert_eq!(
            count(|exception| exception.packed & 3 == 3),
            0,
            "a member that left has no exception"
        );
        let is_default =
            |claim: &Claim<P>| claim.status == Status::Alive && claim.refutation_seq == 0;
        assert!(
            !self.iter().any(|claim| is_default(&claim)),
            "default states are not stored"
        );
        let sum = self.iter().map(|claim| fingerprint(&claim));
        assert_eq!(self.digest, sum.fold(0, u128::wrapping_add));
    }
}

/// A platform-independent hash of a claim; a digest is the sum of these. It is not cryptographic:
/// a malicious member can cause a collision, but that only delays a sync.
pub(crate) fn fingerprint<P: Hash>(claim: &Claim<P>) -> u128 {
    let half = |start: u64| {
        let mut hasher = Fnv(start);
        claim.member.hash(&mut hasher);
        hasher.write_u64(claim.incarnation);
        hasher.write_u32(claim.refutation_seq);
        hasher.write_u8(claim.status as u8);
        hasher.finish()
    };
    // The second half starts from the inverted FNV offset basis.
    let start = 0xcbf2_9ce4_8422_2325;
    u128::from(half(start)) << 64 | u128::from(half(!start))
}

/// FNV-1a with a final mixing step. On every platform, integers are hashed as little-endian
/// bytes and lengths as 64 bits.
struct Fnv(u64);

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        crate::probe_order::mix(self.0)
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    fn write_u16(&mut self, number: u16) {
        self.write(&number.to_le_bytes());
    }

    fn write_u32(&mut self, number: u32) {
        self.write(&number.to_le_bytes());
    }

    fn write_u64(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    fn write_u128(&mut self, number: u128) {
        self.write(&number.to_le_bytes());
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(member: u8, refutation_seq: u32, status: Status) -> Claim<u8> {
        Claim {
            member,
            incarnation: 1,
            refutation_seq,
            status,
        }
    }

    #[test]
    fn the_digest_depends_only_on_the_current_claims() {
        let (mut a, mut b) = (Exceptions::new(), Exceptions::new());
        let now = Duration::from_secs(1);
        a.set(now, claim(1, 0, Status::Suspect), ClaimSource::Local);
        a.set(now, claim(2, 1, Status::Alive), ClaimSource::Remote);
        a.set(now, claim(1, 3, Status::Unreachable), ClaimSource::Remote);
        b.set(now, claim(1, 3, Status::Unreachable), ClaimSource::Local);
        assert_ne!(a.digest(), b.digest());
        b.set(
            Duration::ZERO,
            claim(2, 1, Status::Alive),
            ClaimSource::Remote,
        );
        assert_eq!(a.digest(), b.digest());
        a.check();
    }

    #[test]
    fn the_default_state_is_not_stored() {
        let mut table = Exceptions::new();
        table.set(
            Duration::ZERO,
            claim(1, 0, Status::Suspect),
            ClaimSource::Local,
        );
        table.set(
            Duration::ZERO,
            claim(1, 0, Status::Alive),
            ClaimSource::Local,
        );
        assert_eq!((table.len(), table.digest(), table.pending()), (0, 0, 0));
    }

    #[test]
    fn the_fingerprint_is_the_same_everywhere() {
        let of = |member: [u8; 2]| {
            fingerprint(&Claim {
                member,
                incarnation: 7,
                refutation_seq: 8,
                status: Status::Suspect,
            })
        };
        assert_eq!(of([1, 2]), FINGERPRINT);
        assert_ne!(of([2, 1]), FINGERPRINT);
    }

    /// Computed by an independent implementation.
    const FINGERPRINT: u128 = 0x79fb_0a49_0374_8fd7_4b05_a90a_4db4_633d;

    #[test]
    fn an_exception_of_a_sixteen_byte_key_takes_32_bytes() {
        assert!(size_of::<Exception<[u8; 16]>>() <= 32);
    }
}
