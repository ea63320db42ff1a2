//! Pending pins: keys of new names that are held in memory and not written yet.
//!
//! A short-lived tool that connects to a node should leave no file there. The key of a new name
//! is therefore held in memory first, where it has the full effect of a pin. It is written once
//! its node has proven long-lived: see [`PendingPinGuard::until_due`].
//!
//! A peer's hello says whether the peer has stored its own key on disk. If not, the key ends with
//! the peer's process, so the name is released when its last link ends. So is the name of a hidden
//! node that has not joined. Other pending pins outlive their links, up to [`MAX_UNLINKED`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::identity::PublicKey;
use crate::identity::name::NodeName;

/// Link age at which the peer's key is written. Tools disconnect earlier.
const WRITE_AFTER: Duration = Duration::from_secs(60);

/// Maximum number of pending pins without a link. The oldest is dropped first.
pub const MAX_UNLINKED: usize = 1024;

/// The pending pins of a store.
#[derive(Debug, Default)]
pub(super) struct PendingPins {
    /// Guards the keys. Never held during file I/O, because guards are dropped on the I/O thread.
    /// Lock order: the storage lock first, then this one.
    keys: Mutex<BTreeMap<NodeName, PendingPin>>,
    /// The length of `keys`, readable without the lock.
    count: AtomicUsize,
}

#[derive(Debug)]
struct PendingPin {
    key: PublicKey,
    since_secs: u64,
    /// The pin outlives its links: the peer has stored its key on disk, or is a member.
    key_on_disk: bool,
    /// A write failed or was deferred until this node has a key directory.
    due: bool,
    /// The number of links that use this key.
    links: usize,
    /// Sequence number of the end of its last link. The lowest is dropped first.
    unlinked_seq: u64,
    wake: Arc<Notify>,
}

/// Keeps a pin pending on behalf of one link.
#[derive(Debug)]
pub struct PendingPinGuard {
    pending: Arc<PendingPins>,
    pub(super) node: NodeName,
    pub(super) key: PublicKey,
    wake: Arc<Notify>,
    /// Only the peer's member record makes the pin due.
    needs_record: bool,
}

impl PendingPinGuard {
    pub(super) fn needing_record(mut self, needs_record: bool) -> Self {
        self.needs_record = needs_record;
        self
    }

    /// Waits until the pin should be written: after a minute, or when the peer's member record
    /// arrives.
    pub async fn until_due(&self) {
        if self.needs_record {
            return self.wake.notified().await;
        }
        // The timeout and the notification both mean that the pin is due.
        let _ = tokio::time::timeout(WRITE_AFTER, self.wake.notified()).await;
    }
}

impl Drop for PendingPinGuard {
    fn drop(&mut self) {
        self.pending.release(&self.node, &self.key);
    }
}

impl PendingPins {
    /// Adds a pending pin, and returns the guard for its first link.
    pub(super) fn add(
        self: &Arc<Self>,
        node: &NodeName,
        key: &PublicKey,
        now_secs: u64,
        (key_on_disk, due): (bool, bool),
    ) -> PendingPinGuard {
        let wake = Arc::new(Notify::new());
        let added = PendingPin {
            key: *key,
            since_secs: now_secs,
            key_on_disk,
            due,
            links: 1,
            unlinked_seq: 0,
            wake: Arc::clone(&wake),
        };
        let mut keys = self.keys.lock();
        keys.insert(node.clone(), added);
        self.count.store(keys.len(), Ordering::Relaxed);
        self.guard(node, key, wake)
    }

    /// Returns a guard for another link, if this key is pending.
    pub(super) fn share(
        self: &Arc<Self>,
        node: &NodeName,
        key: &PublicKey,
        key_on_disk: bool,
    ) -> Option<PendingPinGuard> {
        if self.is_empty() {
            return None;
        }
        let mut keys = self.keys.lock();
        let pending = keys.get_mut(node).filter(|pending| pending.key == *key)?;
        pending.links += 1;
        pending.key_on_disk |= key_on_disk;
        let wake = Arc::clone(&pending.wake);
        Some(self.guard(node, key, wake))
    }

    fn guard(
        self: &Arc<Self>,
        node: &NodeName,
        key: &PublicKey,
        wake: Arc<Notify>,
    ) -> PendingPinGuard {
        PendingPinGuard {
            pending: Arc::clone(self),
            node: node.clone(),
            key: *key,
            wake,
            needs_record: false,
        }
    }

    fn release(&self, node: &NodeName, key: &PublicKey) {
        let mut keys = self.keys.lock();
        let last = keys
            .values()
            .map(|pending| pending.unlinked_seq)
            .max()
            .unwrap_or(0);
        let Some(pending) = keys.get_mut(node).filter(|pending| pending.key == *key) else {
            return; // already written, or removed by an operator
        };
        pending.links = pending.links.saturating_sub(1);
        if pending.links > 0 {
            return;
        }
        pending.unlinked_seq = last + 1;
        if !pending.key_on_disk {
            keys.remove(node);
        }
        let unlinked = keys.iter().filter(|(_, pending)| pending.links == 0);
        if unlinked.clone().count() > MAX_UNLINKED {
            let oldest = unlinked.min_by_key(|(_, pending)| pending.unlinked_seq);
            if let Some(oldest) = oldest.map(|(node, _)| node.clone()) {
                keys.remove(&oldest);
            }
        }
        self.count.store(keys.len(), Ordering::Relaxed);
    }

