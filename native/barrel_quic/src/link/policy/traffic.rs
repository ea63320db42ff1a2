//! Turns the counters of a connection into what the [policy](super) needs to know of its traffic.

use std::time::Duration;

/// The time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// A path that moves this many bytes in a sample is not throttled, and the link's own queue may be
/// most of its round trip.
const BULK_BYTES: u64 = 256 << 10;

/// A sample is lossy with at least this many lost packets, which are this part of those sent.
const LOSSES: u64 = 4;
const LOSS_PART: u64 = 10;

/// A link has traffic if this many of its latest eight samples had stream data. Ticks are rarer.
const ACTIVE_SAMPLES: u32 = 4;

/// What a link is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Only gossip.
    Idle,
    /// It has a channel, a stream or a circuit.
    Open,
    /// It also carries messages.
    Traffic,
}

/// The state of a connection. The counts are totals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    /// Since the previous sample. A mean would show one stall of either machine for a long time.
    pub(crate) shortest_rtt: Option<Duration>,
    /// The round trip without queues.
    pub(crate) least_rtt: Duration,
    /// In both directions, without those that were lost.
    pub(crate) bytes: u64,
    pub(crate) stream_frames: u64,
    pub(crate) sent_packets: u64,
    pub(crate) lost_packets: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) usage: Usage,
    /// `None` if nothing was measured.
    pub(crate) rtt: Option<Duration>,
    /// This sample and the one before were lossy. A short outage is not.
    pub(crate) is_lossy: bool,
}

/// All links take their samples in one wake of the thread.
pub(crate) fn next_sample_at(now: Duration) -> Duration {
    Duration::from_secs((now.as_secs() + 1).next_multiple_of(SAMPLE_INTERVAL.as_secs()))
}

#[derive(Default)]
pub(crate) struct TrafficMeter {
    before: Counters,
    due_at: Duration,
    /// One bit for each of the latest samples.
    active: u8,
    was_lossy: bool,
}

impl TrafficMeter {
    pub(crate) fn due_at(&self) -> Duration {
        self.due_at
    }

    /// `most`: the highest usage that the streams of the link allow.
    pub(crate) fn sample(&mut self, now: Duration, counters: Counters, most: Usage) -> Sample {
        self.due_at = next_sample_at(now);
        let before = std::mem::replace(&mut self.before, counters);
        let is_bulk = counters.bytes.saturating_sub(before.bytes) >= BULK_BYTES;
        let sent = counters.sent_packets.saturating_sub(before.sent_packets);
        let lost = counters.lost_packets.saturating_sub(before.lost_packets);
        let is_lossy = !is_bulk && lost >= LOSSES.max(sent / LOSS_PART);
        let was_lossy = std::mem::replace(&mut self.was_lossy, is_lossy);
        self.active = self.active << 1 | u8::from(counters.stream_frames != before.stream_frames);
        Sample {
            usage: match most {
                Usage::Traffic if self.active.count_ones() < ACTIVE_SAMPLES => Usage::Open,
                usage => usage,
            },
            rtt: if is_bulk {
                Some(counters.least_rtt)
            } else {
                counters.shortest_rtt
            },
            is_lossy: is_lossy && was_lossy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last of several samples with these packets of 1200 bytes.
    fn sample_after(packets: &[(u64, u64)]) -> Sample {
        let mut meter = TrafficMeter::default();
        let mut counters = Counters {
            shortest_rtt: Some(Duration::from_millis(200)),
            least_rtt: Duration::from_millis(20),
            ..Counters::default()
        };
        let mut last = None;
        for (sent, lost) in packets {
            counters.sent_packets += sent;
            counters.stream_frames += sent;
            counters.lost_packets += lost;
            counters.bytes += (sent - lost) * 1200;
            last = Some(meter.sample(meter.due_at(), counters, Usage::Traffic));
        }
        last.unwrap()
    }

    #[test]
    fn only_lasting_loss_with_little_data_is_lossy() {
        assert!(sample_after(&[(40, 12); 2]).is_lossy);
        assert!(!sample_after(&[(40, 0), (40, 30)]).is_lossy);
        assert!(!sample_after(&[(4000, 1200); 2]).is_lossy);
        assert!(!sample_after(&[(200, 6); 2]).is_lossy);
    }

    #[test]
    fn the_queue_of_bulk_does_not_count_as_round_trip() {
        assert_eq!(sample_after(&[(4000, 0)]).rtt.unwrap().as_millis(), 20);
        assert_eq!(sample_after(&[(40, 0)]).rtt.unwrap().as_millis(), 200);
    }

    #[test]
    fn ticks_are_no_traffic() {
        let ticks = [(1, 0), (0, 0), (0, 0), (0, 0)].repeat(4);
        assert_eq!(sample_after(&ticks).usage, Usage::Open);
        assert_eq!(sample_after(&[(1, 0); 4]).usage, Usage::Traffic);
    }
}
