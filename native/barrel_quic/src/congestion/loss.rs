//! Estimates the *background* loss of a path, for the `patient` controller: the loss that has other
//! causes than this link, such as radio, a bad cable, or packets that arrive very late.
//!
//! Loss that a link causes stops when its window is reduced. So the estimate counts only packets that
//! were sent with a window well below the one at the latest congestion.

/// Loss up to this multiple of the background is tolerated, because random loss varies.
const MARGIN: f64 = 2.0;

/// The loss that is tolerated without an estimate while the window doubles. A full path then causes far more.
const DOUBLING_TOLERANCE: f64 = 0.05;

/// A higher loss always means congestion.
const MAX_TOLERANCE: f64 = 0.15;

/// Lost packets beyond the tolerance that chance can explain.
const SLACK: f64 = 6.0;

/// The counts are halved when they exceed this many lost packets, so that they follow the path.
const HISTORY: f64 = 32.0;

/// Losses are reported in batches, so the counts also cover at least this many windows.
const MIN_WINDOWS: f64 = 16.0;

/// The estimate holds only if it has losses of this many different windows. A queue that overflows
/// drops many packets of one.
const MIN_EVENTS: f64 = 3.0;

/// The estimate is halved when this many losses that it predicts have not happened.
const MISSED_LOSSES: f64 = 4.0;

/// The state of the controller at an acknowledgement or a loss.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) window: f64,
    /// The window is too small to cause loss.
    pub(crate) is_safe: bool,
    pub(crate) is_doubling: bool,
}

/// The recent loss of one path. All counts are in packets of the full size.
#[derive(Clone, Default)]
pub(crate) struct Loss {
    /// The counts of the estimate.
    acked: f64,
    lost: f64,
    /// The windows that had a part of `lost`, and the packets until a loss belongs to the next one.
    events: f64,
    until_next_event: f64,
    /// Losses beyond the tolerance. Each acknowledgement cancels a part.
    excess: f64,
    /// The part of `lost` since `excess` was last zero.
    doubtful: f64,
    /// Acknowledged since the latest loss.
    streak: f64,
    /// Acknowledged and lost since the latest congestion.
    cycle: (f64, f64),
}

impl Loss {
    /// The part of the packets that is lost whatever this link does.
    pub(crate) fn background(&self) -> f64 {
        if self.events < MIN_EVENTS {
            0.0
        } else {
            self.ratio()
        }
    }

    fn ratio(&self) -> f64 {
        (self.lost - self.doubtful) / (self.acked + self.lost).max(1.0)
    }

    fn tolerance(&self, load: Load) -> f64 {
        let least = if load.is_doubling {
            DOUBLING_TOLERANCE
        } else {
            0.0
        };
        (MARGIN * self.background()).clamp(least, MAX_TOLERANCE)
    }

    pub(crate) fn handle_ack(&mut self, packets: f64, load: Load) {
        if load.is_safe {
            self.acked += packets;
        }
        self.cycle.0 += packets;
        self.excess -= packets * self.tolerance(load);
        if self.excess <= 0.0 {
            (self.excess, self.doubtful) = (0.0, 0.0);
        }
        self.streak += packets;
        self.until_next_event -= packets;
        if self.streak * self.ratio() > MISSED_LOSSES && self.streak > load.window {
            (self.lost, self.doubtful, self.streak) = (self.lost / 2.0, self.doubtful / 2.0, 0.0);
            self.events /= 2.0;
        }
    }

    /// Counts a loss, and returns whether the background explains it.
    pub(crate) fn handle_loss(&mut self, packets: f64, load: Load) -> bool {
        if load.is_safe {
            self.lost += packets;
            self.doubtful += packets;
            if self.until_next_event <= 0.0 {
                (self.events, self.until_next_event) = (self.events + 1.0, load.window);
            }
        }
        self.cycle.1 += packets;
        (self.excess, self.streak) = (self.excess + packets, 0.0);
        if self.lost - self.doubtful > HISTORY && self.acked > MIN_WINDOWS * load.window {
            (self.acked, self.events) = (self.acked / 2.0, self.events / 2.0);
            self.lost = self.lost.midpoint(self.doubtful);
        }
        let tolerance = self.tolerance(load);
        tolerance > 0.0 && self.excess <= SLACK + tolerance * load.window / 2.0
    }

    /// Starts a new cycle, because the window is reduced. `is_overflow`: this link has filled a queue.
    pub(crate) fn handle_congestion(&mut self, is_overflow: bool) {
        let (acked, lost) = std::mem::take(&mut self.cycle);
        if is_overflow || lost > 1.0 + MAX_TOLERANCE * (acked + lost) {
            self.lost -= self.doubtful;
        }
        (self.excess, self.doubtful) = (0.0, 0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAFE: Load = Load {
        window: 10.0,
        is_safe: true,
        is_doubling: false,
    };

    /// Loses one packet in `interval`, repeatedly. Returns how often that meant congestion.
    fn lose(loss: &mut Loss, times: u32, interval: u32) -> u32 {
        let mut congestions = 0;
        for _ in 0..times {
            (1..interval).for_each(|_| loss.handle_ack(1.0, SAFE));
            if !loss.handle_loss(1.0, SAFE) {
                loss.handle_congestion(false);
                congestions += 1;
            }
        }
        congestions
    }

    #[test]
    fn steady_loss_is_learned_and_then_tolerated() {
        for interval in [1000, 100, 10] {
            let mut loss = Loss::default();
            assert!((1..=5).contains(&lose(&mut loss, 50, interval)));
            assert_eq!(lose(&mut loss, 200, interval), 0);
            let found = loss.background() * f64::from(interval);
            assert!((0.8..=1.1).contains(&found), "{found}");
        }
    }

    #[test]
    fn heavy_loss_stays_congestion() {
        let mut loss = Loss::default();
        lose(&mut loss, 100, 3);
        assert!(lose(&mut loss, 200, 3) >= 8);
    }

    #[test]
    fn a_loss_that_has_ended_is_forgotten() {
        let mut loss = Loss::default();
        lose(&mut loss, 100, 100);
        (0..100_000).for_each(|_| {
            loss.handle_ack(
                1.0,
                Load {
                    is_safe: false,
                    ..SAFE
                },
            )
        });
        assert_eq!(loss.background(), 0.0);
    }
}
