// SPDX-License-Identifier: Apache-2.0

//! Sends the ages of records to peers. [`barrel_members`] says what an age is.
//!
//! An age travels ahead of its record, in a sync and in the tree, so a new node never shows a dead
//! member as up. A full queue drops ages, so each node also repeats its ages to one neighbour
//! whenever it renews its own record.

use barrel_members::RecordAge;
use barrel_ormap::Want;
use rand::seq::{IteratorRandom, SliceRandom};

use super::Node;
use crate::queue::Class;
use crate::wire::{Frame, MAX_AGES};
use crate::{NodeId, Now};

impl Node {
    /// Sends the ages of the records that a peer has requested. A peer that lacks the record of
    /// this node is new or was away, and also gets the departures.
    pub(super) fn send_wanted_ages(&mut self, now: Now, peer: NodeId, wants: &[Want]) {
        let age = |want: &Want| self.members.record_age(now.mono, want.origin);
        let mut ages: Vec<_> = wants.iter().filter_map(age).collect();
        if wants
            .iter()
            .any(|want| want.origin == self.id() && want.base == 0)
        {
            ages.extend(self.members.departures(now.mono));
        }
        self.send_ages(now, peer, &ages);
    }

    /// Sends the age of a record that the tree is about to send.
    pub(super) fn send_age(&mut self, now: Now, peer: NodeId, member: NodeId) {
        let age = self.members.record_age(now.mono, member);
        self.send_ages(now, peer, age.as_slice());
    }

    pub(super) fn repeat_ages(&mut self, now: Now) {
        let mut ages: Vec<_> = self.members.record_ages(now.mono).collect();
        if ages.is_empty() {
            return;
        }
        // A full queue must not drop the same ones each time.
        ages.shuffle(&mut self.rng);
        let readers: Vec<_> = self
            .overlay
            .active()
            .filter(|peer| self.links.is_greeted(*peer))
            .collect();
        if let Some(peer) = readers.into_iter().choose(&mut self.rng) {
            self.send_ages(now, peer, &ages);
        }
    }

    fn send_ages(&mut self, now: Now, peer: NodeId, ages: &[RecordAge<NodeId>]) {
        if self.links.is_greeted(peer) {
            for batch in ages.chunks(MAX_AGES) {
                self.send(now, peer, Class::Repair, &Frame::Ages(batch.to_vec()));
            }
        }
    }
}
