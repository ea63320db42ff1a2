// SPDX-License-Identifier: Apache-2.0

//! One replica that a test drives step by step.

use std::time::Duration;

use barrel_ormap::map::{ApplyError, Change, Config};
use barrel_ormap::{Clock, LwwMap, MapDelta, Now, Want};

use crate::cluster::{START, key_of, requests};

/// A replica with its clocks.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) map: LwwMap,
    pub(crate) clock: Clock,
    pub(crate) now: Now,
}

pub(crate) fn config() -> Config {
    Config {
        horizon: Duration::from_secs(60),
        persist: true,
        ..Config::default()
    }
}

pub(crate) fn node(number: usize, inc: u64, config: Config) -> Node {
    Node {
        map: LwwMap::new(key_of(number), inc, config),
        clock: Clock::default(),
        now: Now {
            mono: Duration::ZERO,
            wall_ms: START,
            micros: 0,
        },
    }
}

pub(crate) fn three() -> [Node; 3] {
    [1, 2, 3].map(|number| node(number, number as u64, config()))
}

impl Node {
    pub(crate) fn put(&mut self, key: &str, value: &str) {
        let written = self
            .map
            .put(self.now, &mut self.clock, key.as_bytes(), value.as_bytes());
        assert_eq!(written, Ok(()));
    }

    pub(crate) fn remove(&mut self, key: &str) -> bool {
        self.map.remove(self.now, &mut self.clock, key.as_bytes())
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.map
            .get(key.as_bytes())
            .and_then(|value| str::from_utf8(value).ok())
    }

    pub(crate) fn apply_from(&mut self, from: &Self, delta: MapDelta) -> Result<bool, ApplyError> {
        let applied = self
            .map
            .apply(self.now, &mut self.clock, from.map.me().origin, delta);
        applied.map(|applied| applied.new)
    }

    /// Compares with the other replica, which brings its rows, and returns the requests.
    pub(crate) fn requests(&mut self, from: &Self) -> Vec<Want> {
        requests(&mut self.map, self.now, &mut self.clock, &from.map)
    }

    /// Syncs from the other replica, in five rounds.
    pub(crate) fn pull(&mut self, from: &Self) {
        for _ in 0..5 {
            for want in self.requests(from) {
                for delta in from.map.answer(&want, usize::MAX) {
                    let _ = self.apply_from(from, delta);
                }
            }
        }
    }

    /// Continues from the records, with the next incarnation.
    pub(crate) fn restart(&mut self) {
        let (me, config) = (self.map.me(), self.map.config().clone());
        let restored =
            LwwMap::restore(me.origin, me.inc + 1, config, self.now, self.map.snapshot());
        self.map = restored.expect("consistent records");
    }

    pub(crate) fn pass(&mut self, seconds: u64) {
        self.now.mono += Duration::from_secs(seconds);
        self.now.wall_ms += 1_000 * seconds;
        self.map.handle_timeout(self.now, &mut self.clock);
    }

    pub(crate) fn changes(&mut self) -> Vec<Change> {
        std::iter::from_fn(|| self.map.poll_change()).collect()
    }
}
