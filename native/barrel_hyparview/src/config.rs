// SPDX-License-Identifier: Apache-2.0

//! Settings and the reasons for their defaults.

use std::time::Duration;

/// Default size of the active view outside small clusters. As in the paper: a fanout of 4, plus 1.
pub const ACTIVE_SIZE: usize = 5;

/// Upper bound of all view sizes, so that no configuration costs more than a few kilobytes.
pub const MAX_VIEW: usize = 1024;

/// Sizes, timeouts and additions to the paper. The product uses [`Config::default`].
///
/// An addition is off if it is `None`; [`Config::paper`] turns all of them off. A default is an
/// estimate unless a simulation or a source is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Maximum size of the active view. `None` means [`ACTIVE_SIZE`], or a full mesh in a cluster
    /// of at most [`small_cluster_size`](Self::small_cluster_size) nodes.
    pub active_size: Option<usize>,
    /// The largest cluster that is fully meshed if `active_size` is `None`. The default of 8 takes
    /// 28 links, which costs less than maintaining passive views.
    pub small_cluster_size: usize,
    /// Maximum size of the passive view. Default 30, as in the paper.
    pub passive_size: usize,
    /// Active random walk length: the initial TTL of a FORWARDJOIN. Default 6, as in the paper.
    pub arwl: u8,
    /// Passive random walk length: the TTL at which a FORWARDJOIN adds the joiner to the passive
    /// view. Default 3, as in the paper.
    pub prwl: u8,
    /// Peers from the active view in a shuffle. Default 3, as in the paper.
    pub shuffle_active: usize,
    /// Peers from the passive view in a shuffle. Default 4, as in the paper, for a total of 8
    /// including the origin.
    pub shuffle_passive: usize,
    /// The initial TTL of a SHUFFLE. Default 6, like `arwl`.
    pub shuffle_ttl: u8,
    /// Time between two shuffles: the paper's cycle, for which it gives no duration. Default 10 s.
    /// Each period costs a node eight small messages.
    pub shuffle_period: Duration,
    /// While nothing changes, shuffles and other work that needs a dial become up to this many
    /// times rarer. 1 keeps the period. With the default of 30, their handshakes cost a tenth as
    /// much as the keep-alives of the neighbours.
    pub slowdown: u32,
    /// Time after which an unanswered request has failed. The default of 3 s allows for a
    /// handshake on a slow path that loses its first packet.
    pub neighbor_timeout: Duration,
    /// Maximum number of concurrent repair requests, further limited by the free slots. With the
    /// default of 4, a node that lost all neighbours refills nearly its whole view at once.
    pub dials_at_once: usize,
    /// Remembers and probes peers lost to failures, to merge the sides of a partition.
    pub lost_peers: Option<LostPeersConfig>,
    /// Swaps links at random, to mix the sides of a partition after they have merged.
    pub switch: Option<Switch>,
    /// Maximum percentage of the passive view that one peer may supply. With the default of 25,
    /// it takes four malicious peers to fill it.
    pub introducer_share: Option<u8>,
    /// Size of a reserve of peers that cannot be biased by repeating ids (the Brahms sampler).
    /// Default 16: half a passive view.
    pub sampler: Option<usize>,
    /// How many recently refused peers are remembered and named in later refusals, since they
    /// have free slots for each other. Default 8: the size of a shuffle.
    pub seekers: Option<usize>,
    /// Backs off after refused repair requests, so that in a mass join each node does not make a
    /// handshake with most others.
    pub repair_pause: Option<RepairPause>,
    /// A joiner that its contact refused fills its view once the cluster has not grown for this
    /// time, or after one shuffle period at the latest. Default 2 s: twice the time that the
    /// broadcast tree waits for an announced record.
    pub mass_join_quiet: Option<Duration>,
    /// Limits the evictions that peers can force.
    pub eviction_cap: Option<EvictionCap>,
    /// Keeps a contact that all nodes join through from ending up in all passive views.
    pub anti_hub: Option<AntiHub>,
    /// Limits the message rate of each peer.
    pub rate_limit: Option<RateLimit>,
}

