// SPDX-License-Identifier: Apache-2.0

//! Hiding and dropping the logs of unreachable or departed origins.
//!
//! Hiding is a local filter for this replica's readers and does not change the log. When the
//! origin returns, its entries are shown again without any traffic.
//!
//! A hidden log stays until its origin departs, unless it is *given up* to make room. It is then
//! refused until the origin returns, or the next sync would fetch it back.

use super::{Registry, RegistryError, RemovalCause, Size};
use crate::node_id::NodeId;
use crate::origin::Slot;

impl Registry {
    /// Hides the entries of an origin that has become unreachable.
    pub fn hide(&mut self, origin: NodeId) {
        let full = self.absent.len() >= self.config.limits.max_origins;
        if origin == self.me || full || !self.absent.insert(origin) {
            return;
        }
        if let Some(slot) = self.slots.slot(origin) {
            self.changes
                .push_all(origin, slot.share(), Some(RemovalCause::Hidden));
        }
        self.bound_changes();
    }

    /// Shows the entries of an origin that is reachable again. If its log was given up, it may be
    /// fetched again.
    pub fn show(&mut self, origin: NodeId) {
        if !self.absent.remove(&origin) {
            return;
        }
        self.departed.readmit(origin);
        if let Some(slot) = self.slots.slot(origin) {
            self.changes.push_all(origin, slot.share(), None);
        }
        self.bound_changes();
    }

    /// Starts a new incarnation of the origin, as announced by its signed record. The entries of
    /// earlier incarnations are removed.
    ///
    /// # Errors
    /// The same as for an empty delta of that incarnation; see [`RegistryError`].
    pub fn start_incarnation(&mut self, origin: NodeId, inc: u64) -> Result<(), RegistryError> {
        let delta = Slot::new(origin, inc).empty_delta();
        self.apply(origin, &delta).map(|_| ())
    }

    /// Continues the log of an origin under a higher incarnation, as announced by its signed record.
    /// The entries stay, and the reader gets no change.
    pub fn continue_log(&mut self, origin: NodeId, inc: u64) {
        if self.slots.slot(origin).is_some_and(|slot| slot.inc < inc) {
            self.repairs.remove(&origin);
            self.change_slot(origin, |slot, _| slot.inc = inc);
        }
    }

    /// Records that this incarnation of the origin has announced its departure. Its entries are
    /// removed, and its deltas are refused from now on.
    pub fn depart(&mut self, origin: NodeId, inc: u64) {
        if origin == self.me {
            return;
        }
        self.departed
            .insert(origin, inc, true, self.config.limits.max_departed);
        if self.slots.slot(origin).is_some_and(|slot| slot.inc <= inc) {
            self.drop_log(origin, RemovalCause::Departed);
        }
        if self.slots.slot(origin).is_none() {
            self.absent.remove(&origin);
        }
    }

    /// Drops the origin's log without recording a departure. A sync may bring it back.
    pub fn forget(&mut self, origin: NodeId) {
        if origin == self.me {
            return;
        }
        self.drop_log(origin, RemovalCause::Forgotten);
        self.absent.remove(&origin);
        self.departed.readmit(origin);
    }

    /// Drops a log and queues the removal of its entries.
    fn drop_log(&mut self, origin: NodeId, gone: RemovalCause) {
        if let Some(slot) = self.remove_slot(origin) {
            self.queue_log_removal(&slot, gone);
            self.bound_changes();
        }
    }

    /// Gives up hidden logs until the rest fits into `room`. The largest go first, so replicas with
    /// the same logs give up the same ones.
    pub fn shrink_hidden(&mut self, room: Size) {
        let mut hidden = self.size().without(self.shown_size());
        while !room.holds(hidden) {
            let weight = |slot: &&Slot| match hidden.entries > room.entries {
                true => slot.live().len(),
                false => slot.bytes(),
            };
            let logs = self
                .absent
                .iter()
                .filter_map(|origin| self.slots.slot(*origin));
            let Some(&Slot { origin, inc, .. }) = logs.max_by_key(weight) else {
                return;
            };
            hidden = hidden.without(self.size_of(origin));
            self.remove_slot(origin);
            self.departed
                .insert(origin, inc, false, self.config.limits.max_departed);
        }
    }

    /// Whether the log of a hidden origin was given up.
    pub fn is_given_up(&self, origin: NodeId) -> bool {
        self.departed.is_given_up(origin)
    }
}
