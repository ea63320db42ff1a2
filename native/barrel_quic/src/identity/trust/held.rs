//! Keys of new names that are not written yet.
//!
//! A tool that connects, asks something and ends is no member, and must leave no file. So the key of
//! a new name is held in memory first. It has every effect of a pin. It is written when its node has
//! shown that it stays, see [`Hold::until_due`].
//!
//! A peer says in its hello whether its own key is on its disk. A key that is not ends with its
//! process, so its name is free again when its last link has ended. Other keys keep their name
//! after that, up to [`MAX_LEFT`] of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::identity::PublicKey;
use crate::identity::name::NodeName;

/// Age of a link at which the key of its peer is written. Tools end earlier.
const STAYS: Duration = Duration::from_secs(60);

/// Held keys without a link. The oldest are forgotten.
pub const MAX_LEFT: usize = 1024;

/// All held keys of a store.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// Guards the keys, never while a file is read or written: links release their hold on the I/O
    /// thread. May be locked while the shelf is, not the other way round.
    keys: Mutex<BTreeMap<NodeName, HeldKey>>,
    /// Their number, read without the lock.
    count: AtomicUsize,
}

#[derive(Debug)]
struct HeldKey {
    key: PublicKey,
    since_secs: u64,
    /// The peer has its key on its disk.
    lasting: bool,
    /// It is written as soon as this node has a key directory.
    due: bool,
    /// Links whose peer has it.
    links: usize,
    /// Counts the ends of last links: the smallest ended first.
    left: u64,
    wake: Arc<Notify>,
}

/// One link whose peer has a held key.
#[derive(Debug)]
pub struct Hold {
    held: Arc<Held>,
    pub(super) node: NodeName,
    pub(super) key: PublicKey,
    wake: Arc<Notify>,
}

impl Hold {
    /// Waits until the key is to be written: its link has lasted a minute, or the member record of
    /// its node has arrived.
    pub async fn until_due(&self) {
        // either way it is time
        let _ = tokio::time::timeout(STAYS, self.wake.notified()).await;
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.held.release(&self.node, &self.key);
    }
}

impl Held {
    /// Holds the key of a new name, for one link.
    pub(super) fn add(
        self: &Arc<Self>,
        node: &NodeName,
        key: &PublicKey,
        now_secs: u64,
        (lasting, due): (bool, bool),
    ) -> Hold {
        let wake = Arc::new(Notify::new());
        let added = HeldKey {
            key: *key,
            since_secs: now_secs,
            lasting,
            due,
            links: 1,
            left: 0,
            wake: Arc::clone(&wake),
        };
        let mut keys = self.keys.lock();
        keys.insert(node.clone(), added);
        self.count.store(keys.len(), Ordering::Relaxed);
        self.hold(node, key, wake)
    }

    /// One more link for a key, if it is held.
    pub(super) fn share(
        self: &Arc<Self>,
        node: &NodeName,
        key: &PublicKey,
        lasting: bool,
    ) -> Option<Hold> {
        if self.is_empty() {
            return None;
        }
        let mut keys = self.keys.lock();
        let held = keys.get_mut(node).filter(|held| held.key == *key)?;
        held.links += 1;
        held.lasting |= lasting;
        let wake = Arc::clone(&held.wake);
        Some(self.hold(node, key, wake))
    }

    fn hold(self: &Arc<Self>, node: &NodeName, key: &PublicKey, wake: Arc<Notify>) -> Hold {
        Hold {
            held: Arc::clone(self),
            node: node.clone(),
            key: *key,
            wake,
        }
    }

    fn release(&self, node: &NodeName, key: &PublicKey) {
        let mut keys = self.keys.lock();
        let last = keys.values().map(|held| held.left).max().unwrap_or(0);
        let Some(held) = keys.get_mut(node).filter(|held| held.key == *key) else {
            return; // written, or removed by an operator
        };
        held.links -= 1;
        if held.links > 0 {
            return;
        }
        held.left = last + 1;
        if !held.lasting {
            keys.remove(node);
        }
        let left = keys.iter().filter(|(_, held)| held.links == 0);
        if left.clone().count() > MAX_LEFT {
            let oldest = left.min_by_key(|(_, held)| held.left);
            if let Some(oldest) = oldest.map(|(node, _)| node.clone()) {
                keys.remove(&oldest);
            }
        }
        self.count.store(keys.len(), Ordering::Relaxed);
    }

    /// The key of a name, and since when it is held.
    pub(super) fn find(&self, node: &NodeName) -> Option<(PublicKey, u64)> {
        if self.is_empty() {
            return None;
        }
        let keys = self.keys.lock();
        keys.get(node).map(|held| (held.key, held.since_secs))
    }

