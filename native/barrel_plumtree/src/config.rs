// SPDX-License-Identifier: Apache-2.0

//! Settings and the reasons for their defaults.

use std::time::Duration;

/// The settings of one node. Nodes may use different settings.
///
/// A default is an estimate unless a measurement or a source is given.
///
/// The limits drop only announcements and repairs, never a message on its way through the tree. The
/// driver must sync the data that every node needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// An IHAVE is sent as soon as this many ids are queued for a neighbour. 32 ids of 34 bytes
    /// fill one datagram of 1,200 bytes.
    pub ihave_batch: usize,
    /// How long an id waits for its batch to fill. This delays the detection of a missing
    /// message, so it is short compared with [`t1_min`](Self::t1_min).
    pub ihave_delay: Duration,
    /// The optimisation of the paper: an announcer replaces the sender of a message if its round
    /// is lower by at least this number. The authors recommend it for a single origin. It is off
    /// by default, because with many origins each pulls the tree into a different shape.
    pub optimize_at: Option<u16>,
    /// An announcer replaces the sender of a message if it announced the message at least this
    /// many mean round trips, and at least [`t1_min`](Self::t1_min), before the message arrived.
    ///
    /// Not in the paper. Over time, repairs make a tree several times longer, and the basic
    /// protocol never shortens it. Measured with 10,000 nodes and many origins: 8 changes one link
    /// of a healthy tree per ten messages; less than 6 distorts the tree.
    pub shorten_at: Option<u32>,
    /// An announcer replaces the sender of a message if its average lead (`lead.rs`) is at least
    /// this many mean one-way link delays (half a round trip each).
    ///
    /// Not in the paper. Measured with 1,000 nodes that joined one by one, links of 10 to 100 ms
    /// and 100 messages per second from all nodes, the median and 99th percentile of the delivery
    /// time are 443 and 1,084 ms without this rule, 427 and 933 ms with 2, and 397 and 751 ms
    /// with 1. But with 1 the tree of 100 nodes under load never settles, because averages over
    /// 32 messages vary by that much.
    pub shorten_by: Option<u32>,
    /// Upper bound of T1, the time a node waits for an announced message before it sends GRAFT.
    ///
    /// Also the initial T1, until there are enough samples for an estimate. A long T1 only delays
    /// repairs, but a short one destroys the tree for all nodes. With links of 10 to 100 ms,
    /// 10,000 nodes need more than 500 ms.
    ///
    /// Each wait gets up to 25 % random jitter, so that the nodes below a broken link do not all
    /// graft at once when one graft is enough.
    /// all nodes below a broken link ask at once, where one of them suffices.
    pub t1_max: Duration,
    /// Lower bound of T1. Shorter scheduling delays of a process are normal.
    pub t1_min: Duration,
    /// Lower bound of T2, the time a node waits for the answer to a GRAFT before it asks the next
    /// announcer. It exists for the same reason as [`t1_min`](Self::t1_min). T2 is 1.5 round
    /// trips to the neighbour; the paper recommends one average round trip.
    pub t2_min: Duration,
    /// T2 while the round-trip time is unknown: QUIC's initial RTT (RFC 9002, section 6.2.2).
    pub t2_unknown: Duration,
    /// Maximum number of ids in a received IHAVE. Several times
    /// [`ihave_batch`](Self::ihave_batch), in case other nodes use larger batches.
    pub ids_per_message: usize,
    /// Announced ids accepted per second and neighbour; the excess is dropped. The default costs
    /// about 1 % of a processor and exceeds the message rate of a cluster.
    pub ids_per_second: u32,
    /// Maximum number of missing messages tracked per announcer; further announcements are
    /// dropped. With the default, all of them take less than a megabyte. The messages whose
    /// announcers have all gone down share one more such limit.
    pub max_missing_per_neighbor: usize,
    /// Maximum number of unanswered GRAFTs per neighbour; further ones wait. About what a
    /// neighbour can send in one round trip, and below the rate at which it refuses.
    pub max_pending_grafts: usize,
    /// GRAFTs answered per second and neighbour. The excess gets no answer, so the neighbour
    /// asks another announcer.
    pub bodies_per_second: u32,
    /// Bytes sent in answer to GRAFTs per second and neighbour. Less than a gigabit link carries.
    pub body_bytes_per_second: u32,
    /// Messages forwarded per second although already seen, because they arrived by sync before
    /// the tree delivered them. Old replayed messages look the same, hence the limit. The default
    /// is below the rate at which any node may send new messages.
    pub synced_forwards_per_second: u32,
    /// Maximum number of ids kept of the messages received or sent in the last ten seconds. They
    /// distinguish a duplicate from a message that arrived by sync, and feed the T1 estimate. The
    /// default exceeds the number of messages that a cluster has in flight.
    pub max_recent_ids: usize,
    /// Consecutive unanswered GRAFTs after which [`Event::Lagging`](crate::Event) is emitted.
    pub lagging_after: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ihave_batch: 32,
            ihave_delay: Duration::from_millis(20),
            optimize_at: None,
            shorten_at: Some(8),
            shorten_by: Some(2),
            t1_max: Duration::from_secs(1),
            t1_min: Duration::from_millis(50),
            t2_min: Duration::from_millis(20),
            t2_unknown: Duration::from_millis(333),
            ids_per_message: 1024,
            ids_per_second: 20_000,
            max_missing_per_neighbor: 4096,
            max_pending_grafts: 64,
            bodies_per_second: 2000,
            body_bytes_per_second: 32 << 20,
            synced_forwards_per_second: 100,
            max_recent_ids: 4096,
            lagging_after: 8,
        }
    }
}
