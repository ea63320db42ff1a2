//! Targets that depend on the number of nodes.

/// Smaller worlds use the targets for 1,000 nodes.
const LARGE: u32 = 5000;

/// The targets for one size.
pub(super) struct Limits {
    /// Nodes with a full view, in percent.
    pub(super) full: f64,
    /// The average shortest path.
    pub(super) path: f64,
    /// The longest shortest path.
    pub(super) hops: f64,
    /// The clustering coefficient.
    pub(super) clustering: f64,
    /// The most hops of a broadcast with a single sender.
    pub(super) one_sender_hops: f64,
    /// The most hops with random senders. Such a broadcast goes up to the root of the tree and down
    /// again, and the tree of 10,000 nodes has a depth of 8 or 9.
    pub(super) many_senders_hops: f64,
    /// Milliseconds to the last node over wide-area links, with one sender and with many.
    pub(super) last_ms: (f64, f64),
}

impl Limits {
    pub(super) fn of(nodes: u32) -> Self {
        if nodes >= LARGE {
            Self {
                full: 99.5,
                path: 6.45,
                hops: 10.0,
                clustering: 0.001,
                one_sender_hops: 10.0,
                many_senders_hops: 18.0,
                last_ms: (500.0, 750.0),
            }
        } else {
            // Paths shrink logarithmically. Clustering grows in smaller worlds: a random graph of
            // degree five has 4 / nodes.
            Self {
                // Two neighbours that each have a free slot cannot fill it if all others are full.
                full: (100.0 - 200.0 / f64::from(nodes)).min(99.5),
                // Measured: 0.725 hops per unit of the natural logarithm.
                path: 6.45 - 0.72 * (10_000.0 / f64::from(nodes)).ln(),
                hops: 8.0,
                clustering: 10.0 / f64::from(nodes),
                one_sender_hops: 8.0,
                many_senders_hops: 13.0,
                last_ms: (500.0, 750.0),
            }
        }
    }
}
