// SPDX-License-Identifier: Apache-2.0

//! The settings of a node.

use std::time::Duration;

use barrel_plumtree::CacheConfig;
use bytes::Bytes;

use crate::wire;

/// The default of [`Config::max_names`].
const DEFAULT_NAMES: usize = 1 << 20;

/// The settings of a node and of its parts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The overlay.
    pub overlay: barrel_hyparview::Config,
    /// The broadcast tree.
    pub tree: barrel_plumtree::Config,
    /// Membership and liveness.
    pub members: barrel_members::Config,
    /// The registry. Its limits of entries and bytes follow from `max_names`.
    pub registry: barrel_ormap::Config,
    /// The most services and memberships of groups in the cluster, of 512 bytes on average.
    pub max_names: usize,
    /// The cache of broadcasts that belong to no local store.
    pub cache: CacheConfig,
    /// Whether to store the records of all members. Without the directory there is no liveness
    /// tracking either. Off only in simulations of the overlay alone.
    pub directory: bool,
    /// Whether overlay messages carry the signed records of the nodes that they name, if the
    /// receiver may lack them. A node without a known record is then not dialled. If off, the
    /// driver must be able to dial any id. Off only in simulations of the overlay alone, which
    /// would spend half of their time on records.
    pub carry_records: bool,
    /// The interval between periodic syncs, with 25 % jitter. It bounds how long a lost
    /// broadcast goes unnoticed. Comparable systems use 10 to 30 s.
    pub sync_period: Duration,
    /// How long an idle link to a non-neighbour stays open, except in a small cluster. An
    /// estimate: a few round trips.
    pub linger: Duration,
    /// The first wait before a contact that did not answer is dialled again.
    pub contact_retry: Duration,
    /// Names of contacts that are dialled about once a minute while they are not members, even
    /// if this node has neighbours.
    pub configured_contacts: Vec<Bytes>,
    /// How far a remote timestamp may be ahead of the local clock, in milliseconds.
    pub max_drift_ms: u64,
    /// Broadcasts are refused while all links together have more bytes queued than this. The
    /// default allows two of the largest broadcasts for each of four neighbours.
    pub busy_above: usize,
    /// The first incarnation of this node in its VM, if this gossip node replaces an earlier one.
    pub first_incarnation: Option<u64>,
    /// The oldest and newest version of the wire format. Only compatibility tests change them.
    pub versions: (u16, u16),
}

impl Default for Config {
    fn default() -> Self {
        Self {
            overlay: barrel_hyparview::Config::default(),
            tree: barrel_plumtree::Config::default(),
            members: barrel_members::Config {
                // The idle timeout of the driver's transport.
                link_timeout: Duration::from_secs(5),
                ..barrel_members::Config::default()
            },
            registry: barrel_ormap::Config::default(),
            max_names: DEFAULT_NAMES,
            cache: CacheConfig::default(),
            directory: true,
            carry_records: true,
            sync_period: Duration::from_secs(15),
            linger: Duration::from_secs(2),
            contact_retry: Duration::from_secs(5),
            configured_contacts: Vec::new(),
            max_drift_ms: 500,
            busy_above: 8 << 20,
            first_incarnation: None,
            versions: wire::VERSIONS,
        }
    }
}
