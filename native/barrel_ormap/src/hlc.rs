// SPDX-License-Identifier: Apache-2.0

//! A hybrid logical clock (Kulkarni, Demirbas, Madappa, Avva and Leone 2014).
//!
//! Stamps stay close to the wall clock and increase along every message. A write made after
//! another write was seen has the greater stamp, whatever the two wall clocks show. A stamp is
//! one `u64`: 48 bits of milliseconds above a 16-bit counter. The counter of a write begins at its
//! microsecond, so that one wall clock orders the writes of nodes that have not seen each other's.
//!
//! A node that accepted every stamp would follow the fastest or most broken clock in the
//! cluster. So a stamp too far in the future is refused and does not advance the clock
//! ([`Drift`]). The store decides what happens to the value that carried it.
//!
//! Stamps must not go back when the wall clock does. A running clock remembers its latest stamp.
//! After a restart it starts at a *floor* that was persisted ahead of the stamps; see
//! [`Clock::poll_floor`] and [`start_delay`].
//!
//! There is one exception. After a wall clock was ahead and has been corrected, peers would defer
//! every further write of its node. So the writes of maps then return to the wall clock; see
//! [`Clock::now_after`].

use std::fmt;
use std::time::Duration;

/// Bits of the counter.
const COUNTER: u32 = 16;

/// Steps of the counter for each microsecond.
const STEPS_PER_MICRO: u16 = 64;

/// The last millisecond that fits, in the year 10889.
const LAST_MS: u64 = (1 << 48) - 1;

/// Default for how far another node's stamp may be ahead of the local wall clock. An estimate:
/// hosts that run NTP are within tens of milliseconds.
pub const MAX_DRIFT_MS: u64 = 500;

/// The largest configurable drift. An estimate: a clock that is a minute off is broken.
pub const DRIFT_CAP_MS: u64 = 60_000;

/// How far the durable floor is ahead of the stamps. A new floor is issued after half of this
/// time, which leaves the other half for the disk write.
const AHEAD_MS: u64 = 1_000;

/// A stamp: milliseconds since 1970 and a counter within the millisecond.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(u64);

impl Hlc {
    /// The smallest stamp.
    pub const ZERO: Self = Self(0);

    /// Creates a stamp. `wall_ms` saturates at 48 bits.
    pub const fn new(wall_ms: u64, logical: u16) -> Self {
        let wall_ms = if wall_ms > LAST_MS { LAST_MS } else { wall_ms };
        Self(wall_ms << COUNTER | logical as u64)
    }

    /// The first stamp of a microsecond within a millisecond.
    pub const fn at(wall_ms: u64, micros: u16) -> Self {
        Self::new(wall_ms, micros.saturating_mul(STEPS_PER_MICRO))
    }

    /// Milliseconds since 1970.
    pub const fn wall_time(self) -> u64 {
        self.0 >> COUNTER
    }

    /// The counter within the millisecond.
    pub const fn logical(self) -> u16 {
        self.0 as u16
    }

    /// Returns the stamp as a number. Numbers sort like stamps.
    pub const fn to_u64(self) -> u64 {
        self.0
    }

    /// Converts a number to a stamp. Every number is valid.
    pub const fn from_u64(number: u64) -> Self {
        Self(number)
    }

    /// Big-endian, so that bytes compare as stamps do.
    pub const fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }

    /// Converts big-endian bytes to a stamp. All values are valid.
    pub const fn from_bytes(bytes: [u8; 8]) -> Self {
        Self(u64::from_be_bytes(bytes))
    }

    /// Returns the next stamp. An overflow of the counter carries into the milliseconds.
    const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wall_time(), self.logical())
    }
}

/// A reading of the host's two clocks. Durations are measured on the monotonic clock. The wall
/// clock is used for stamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic time since the node started.
    pub mono: Duration,
    /// Milliseconds since 1970.
    pub wall_ms: u64,
    /// Microseconds within that millisecond.
    pub micros: u16,
}

impl Now {
    /// The wall clock as a stamp.
    pub const fn wall(self) -> Hlc {
        Hlc::at(self.wall_ms, self.micros)
    }
}

/// A stamp from too far in the future. The clock has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stamp {stamp:?} is {ahead_ms} ms ahead")]
pub struct Drift {
    /// The stamp.
    pub stamp: Hlc,
    /// How many milliseconds it is ahead of our wall clock.
    pub ahead_ms: u64,
}

