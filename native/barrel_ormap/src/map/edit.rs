// SPDX-License-Identifier: Apache-2.0

//! Local writes that the readers of this node have seen before the replica gets them.

use crate::hlc::{Clock, Now};
use crate::pair::Pair;

use super::LwwMap;

/// A local write whose outcome does not depend on the replica: afterwards its key has this value, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// As [`LwwMap::put`]. The pair must be [valid](Edit::is_valid).
    Put(Pair),
    /// As [`LwwMap::remove`].
    Remove(Box<[u8]>),
    /// Writes a removal also if the key has no value.
    Erase(Box<[u8]>),
}

impl Edit {
    /// The bytes of its key and value.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put(pair) => pair.bytes(),
            Self::Remove(key) | Self::Erase(key) => key.len(),
        }
    }

    /// Whether a map that has room accepts it.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Put(pair) => super::check_pair(pair.key(), pair.value()).is_ok(),
            Self::Remove(_) | Self::Erase(_) => true,
        }
    }
}

impl LwwMap {
    /// Applies a valid edit, and reports no change for it. All earlier changes must have been polled.
    ///
    /// The limits are not checked, because the writer has its answer. See [`LwwMap::has_room_for`].
    pub fn apply_edit(&mut self, now: Now, clock: &mut Clock, edit: Edit) {
        let was_tracking = std::mem::replace(&mut self.view.is_tracking, false);
        match edit {
            Edit::Put(pair) => self.put_pair(now, clock, pair),
            Edit::Remove(key) => {
                self.remove(now, clock, &key);
            }
            Edit::Erase(key) => {
                if !self.remove(now, clock, &key) {
                    self.remove_unseen(now, clock, &key);
                }
            }
        }
        self.view.is_tracking = was_tracking;
    }
}
