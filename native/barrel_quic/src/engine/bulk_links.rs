//! Counts the links that carry bulk at the same time.

use std::time::{Duration, Instant};

/// No decision depends on a higher count.
pub(super) const MAX_COUNT: usize = 4;

/// Bulk turns of two links within this time count as simultaneous.
const OVERLAP: Duration = Duration::from_millis(10);

/// The links that had bulk last, and when; the latest first.
#[derive(Default)]
pub(super) struct BulkLinks([Option<(usize, Instant)>; MAX_COUNT]);

impl BulkLinks {
    /// Notes a bulk turn of a link. Returns how many links carry bulk, this one included, up to
    /// [`MAX_COUNT`].
    pub(super) fn note_turn(&mut self, link: usize, now: Instant) -> usize {
        let Self(latest) = self;
        let is_own = |entry: &Option<(usize, _)>| entry.is_some_and(|(other, _)| other == link);
        let replaced = latest.iter().position(is_own).unwrap_or(MAX_COUNT - 1);
        latest[..=replaced].rotate_right(1);
        latest[0] = Some((link, now));
        let entries = latest.iter().flatten();
        entries.filter(|(_, at)| now < *at + OVERLAP).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_with_recent_bulk_counts_once() {
        let (mut links, now) = (BulkLinks::default(), Instant::now());
        let counts = [1, 1, 2, 1, 3, 2].map(|link| links.note_turn(link, now));
        assert_eq!(counts, [1, 1, 2, 2, 3, 3]);
        assert_eq!(links.note_turn(2, now + OVERLAP), 1);
        let many = (10..30).map(|link| links.note_turn(link, now + OVERLAP));
        assert_eq!(many.max(), Some(MAX_COUNT));
    }
}
