//! The table of all [readers](super::reader) of an endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::RwLock;

use super::reader::Reader;
use crate::socket::routes::{MAIN, Path};
use crate::socket::udp::UdpIo;

/// Names a socket other than the main one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SocketKey {
    /// The own socket for this peer.
    Own(SocketAddr),
    /// The socket with this number, on another port.
    Extra(u32),
}

pub(super) struct Readers {
    pub(super) main: Arc<Reader>,
    /// Guards the readers of the other sockets.
    others: RwLock<BTreeMap<SocketKey, Arc<Reader>>>,
}

/// A reader in the table. Dropping this removes the reader, and ends its watch.
pub(super) struct Registered {
    readers: Arc<Readers>,
    key: SocketKey,
    pub(super) reader: Arc<Reader>,
}

impl Readers {
    pub(super) fn new(main: Arc<UdpIo>) -> Arc<Self> {
        Arc::new(Self {
            main: Reader::new(MAIN, main),
            others: RwLock::default(),
        })
    }

    pub(super) fn register(self: &Arc<Self>, key: SocketKey, udp: Arc<UdpIo>) -> Registered {
        let reader = match key {
            SocketKey::Own(_) => Reader::new(MAIN, udp),
            SocketKey::Extra(socket_id) => Reader::new(socket_id, udp),
        };
        self.others.write().insert(key, Arc::clone(&reader));
        Registered {
            readers: Arc::clone(self),
            key,
            reader,
        }
    }

    /// The reader that gets the datagrams of a direct path.
    pub(super) fn of_path(&self, path: Path) -> Arc<Reader> {
        let key = match path.socket_id {
            MAIN => SocketKey::Own(path.remote),
            socket_id => SocketKey::Extra(socket_id),
        };
        Arc::clone(self.others.read().get(&key).unwrap_or(&self.main))
    }

    pub(super) fn revoke_watches(&self) {
        self.main.watcher.revoke();
        for reader in self.others.read().values() {
            reader.watcher.revoke();
        }
    }

    /// Calls `visit` for each socket. Skips all but the main one if the table is locked until
    /// `deadline`.
    pub(super) fn for_each_socket(&self, deadline: Instant, visit: impl Fn(BorrowedFd<'_>)) {
        visit(self.main.udp.descriptor());
        if let Some(others) = self.others.try_read_until(deadline) {
            for reader in others.values() {
                visit(reader.udp.descriptor());
            }
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut others = self.readers.others.write();
        // The path may have its next socket already.
        let current = others.get(&self.key);
        if current.is_some_and(|current| Arc::ptr_eq(current, &self.reader)) {
            others.remove(&self.key);
        }
        drop(others);
        self.reader.watcher.close();
    }
}
