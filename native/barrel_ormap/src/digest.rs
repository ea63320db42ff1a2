// SPDX-License-Identifier: Apache-2.0

//! Digests with which two replicas find their differences.
//!
//! Each log has a [`Summary`], and each summary has a hash. The sum of all hashes is the *root*.
//! The sums by the first byte of the origin are the 256 *buckets*. Equal roots end a sync after
//! 16 bytes. Otherwise the buckets (2 KiB) select the summaries to send, and the summaries
//! determine which operations are [wanted](Want).

use std::fmt;

use crate::audit::AuditKey;
use crate::node_id::NodeId;

/// The state of one log at one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The log's origin.
    pub origin: NodeId,
    /// The origin's incarnation.
    pub inc: u64,
    /// All operations up to this one are applied.
    pub base: u64,
    /// The hash of the ranges applied beyond `base`; zero if there are none.
    pub cloud: u64,
    /// The sum of the hashes of all live entries.
    pub audit: u128,
    /// The replica knows of no operation beyond `base`, not even through a removal. Two settled
    /// copies with the same base have the same live entries, unless one is damaged.
    pub settled: bool,
}

impl Summary {
    /// Returns this summary's contribution to the root. It is zero for a log without operations,
    /// because a replica that does not know such a log lacks nothing.
    pub fn hash(&self, key: &AuditKey) -> u128 {
        if self.base == 0 && self.cloud == 0 {
            return 0;
        }
        let halves = |n: u128| [n as u64, (n >> 64) as u64];
        let [o0, o1] = halves(u128::from_be_bytes(self.origin.0));
        let [a0, a1] = halves(self.audit);
        key.words([o0, o1, self.inc, self.base, self.cloud, a0, a1])
    }
}

/// Progress through a live set that spans several chunks.
///
/// The replica has received the live set for `(0, upto]`, from peers that had applied all
/// operations up to `as_of`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Sweep {
    /// The live set was received up to this operation.
    pub upto: u64,
    /// The live set reflects all removals by operations up to this one.
    pub as_of: u64,
}

/// Maximum number of ranges read from [`Want::have`]. An honest requester never has more.
pub const MAX_HAVE: usize = 1024;

/// A request for the missing part of one log. It contains everything that the answer depends on,
/// so the responder keeps no state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// The log's origin.
    pub origin: NodeId,
    /// The origin's incarnation.
    pub inc: u64,
    /// The requester has all operations up to this one.
    pub base: u64,
    /// Inclusive ranges beyond `base` that the requester also has. Ranges after the first
    /// [`MAX_HAVE`] are ignored.
    pub have: Vec<(u64, u64)>,
    /// The requester's progress through a live set.
    pub sweep: Sweep,
    /// Set if the requester's copy is damaged: asks the origin itself for all live entries above
    /// this operation.
    pub repair: Option<u64>,
}

impl Want {
    /// Creates a request for all operations after `base`.
    pub fn after(origin: NodeId, inc: u64, base: u64) -> Self {
        Self {
            origin,
            inc,
            base,
            have: Vec::new(),
            sweep: Sweep::default(),
            repair: None,
        }
    }
}

/// The sums of all summary hashes, maintained incrementally.
#[derive(Clone, PartialEq, Eq)]
pub struct Digest {
    root: u128,
    buckets: Box<[u64; 256]>,
}

impl Default for Digest {
    fn default() -> Self {
        Self {
            root: 0,
            buckets: Box::new([0; 256]),
        }
    }
}

impl Digest {
    /// Adds the hash of a summary.
    pub fn add(&mut self, bucket: u8, hash: u128) {
        let sum = &mut self.buckets[usize::from(bucket)];
        *sum = sum.wrapping_add(hash as u64);
        self.root = self.root.wrapping_add(hash);
    }

    /// Subtracts the hash of a summary.
    pub fn remove(&mut self, bucket: u8, hash: u128) {
        let sum = &mut self.buckets[usize::from(bucket)];
        *sum = sum.wrapping_sub(hash as u64);
        self.root = self.root.wrapping_sub(hash);
    }

    /// Returns the sum of all hashes.
    pub fn root(&self) -> u128 {
        self.root
    }

    /// Returns the sums by the first byte of the origin, truncated to 64 bits.
    pub fn buckets(&self) -> &[u64; 256] {
        &self.buckets
    }

    /// Returns the buckets that differ from `theirs`.
    pub fn different(&self, theirs: &[u64; 256]) -> impl Iterator<Item = u8> + use<> {
        let different =
            |&bucket: &u8| self.buckets[usize::from(bucket)] != theirs[usize::from(bucket)];
        (0..=u8::MAX)
            .filter(different)
            .collect::<Vec<_>>()
            .into_iter()
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({:032x})", self.root)
    }
}