/// How long a node must wait before it starts a clock at a persisted floor. Without the wait, each
/// quick restart would put its stamps further ahead of the wall clock, and peers would refuse them.
///
/// The wait covers only the lead of the floor over the stamps. A greater lead is that of a wrong
/// clock, which the peers report.
pub fn start_delay(floor_ms: u64, wall_ms: u64) -> Duration {
    Duration::from_millis(floor_ms.saturating_sub(wall_ms).min(AHEAD_MS))
}

/// The clock of one node.
#[derive(Clone, Debug)]
pub struct Clock {
    last: Hlc,
    max_drift_ms: u64,
    /// Stamps before this millisecond are, or are about to be, covered by a durable floor.
    floor_ms: u64,
    /// The floor has risen since the last `poll_floor`.
    floor_rose: bool,
    rejected: u64,
    /// A peer has reported that the stamps of this clock are ahead.
    is_reported: bool,
    /// The latest stamp that was accepted, or issued below `last`. No jump of the wall clock raises it.
    shared: Hlc,
}

impl Clock {
    /// Creates a clock that accepts stamps up to `max_drift_ms` ahead of the wall clock, capped at
    /// [`DRIFT_CAP_MS`]. `floor_ms` is the last persisted result of [`Clock::poll_floor`], or 0 on
    /// a new node.
    pub fn new(max_drift_ms: u64, floor_ms: u64) -> Self {
        Self {
            last: Hlc::new(floor_ms, 0),
            max_drift_ms: max_drift_ms.min(DRIFT_CAP_MS),
            floor_ms,
            floor_rose: false,
            rejected: 0,
            is_reported: false,
            shared: Hlc::ZERO,
        }
    }

    /// Returns a stamp for a local event. It is greater than every stamp that this clock has
    /// issued or accepted.
    #[must_use]
    pub fn now(&mut self, wall_ms: u64) -> Hlc {
        self.advance(Hlc::new(wall_ms, 0).max(self.last.next()))
    }

    /// Accepts the stamp of a message and returns a greater stamp for its arrival.
    ///
    /// A stamp that is not later than the clock's latest is never refused, because the node's own
    /// stamps are ahead of a wall clock that has stepped back.
    ///
    /// # Errors
    /// The stamp is more than the permitted drift ahead of the wall clock. Only the count of
    /// rejected stamps has changed.
    pub fn receive(&mut self, wall_ms: u64, stamp: Hlc) -> Result<Hlc, Drift> {
        let next = Hlc::new(wall_ms, 0).max(self.last.next()).max(stamp.next());
        if !self.accepts(wall_ms, stamp) {
            self.rejected += 1;
            let ahead_ms = stamp.wall_time().saturating_sub(wall_ms);
            return Err(Drift { stamp, ahead_ms });
        }
        self.shared = self.shared.max(stamp);
        Ok(self.advance(next))
    }

    /// Makes later stamps exceed the latest stamp of a peer, unless that is too far ahead.
    pub fn follow(&mut self, wall_ms: u64, stamp: Hlc) {
        if stamp > self.last {
            // The writes of that peer cause the report.
            let _ = self.receive(wall_ms, stamp);
        } else {
            self.shared = self.shared.max(stamp);
        }
    }

    /// Records that a peer finds the stamps of this clock too far ahead.
    pub fn handle_report(&mut self) {
        self.is_reported = true;
    }

    /// How far the latest stamp is ahead of the wall clock, if neither a peer nor a restart can have
    /// caused that. The wall clock has then gone back.
    pub fn lead_ms(&self, wall_ms: u64) -> Option<u64> {
        let lead_ms = self.last.wall_time().saturating_sub(wall_ms);
        (lead_ms > self.max_drift_ms + AHEAD_MS).then_some(lead_ms)
    }

    /// Returns a stamp for a local write that replaces the value with `stamp`.
    ///
    /// There is no drift check, because a write with a lower stamp would be lost. Use it only for
    /// the stamp of a visible value, which passed the check when it was applied.
    ///
    /// The result always exceeds `stamp` and all accepted stamps. It may be below this node's own
    /// earlier stamps if the wall clock has gone back, and a [report](Clock::handle_report) shows
    /// that those were the wrong ones.
    #[must_use]
    pub fn now_after(&mut self, wall: Hlc, stamp: Hlc) -> Hlc {
        let wall_ms = wall.wall_time();
        if self.is_reported && self.lead_ms(wall_ms).is_some() {
            let next = wall.max(self.shared.next()).max(stamp.next());
            if next.wall_time() <= wall_ms.saturating_add(self.max_drift_ms) {
                self.shared = next;
                return next;
            }
        }
        self.advance(wall.max(self.last.next()).max(stamp.next()))
    }

