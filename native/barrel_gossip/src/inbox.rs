//! The queue of events from the gossip node to the layer above.
//!
//! The reader is notified once, when an event is queued, and must then read until the queue is
//! empty. It is notified again only after an [`Inbox::take`] that returned nothing.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use barrel_node::Event;
use parking_lot::Mutex;

use super::Notification;

/// At this number of queued events the node stops reading from the network, which applies
/// back-pressure to its peers. A cold start with a large registry reaches it. The reader needs
/// about 1 ms per 1000 events.
const MAX_EVENTS: usize = 16 << 10;

/// The corresponding limit in bytes, because one broadcast may be 1 MiB.
const MAX_BYTES: usize = 32 << 20;

/// A batch ends with the event that reaches this size, so that the reader can copy it in less
/// than 1 ms.
const BATCH_BYTES: usize = 256 << 10;

/// The terms of one entry of a page take about as long as copying this many bytes.
const PAIR_COST: usize = 256;

/// The queued events.
pub(super) struct Inbox {
    /// Guards the events and the notification state.
    state: Mutex<State>,
}

struct State {
    events: VecDeque<Notification>,
    /// Total payload size of `events`. Some of that memory is shared with the stores.
    bytes: usize,
    /// The next [`Inbox::put`] notifies the reader.
    armed: bool,
    /// Since when events have been queued without any being read.
    unread_since: Option<Instant>,
}

impl State {
    /// The reply to a batch overtakes a full queue. Every registration, join and election of this
    /// node waits for it, and the loss of a member can queue events for seconds.
    fn push(&mut self, event: Notification) {
        if self.events.len() >= MAX_EVENTS && matches!(event, Notification::BatchApplied { .. }) {
            let is_restart = matches!(self.events.front(), Some(Notification::Restarted));
            self.events.insert(usize::from(is_restart), event);
        } else {
            self.events.push_back(event);
        }
    }
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                events: VecDeque::new(),
                bytes: 0,
                armed: true,
                unread_since: None,
            }),
        }
    }

    /// Appends events. Returns whether the reader must be notified.
    pub(super) fn put(&self, events: &mut Vec<Notification>, now: Instant) -> bool {
        if events.is_empty() {
            return false;
        }
        let mut state = self.state.lock();
        state.bytes += events.iter().map(payload_size).sum::<usize>();
        for event in events.drain(..) {
            state.push(event);
        }
        events.shrink_to(MAX_EVENTS);
        state.unread_since.get_or_insert(now);
        std::mem::take(&mut state.armed)
    }

    /// Removes up to `most` events, oldest first, or fewer if they are large. An empty result
    /// enables the next notification.
    pub(super) fn take(&self, most: usize, now: Instant) -> Vec<Notification> {
        let mut state = self.state.lock();
        let mut bytes = 0;
        let mut taken = Vec::new();
        while taken.len() < most && bytes < BATCH_BYTES {
            let Some(event) = state.events.pop_front() else {
                break;
            };
            bytes += payload_size(&event);
            taken.push(event);
        }
        state.bytes -= bytes;
        state.armed |= taken.is_empty();
        if taken.is_empty() {
            // The loss of a member can queue an event for each of a million names.
            state.events.shrink_to(2 * MAX_EVENTS);
        }
        state.unread_since = (!state.events.is_empty()).then_some(now);
        taken
    }

    /// Drops all events after a restart of the gossip node.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        state.events.clear();
        (state.bytes, state.unread_since) = (0, None);
    }

    /// Whether the node should stop reading from the network.
    pub(super) fn is_full(&self) -> bool {
        let state = self.state.lock();
        state.events.len() >= MAX_EVENTS || state.bytes >= MAX_BYTES
    }

    /// Takes a pause of the whole VM, in which the reader could not run, out of the unread time.
    pub(super) fn discount_pause(&self, pause: Duration, now: Instant) {
        if let Some(since) = &mut self.state.lock().unread_since {
            *since = now.min(*since + pause);
        }
    }

    /// How long events have been queued without any being read.
    pub(super) fn unread_for(&self, now: Instant) -> Duration {
        let unread_since = self.state.lock().unread_since;
        unread_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}

