// SPDX-License-Identifier: Apache-2.0

//! Makes the moved values and closed logs of a released version.

use barrel_ormap::map::{Birth, LogName, Record, RecordId};
use barrel_ormap::{Add, Delta, LwwMap, MapDelta, NodeId, Removes};

use crate::replica::Node;

/// Returns a new log with a copy of each value in the logs of `origin`.
pub(crate) fn move_values(map: &LwwMap, origin: NodeId, into: LogName) -> MapDelta {
    let (mut adds, mut all_births) = (Vec::new(), Vec::new());
    for (id, record) in map.snapshot() {
        if let RecordId::Entry(log, seq) = id
            && let Record::Entry {
                pair,
                hlc,
                writer,
                births,
                parked: false,
            } = record
            && log.origin == origin
            && !pair.value().is_empty()
        {
            let mut birth = *births.first().unwrap_or(&Birth { log, seq, moves: 0 });
            birth.moves += 1;
            let (seq, writer) = (adds.len() as u64 + 1, writer.or(Some(origin)));
            adds.push(Add {
                seq,
                hlc,
                writer,
                pair,
            });
            all_births.push((seq, birth));
        }
    }
    // A delta has at least one operation.
    let to = adds.len().max(1) as u64;
    MapDelta {
        delta: Delta {
            origin: into.origin,
            inc: into.inc,
            from: 0,
            to,
            as_of: to,
            adds,
            removes: Removes::List(Vec::new()),
        },
        births: all_births,
        unknown: Vec::new(),
        collected: Default::default(),
        ages: Default::default(),
    }
}

impl Node {
    /// Moves the values of a writer into the log of a short incarnation, which it returns.
    pub(crate) fn move_values_of(&mut self, origin: NodeId) -> LogName {
        let into = LogName::new(self.map.me().origin, self.map.me().inc + 1);
        self.map.start_log(into.inc + 1);
        let delta = move_values(&self.map, origin, into);
        let applied = self.map.apply_broadcast(self.now, &mut self.clock, delta);
        assert!(applied.is_ok(), "{applied:?}");
        into
    }

    /// Restarts from records in which an empty log is closed.
    pub(crate) fn close(&mut self, log: LogName) {
        let (me, config) = (self.map.me(), self.map.config().clone());
        let records = (self.map.snapshot())
            .filter(|(id, _)| *id != RecordId::Log(log))
            .chain([(RecordId::Floor(log.origin), Record::Floor(log.inc))]);
        let restored = LwwMap::restore(me.origin, me.inc + 10, config, self.now, records);
        self.map = restored.expect("the log is empty");
    }
}
