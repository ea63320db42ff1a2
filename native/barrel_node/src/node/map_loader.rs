// SPDX-License-Identifier: Apache-2.0

//! Builds the store of a map from the rows of its table, while they are being read.

use barrel_ormap::LwwMap;
use barrel_ormap::map::{self, Restorer};
use bytes::Bytes;

use super::pump::MAX_JUMP;
use crate::{NodeId, Now, wire};

/// The persisted records of a map are invalid. The caller should set the file aside and open the
/// map empty; the other replicas have its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptMap;

/// Takes the rows of a map for [`Node::open_loaded_map`](crate::Node::open_loaded_map).
#[derive(Debug)]
pub struct MapLoader(Result<Restorer, CorruptMap>);

impl MapLoader {
    /// Begins with no row.
    #[must_use]
    pub fn new(now: Now, me: NodeId, config: map::Config) -> Self {
        Self(Ok(Restorer::new(me, config, now)))
    }

    /// Adds rows. [Those of entries](crate::is_entry_key) must come after all others.
    pub fn add(&mut self, rows: Vec<(Bytes, Bytes)>) {
        let Ok(restorer) = &mut self.0 else {
            return;
        };
        let added = rows.into_iter().try_for_each(|(key, value)| {
            let (id, record) = wire::decode_persisted(key, value).ok_or(CorruptMap)?;
            restorer.add(id, record).map_err(|_| CorruptMap)
        });
        if let Err(corrupt) = added {
            self.0 = Err(corrupt);
        }
    }

    /// The rows may have a log of the next incarnation, if the node stopped before it took that, and
    /// its clock has not passed it since. The store then continues with an unused one.
    pub(super) fn finish(self, current: u64) -> Result<LwwMap, CorruptMap> {
        let restorer = self.0?;
        let next = restorer
            .own_incarnations()
            .filter_map(|inc| inc.checked_add(1));
        let reachable = next.filter(|inc| inc.saturating_sub(current) <= MAX_JUMP);
        let unused = reachable.fold(current, u64::max);
        restorer.finish(unused).map_err(|_| CorruptMap)
    }
}
