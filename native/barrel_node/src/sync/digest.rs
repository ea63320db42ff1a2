// SPDX-License-Identifier: Apache-2.0

//! Compares all stores that two nodes keep, with one frame and one answer.
//!
//! Both frames carry the sender's *digest*, a hash of the roots of these stores. If the digests
//! differ, the initiator starts a round for each store.

use super::{Context, SyncOutput, Syncs};
use crate::NodeId;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::{self, Frame};

/// The parameters of FNV-1a with 128 bits.
const FNV_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
const FNV_PRIME: u128 = (1 << 88) + 0x13b;

impl Context<'_> {
    /// The stores that this node and a peer both keep, in ascending order.
    fn shared_topics(&self, peer: NodeId) -> Vec<Topic> {
        let mut topics = self.stores.topics();
        let maps = self.stores.maps.keys();
        topics.extend(maps.filter(|map| self.stores.is_shared_with(**map, peer)));
        topics
    }

    fn digest(&self, topics: &[Topic]) -> u128 {
        let mut hash = FNV_BASIS;
        for topic in topics {
            let root = self.root(*topic).unwrap_or_default();
            for byte in topic.0.to_be_bytes().into_iter().chain(root.to_be_bytes()) {
                hash = (hash ^ u128::from(byte)).wrapping_mul(FNV_PRIME);
            }
        }
        hash
    }
}

impl Syncs {
    /// Syncs all stores that a peer keeps too. Dials the peer if there is no link.
    pub(super) fn compare_stores(&mut self, cx: &mut Context, peer: NodeId) {
        if !cx.links.is_greeted(peer) {
            // A digest would be out of date at the end of a dial.
            self.ungreeted.insert(peer);
            if !cx.links.is_up(peer) {
                self.outputs.push(SyncOutput::Dial(peer));
            }
            return;
        }
        let topics = cx.shared_topics(peer);
        let (answer, digest) = (false, cx.digest(&topics));
        self.send_digest(peer, &Frame::Digest { answer, digest });
    }

    pub(crate) fn handle_greeting(&mut self, cx: &mut Context, peer: NodeId) {
        if self.ungreeted.remove(&peer) {
            self.compare_stores(cx, peer);
        }
    }

    pub(crate) fn handle_digest(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        is_answer: bool,
        theirs: u128,
    ) {
        let topics = cx.shared_topics(peer);
        let digest = cx.digest(&topics);
        if !is_answer {
            self.send_digest(
                peer,
                &Frame::Digest {
                    answer: true,
                    digest,
                },
            );
        }
        for topic in topics {
            self.send_absences(cx, topic, peer);
            if digest == theirs {
                cx.set_time(topic);
                cx.confirm_replica(topic, peer, cx.now.mono);
                self.on_equal_root(cx, peer, topic);
            } else if is_answer {
                self.start_sync(cx, peer, topic);
            }
        }
    }

    /// A full queue drops the frame, and the next period repeats the comparison.
    fn send_digest(&mut self, peer: NodeId, frame: &Frame) {
        self.outputs
            .push(SyncOutput::Send(peer, Class::Repair, wire::encode(frame)));
    }
}
