//! Runs jobs in parallel.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::report::Findings;
use crate::scenarios::{Plan, Scenario, Shared};

/// One run.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The scenario.
    pub scenario: &'static Scenario,
    /// Its parameters.
    pub plan: Plan,
}

/// Runs all jobs on `threads` threads and calls `done` as each finishes. The results are in the
/// order of the jobs.
pub fn run(
    jobs: &[Job],
    threads: usize,
    done: impl Fn(&Job, &Findings) + Sync,
) -> Vec<(Job, Findings)> {
    let next = AtomicUsize::new(0);
    let shared = Shared::default();
    // Guards the results so far. Nothing is computed under this lock.
    let found = Mutex::new(Vec::with_capacity(jobs.len()));
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let findings = job.scenario.run(job.plan, &shared);
                    done(job, &findings);
                    if let Ok(mut found) = found.lock() {
                        found.push((*job, findings));
                    }
                }
            });
        }
    });
    let mut found = found.into_inner().unwrap_or_default();
    let position = |job: &Job| {
        jobs.iter()
            .position(|one| one.plan == job.plan && one.scenario.name == job.scenario.name)
    };
    found.sort_by_key(|(job, _)| position(job));
    found
}
