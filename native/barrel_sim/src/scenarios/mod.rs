//! The scenarios of the acceptance table.
//!
//! A scenario is a function from a [`Plan`] to findings. Runs with different seeds are independent
//! and run in parallel.

mod base;
mod broadcast;
mod churn;
mod cluster;
mod converged;
mod costs;
mod crowd;
mod detection;
mod determinism;
mod failures;
mod history;
mod idle;
mod limits;
mod members;
mod memory;
mod overlay;
mod partition;
mod quiet_faults;
mod reach;
mod registry;
mod resets;
mod services;
mod storm;
mod trace;
mod worlds;

use crate::adapter::SimNode;
use crate::overlay::Overlay;
use crate::report::Findings;
use crate::subject::Profile;

pub use trace::write_trace;
pub use worlds::Worlds;

/// The parameters of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The number of nodes.
    pub nodes: u32,
    /// Seeds all random numbers.
    pub seed: u64,
    /// The kind of nodes.
    pub kind: Kind,
}

/// The kind of simulated node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The production node, with its codec and its signed records.
    Whole,
    /// Only the overlay and the tree. Several times faster, so that 10,000 nodes take minutes.
    Bare,
}

impl Kind {
    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Bare => "bare",
        }
    }
}

/// An experiment that measures some rows of the table.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name on the command line.
    pub name: &'static str,
    /// The rows that it measures.
    pub rows: &'static [&'static str],
    /// Nodes in the full table.
    pub nodes: u32,
    /// Nodes for the seeds after the first in the full table, where `nodes` would take minutes.
    /// 0 means `nodes`.
    pub further: u32,
    /// Nodes in the reduced table.
    pub reduced: u32,
    /// Nodes of an additional run with whole nodes in the full table. 0 if all runs use whole nodes.
    pub besides: u32,
    whole: fn(Plan, &Worlds<SimNode>) -> Findings,
    /// `None` if the scenario needs whole nodes.
    bare: Option<fn(Plan, &Worlds<Overlay>) -> Findings>,
}

/// The converged worlds that runs share.
#[derive(Debug, Default)]
pub struct Shared {
    whole: Worlds<SimNode>,
    bare: Worlds<Overlay>,
}

impl Scenario {
    /// Runs the scenario.
    #[must_use]
    pub fn run(&self, plan: Plan, shared: &Shared) -> Findings {
        match (plan.kind, self.bare) {
            (Kind::Bare, Some(bare)) => bare(plan, &shared.bare),
            _ => (self.whole)(plan, &shared.whole),
        }
    }

    /// Whether it can run with bare nodes.
    #[must_use]
    pub fn takes_bare(&self) -> bool {
        self.bare.is_some()
    }

    /// The default kind for a world of this size. Large worlds use bare nodes for speed.
    #[must_use]
    pub fn kind(&self, nodes: u32) -> Kind {
        match self.bare {
            Some(_) if nodes > MOST_WHOLE => Kind::Bare,
            _ => Kind::Whole,
        }
    }
}

const MOST_WHOLE: u32 = 300;

/// Nodes of the additional run with whole nodes in the reduced table.
pub const FEW_WHOLE: u32 = 100;

