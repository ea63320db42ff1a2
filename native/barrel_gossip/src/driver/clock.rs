//! Gives the gossip node the time of the VM, and lets it decide on steps of the wall clock.

use std::sync::Arc;
use std::time::Instant;

use barrel_node::{Node, Now};

use crate::clock;
use crate::edits::EditQueue;

pub(super) struct NodeClock {
    pub(super) started_at: Instant,
    /// A step is held, and that has been logged.
    is_holding: bool,
    edits: Arc<EditQueue>,
}

impl NodeClock {
    pub(super) fn new(edits: Arc<EditQueue>) -> Self {
        Self {
            started_at: Instant::now(),
            is_holding: false,
            edits,
        }
    }

    /// The wall time stays at that of the oldest queued edit, whose stamp it would otherwise raise.
    pub(super) fn now(&self) -> Now {
        // An edit that is queued after this reading has a later time.
        let reading = clock::read();
        let reading = self.edits.oldest().unwrap_or(reading);
        reading.with_mono(self.started_at.elapsed())
    }

    /// Reports a step of the wall clock to the gossip node, and follows it if it is confirmed.
    pub(super) fn check_step(&mut self, node: &mut Node) {
        clock::set_has_other_members(node.members().len() > 1);
        let reading = clock::read();
        let step_ms = reading.step_ms;
        self.log_change(step_ms);
        let now = reading.with_mono(self.started_at.elapsed());
        if node.handle_clock_step(now, step_ms) {
            clock::follow(step_ms);
            self.check_step(node);
            // The timers of parked entries are those of the earlier time.
            node.handle_timeout(self.now());
        }
    }

    fn log_change(&mut self, step_ms: i64) {
        match (self.is_holding, step_ms != 0) {
            (false, true) => tracing::warn!(
                step_ms,
                remedy = "nothing if the clock is right now; otherwise correct it",
                "the wall clock has jumped; this node follows when most neighbours show the same time"
            ),
            (true, false) => tracing::info!("this node follows its wall clock again"),
            _ => {}
        }
        self.is_holding = step_ms != 0;
    }
}

impl Drop for NodeClock {
    /// Without a gossip node, no step could be confirmed.
    fn drop(&mut self) {
        clock::set_has_other_members(false);
    }
}
