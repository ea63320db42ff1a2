//! Keeps bulk senders from starving the other senders of a busy port.
//!
//! ERTS resumes all suspended senders when its queue is empty, and the first of them can fill it
//! again. So a port that has just become busy takes some more packets, one after each timeslice. Each
//! makes room for one more sender.

/// Extra packets in a normal round. Each adds to the delay of all messages.
const SHORT_ROUND: u16 = 6;

/// Extra packets in a long round, unless ERTS runs out of packets or the channel out of budget.
const LONG_ROUND: u16 = 1024;

/// One of this many rounds is long.
const PERIOD: u8 = 8;

/// The extra packets of one port. A round lasts from becoming busy until there is room again.
#[derive(Default)]
pub struct Fairness {
    round: u8,
    taken: u16,
}

impl Fairness {
    /// The port has taken packets and is not busy.
    pub fn handle_room(&mut self) {
        if std::mem::take(&mut self.taken) > 0 {
            self.round = (self.round + 1) % PERIOD;
        }
    }

    /// ERTS had no extra packet, so no sender waits for room.
    pub fn handle_empty(&mut self) {
        self.taken = self.taken.max(LONG_ROUND);
    }

    /// Whether a busy port takes one more packet.
    pub fn take_extra(&mut self, has_budget: bool) -> bool {
        self.taken = self.taken.saturating_add(1);
        self.taken
            <= if self.round == PERIOD - 1 && has_budget {
                LONG_ROUND
            } else {
                SHORT_ROUND
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extras_per_round(has_budget: bool) -> Vec<usize> {
        let mut fairness = Fairness::default();
        let round = |_| {
            fairness.handle_room();
            (0..5000)
                .filter(|_| fairness.take_extra(has_budget))
                .count()
        };
        (0..=PERIOD).map(round).collect()
    }

    #[test]
    fn one_round_of_a_period_is_long_while_there_is_budget() {
        assert_eq!(extras_per_round(true), [6, 6, 6, 6, 6, 6, 6, 1024, 6]);
        assert_eq!(extras_per_round(false), [6; 9]);
    }
}
