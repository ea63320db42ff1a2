// SPDX-License-Identifier: Apache-2.0

//! The queue of gossip frames for one link. Erlang messages wait in `barrel_quic`'s
//! `stream/channel.rs`.
//!
//! Frames have three classes with strict priority. Each class is bounded and refuses frames that
//! do not fit. `sync/backlog.rs` recovers refused repair and payload frames. A link without room
//! for a control frame is closed.

use std::collections::VecDeque;

use bytes::Bytes;

/// The priority of a frame, highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// Overlay, tree and liveness messages: small and essential.
    Control,
    /// Sync messages. A lost one is requested again.
    Repair,
    /// Broadcast bodies. A dropped one is synced or announced later.
    Payload,
}

/// The capacity of each class in bytes; all are estimates. A peer that leaves 256 KiB of control
/// unread is dead. A repair answer has at most 256 KiB, and two may cross. Payload holds four of
/// the largest broadcasts (1 MiB each).
const LIMITS: [usize; 3] = [256 << 10, 1 << 20, 4 << 20];

/// The capacity of the whole queue.
pub(crate) const QUEUE_BYTES: usize = LIMITS[0] + LIMITS[1] + LIMITS[2];

/// Bytes charged per frame in addition to its length, so that empty frames are bounded too.
pub(crate) const FRAME_OVERHEAD: usize = 48;

/// The queue of one link.
#[derive(Clone, Debug, Default)]
pub(crate) struct SendQueue {
    waiting: [VecDeque<Bytes>; 3],
    bytes: [usize; 3],
    /// Frames that are sent before all classes.
    promoted: VecDeque<Bytes>,
    promoted_bytes: usize,
    /// Payload frames that have left the queue.
    sent_payloads: u64,
}

/// There is no room for a frame of this class.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Full;

impl SendQueue {
    /// Whether a frame of `len` bytes fits.
    pub(crate) fn has_room(&self, class: Class, len: usize) -> bool {
        let at = class as usize;
        self.bytes[at] + len + FRAME_OVERHEAD <= LIMITS[at]
    }

    /// Adds a frame at the end of its class.
    pub(crate) fn push(&mut self, class: Class, frame: Bytes) -> Result<(), Full> {
        if !self.has_room(class, frame.len()) {
            return Err(Full);
        }
        let at = class as usize;
        self.bytes[at] += frame.len() + FRAME_OVERHEAD;
        self.waiting[at].push_back(frame);
        Ok(())
    }

    /// Moves all queued frames ahead of any later frame.
    pub(crate) fn promote_queued(&mut self) {
        self.promoted_bytes += self.bytes.iter().sum::<usize>();
        self.bytes = [0; 3];
        self.sent_payloads += self.waiting[Class::Payload as usize].len() as u64;
        for frames in &mut self.waiting {
            self.promoted.append(frames);
        }
    }

    /// The next frame to send, of this class or a more urgent one.
    pub(crate) fn pop(&mut self, at_most: Class) -> Option<Bytes> {
        if let Some(frame) = self.promoted.pop_front() {
            self.promoted_bytes -= frame.len() + FRAME_OVERHEAD;
            return Some(frame);
        }
        let urgent = &self.waiting[..=at_most as usize];
        let at = urgent.iter().position(|frames| !frames.is_empty())?;
        let frame = self.waiting[at].pop_front()?;
        self.bytes[at] -= frame.len() + FRAME_OVERHEAD;
        self.sent_payloads += u64::from(at == Class::Payload as usize);
        Some(frame)
    }

    /// The number of payload frames so far, sent or queued.
    pub(crate) fn payloads(&self) -> u64 {
        self.sent_payloads + self.waiting[Class::Payload as usize].len() as u64
    }

    /// Whether that many payload frames have left the queue.
    pub(crate) fn has_sent(&self, payloads: u64) -> bool {
        self.sent_payloads >= payloads
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.promoted.is_empty() && self.waiting.iter().all(VecDeque::is_empty)
    }

    /// Queued bytes of all classes.
    pub(crate) fn len(&self) -> usize {
        self.bytes.iter().sum::<usize>() + self.promoted_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_goes_before_repair_and_repair_before_payload() {
        let mut queue = SendQueue::default();
        for (class, text) in [
            (Class::Payload, "p1"),
            (Class::Repair, "r1"),
            (Class::Control, "c1"),
            (Class::Payload, "p2"),
            (Class::Control, "c2"),
        ] {
            queue
                .push(class, Bytes::from_static(text.as_bytes()))
                .unwrap();
        }
        let sent: Vec<Bytes> = std::iter::from_fn(|| queue.pop(Class::Payload)).collect();
        assert_eq!(sent, ["c1", "c2", "r1", "p1", "p2"]);
        assert!(queue.is_empty());
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn promoted_frames_go_before_later_frames() {
        let mut queue = SendQueue::default();
        let push = |queue: &mut SendQueue, class, text: &'static str| {
            queue
                .push(class, Bytes::from_static(text.as_bytes()))
                .unwrap();
        };
        push(&mut queue, Class::Payload, "p1");
        push(&mut queue, Class::Control, "c1");
        queue.promote_queued();
        push(&mut queue, Class::Control, "c2");
        let len = queue.len();
        assert_eq!(len, 3 * (2 + FRAME_OVERHEAD));
        let sent: Vec<Bytes> = std::iter::from_fn(|| queue.pop(Class::Control)).collect();
        assert_eq!(sent, ["c1", "p1", "c2"]);
        assert!(queue.is_empty());
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn payload_is_counted_when_it_leaves_the_queue() {
        let mut queue = SendQueue::default();
        let push = |queue: &mut SendQueue, class| queue.push(class, Bytes::new()).unwrap();
        push(&mut queue, Class::Payload);
        push(&mut queue, Class::Control);
        push(&mut queue, Class::Payload);
        let mark = queue.payloads();
        push(&mut queue, Class::Payload);
        assert_eq!((mark, queue.payloads()), (2, 3));
        for sent in [false, false, true] {
            assert!(queue.pop(Class::Payload).is_some());
            assert_eq!(queue.has_sent(mark), sent);
        }
        queue.promote_queued();
        assert!(queue.has_sent(3) && queue.pop(Class::Control).is_some());
        assert_eq!(queue.payloads(), 3);
    }

    #[test]
    fn pop_skips_classes_of_lower_priority() {
        let mut queue = SendQueue::default();
        queue
            .push(Class::Payload, Bytes::from_static(b"p"))
            .unwrap();
        assert_eq!(queue.pop(Class::Repair), None);
        assert_eq!(queue.pop(Class::Payload).unwrap(), "p");
    }

    #[test]
    fn a_full_class_refuses_and_leaves_the_others_alone() {
        let mut queue = SendQueue::default();
        let half = Bytes::from(vec![0; LIMITS[2] / 2]);
        queue.push(Class::Payload, half.clone()).unwrap();
        assert_eq!(queue.push(Class::Payload, half.clone()), Err(Full));
        queue
            .push(Class::Control, Bytes::from_static(b"still"))
            .unwrap();
        assert_eq!(queue.pop(Class::Payload).unwrap(), "still");
        assert_eq!(queue.pop(Class::Payload).unwrap(), half);
        queue.push(Class::Payload, half).unwrap();
    }

    #[test]
    fn empty_frames_are_not_free() {
        let mut queue = SendQueue::default();
        let taken = (0..1_000_000)
            .take_while(|_| queue.push(Class::Control, Bytes::new()).is_ok())
            .count();
        assert_eq!(taken, LIMITS[0] / FRAME_OVERHEAD);
    }
}