/// The payload bytes that the reader copies for an event. Small fixed parts are not counted.
fn payload_size(notification: &Notification) -> usize {
    let event = match notification {
        Notification::Event { event, .. } => event,
        Notification::Page { pairs, .. } => {
            return pairs.iter().map(|pair| pair.bytes() + PAIR_COST).sum();
        }
        _ => return 0,
    };
    match event {
        Event::Broadcast { body, .. } | Event::InternalBroadcast(body) => body.len(),
        Event::ServiceUp { pair, .. }
        | Event::ServiceDown { pair, .. }
        | Event::EntryUp { pair, .. }
        | Event::EntryDown { pair, .. }
        | Event::MapPut { pair, .. } => pair.key().len() + pair.value().len(),
        Event::MapRemoved { key, .. } => key.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use barrel_node::{BatchOutcome, MessageId, NodeId, Topic};
    use bytes::Bytes;

    use super::*;

    fn broadcast(size: usize) -> Vec<Notification> {
        let id = MessageId {
            topic: Topic::BROADCAST,
            origin: NodeId::default(),
            incarnation: 1,
            seq: 1,
            span: 1,
        };
        let body = Bytes::from(vec![0; size]);
        wrap(Event::Broadcast { id, body })
    }

    fn wrap(event: Event) -> Vec<Notification> {
        vec![Notification::Event {
            event,
            name: None,
            error: None,
        }]
    }

    fn events(notification: Vec<Notification>) -> Vec<Event> {
        let event = |notification| match notification {
            Notification::Event { event, .. } => Some(event),
            _ => None,
        };
        notification.into_iter().filter_map(event).collect()
    }

    #[test]
    fn the_reader_is_notified_once_until_it_finds_the_inbox_empty() {
        let (inbox, now) = (Inbox::new(), Instant::now());
        assert!(!inbox.put(&mut vec![], now));
        assert!(inbox.put(&mut wrap(Event::Joined), now));
        assert!(!inbox.put(&mut wrap(Event::Left), now));
        assert_eq!(events(inbox.take(1, now)), [Event::Joined]);
        assert_eq!(events(inbox.take(9, now)), [Event::Left]);
        assert!(!inbox.put(&mut wrap(Event::Joined), now), "not found empty");
        assert_eq!(inbox.take(9, now).len(), 1);
        assert!(inbox.take(9, now).is_empty());
        assert!(inbox.put(&mut wrap(Event::Joined), now));
    }

    #[test]
    fn a_pause_does_not_count_as_unread_time() {
        let (inbox, start, second) = (Inbox::new(), Instant::now(), Duration::from_secs(1));
        inbox.put(&mut wrap(Event::Joined), start);
        inbox.discount_pause(40 * second, start + 45 * second);
        assert_eq!(inbox.unread_for(start + 45 * second), 5 * second);
        // A pause before the event gives the reader no additional time.
        inbox.discount_pause(40 * second, start + 46 * second);
        assert_eq!(inbox.unread_for(start + 47 * second), second);
    }

    #[test]
    fn the_reply_to_a_batch_overtakes_a_full_queue_but_not_a_restart() {
        let position = |restarts: usize, queued: usize| {
            let (inbox, now) = (Inbox::new(), Instant::now());
            let outcome = BatchOutcome {
                refused: Vec::new(),
                has_room_for_names: true,
                has_room_for_broadcasts: true,
            };
            let mut events: Vec<_> = (0..restarts).map(|_| Notification::Restarted).collect();
            events.extend((0..queued).flat_map(|_| wrap(Event::Joined)));
            events.push(Notification::BatchApplied { id: 1, outcome });
            inbox.put(&mut events, now);
            let is_reply = |event: &_| matches!(event, Notification::BatchApplied { .. });
            inbox.take(usize::MAX, now).iter().position(is_reply)
        };
        assert_eq!(position(0, MAX_EVENTS - 1), Some(MAX_EVENTS - 1));
        assert_eq!(position(0, MAX_EVENTS), Some(0));
        assert_eq!(position(1, MAX_EVENTS), Some(1));
    }

    #[test]
    fn large_events_are_taken_one_by_one() {
        let (inbox, now) = (Inbox::new(), Instant::now());
        for size in [BATCH_BYTES, 10, BATCH_BYTES, BATCH_BYTES] {
            inbox.put(&mut broadcast(size), now);
        }
        let taken: Vec<usize> = (0..4).map(|_| inbox.take(9, now).len()).collect();
        assert_eq!(taken, [1, 2, 1, 0]);
    }

    #[test]
    fn few_large_events_fill_the_inbox_as_many_small_ones_do() {
        let (inbox, now) = (Inbox::new(), Instant::now());
        let large = MAX_BYTES / 4;
        for _ in 0..3 {
            inbox.put(&mut broadcast(large), now);
        }
        assert!(!inbox.is_full());
        inbox.put(&mut broadcast(large), now);
        assert!(inbox.is_full());
        inbox.take(9, now);
        assert!(!inbox.is_full(), "one was taken");
        for _ in 0..MAX_EVENTS {
            inbox.put(&mut wrap(Event::Joined), now);
        }
        assert!(inbox.is_full());
    }

    #[test]
    fn clear_drops_all_events_and_keeps_the_notification_state() {
        let (inbox, now) = (Inbox::new(), Instant::now());
        assert!(inbox.put(&mut broadcast(MAX_BYTES), now));
        inbox.clear();
        assert!(!inbox.is_full());
        assert_eq!(
            inbox.unread_for(now + Duration::from_secs(9)),
            Duration::ZERO
        );
        assert!(
            !inbox.put(&mut wrap(Event::Joined), now),
            "already notified"
        );
        assert_eq!(inbox.take(9, now).len(), 1);
        assert!(inbox.take(9, now).is_empty());
        assert!(inbox.put(&mut wrap(Event::Joined), now));
    }

    #[test]
    fn the_unread_time_counts_from_the_last_read() {
        let (inbox, start) = (Inbox::new(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(inbox.unread_for(at(5)), Duration::ZERO);
        inbox.put(&mut wrap(Event::Joined), at(5));
        inbox.put(&mut wrap(Event::Left), at(8));
        assert_eq!(inbox.unread_for(at(9)), Duration::from_secs(4));
        inbox.take(1, at(9));
        assert_eq!(inbox.unread_for(at(10)), Duration::from_secs(1));
        inbox.take(9, at(10));
        assert_eq!(inbox.unread_for(at(99)), Duration::ZERO);
    }
}
