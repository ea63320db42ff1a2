//! Simulates a network partition, so that tests need no root privileges.
//!
//! Datagrams to and from the listed addresses are dropped silently, so links time out and dials get
//! no answer. Only the local application can set the list, with
//! [`Endpoint::cut`](crate::endpoint::Endpoint::cut). While it is empty, each socket call costs one
//! relaxed read of a flag.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quinn::udp::RecvMeta;

use crate::socket::routes::canonical;

/// The addresses that are cut off.
#[derive(Default)]
pub(crate) struct Cut {
    /// The set is not empty.
    any: AtomicBool,
    /// Guards the set. Its size is chosen by the caller of [`Cut::set`].
    off: Mutex<BTreeSet<SocketAddr>>,
}

impl Cut {
    /// Replaces the set.
    pub(crate) fn set(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let mut off = self.off.lock();
        *off = addresses.into_iter().map(canonical).collect();
        self.any.store(!off.is_empty(), Ordering::Relaxed);
    }

    /// Whether this address is cut off.
    pub(crate) fn is_off(&self, address: SocketAddr) -> bool {
        self.any.load(Ordering::Relaxed) && self.off.lock().contains(&canonical(address))
    }

    /// Sets the length of datagrams from addresses that are cut off to 0.
    pub(crate) fn discard(&self, received: &mut [RecvMeta]) {
        if self.any.load(Ordering::Relaxed) {
            let off = self.off.lock();
            let from_there = |meta: &&mut RecvMeta| off.contains(&canonical(meta.addr));
            for meta in received.iter_mut().filter(from_there) {
                meta.len = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn only_the_latest_set_is_cut_off_in_either_notation() {
        let cut = Cut::default();
        assert!(!cut.is_off(address("127.0.0.1:1")));
        cut.set([address("127.0.0.1:1")]);
        assert!(cut.is_off(address("127.0.0.1:1")));
        assert!(cut.is_off(address("[::ffff:127.0.0.1]:1")));
        assert!(!cut.is_off(address("127.0.0.1:2")));
        cut.set([address("127.0.0.1:2")]);
        assert!(!cut.is_off(address("127.0.0.1:1")));
        cut.set([]);
        assert!(!cut.is_off(address("127.0.0.1:2")));
    }

    #[test]
    fn only_datagrams_from_cut_addresses_are_discarded() {
        let from = |text: &str| RecvMeta {
            addr: address(text),
            len: 100,
            stride: 100,
            ecn: None,
            dst_ip: None,
        };
        let cut = Cut::default();
        let mut received = [from("127.0.0.1:1"), from("127.0.0.1:2")];
        cut.discard(&mut received);
        assert_eq!(received.map(|meta| meta.len), [100, 100]);
        cut.set([address("127.0.0.1:2")]);
        cut.discard(&mut received);
        assert_eq!(received.map(|meta| meta.len), [100, 0]);
    }
}