    /// Another name that has this key.
    pub(super) fn other_name(&self, node: &NodeName, key: &PublicKey) -> Option<NodeName> {
        let keys = self.keys.lock();
        let mut others = keys.iter().filter(|(name, _)| *name != node);
        let other = others.find(|(_, held)| held.key == *key);
        other.map(|(name, _)| name.clone())
    }

    /// How many keys other than that of `node` have a link: they are counted like pins.
    pub(super) fn linked(&self, node: &NodeName) -> usize {
        let keys = self.keys.lock();
        let linked = keys
            .iter()
            .filter(|(name, held)| *name != node && held.links > 0);
        linked.count()
    }

    /// The member record of a node has arrived. Whether the caller has to write its key, because no
    /// link is there whose task does.
    pub(super) fn confirm(&self, node: &NodeName, key: &PublicKey) -> bool {
        if self.is_empty() {
            return false;
        }
        let keys = self.keys.lock();
        let Some(held) = keys.get(node).filter(|held| held.key == *key) else {
            return false;
        };
        held.wake.notify_one();
        held.links == 0
    }

    /// It is written as soon as there is a key directory.
    pub(super) fn set_due(&self, node: &NodeName) {
        if let Some(held) = self.keys.lock().get_mut(node) {
            held.due = true;
        }
    }

    /// Whether it was to be written and had no place.
    pub(super) fn is_due(&self, node: &NodeName) -> bool {
        !self.is_empty() && self.keys.lock().get(node).is_some_and(|held| held.due)
    }

    /// What was to be written and had no place.
    pub(super) fn due(&self) -> Vec<(NodeName, PublicKey)> {
        let keys = self.keys.lock();
        let due = keys.iter().filter(|(_, held)| held.due);
        due.map(|(node, held)| (node.clone(), held.key)).collect()
    }

    /// The key of this name is written, replaced or removed.
    pub(super) fn remove(&self, node: &NodeName) {
        let mut keys = self.keys.lock();
        keys.remove(node);
        self.count.store(keys.len(), Ordering::Relaxed);
    }

    /// All of them: name, key, since when.
    pub(super) fn list(&self) -> Vec<(NodeName, PublicKey, u64)> {
        let keys = self.keys.lock();
        let all = keys.iter();
        all.map(|(node, held)| (node.clone(), held.key, held.since_secs))
            .collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: usize) -> NodeName {
        NodeName::parse(format!("n{n}@h").as_bytes()).unwrap()
    }

    fn key(n: usize) -> PublicKey {
        PublicKey([n as u8; 32])
    }

    #[test]
    fn a_key_without_a_file_ends_with_its_last_link() {
        let held = Arc::new(Held::default());
        let first = held.add(&node(1), &key(1), 5, (false, false));
        let second = held.share(&node(1), &key(1), false).unwrap();
        assert!(held.share(&node(1), &key(2), false).is_none());
        drop(first);
        assert_eq!(held.find(&node(1)), Some((key(1), 5)));
        drop(second);
        assert_eq!(held.find(&node(1)), None);
        assert!(held.is_empty());
    }

    #[test]
    fn a_lasting_key_keeps_its_name_and_the_oldest_are_forgotten() {
        let held = Arc::new(Held::default());
        for n in 0..=MAX_LEFT {
            drop(held.add(&node(n), &key(n), 0, (true, false)));
        }
        assert_eq!(held.find(&node(0)), None);
        assert!(held.find(&node(1)).is_some());
        assert_eq!(held.list().len(), MAX_LEFT);
        assert_eq!(held.linked(&node(0)), 0);
    }

    #[test]
    fn a_removed_key_is_not_touched_by_its_links() {
        let held = Arc::new(Held::default());
        let old = held.add(&node(1), &key(1), 0, (true, false));
        held.remove(&node(1));
        let new = held.add(&node(1), &key(2), 0, (false, false));
        drop(old);
        assert_eq!(held.find(&node(1)), Some((key(2), 0)));
        drop(new);
        assert_eq!(held.find(&node(1)), None);
    }

    #[test]
    fn a_member_record_wakes_the_task_of_a_link_and_else_the_caller_writes() {
        let held = Arc::new(Held::default());
        let hold = held.add(&node(1), &key(1), 0, (true, false));
        assert!(!held.confirm(&node(1), &key(2)));
        assert!(!held.confirm(&node(1), &key(1)));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let woken = runtime
            .unwrap()
            .block_on(async { tokio::time::timeout(STAYS / 2, hold.until_due()).await });
        assert!(woken.is_ok());
        drop(hold);
        assert!(held.confirm(&node(1), &key(1)));
    }
}
