//! The budget that all links of a node share for the comparisons of their [policies](super).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// A node starts at most this many comparisons in any [`PERIOD`]. Most cost 2.4 kB, so that is about
/// the traffic of an idle node.
const COMPARISONS: usize = 8;
const PERIOD: Duration = Duration::from_secs(16);

#[derive(Clone)]
pub(crate) struct Budget(Arc<Semaphore>);

/// The right to one comparison. Dropping it passes that right to the next link.
pub(crate) struct Allowance(OwnedSemaphorePermit);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(COMPARISONS)))
    }

    /// Links are served in the order of their calls.
    ///
    /// # Cancel safety
    /// The link loses its place.
    pub(crate) async fn await_allowance(self) -> Allowance {
        Allowance(self.0.acquire_owned().await.expect("never closed"))
    }
}

impl Allowance {
    pub(crate) fn spend(self) {
        tokio::spawn(async move {
            sleep(PERIOD).await;
            drop(self.0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_spent_allowance_is_missing_from_the_budget() {
        let budget = Budget::new();
        for left in (0..COMPARISONS).rev() {
            drop(budget.clone().await_allowance().await);
            budget.clone().await_allowance().await.spend();
            assert_eq!(budget.0.available_permits(), left);
        }
    }
}