    /// Returns true if [`Clock::receive`] would accept the stamp.
    pub fn accepts(&self, wall_ms: u64, stamp: Hlc) -> bool {
        let near_ms = wall_ms.saturating_add(self.max_drift_ms);
        stamp <= self.last || stamp.next().wall_time() <= near_ms
    }

    /// Sets the permitted drift, capped at [`DRIFT_CAP_MS`].
    pub fn set_max_drift_ms(&mut self, max_drift_ms: u64) {
        self.max_drift_ms = max_drift_ms.min(DRIFT_CAP_MS);
    }

    /// The permitted drift in milliseconds.
    pub fn max_drift_ms(&self) -> u64 {
        self.max_drift_ms
    }

    /// Returns the latest stamp issued or accepted.
    pub fn latest(&self) -> Hlc {
        self.last
    }

    /// Returns the number of stamps refused for being too far ahead.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// Returns a new floor to persist, once per floor.
    ///
    /// Acknowledge a write only after all earlier floors are durable. Then the stamp of an
    /// acknowledged write is never issued again, whatever the wall clock shows after a restart.
    #[must_use]
    pub fn poll_floor(&mut self) -> Option<u64> {
        std::mem::take(&mut self.floor_rose).then_some(self.floor_ms)
    }

    /// Panics if an invariant is violated.
    pub fn check(&self) {
        let covered =
            self.last.wall_time() < self.floor_ms || self.last == Hlc::new(self.floor_ms, 0);
        assert!(
            covered || self.last == Hlc::ZERO,
            "{self:?}: a stamp above the floor"
        );
        assert!(self.max_drift_ms <= DRIFT_CAP_MS);
    }

