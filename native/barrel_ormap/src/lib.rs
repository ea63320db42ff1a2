// SPDX-License-Identifier: Apache-2.0

//! Replicated stores (CRDTs) without I/O.
//!
//! Every node holds a replica of two kinds of store. In the *registry*, each node writes only
//! its own entries, such as the services that it runs. In a *map*, any node writes any key.
//! There is no coordinator. Replicas converge although messages are lost, duplicated or
//! reordered, and nodes join and leave. Encoding, timers and links belong to the caller, so
//! the crate can be tested with random schedules.
//!
//! # Origin logs
//!
//! Each writer, the *origin*, numbers its operations from 1. An operation adds, removes or
//! replaces an entry. Its number is the *dot* of the entry that it adds. A replica stores the
//! live entries and the set of applied operations, which is almost always "all up to n". This
//! follows the optimized OR-set (Bieniusa et al. 2012), delta-state CRDTs (Almeida et al. 2018)
//! and server-wide clocks (Goncalves et al. 2015). As a result:
//!
//! - There are *no tombstones*. If a replica has applied a dot and does not hold its entry,
//!   the entry was removed. Removals are numbered too, so a lost removal leaves a gap.
//! - Comparing two copies of a log means comparing two numbers, which also show exactly what
//!   one copy lacks.
//! - The same number identifies duplicates, which need not be broadcast again.
//!
//! # Safety rules
//!
//! Tests break these rules on purpose with [`barrel_base::mutant!`], to check that they detect it.
//!
//! 1. **A delta is self-contained.** A delta that *claims* (covers) the operations 5 to 9
//!    carries all their live entries *and all their removals*. A truncated delta claims less.
//! 2. **Removals come before coverage.** An entry that is removed before it arrives is marked
//!    *dead*. Its operation does not count as applied, because it may have removed other entries.
//! 3. **A [live set](LiveSet) also applies to holes.** An entry that it omits is dead even if
//!    it has not arrived yet. Otherwise the entry would become live on arrival.
//! 4. **A new incarnation starts empty.** A node has a higher *incarnation* at each start.
//!    Deltas of a lower one are refused, and those of a higher one replace the log. A node that
//!    receives operations of its own incarnation that it did not write takes a higher one.
//! 5. **Only deltas extend the applied operations.** A peer's digest never does.
//! 6. **An unreachable origin is hidden, not deleted.** Hiding is a local filter, so nothing
//!    has to be sent when the origin returns.
//!
//! Rules 4 and 6 apply to the registry, where an entry lives only as long as its writer. In a
//! map, values outlive their writer; see [`map`].
//!
//! # Sync
//!
//! A write produces a [`Delta`], which is broadcast. Lost deltas are recovered by a periodic
//! sync with one peer at a time. Equal [roots](Registry::root) end the sync after 16 bytes.
//! Otherwise 256 [buckets](Registry::buckets) select the [summaries](Registry::summaries) to
//! compare. These yield [wants](Registry::wants), which are [answered](Registry::answer) in
//! chunks of at most 64 KiB. The responder keeps no state, and the requester asks again from its
//! new position.
//!
//! Each log also has an [audit hash](audit) over its live entries. If two copies have applied the
//! same operations and differ in this hash, one is damaged. The mismatch is counted, and the
//! origin repairs the copy.
//!
//! ```
//! use barrel_ormap::{Change, Config, Hlc, NodeId, Registry};
//!
//! let (a, b) = (NodeId::from(1), NodeId::from(2));
//! let mut alice = Registry::new(a, 1, Config::default());
//! let mut bob = Registry::new(b, 1, Config::default());
//! alice.insert(b"printer", b"pid", Hlc::ZERO)?;
//!
//! // By broadcast ...
//! let delta = alice.poll_delta().expect("one write");
//! assert!(bob.apply(a, &delta)?.new);
//! assert!(matches!(bob.poll_change(), Some(Change::Added { .. })));
//!
//! // ... or by sync, if the broadcast was lost.
//! alice.remove(b"printer");
//! let lost = alice.poll_delta();
//! for bucket in bob.digest().different(&alice.buckets()) {
//!     for want in bob.wants(a, &alice.summaries(bucket)) {
//!         for delta in alice.answer(&want, 64 * 1024) {
//!             bob.apply(a, &delta)?;
//!         }
//!     }
//! }
//! assert!(matches!(bob.poll_change(), Some(Change::Removed { .. })));
//! assert_eq!(alice.root(), bob.root());
//! # Ok::<(), barrel_ormap::RegistryError>(())
//! ```

#![forbid(unsafe_code)]

pub mod audit;
mod chunk;
pub mod delta;
pub mod digest;
pub mod hlc;
mod live;
mod log;
pub mod map;
pub mod node_id;
mod origin;
pub mod pair;
pub mod ranges;
pub mod registry;
mod slots;

pub use audit::AuditKey;
pub use delta::{Add, Delta, LiveSet, Malformed, Removal, Removes};
pub use digest::{Digest, Summary, Sweep, Want};
pub use hlc::{Clock, Hlc, Now};
pub use map::{LwwMap, MapDelta};
pub use node_id::NodeId;
pub use pair::Pair;
pub use ranges::{Coverage, RangeSet, TooManyRanges};
pub use registry::{
    Applied, Budget, Change, Config, Limits, Registry, RegistryError, RemovalCause, Size, Stats,
};