impl Config {
    /// The protocol of the paper without additions: an active view of 5 and a passive view of 30.
    #[must_use]
    pub fn paper() -> Self {
        Self {
            active_size: Some(ACTIVE_SIZE),
            small_cluster_size: 8,
            passive_size: 30,
            arwl: 6,
            prwl: 3,
            shuffle_active: 3,
            shuffle_passive: 4,
            shuffle_ttl: 6,
            shuffle_period: Duration::from_secs(10),
            slowdown: 1,
            neighbor_timeout: Duration::from_secs(3),
            dials_at_once: 4,
            lost_peers: None,
            switch: None,
            introducer_share: None,
            sampler: None,
            seekers: None,
            repair_pause: None,
            mass_join_quiet: None,
            eviction_cap: None,
            anti_hub: None,
            rate_limit: None,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            active_size: None,
            slowdown: 30,
            lost_peers: Some(LostPeersConfig::default()),
            switch: Some(Switch::default()),
            introducer_share: Some(25),
            sampler: Some(16),
            seekers: Some(8),
            repair_pause: Some(RepairPause::default()),
            mass_join_quiet: Some(Duration::from_secs(2)),
            eviction_cap: Some(EvictionCap::default()),
            anti_hub: Some(AntiHub::default()),
            rate_limit: Some(RateLimit::default()),
            ..Self::paper()
        }
    }
}

/// Settings for remembering and probing lost peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostPeersConfig {
    /// Maximum number of lost peers; the oldest loss is evicted. Default 32: six active views.
    pub size: usize,
    /// Maximum number of contacts remembered as seeds. Default 8: more than operators configure.
    pub seeds: usize,
    /// How long a lost peer is remembered. Default one day, like other state of absent members.
    pub keep: Duration,
    /// Probes per shuffle period in the whole cluster, whatever its size. Default 50: in a
    /// simulation of 1,000 nodes, that found the other side of a partition within one period.
    pub probes_per_period: u32,
    /// Shuffle periods without a new epoch after which the component's smallest id counts as
    /// gone. Default 8; an epoch reaches 10,000 nodes in two or three periods.
    pub stale_after: u32,
}

impl Default for LostPeersConfig {
    fn default() -> Self {
        Self {
            size: 32,
            seeds: 8,
            keep: Duration::from_secs(24 * 3600),
            probes_per_period: 50,
            stale_after: 8,
        }
    }
}

/// Settings for link switches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switch {
    /// Probability in percent that a node starts a switch with a shuffle. Default 5: in a
    /// simulation of 1,000 nodes, two halves were mixed after 100 periods.
    pub percent: u8,
    /// Time after which a switch is abandoned. It must cover four consecutive requests.
    pub timeout: Duration,
}

impl Default for Switch {
    fn default() -> Self {
        Self {
            percent: 5,
            timeout: Duration::from_secs(6),
        }
    }
}

/// The backoff between refused repair requests. It doubles with each refusal, and is reset by a
/// new neighbour or a new shuffle period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairPause {
    /// The pause after the first refusal. Default 200 ms: a few round trips on a long path.
    pub first: Duration,
    /// The maximum pause. Default a third of a shuffle period, so that each period has requests.
    pub longest: Duration,
}

impl Default for RepairPause {
    fn default() -> Self {
        Self {
            first: Duration::from_millis(200),
            longest: Duration::from_secs(3),
        }
    }
}

/// Token buckets that limit the evictions forced by peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionCap {
    /// Burst size for one group of peers (see [`crate::HyParView::handle_group`]).
    pub per_group: u32,
    /// Burst size for all peers together. Default: two active views.
    pub total: u32,
    /// Time in which each bucket gains one token. With the default of 500 ms, sustained forcing
    /// takes at least 1.5 s to replace a view.
    pub refill: Duration,
    /// This many of the oldest neighbours are never evicted by force, so that neighbours from
    /// before an attack stay. Default 2.
    pub keep_oldest: usize,
}

impl Default for EvictionCap {
    fn default() -> Self {
        Self {
            per_group: 4,
            total: 10,
            refill: Duration::from_millis(500),
            keep_oldest: 2,
        }
    }
}

/// A token bucket that determines when a contact redirects joiners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AntiHub {
    /// Burst of joiners that may evict a neighbour. Each evicted neighbour adds the contact to
    /// its passive view. Default: one active view.
    pub joins: u32,
    /// Time in which the bucket gains one token. Default one shuffle period, the rate at which
    /// passive views forget.
    pub refill: Duration,
}

impl Default for AntiHub {
    fn default() -> Self {
        Self {
            joins: 5,
            refill: Duration::from_secs(10),
        }
    }
}

/// Per-peer message limits, each as a burst size and the time to gain one more message. The
/// defaults are well above what a correct node sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// For JOIN and high-priority NEIGHBOR.
    pub urgent: (u32, Duration),
    /// For all other messages.
    pub ordinary: (u32, Duration),
}

impl Default for RateLimit {
    fn default() -> Self {
        Self {
            urgent: (6, Duration::from_secs(5)),
            ordinary: (1024, Duration::from_millis(20)),
        }
    }
}
