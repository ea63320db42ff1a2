//! The queue of *edits*: writes to maps that have their answer before the node thread applies them.
//!
//! An edit gets the time of its stamp when it is queued. Two rules give it the same stamp as if the
//! gossip node had applied it at that moment:
//!
//! - The driver applies the queue before each request, and between reading frames and handling them.
//!   So an edit precedes every write that it can have caused, here or on another node.
//! - The time of the gossip node does not pass that of the [oldest](EditQueue::oldest) edit. So nothing
//!   else advances the clock beyond it.
//!
//! An edit cannot be refused later. Only a map without `persist` takes edits, and only while it has
//! room for all that may be on their way.

use std::collections::BTreeMap;

use barrel_node::{Edit, LwwMap, Topic};
use parking_lot::Mutex;

use crate::Notification;
use crate::clock::{self, Reading};
use crate::driver::Driver;

/// The most queued edits. The node thread applies them in a few milliseconds.
pub(crate) const MAX_EDITS: usize = 2048;

/// The most bytes of queued edits, which is less than the send queue of a link holds.
const MAX_BYTES: usize = 1 << 20;

/// The edit was not queued. [`Gossip::write_map`](crate::Gossip::write_map) decides on such a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotQueued;

#[derive(Default)]
pub(crate) struct EditQueue {
    /// Guards the edits and the maps that take them. The clock is read under it, so the edits are
    /// in the order of their times.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    edits: Vec<Queued>,
    bytes: usize,
    /// Sorted.
    maps_with_room: Vec<Topic>,
}

struct Queued {
    made_at: Reading,
    map: Topic,
    number: u64,
    edit: Edit,
}

impl EditQueue {
    /// Returns whether the queue was empty, so that the node thread must be notified.
    pub(crate) fn push(&self, map: Topic, number: u64, edit: Edit) -> Result<bool, NotQueued> {
        let mut state = self.state.lock();
        let bytes = state.bytes + edit.bytes();
        let fits = state.edits.len() < MAX_EDITS && bytes <= MAX_BYTES;
        if !fits || !edit.is_valid() || state.maps_with_room.binary_search(&map).is_err() {
            return Err(NotQueued);
        }
        state.bytes = bytes;
        state.edits.push(Queued {
            made_at: clock::read(),
            map,
            number,
            edit,
        });
        Ok(state.edits.len() == 1)
    }

    /// The time of the first edit that is not applied yet.
    pub(crate) fn oldest(&self) -> Option<Reading> {
        self.state.lock().edits.first().map(|first| first.made_at)
    }

    /// Drops all edits, and takes no more. The gossip node has lost its maps.
    pub(crate) fn clear(&self) {
        *self.state.lock() = State::default();
    }

    fn take(&self) -> Vec<Queued> {
        let mut state = self.state.lock();
        state.bytes = 0;
        std::mem::take(&mut state.edits)
    }
}

/// The queue can fill again while the node thread applies it, or one other write.
fn takes_edits(map: &LwwMap) -> bool {
    !map.config().persist && map.has_room_for(2 * MAX_EDITS, 2 * MAX_BYTES)
}

impl Driver {
    /// Applies the queued edits, and reports the last number of each map.
    pub(crate) fn apply_edits(&mut self) {
        if self.edits.oldest().is_none() {
            return;
        }
        // The events of earlier changes must precede the report.
        self.process_outputs();
        let edits = self.edits.take();
        let mut last = BTreeMap::new();
        let now = self.now();
        let edits = edits.into_iter().map(|queued| {
            last.insert(queued.map, queued.number);
            (queued.made_at.with_mono(now.mono), queued.map, queued.edit)
        });
        self.node.apply_edits(now, edits);
        let reports = last.into_iter();
        self.events
            .extend(reports.map(|(map, number)| Notification::EditsApplied { map, number }));
        self.process_outputs();
    }

    /// Updates which maps take edits. Call it before the layer above gets the events of a change.
    pub(crate) fn update_room(&mut self) {
        let maps = self.node.maps().filter(|(_, map)| takes_edits(map));
        let maps = maps.map(|(topic, _)| topic).collect();
        self.edits.state.lock().maps_with_room = maps;
    }
}