    fn advance(&mut self, next: Hlc) -> Hlc {
        self.last = next;
        if next.wall_time() + AHEAD_MS / 2 >= self.floor_ms {
            self.floor_ms = next.wall_time() + AHEAD_MS;
            self.floor_rose = true;
        }
        next
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(MAX_DRIFT_MS, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = 1_800_000_000_000;

    #[test]
    fn one_wall_clock_orders_the_writes_of_two_nodes_within_a_millisecond() {
        let mut clocks = [Clock::default(), Clock::default()];
        let stamps = (0..1000).map(|micros| {
            let writer = usize::from(micros % 7 == 0);
            clocks[writer].now_after(Hlc::at(START, micros), Hlc::ZERO)
        });
        let stamps: Vec<Hlc> = stamps.collect();
        assert!(stamps.is_sorted_by(|earlier, later| earlier < later));
        assert!(stamps.iter().all(|stamp| stamp.wall_time() == START));
    }

    #[test]
    fn a_stamp_round_trips_through_parts_and_bytes() {
        let stamp = Hlc::new(START, 7);
        assert_eq!((stamp.wall_time(), stamp.logical()), (START, 7));
        assert_eq!(Hlc::from_bytes(stamp.to_bytes()), stamp);
        assert!(Hlc::new(START, u16::MAX) < Hlc::new(START + 1, 0));
        assert_eq!(Hlc::new(u64::MAX, 1).wall_time(), LAST_MS);
    }

    #[test]
    fn writes_return_to_a_corrected_wall_clock_only_after_a_report() {
        let mut clock = Clock::default();
        let future = clock.now(START + HOUR);
        assert!(clock.now_after(Hlc::at(START, 0), Hlc::ZERO) > future);
        clock.handle_report();
        assert_eq!(
            clock.now_after(Hlc::at(START, 0), Hlc::ZERO),
            Hlc::new(START, 0)
        );
        assert!(clock.now_after(Hlc::at(START, 0), future) > future);
        assert_eq!(
            clock.now_after(Hlc::at(START, 0), Hlc::ZERO),
            Hlc::new(START, 1)
        );
        clock.follow(START, Hlc::new(START + 400, 0));
        assert_eq!(
            clock.now_after(Hlc::at(START, 0), Hlc::ZERO),
            Hlc::new(START + 400, 1)
        );
        clock.check();
    }

    #[test]
    fn writes_do_not_follow_a_wall_clock_that_falls_behind_the_peers() {
        let mut clock = Clock::default();
        clock.handle_report();
        let latest = clock.receive(START, Hlc::new(START, 0)).unwrap();
        assert!(clock.now_after(Hlc::at(START - HOUR, 0), Hlc::ZERO) > latest);
    }

    #[test]
    fn counter_overflow_carries_into_the_next_millisecond() {
        let mut clock = Clock::default();
        let first = clock.now(START);
        for _ in 0..u16::MAX {
            let _ = clock.now(START);
        }
        assert_eq!(clock.latest(), Hlc::new(START, u16::MAX));
        assert_eq!(clock.now(START), Hlc::new(START + 1, 0));
        assert_eq!(first, Hlc::new(START, 0));
    }

    #[test]
    fn a_stamp_too_far_ahead_does_not_advance_the_clock() {
        let mut clock = Clock::default();
        let _ = clock.now(START);
        let before = clock.latest();
        let far = Hlc::new(START + MAX_DRIFT_MS + 1, 0);
        let refused = clock.receive(START, far);
        assert_eq!(
            refused,
            Err(Drift {
                stamp: far,
                ahead_ms: MAX_DRIFT_MS + 1
            })
        );
        assert_eq!((clock.latest(), clock.rejected()), (before, 1));
        clock
            .receive(START, Hlc::new(START + MAX_DRIFT_MS, 0))
            .unwrap();
    }

    #[test]
    fn the_last_counter_of_the_last_permitted_millisecond_is_refused() {
        let mut clock = Clock::default();
        let stamp = Hlc::new(START + MAX_DRIFT_MS, u16::MAX);
        clock.receive(START, stamp).unwrap_err();
    }

    #[test]
    fn the_configured_drift_is_capped() {
        let mut clock = Clock::new(u64::MAX, 0);
        clock
            .receive(START, Hlc::new(START + DRIFT_CAP_MS + 1, 0))
            .unwrap_err();
    }

    #[test]
    fn a_changed_drift_applies_to_the_next_stamp() {
        let mut clock = Clock::default();
        let stamp = Hlc::new(START + MAX_DRIFT_MS + 1, 0);
        clock.receive(START, stamp).unwrap_err();
        clock.set_max_drift_ms(MAX_DRIFT_MS + 1);
        clock.receive(START, stamp).unwrap();
        clock.set_max_drift_ms(u64::MAX);
        assert_eq!(clock.max_drift_ms(), DRIFT_CAP_MS);
    }

    #[test]
    fn the_largest_time_does_not_overflow() {
        let mut clock = Clock::default();
        for _ in 0..3 {
            let _ = clock.now(u64::MAX);
            let _ = clock.receive(u64::MAX, Hlc::from_u64(u64::MAX));
            let _ = clock.poll_floor();
        }
        clock.check();
    }

    /// Restarts a node ten times, and returns how many first stamps a peer has refused.
    fn count_refused_starts(
        downtime_ms: u64,
        drift_ms: u64,
        delay: fn(u64, u64) -> Duration,
    ) -> u64 {
        let mut peer = Clock::new(drift_ms, 0);
        let (mut wall, mut floor, mut latest) = (START, 0, Hlc::ZERO);
        for _ in 0..=10 {
            wall += delay(floor, wall).as_millis() as u64;
            let mut clock = Clock::new(drift_ms, floor);
            let stamp = clock.now(wall);
            assert!(stamp > latest);
            let _ = peer.receive(wall, stamp);
            (floor, latest) = (clock.poll_floor().unwrap(), stamp);
            wall += downtime_ms;
        }
        peer.rejected()
    }

    #[test]
    fn peers_accept_the_stamps_after_quick_restarts_only_with_the_delay() {
        assert_eq!(
            count_refused_starts(491, MAX_DRIFT_MS, |_, _| Duration::ZERO),
            10
        );
        for downtime_ms in [0, 1, 491, 999, 1_000, 5_000] {
            for drift_ms in [1, MAX_DRIFT_MS] {
                assert_eq!(count_refused_starts(downtime_ms, drift_ms, start_delay), 0);
            }
        }
    }

    #[test]
    fn a_start_does_not_wait_for_a_past_floor_or_until_that_of_a_wrong_clock() {
        assert_eq!(start_delay(START - 1, START), Duration::ZERO);
        assert_eq!(start_delay(START + HOUR, START), Duration::from_secs(1));
    }

    /// Random schedules per property.
    fn schedules() -> u32 {
        let set = std::env::var("BARREL_SCHEDULES").ok();
        set.and_then(|number| number.parse().ok()).unwrap_or(2_000)
    }

    /// An event in a cluster of three nodes.
    #[derive(Clone, Debug)]
    enum Step {
        Tick(usize),
        Send(usize, usize),
        /// Time passes on all clocks.
        Pass(u64),
        /// One wall clock is set.
        Set(usize, i64),
        /// One node restarts with the floor that is durable.
        Restart(usize),
        /// A node receives an arbitrary stamp.
        Forge(usize, u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let node = || 0usize..3;
        prop_oneof![
            4 => node().prop_map(Step::Tick),
            6 => (node(), node()).prop_map(|(from, to)| Step::Send(from, to)),
            3 => (0u64..700).prop_map(Step::Pass),
            1 => (node(), -(HOUR as i64)..HOUR as i64).prop_map(|(node, by)| Step::Set(node, by)),
            1 => node().prop_map(Step::Restart),
            1 => (node(), any::<u64>()).prop_map(|(node, stamp)| Step::Forge(node, stamp)),
        ]
    }

    struct Node {
        clock: Clock,
        offset: i64,
        durable: u64,
        issued: Hlc,
        /// The highest reading of the node's wall clock so far.
        highest: u64,
    }

    /// Runs the steps and returns the first violation.
    fn run(steps: &[Step], steady: bool, prepare: impl Fn(&mut Clock)) -> Result<(), String> {
        let mut time = START;
        let fresh = |floor| {
            let mut clock = Clock::new(MAX_DRIFT_MS, floor);
            prepare(&mut clock);
            clock
        };
        let mut nodes: Vec<Node> = (0..3)
            .map(|n| Node {
                clock: fresh(0),
                offset: 50 * n,
                durable: 0,
                issued: Hlc::ZERO,
                highest: 0,
            })
            .collect();
        for step in steps {
            let (at, stamp) = match *step {
                Step::Pass(ms) => {
                    time += ms;
                    continue;
                }
                Step::Set(node, by) => {
                    if !steady {
                        nodes[node].offset = by;
                    }
                    continue;
                }
                Step::Restart(node) => {
                    nodes[node].clock = fresh(nodes[node].durable);
                    continue;
                }
                Step::Tick(node) => (node, None),
                Step::Send(from, to) => (to, Some(nodes[from].issued)),
                Step::Forge(node, stamp) => (node, Some(Hlc::from_u64(stamp))),
            };
            let node = &mut nodes[at];
            let wall = time.saturating_add_signed(node.offset);
            node.highest = node.highest.max(wall);
            let result = match stamp {
                None => Ok(node.clock.now(wall)),
                Some(stamp) => node.clock.receive(wall, stamp),
            };
            if let Some(floor) = node.clock.poll_floor() {
                node.durable = floor;
            }
            let Ok(issued) = result else {
                if steady && !matches!(step, Step::Forge(..)) {
                    return Err(format!("{step:?}: an honest stamp was refused"));
                }
                continue;
            };
            if issued <= node.issued {
                return Err(format!("{step:?}: {issued:?} after {:?}", node.issued));
            }
            if stamp.is_some_and(|stamp| issued <= stamp) {
                return Err(format!(
                    "{step:?}: {issued:?} is not after what was received"
                ));
            }
            // A stamp may exceed the highest wall clock reading by the drift, plus the floor's
            // lead for each restart.
            let restarts = steps
                .iter()
                .filter(|step| matches!(step, Step::Restart(_)))
                .count() as u64;
            if issued.wall_time() > node.highest + MAX_DRIFT_MS + AHEAD_MS * restarts {
                return Err(format!(
                    "{step:?}: {issued:?} ran away from {}",
                    node.highest
                ));
            }
            node.issued = issued;
        }
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(schedules()))]

        #[test]
        fn stamps_grow_along_messages_whatever_the_wall_clocks_do(steps in prop::collection::vec(step(), 1..60)) {
            prop_assert_eq!(run(&steps, false, |_| ()), Ok(()));
        }

        #[test]
        fn steady_clocks_stay_close_and_refuse_no_honest_stamp(steps in prop::collection::vec(step(), 1..60)) {
            let steps: Vec<_> = steps.into_iter().filter(|step| !matches!(step, Step::Restart(_))).collect();
            prop_assert_eq!(run(&steps, true, |_| ()), Ok(()));
        }
    }

    fn is_detected(defect: fn(&mut Clock)) -> bool {
        use proptest::strategy::ValueTree;
        use proptest::test_runner::TestRunner;
        let mut runner = TestRunner::deterministic();
        (0..2_000).any(|_| {
            let steps = prop::collection::vec(step(), 1..60).new_tree(&mut runner);
            let steps = steps.map(|tree| tree.current()).unwrap_or_default();
            run(&steps, false, defect).is_err()
        })
    }

    #[test]
    fn a_clock_that_accepts_every_stamp_is_detected() {
        assert!(is_detected(|clock| clock.max_drift_ms = u64::MAX));
    }

    #[test]
    fn a_clock_that_forgets_its_floor_is_detected() {
        assert!(is_detected(|clock| clock.last = Hlc::ZERO));
    }
}
