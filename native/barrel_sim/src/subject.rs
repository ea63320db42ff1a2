//! The interface that scenarios use for both whole and bare nodes.

use crate::kernel::{Machine, NodeNo, Now};

/// The overlay settings of all nodes in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// The HyParView paper's parameters, without extensions.
    Paper,
    /// All extensions and a passive view of 128.
    Large,
    /// The library's defaults.
    Shipped,
}

impl Profile {
    /// The name in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Paper => "A",
            Self::Large => "B",
            Self::Shipped => "shipped",
        }
    }
}

/// A node has received a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The number of the broadcast.
    pub number: u64,
}

/// The tree's counters since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeCounts {
    /// Payloads sent.
    pub payload: u64,
    /// Ids announced.
    pub announced: u64,
    /// Grafts sent.
    pub grafts: u64,
    /// Prunes sent.
    pub prunes: u64,
    /// Announced broadcasts that no peer delivered.
    pub lost: u64,
}

impl std::ops::AddAssign for TreeCounts {
    fn add_assign(&mut self, other: Self) {
        self.payload += other.payload;
        self.announced += other.announced;
        self.grafts += other.grafts;
        self.prunes += other.prunes;
        self.lost += other.lost;
    }
}

impl std::ops::Sub for TreeCounts {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            payload: self.payload - other.payload,
            announced: self.announced - other.announced,
            grafts: self.grafts - other.grafts,
            prunes: self.prunes - other.prunes,
            lost: self.lost - other.lost,
        }
    }
}

/// A machine with an overlay and a broadcast tree.
pub trait Subject: Machine + Send + Sync {
    /// Creates a node without peers.
    fn create(node: NodeNo, profile: Profile, seed: u64, now: Now) -> Self;
    /// Joins through `contact`.
    fn join(&mut self, now: Now, contact: NodeNo);
    /// The active view.
    fn neighbours(&self) -> Vec<NodeNo>;
    /// The passive view.
    fn passive(&self) -> Vec<NodeNo>;
    /// Broadcasts a number.
    fn broadcast(&mut self, now: Now, number: u64);
    /// The broadcast that an event delivers, if any.
    fn delivered(event: &Self::Event) -> Option<Delivered>;
    /// The tree's counters.
    fn tree(&self) -> TreeCounts;
    /// The number of neighbours evicted to make room for others.
    fn evictions(&self) -> u64;
}
