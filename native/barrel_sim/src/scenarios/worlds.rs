//! A cache of converged worlds.
//!
//! Several scenarios start from the same nodes after the same fifty cycles, and at 10,000 nodes those
//! cycles are most of the work. The first scenario builds the world and each takes a clone.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use super::Plan;
use super::base::{self, CYCLE, SETTLE};
use crate::kernel::World;
use crate::measure::Graph;
use crate::subject::{Profile, Subject};

/// Identifies a world by its size, seed and profile.
type Key = (u32, u64, Profile);

/// The worlds that have been built.
#[derive(Debug)]
pub struct Worlds<S: Subject> {
    /// Guards the table of worlds. No world is built under this lock.
    built: Mutex<BTreeMap<Key, Arc<OnceLock<Settled<S>>>>>,
}

/// A world after fifty cycles.
#[derive(Debug)]
pub(super) struct Settled<S: Subject> {
    /// The world.
    pub(super) world: World<S>,
    /// The measurements before those cycles.
    pub(super) joins: Joins,
}

/// Measurements right after the last join.
#[derive(Clone, Copy, Debug)]
pub(super) struct Joins {
    /// Nodes in the largest component, in percent.
    pub(super) giant_percent: f64,
    /// Evictions per join.
    pub(super) evictions: f64,
    /// The most passive views that contain the same node.
    pub(super) max_in_degree: f64,
}

impl<S: Subject> Default for Worlds<S> {
    fn default() -> Self {
        Self {
            built: Mutex::new(BTreeMap::new()),
        }
    }
}

impl<S: Subject> Worlds<S> {
    /// A clone of the converged world for a plan. Blocks while another thread builds it.
    pub(super) fn settled(&self, plan: Plan, profile: Profile) -> World<S> {
        self.with(plan, profile, |settled| settled.world.clone())
    }

    /// Like [`Self::settled`], but passes a reference to `inspect` instead of cloning.
    pub(super) fn with<T>(
        &self,
        plan: Plan,
        profile: Profile,
        inspect: impl FnOnce(&Settled<S>) -> T,
    ) -> T {
        let key = (plan.nodes, plan.seed, profile);
        let cell = self
            .built
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(key)
            .or_default()
            .clone();
        inspect(cell.get_or_init(|| settle(plan, profile)))
    }
}

fn settle<S: Subject>(plan: Plan, profile: Profile) -> Settled<S> {
    let mut world = base::joined::<S>(plan.nodes, plan.seed, profile);
    let joins = Joins::of(&world);
    base::run(&mut world, CYCLE * SETTLE);
    Settled { world, joins }
}

impl Joins {
    fn of<S: Subject>(world: &World<S>) -> Self {
        let graph = Graph::of(world);
        let evictions: u64 = world
            .running()
            .iter()
            .filter_map(|node| world.machine(*node))
            .map(S::evictions)
            .sum();
        Self {
            giant_percent: graph.giant_percent(),
            evictions: evictions as f64 / graph.len() as f64,
            max_in_degree: Graph::passive_in_degrees(world).most as f64,
        }
    }
}
