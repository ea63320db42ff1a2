//! The window curve of Cubic (RFC 9438, section 4), in packets.
//!
//! quinn's implementation does not let its caller set the window, which the `patient` controller
//! must do. Time counts only while the window is used.

/// The part of the window that remains after congestion.
pub(crate) const BETA: f64 = 0.7;

/// The steepness of the curve, in packets and seconds.
const C: f64 = 0.4;

/// The least growth in each round trip: half of what equals Reno. Linux's TCP sends in bursts, so a
/// short queue drops its packets more often, and with equal growth it would get under a third of a line.
const ALPHA: f64 = 1.5 * (1.0 - BETA) / (1.0 + BETA);

/// The curve since the latest reduction.
#[derive(Clone, Default)]
pub(crate) struct Cubic {
    /// The window at which the curve is flat, and the seconds until then.
    plateau: f64,
    until_plateau: f64,
    /// The window with the least growth.
    reno: f64,
}

impl Cubic {
    /// Starts a curve that is flat at `window`.
    pub(crate) fn starting_at(window: f64) -> Self {
        Self {
            plateau: window,
            until_plateau: 0.0,
            reno: window,
        }
    }

    /// Returns the window after congestion at `window`.
    pub(crate) fn reduce(&mut self, window: f64) -> f64 {
        self.plateau = if window < self.plateau {
            // Another flow has taken bandwidth, and gets it sooner with a lower plateau.
            window * (1.0 + BETA) / 2.0
        } else {
            window
        };
        self.reno = window * BETA;
        self.until_plateau = ((self.plateau - self.reno) / C).cbrt();
        self.reno
    }

    /// Returns the window after `packets` were acknowledged within `seconds`.
    pub(crate) fn grow(&mut self, window: f64, packets: f64, seconds: f64, rtt: f64) -> f64 {
        self.until_plateau -= seconds;
        self.reno += ALPHA * packets / window;
        let ahead = rtt - self.until_plateau;
        let target = (self.plateau + C * ahead * ahead * ahead).clamp(window, 1.5 * window);
        (window + (target - window) * packets / window).max(self.reno)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after a reduction from `window` and the given rounds.
    fn window_after(window: f64, rounds: u32, rtt: f64) -> f64 {
        let mut cubic = Cubic::default();
        let reduced = cubic.reduce(window);
        (0..rounds).fold(reduced, |window, _| cubic.grow(window, window, rtt, rtt))
    }

    #[test]
    fn a_large_window_returns_to_its_plateau_and_then_leaves_it() {
        assert_eq!(window_after(1000.0, 0, 0.1), 700.0);
        assert!((995.0..1005.0).contains(&window_after(1000.0, 90, 0.1)));
        assert!(window_after(1000.0, 180, 0.1) > 1250.0);
    }

    #[test]
    fn a_small_window_on_a_short_path_grows_linearly() {
        let window = window_after(10.0, 100, 0.001);
        assert!((window - 7.0 - 100.0 * ALPHA).abs() < 0.01, "{window}");
    }
}
