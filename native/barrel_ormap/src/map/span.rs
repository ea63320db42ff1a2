// SPDX-License-Identifier: Apache-2.0

//! Ranges of log names.

use std::ops::RangeInclusive;

use crate::node_id::NodeId;

use super::entry::LogName;

/// The log names from `first` to `last`, both included. They lie in one bucket of the digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    first: LogName,
    last: LogName,
}

impl Span {
    /// Returns `None` unless the names are in order and in one bucket.
    pub fn new(first: LogName, last: LogName) -> Option<Self> {
        let is_valid = first <= last && first.origin.bucket() == last.origin.bucket();
        is_valid.then_some(Self { first, last })
    }

    /// All logs of a bucket.
    pub fn of_bucket(bucket: u8) -> Self {
        let (mut first, mut last) = ([0; 16], [u8::MAX; 16]);
        (first[0], last[0]) = (bucket, bucket);
        Self {
            first: LogName::new(NodeId(first), 0),
            last: LogName::new(NodeId(last), u64::MAX),
        }
    }

    /// All logs of a writer.
    pub(super) fn of_writer(origin: NodeId) -> Self {
        Self {
            first: LogName::new(origin, 0),
            last: LogName::new(origin, u64::MAX),
        }
    }

    /// The lowest name.
    pub fn first(self) -> LogName {
        self.first
    }

    /// The highest name.
    pub fn last(self) -> LogName {
        self.last
    }

    pub(super) fn bucket(self) -> u8 {
        self.first.origin.bucket()
    }

    pub(super) fn names(self) -> RangeInclusive<LogName> {
        self.first..=self.last
    }

    pub(super) fn contains(self, name: LogName) -> bool {
        self.names().contains(&name)
    }

    /// Returns the part above `name`, if there is one.
    pub(super) fn after(self, name: LogName) -> Option<Self> {
        let next = match name.inc.checked_add(1) {
            Some(inc) => LogName::new(name.origin, inc),
            None => {
                let origin = u128::from_be_bytes(name.origin.0).checked_add(1)?;
                LogName::new(origin.into(), 0)
            }
        };
        Self::new(next, self.last)
    }
}