    /// Returns the pending key of a name and the time at which it was added.
    pub(super) fn find(&self, node: &NodeName) -> Option<(PublicKey, u64)> {
        if self.is_empty() {
            return None;
        }
        let keys = self.keys.lock();
        keys.get(node)
            .map(|pending| (pending.key, pending.since_secs))
    }

    /// Returns another name under which this key is pending.
    pub(super) fn other_name(&self, node: &NodeName, key: &PublicKey) -> Option<NodeName> {
        let keys = self.keys.lock();
        let mut others = keys.iter().filter(|(name, _)| *name != node);
        let other = others.find(|(_, pending)| pending.key == *key);
        other.map(|(name, _)| name.clone())
    }

    /// Counts the pending pins of other names that have a link. They count towards `max_pins`.
    pub(super) fn linked(&self, node: &NodeName) -> usize {
        let keys = self.keys.lock();
        let linked = keys
            .iter()
            .filter(|(name, pending)| *name != node && pending.links > 0);
        linked.count()
    }

    /// Wakes a link's task to write the pin. Returns `true` if the pin has no link, in which case
    /// the caller must write it.
    pub(super) fn confirm(&self, node: &NodeName, key: &PublicKey) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut keys = self.keys.lock();
        let Some(pending) = keys.get_mut(node).filter(|pending| pending.key == *key) else {
            return false;
        };
        // The cluster knows the member by this key, also if the pin cannot be written.
        pending.key_on_disk = true;
        pending.wake.notify_one();
        pending.links == 0
    }

    /// Marks a pin whose write failed or was deferred.
    pub(super) fn set_due(&self, node: &NodeName) {
        if let Some(pending) = self.keys.lock().get_mut(node) {
            pending.due = true;
        }
    }

    /// Whether the write of this pin failed or was deferred.
    pub(super) fn is_due(&self, node: &NodeName) -> bool {
        !self.is_empty()
            && self
                .keys
                .lock()
                .get(node)
                .is_some_and(|pending| pending.due)
    }

    /// Returns the pins whose write failed or was deferred.
    pub(super) fn due(&self) -> Vec<(NodeName, PublicKey)> {
        let keys = self.keys.lock();
        let due = keys.iter().filter(|(_, pending)| pending.due);
        due.map(|(node, pending)| (node.clone(), pending.key))
            .collect()
    }

    /// Removes a pin that was written, replaced or deleted.
    pub(super) fn remove(&self, node: &NodeName) {
        let mut keys = self.keys.lock();
        keys.remove(node);
        self.count.store(keys.len(), Ordering::Relaxed);
    }

    /// Returns the name, key and creation time of each pending pin.
    pub(super) fn list(&self) -> Vec<(NodeName, PublicKey, u64)> {
        let keys = self.keys.lock();
        let all = keys.iter();
        all.map(|(node, pending)| (node.clone(), pending.key, pending.since_secs))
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
        let pending = Arc::new(PendingPins::default());
        let first = pending.add(&node(1), &key(1), 5, (false, false));
        let second = pending.share(&node(1), &key(1), false).unwrap();
        assert!(pending.share(&node(1), &key(2), false).is_none());
        drop(first);
        assert_eq!(pending.find(&node(1)), Some((key(1), 5)));
        drop(second);
        assert_eq!(pending.find(&node(1)), None);
        assert!(pending.is_empty());
    }

    #[test]
    fn a_key_on_the_peers_disk_outlives_its_links_up_to_the_limit() {
        let pending = Arc::new(PendingPins::default());
        for n in 0..=MAX_UNLINKED {
            drop(pending.add(&node(n), &key(n), 0, (true, false)));
        }
        assert_eq!(pending.find(&node(0)), None);
        assert!(pending.find(&node(1)).is_some());
        assert_eq!(pending.list().len(), MAX_UNLINKED);
        assert_eq!(pending.linked(&node(0)), 0);
    }

    #[test]
    fn a_removed_key_is_not_touched_by_its_links() {
        let pending = Arc::new(PendingPins::default());
        let old = pending.add(&node(1), &key(1), 0, (true, false));
        pending.remove(&node(1));
        let new = pending.add(&node(1), &key(2), 0, (false, false));
        drop(old);
        assert_eq!(pending.find(&node(1)), Some((key(2), 0)));
        drop(new);
        assert_eq!(pending.find(&node(1)), None);
    }

    #[test]
    fn a_member_record_wakes_the_task_of_a_link_and_else_the_caller_writes() {
        let pending = Arc::new(PendingPins::default());
        let guard = pending.add(&node(1), &key(1), 0, (true, false));
        assert!(!pending.confirm(&node(1), &key(2)));
        assert!(!pending.confirm(&node(1), &key(1)));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let woken = runtime
            .unwrap()
            .block_on(async { tokio::time::timeout(WRITE_AFTER / 2, guard.until_due()).await });
        assert!(woken.is_ok());
        drop(guard);
        assert!(pending.confirm(&node(1), &key(1)));
    }
}
