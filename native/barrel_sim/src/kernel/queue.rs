//! The event queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::time::Time;

/// A priority queue by time. Items with the same time keep their insertion order.
///
/// The heap holds only keys and the items stay in a slab, so that sifting moves 24 bytes.
#[derive(Clone, Debug)]
pub(crate) struct Queue<T> {
    due: BinaryHeap<Reverse<(Time, u64, u32)>>,
    items: Vec<Option<T>>,
    free: Vec<u32>,
    serial: u64,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self {
            due: BinaryHeap::new(),
            items: Vec::new(),
            free: Vec::new(),
            serial: 0,
        }
    }

    pub(crate) fn push(&mut self, at: Time, item: T) {
        let slot = match self.free.pop() {
            Some(slot) => {
                self.items[slot as usize] = Some(item);
                slot
            }
            None => {
                self.items.push(Some(item));
                (self.items.len() - 1) as u32
            }
        };
        self.due.push(Reverse((at, self.serial, slot)));
        self.serial += 1;
    }

    /// The time of the next item.
    pub(crate) fn next_at(&self) -> Option<Time> {
        self.due.peek().map(|Reverse((at, _, _))| *at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, T)> {
        let Reverse((at, _, slot)) = self.due.pop()?;
        self.free.push(slot);
        self.items[slot as usize].take().map(|item| (at, item))
    }

    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_with_the_same_time_keep_their_order() {
        let mut queue = Queue::new();
        for item in 0..100u64 {
            queue.push(Time(item % 3), item);
        }
        let mut order = Vec::new();
        while let Some((at, item)) = queue.pop() {
            order.push((at.0, item));
        }
        let mut sorted = order.clone();
        sorted.sort_unstable();
        assert_eq!(order, sorted);
        assert_eq!(order.len(), 100);
    }

    #[test]
    fn slots_are_reused() {
        let mut queue = Queue::new();
        for round in 0..1000 {
            queue.push(Time(round), round);
            assert_eq!(queue.pop(), Some((Time(round), round)));
        }
        assert_eq!(queue.items.len(), 1);
        assert_eq!(queue.len(), 0);
    }
}