/// All scenarios, the longest first, so that the threads finish at about the same time.
pub const ALL: &[Scenario] = &[
    Scenario {
        name: "churn",
        rows: &["H13"],
        nodes: 10_000,
        further: 1000,
        reduced: 500,
        besides: 300,
        whole: churn::run::<SimNode>,
        bare: Some(churn::run::<Overlay>),
    },
    Scenario {
        name: "history",
        rows: &["Y1", "Y2"],
        nodes: 50_000,
        further: 10_000,
        reduced: 5000,
        besides: 0,
        whole: |plan, _| history::run(plan),
        bare: None,
    },
    Scenario {
        name: "failures",
        rows: &["H7", "H8", "H9", "H10", "H11", "P5"],
        nodes: 10_000,
        further: 0,
        reduced: 1000,
        besides: 500,
        whole: failures::run::<SimNode>,
        bare: Some(failures::run::<Overlay>),
    },
    Scenario {
        name: "idle",
        rows: &["Q1", "Q2"],
        nodes: 1000,
        further: 200,
        reduced: 30,
        besides: 0,
        whole: |plan, _| idle::run(plan),
        bare: None,
    },
    Scenario {
        name: "quiet-faults",
        rows: &["Q3"],
        nodes: 30,
        further: 12,
        reduced: 12,
        besides: 0,
        whole: |plan, _| quiet_faults::run(plan),
        bare: None,
    },
    Scenario {
        name: "overlay",
        rows: &["H1", "H2", "H3", "H4", "H5", "H6"],
        nodes: 10_000,
        further: 0,
        reduced: 1000,
        besides: 3000,
        whole: overlay::run::<SimNode>,
        bare: Some(overlay::run::<Overlay>),
    },
    Scenario {
        name: "broadcast",
        rows: &["P1", "P2", "P3", "P4"],
        nodes: 10_000,
        further: 0,
        reduced: 1000,
        besides: 1000,
        whole: broadcast::run::<SimNode>,
        bare: Some(broadcast::run::<Overlay>),
    },
    Scenario {
        name: "resets",
        rows: &["P6"],
        nodes: 10_000,
        further: 1000,
        reduced: 1000,
        besides: 300,
        whole: resets::run::<SimNode>,
        bare: Some(resets::run::<Overlay>),
    },
    Scenario {
        name: "services",
        rows: &["C3"],
        nodes: 1000,
        further: 200,
        reduced: 100,
        besides: 0,
        whole: |plan, _| services::run(plan),
        bare: None,
    },
    Scenario {
        name: "detection",
        rows: &["M2"],
        nodes: 10_000,
        further: 1000,
        reduced: 300,
        besides: 0,
        whole: |plan, _| detection::run(plan),
        bare: None,
    },
    Scenario {
        name: "return",
        rows: &["M2"],
        nodes: 300,
        further: 100,
        reduced: 100,
        besides: 0,
        whole: |plan, _| detection::returns(plan),
        bare: None,
    },
    Scenario {
        name: "memory",
        rows: &["M1"],
        nodes: 10_000,
        further: 1000,
        reduced: 1000,
        besides: 0,
        whole: |plan, _| memory::run(plan),
        bare: None,
    },
    Scenario {
        name: "costs",
        rows: &["C2"],
        nodes: 100,
        further: 0,
        reduced: 100,
        besides: 0,
        whole: |plan, _| costs::run(plan),
        bare: None,
    },
    Scenario {
        name: "partition",
        rows: &["H12"],
        nodes: 1000,
        further: 0,
        reduced: 400,
        besides: 300,
        whole: partition::run::<SimNode>,
        bare: Some(partition::run::<Overlay>),
    },
    Scenario {
        name: "storm",
        rows: &["H14"],
        nodes: 1000,
        further: 0,
        reduced: 1000,
        besides: 1000,
        whole: |plan, _| storm::run::<SimNode>(plan),
        bare: Some(|plan, _| storm::run::<Overlay>(plan)),
    },
    Scenario {
        name: "crowd",
        rows: &["H14"],
        nodes: 100,
        further: 0,
        reduced: 100,
        besides: 0,
        whole: |plan, _| crowd::run(plan),
        bare: None,
    },
    Scenario {
        name: "burst",
        rows: &["P7"],
        nodes: 1000,
        further: 0,
        reduced: 300,
        besides: 300,
        whole: broadcast::burst::<SimNode>,
        bare: Some(broadcast::burst::<Overlay>),
    },
    Scenario {
        name: "determinism",
        rows: &["D1"],
        nodes: 1000,
        further: 0,
        reduced: 300,
        besides: 300,
        whole: |plan, _| determinism::run::<SimNode>(plan),
        bare: Some(|plan, _| determinism::run::<Overlay>(plan)),
    },
    Scenario {
        name: "members",
        rows: &["M2"],
        nodes: 1000,
        further: 300,
        reduced: 50,
        besides: 0,
        whole: |plan, _| members::run(plan),
        bare: None,
    },
    Scenario {
        name: "reach",
        rows: &["N1", "N2", "N3", "N4"],
        nodes: 50,
        further: 30,
        reduced: 20,
        besides: 0,
        whole: |plan, _| reach::run(plan),
        bare: None,
    },
    Scenario {
        name: "registry",
        rows: &["C3", "P6", "P8"],
        nodes: 100,
        further: 60,
        reduced: 60,
        besides: 0,
        whole: |plan, _| registry::run(plan),
        bare: None,
    },
];

/// The scenario of that name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Scenario> {
    ALL.iter().find(|scenario| scenario.name == name)
}

/// The profiles whose failures are compared.
const PROFILES: [Profile; 3] = [Profile::Paper, Profile::Large, Profile::Shipped];
