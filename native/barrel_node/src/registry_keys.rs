// SPDX-License-Identifier: Apache-2.0

//! The kinds of keys in the registry: services, internal entries and announcements of maps.

use crate::topic::Topic;

/// The first byte of the registry keys that are not services.
pub(crate) const RESERVED: u8 = 0;

/// The length of a key that announces a map: [`RESERVED`] and the map's topic.
const REPLICA_KEY_LEN: usize = 9;

/// The kind of a membership of a group.
const MEMBERSHIP: u8 = 1;

/// Whether a registry key is that of a service or of a membership of a group.
pub(crate) fn is_name(key: &[u8]) -> bool {
    key.first() != Some(&RESERVED) || is_internal(key) && key[1] == MEMBERSHIP
}

/// Whether a registry key is that of an internal entry.
pub(crate) fn is_internal(key: &[u8]) -> bool {
    matches!(key, [RESERVED, _kind, ..]) && key.len() != REPLICA_KEY_LEN
}

/// The key under which a node announces that it replicates a map.
pub(crate) fn replica_key(map: Topic) -> [u8; REPLICA_KEY_LEN] {
    let mut key = [RESERVED; REPLICA_KEY_LEN];
    key[1..].copy_from_slice(&map.0.to_be_bytes());
    key
}
