//! Reports the limits that the open maps have reached. The layer above logs them, because only it
//! knows the names of the maps.

use std::collections::BTreeMap;

use barrel_node::{Limit, Node, Now, Topic};

use super::Notification;

/// A limit that a map has reached on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapLimit {
    /// This node lacks operations that it has refused.
    Refused(Limit),
    /// The registry has no room to announce this replica.
    Registry,
    /// Removals were forgotten early since the last check.
    Removals,
    /// Since the last check, a replica has returned that has missed removals.
    MissedRemovals,
}

/// The result of the last check of each map.
#[derive(Default)]
pub(super) struct LimitWatch(BTreeMap<Topic, Checked>);

#[derive(Default)]
struct Checked {
    had_limits: bool,
    shed: u64,
    returns: u64,
}

impl LimitWatch {
    /// Returns a notification for each map that is at a limit, or was at the last check. Also
    /// repeats the announcements that have failed.
    pub(super) fn check(&mut self, node: &mut Node, now: Now) -> Vec<Notification> {
        self.0.retain(|map, _| node.map(*map).is_some());
        let maps = node
            .maps()
            .map(|(map, store)| (map, store.stats().shed, store.absences().return_count()));
        let mut notifications = Vec::new();
        for (map, shed, returns) in maps.collect::<Vec<_>>() {
            let last = self.0.entry(map).or_default();
            let mut limits = Vec::from_iter(node.map_limit(now, map).map(MapLimit::Refused));
            if !node.announce_map(now, map) {
                limits.push(MapLimit::Registry);
            }
            if shed > last.shed {
                limits.push(MapLimit::Removals);
            }
            if returns > last.returns {
                limits.push(MapLimit::MissedRemovals);
            }
            let had_limits = !limits.is_empty();
            if had_limits || last.had_limits {
                notifications.push(Notification::MapLimits { map, limits });
            }
            *last = Checked {
                had_limits,
                shed,
                returns,
            };
        }
        notifications
    }
}
