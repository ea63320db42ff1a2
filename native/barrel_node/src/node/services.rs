// SPDX-License-Identifier: Apache-2.0

//! Registering services.
//!
//! # How a registration reaches another node
//!
//! On the node that registers:
//!
//! 1. `barrel_p2p_registry` passes the name and the pid through `barrel_nif` and the driver
//!    (`barrel_gossip`) to [`Node::register`]. It appends a numbered operation to this
//!    node's log in the registry and emits `Event::ServiceUp` locally.
//! 2. Within a millisecond the driver calls [`Node::commit`]. It encodes the new operations as
//!    a delta (`wire/store.rs`) and hands the delta to the broadcast tree (`barrel_plumtree`).
//! 3. The tree sends the delta to its eager neighbours and only the message id to the others.
//!    `pump.rs` and `sync/backlog.rs` put the frames into each link's queue (`queue.rs`). The
//!    driver takes them with [`Node::poll_send`] and writes them to the link's gossip stream.
//!
//! On every other node:
//!
//! 4. The driver calls [`Node::handle_message`] (`inputs.rs`). `frames.rs` passes the message to
//!    the tree, which drops a duplicate and delivers anything else.
//! 5. `deliver.rs` applies the delta to the registry (`stores.rs`), if the member directory knows
//!    the writer's current start. If the delta was new, the tree forwards it as in step 3.
//! 6. `stores/output.rs` turns the change into `Event::ServiceUp`. `barrel_p2p_gossip` receives
//!    the event and writes the ETS table that `whereis_service` reads.
//!
//! A node that sees only the id requests the delta from the neighbour that announced it. A node
//! that missed both, or joins later, gets the operation by a sync (`sync.rs`): with each new
//! neighbour, after it finds a hole in a log, and periodically (every 15 s by default).

use barrel_base::Rate;
use barrel_ormap::delta::MAX_PAIR;
use barrel_ormap::{Registry, RegistryError};

use super::Node;
use crate::Now;
use crate::event::Refusal;
use crate::registry_keys::RESERVED;
use crate::stores::WriteError;
use crate::wire::{self, piece_id};

/// Commits per second, and in a burst, that keep two changes of one service apart. As many as the
/// driver makes, so they at most double the messages. Beyond it, peers see only the later change.
const EARLY_COMMITS: u32 = 1000;

impl Node {
    /// Registers a service of this node, or changes its value. The event is emitted immediately;
    /// the change is broadcast by the next [`Node::commit`].
    ///
    /// # Errors
    /// If the key is reserved, the entry is too large or the registry is full. Nothing has
    /// changed.
    pub fn register(&mut self, now: Now, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        if key.first() == Some(&RESERVED) {
            return Err(WriteError::Reserved);
        }
        self.commit_before_change(now, key);
        let result = self.insert_own(now, key, value);
        if result == Err(WriteError::Full) {
            self.report_refusal(now, Refusal::OwnName);
        }
        result
    }

    /// Broadcasts the entry of a service before it is replaced or removed. A delta carries only live
    /// entries, so subscribers on other nodes would otherwise miss it.
    fn commit_before_change(&mut self, now: Now, key: &[u8]) {
        let rate = Rate::per_second(EARLY_COMMITS, EARLY_COMMITS);
        if self.stores.registry.is_unannounced(key) && self.early_commits.try_take(now.mono, rate) {
            self.commit(now);
        }
    }

    /// Inserts a service or an internal entry into this node's log.
    pub(super) fn insert_own(
        &mut self,
        now: Now,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), WriteError> {
        if key.len() + value.len() <= MAX_PAIR && !self.room().has_room_for(key, value) {
            return Err(WriteError::Full);
        }
        let stamp = self.clock.now(now.wall_ms);
        self.stores
            .registry
            .insert(key, value, stamp)
            .map_err(|refused| match refused {
                RegistryError::TooLong => WriteError::TooLarge,
                _ => WriteError::Full,
            })?;
        self.pump(now);
        Ok(())
    }

    /// Unregisters a service of this node. Returns whether it was registered.
    pub fn unregister(&mut self, now: Now, key: &[u8]) -> bool {
        self.commit_before_change(now, key);
        let was = key.first() != Some(&RESERVED) && self.stores.registry.remove(key);
        self.pump(now);
        was
    }

    /// Broadcasts the writes since the last commit. The driver calls it at most once a millisecond,
    /// so that many writes share a message. [`Node::handle_timeout`] also calls it.
    pub fn commit(&mut self, now: Now) {
        self.broadcast_deltas(now);
        self.pump(now);
        self.copies.send_requests(now, &self.stores, &self.links);
        self.pump_copies(now);
    }

    pub(super) fn broadcast_deltas(&mut self, now: Now) {
        while let Some((topic, piece)) = self.stores.poll_delta() {
            self.with_syncs(now, |syncs, cx| syncs.handle_write(cx, topic));
            if let Some(id) = piece_id(topic, &piece) {
                self.tree
                    .broadcast(now.mono, id, wire::encode_piece(&piece));
            }
        }
    }

    /// The registry, including hidden entries and entries with reserved keys.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.stores.registry
    }

    /// The directory, unless it is switched off.
    #[must_use]
    pub fn directory(&self) -> Option<&Registry> {
        self.stores.directory.as_ref()
    }
}
