//! The kernel's state for each node.

use std::collections::BTreeMap;

use super::conn::ConnRef;
use super::linklog::Incarnation;
use super::machine::{KINDS, Machine, NodeNo, Now};
use super::time::Time;
use super::world::Event;

/// The traffic of a node, over all its incarnations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages that it sent, by kind.
    pub sent: [u32; KINDS],
    /// Their bytes.
    pub bytes: [u64; KINDS],
    /// Dials.
    pub dials: u32,
    /// Dials that failed.
    pub failed_dials: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Slot<M: Machine> {
    pub(crate) machine: Option<M>,
    pub(crate) who: Incarnation,
    pub(crate) started: Time,
    /// Added to the wall clock.
    pub(crate) skew_ms: i64,
    /// The time of the current timer event. Other timer events are stale.
    pub(crate) timer: Option<Time>,
    /// When the timer last fired, and how often at that instant.
    pub(crate) fired: (Time, u32),
    /// The link to each peer, opening or up.
    pub(crate) links: BTreeMap<NodeNo, ConnRef>,
    /// The incarnation that searches for a relay, and when it will have found one.
    pub(crate) relay_finder: Option<(Incarnation, Time)>,
    /// Events that were deferred while the node was frozen.
    pub(crate) deferred: Vec<Event<M>>,
    pub(crate) disk: Vec<M::Batch>,
    pub(crate) counts: Counts,
}

impl<M: Machine> Slot<M> {
    pub(crate) fn new(node: NodeNo) -> Self {
        Self {
            machine: None,
            who: Incarnation {
                node,
                incarnation: 0,
            },
            started: Time::ZERO,
            skew_ms: 0,
            timer: None,
            fired: (Time::ZERO, 0),
            links: BTreeMap::new(),
            relay_finder: None,
            deferred: Vec::new(),
            disk: Vec::new(),
            counts: Counts::default(),
        }
    }

    pub(crate) fn now(&self, now: Time, wall_ms: u64) -> Now {
        Now {
            mono: now.since(self.started),
            wall_ms: (wall_ms + now.as_millis()).saturating_add_signed(self.skew_ms),
        }
    }
}
