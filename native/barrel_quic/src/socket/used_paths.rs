//! What an endpoint keeps for each direct path that a connection uses: its latest datagrams, its
//! load, and its [own socket](super::own). The traffic of one path never displaces that of another.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use quinn::udp::Transmit;

use super::load::Load;
use super::own::OwnSender;
use super::quotes::{QUOTE, Quotes};
use super::routes::{Path, canonical};
use super::udp::UdpIo;

/// One direct path. The connections on it share this, and the last one drops it.
pub(crate) struct UsedPath {
    pub(crate) path: Path,
    /// Guards the latest datagrams to the peer.
    quotes: Mutex<Quotes>,
    /// Guards the traffic of admitted links and of their circuits.
    pub(super) load: Mutex<Load>,
    /// Guards the own socket, which closes when this is cleared.
    pub(super) own: Mutex<Option<OwnSender>>,
}

impl UsedPath {
    /// The own socket, if the path has one that can send from `source`.
    pub(super) fn own_socket(&self, source: Option<IpAddr>) -> Option<Arc<UdpIo>> {
        self.own.lock().as_ref()?.socket_for(source)
    }

    pub(super) fn close_own_socket(&self) {
        *self.own.lock() = None;
    }
}

/// The used paths of an endpoint. Connections bound their number.
#[derive(Default)]
pub(crate) struct UsedPaths {
    /// Guards the paths, by the peer's address and the number of the socket.
    paths: RwLock<BTreeMap<(SocketAddr, u32), Weak<UsedPath>>>,
    /// The number of paths after the latest sweep of dropped ones.
    after_sweep: AtomicUsize,
    /// Guards the latest datagrams on all other paths: probes, challenges and answers to strangers.
    other_quotes: Mutex<Quotes>,
}

impl UsedPaths {
    /// Marks a path as used, until the result is dropped.
    pub(crate) fn acquire(&self, path: Path) -> Arc<UsedPath> {
        let key = (path.remote, path.socket_id);
        let mut paths = self.paths.write();
        if let Some(used) = paths.get(&key).and_then(Weak::upgrade) {
            return used;
        }
        let used = Arc::new(UsedPath {
            path,
            quotes: Mutex::default(),
            load: Mutex::new(Load::new(Instant::now())),
            own: Mutex::default(),
        });
        // All senders wait for this lock, so a sweep must be rare.
        if paths.len() >= 2 * self.after_sweep.load(Ordering::Relaxed) {
            paths.retain(|_, other| other.strong_count() > 0);
            self.after_sweep.store(paths.len(), Ordering::Relaxed);
        }
        paths.insert(key, Arc::downgrade(&used));
        used
    }

    pub(super) fn get(&self, path: Path) -> Option<Arc<UsedPath>> {
        let paths = self.paths.read();
        paths.get(&(path.remote, path.socket_id))?.upgrade()
    }

    /// Remembers datagrams for [`sent_at`](Self::sent_at).
    pub(super) fn note_sent(&self, used: Option<&UsedPath>, transmit: &Transmit<'_>, now: Instant) {
        let quotes = used.map_or(&self.other_quotes, |used| &used.quotes);
        let mut quotes = quotes.lock();
        quotes.add(now, transmit.contents, transmit.segment_size);
    }

    /// See [`Quotes::sent_at`].
    pub(super) fn sent_at(&self, to: SocketAddr, quote: &[u8; QUOTE]) -> Option<Range<Instant>> {
        let to = canonical(to);
        let paths = self.paths.read();
        paths
            .range((to, u32::MIN)..=(to, u32::MAX))
            .filter_map(|(_, used)| used.upgrade())
            .find_map(|used| used.quotes.lock().sent_at(quote))
            .or_else(|| self.other_quotes.lock().sent_at(quote))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket::routes::MAIN;

    fn path(port: u16) -> Path {
        Path {
            socket_id: MAIN,
            remote: ([192, 0, 2, 1], port).into(),
        }
    }

    fn send(paths: &UsedPaths, port: u16, byte: u8, datagrams: usize) {
        let transmit = Transmit {
            destination: path(port).remote,
            ecn: None,
            contents: &vec![byte; datagrams * QUOTE],
            segment_size: Some(QUOTE),
            src_ip: None,
        };
        paths.note_sent(paths.get(path(port)).as_deref(), &transmit, Instant::now());
    }

    #[test]
    fn bulk_on_one_path_displaces_neither_the_datagrams_of_another_nor_a_probe() {
        let paths = UsedPaths::default();
        let _used = [1, 2].map(|port| paths.acquire(path(port)));
        send(&paths, 1, b'k', 1);
        send(&paths, 3, b'p', 1);
        send(&paths, 2, b'b', 100_000);
        let is_known = |port, byte| paths.sent_at(path(port).remote, &[byte; QUOTE]).is_some();
        assert!(is_known(1, b'k'));
        assert!(is_known(3, b'p'));
        assert!(!is_known(1, b'b'), "a datagram to another peer");
    }

    #[test]
    fn a_path_is_forgotten_with_its_last_connection() {
        let paths = UsedPaths::default();
        let [first, second] = [1, 1].map(|port| paths.acquire(path(port)));
        drop(first);
        assert!(paths.get(path(1)).is_some());
        drop(second);
        assert!(paths.get(path(1)).is_none());
        let _other = paths.acquire(path(2));
        assert_eq!(paths.paths.read().len(), 1);
    }
}
