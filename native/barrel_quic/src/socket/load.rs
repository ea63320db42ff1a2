//! Decides whether a path is busy enough for an [own socket](super::own).

use std::time::{Duration, Instant};

/// Traffic is counted for this long. A path also asks for a socket only once in this time.
const PERIOD: Duration = Duration::from_secs(1);

/// A path is busy with this many bytes in a period. They are a small part of an ordinary socket
/// buffer, so a transfer leaves the main socket before it fills that.
const BUSY_BYTES: u64 = 64 << 10;

/// A path is also busy with this many datagrams in a period, which is far more than gossip sends.
const BUSY_DATAGRAMS: u64 = 256;

/// From this mean size of the datagrams in both directions, traffic is bulk.
const BULK_SIZE: u64 = 500;

/// A path is quiet when it has not been busy for this long.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// Datagrams that were sent or received.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
}

impl Traffic {
    /// Enough bulk to make a path busy at once.
    pub(crate) const BULK: Self = Self {
        datagrams: 1,
        bytes: BUSY_BYTES,
    };
}

/// What keeps a path busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Busy {
    SmallMessages,
    Bulk,
}

pub(super) struct Load {
    period_start: Instant,
    in_period: Traffic,
    /// When [`add`](Self::add) last reported the path as busy.
    busy_at: Option<Instant>,
}

impl Load {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            period_start: now,
            in_period: Traffic::default(),
            busy_at: None,
        }
    }

    /// Counts traffic. Reports a busy path at most once in a period.
    pub(super) fn add(&mut self, now: Instant, traffic: Traffic) -> Option<Busy> {
        if now >= self.period_start + PERIOD {
            self.period_start = now;
            self.in_period = Traffic::default();
        }
        self.in_period.datagrams += traffic.datagrams;
        self.in_period.bytes += traffic.bytes;
        let Traffic { datagrams, bytes } = self.in_period;
        let is_busy = bytes >= BUSY_BYTES || datagrams >= BUSY_DATAGRAMS;
        if !is_busy || self.busy_at.is_some_and(|at| now < at + PERIOD) {
            return None;
        }
        self.busy_at = Some(now);
        if bytes >= datagrams * BULK_SIZE {
            Some(Busy::Bulk)
        } else {
            Some(Busy::SmallMessages)
        }
    }

    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        self.busy_at.is_none_or(|at| now >= at + QUIET_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reports in three seconds with one datagram of `bytes` at each `step_ms`.
    fn reports(step_ms: usize, bytes: u64) -> Vec<Busy> {
        let start = Instant::now();
        let mut load = Load::new(start);
        let traffic = Traffic {
            datagrams: 1,
            bytes,
        };
        (0..3000)
            .step_by(step_ms)
            .filter_map(|ms| load.add(start + Duration::from_millis(ms), traffic))
            .collect()
    }

    #[test]
    fn a_busy_path_is_reported_once_in_each_period() {
        assert_eq!(reports(10, 1400), [Busy::Bulk; 3]);
        assert_eq!(reports(2, 100), [Busy::SmallMessages; 3]);
    }

    #[test]
    fn light_traffic_does_not_add_up() {
        assert_eq!(reports(10, 100), []);
        assert_eq!(reports(30, 1400), []);
    }

    #[test]
    fn keep_alives_do_not_keep_a_path_from_becoming_quiet() {
        let start = Instant::now();
        let mut load = Load::new(start);
        assert_eq!(load.add(start, Traffic::BULK), Some(Busy::Bulk));
        let keep_alive = Traffic {
            datagrams: 2,
            bytes: 100,
        };
        for second in 1..20 {
            let now = start + Duration::from_secs(second);
            load.add(now, keep_alive);
            assert_eq!(load.is_quiet(now), now >= start + QUIET_AFTER);
        }
    }
}
