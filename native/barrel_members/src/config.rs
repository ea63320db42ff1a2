// SPDX-License-Identifier: Apache-2.0

//! Settings and the reasons for their defaults.

use std::time::Duration;

/// The record TTL grows by its base value for each this many members. By default a cluster then
/// renews at most one record in six seconds, which costs less than half as much as the keep-alives.
const MEMBERS_PER_TTL: usize = 200;

/// The limit of that growth, so that the record of a dead member expires within a day by default.
const MAX_TTL_FACTOR: usize = 24;

/// The settings of one node. All nodes of a cluster should use the same.
#[derive(Clone, Debug)]
pub struct Config {
    /// Maximum number of members. The default of 16,384 suits the design size of 10,000.
    pub max_members: usize,
    /// Maximum number of members whose key is not pinned, since any member can generate such
    /// keys without limit. The default of 12,288 allows 10,000 members without pinning and
    /// reserves a quarter of the directory for pinned keys.
    pub max_unpinned: usize,
    /// The idle time after which the driver reports a link as failed. Must match the driver's
    /// value. The default of 10 s is an estimate.
    pub link_timeout: Duration,
    /// Time allowed to redial a peer after its link failed, before it is suspected. Zero suspects
    /// immediately. Default 300 ms: a dial takes 1.5 round trips, and most round trips are under
    /// 200 ms. This counts against the one second that detection may take beyond its timeouts.
    pub redial_wait: Duration,
    /// Time between two probes by this node. Default 10 s. Each node adds one dial per period,
    /// whatever the cluster size.
    pub probe_period: Duration,
    /// While no member changes, probes of members that are up become up to this many times rarer.
    /// 1 keeps the period. With the default of 30, their handshakes cost a tenth as much as the
    /// keep-alives of five neighbours.
    pub slowdown: u32,
    /// Minimum time that the helpers of an indirect probe get to dial and answer. The default of
    /// 5 s is an estimate.
    pub answer_wait: Duration,
    /// The suspect timeout for up to eight members, and its minimum. The default of 3 s is an
    /// estimate: about 30 round trips to the farthest node of such a cluster.
    pub suspect_base: Duration,
    /// Added to the suspect timeout for each doubling of the cluster beyond eight members, which
    /// adds one hop. The default of 500 ms is an estimate.
    pub suspect_per_doubling: Duration,
    /// Maximum suspect timeout, however slow refutations are. The default of 30 s is an estimate.
    pub suspect_max: Duration,
    /// Added to the suspect timeout on nodes that did not raise the suspicion. They confirm it
    /// only if the node that raised it has failed, and only after a sync could have delivered a
    /// missed refutation. Default 30 s: the longest sync interval.
    pub remote_suspicion_wait: Duration,
    /// Time to live of this node's record, which is renewed after a third of it. The default of
    /// one hour is an estimate. Large clusters use a multiple, see [`Config::ttl_for`].
    pub record_ttl: Duration,
    /// The TTL of a received record is clamped to this range. The defaults of a minute and a
    /// week are estimates.
    pub ttl_bounds: (Duration, Duration),
    /// How long after its record expires a member is dropped. The default of 24 h outlasts an
    /// overnight partition.
    pub drop_after: Duration,
    /// How long a `Left` claim is included in syncs. Default two minutes: a few sync rounds.
    pub left_claim_ttl: Duration,
    /// How long a claim is kept while its member's record is unknown. Default one minute: a few
    /// rounds of the sync that delivers the record.
    pub early_claim_ttl: Duration,
    /// New claims accepted per second and peer, after a burst of about twice the directory size.
    /// The default of 64 is an estimate.
    pub claims_per_second: u32,
    /// Minimum time between two refutations by this node, which bounds the traffic that false
    /// claims can cause. The default of 250 ms is short compared with `suspect_base`.
    pub refutation_interval: Duration,
    /// Minimum time between two record renewals, and between two new incarnations, that peers can
    /// trigger. The default of 10 s is an estimate.
    pub signature_interval: Duration,
}

impl Default for Config {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            max_members: 16_384,
            max_unpinned: 12_288,
            link_timeout: seconds(10),
            redial_wait: Duration::from_millis(300),
            probe_period: seconds(10),
            slowdown: 30,
            answer_wait: seconds(5),
            suspect_base: seconds(3),
            suspect_per_doubling: Duration::from_millis(500),
            suspect_max: seconds(30),
            remote_suspicion_wait: seconds(30),
            record_ttl: seconds(3_600),
            ttl_bounds: (seconds(60), seconds(7 * 86_400)),
            drop_after: seconds(86_400),
            left_claim_ttl: seconds(120),
            early_claim_ttl: seconds(60),
            claims_per_second: 64,
            refutation_interval: Duration::from_millis(250),
            signature_interval: seconds(10),
        }
    }
}

impl Config {
    /// Sets `max_members`. A larger directory reserves as many slots for pinned keys as the default.
    pub fn set_max_members(&mut self, max_members: usize) {
        let default = Self::default();
        self.max_members = max_members;
        self.max_unpinned = default.max_unpinned + max_members.saturating_sub(default.max_members);
    }

    /// The TTL of a renewed record in a cluster of `members` nodes. Every node receives every
    /// renewal, so with a fixed TTL its traffic would grow with the cluster.
    pub fn ttl_for(&self, members: usize) -> Duration {
        let factor = members.div_ceil(MEMBERS_PER_TTL).clamp(1, MAX_TTL_FACTOR);
        self.record_ttl.saturating_mul(factor as u32)
    }

    /// The suspect timeout for a cluster of `members` nodes, where recent refutations took at
    /// most `refutation_delay`.
    pub fn suspect_timeout(&self, members: usize, refutation_delay: Duration) -> Duration {
        let doublings = (members.max(8) / 8).ilog2();
        let scaled = self.suspect_base + self.suspect_per_doubling * doublings;
        // The margin allows for the next refutation taking a longer path.
        let seen = refutation_delay.saturating_mul(3);
        scaled
            .max(seen)
            .min(self.suspect_max.max(self.suspect_base))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_directory_holds_more_unpinned_members() {
        let mut config = Config::default();
        config.set_max_members(50_000);
        assert_eq!(config.max_unpinned, 50_000 - 4_096);
    }

    #[test]
    fn the_suspect_timeout_grows_with_cluster_size_and_refutation_delay() {
        let config = Config::default();
        let timeout = |members, refutation_delay| {
            config
                .suspect_timeout(members, Duration::from_millis(refutation_delay))
                .as_millis()
        };
        assert_eq!(timeout(1, 0), 3_000);
        assert_eq!(timeout(8, 900), 3_000);
        assert_eq!(timeout(1_000, 0), 6_000);
        assert_eq!(timeout(10_000, 0), 8_000);
        assert_eq!(timeout(8, 4_000), 12_000);
        assert_eq!(timeout(16_384, 60_000), 30_000);
    }
}
