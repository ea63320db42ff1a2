//! Peers that are out of reach on purpose: how a test cuts a network without root.
//!
//! A datagram to or from an address that is cut off is dropped, and nobody is told: links
//! die of silence, and dials are not answered, as when a cable is pulled. Nothing that comes
//! over the network leads here; the application of this very node says what is cut
//! off, with [`Endpoint::cut`](crate::endpoint::Endpoint::cut). While nothing is, the cost is
//! one relaxed read of a flag for each call of the socket.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quinn::udp::RecvMeta;

use crate::socket::routes::plain;

/// What one socket does not reach.
#[derive(Default)]
pub(crate) struct Cut {
    /// Something is cut off.
    any: AtomicBool,
    /// Guards the addresses that are. As many as the caller of [`Cut::set`] named.
    off: Mutex<BTreeSet<SocketAddr>>,
}

impl Cut {
    /// From now on these addresses are cut off, and no others.
    pub(crate) fn set(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let mut off = self.off.lock();
        *off = addresses.into_iter().map(plain).collect();
        self.any.store(!off.is_empty(), Ordering::Relaxed);
    }

    /// Whether nothing passes to or from this address.
    pub(crate) fn is_off(&self, address: SocketAddr) -> bool {
        self.any.load(Ordering::Relaxed) && self.off.lock().contains(&plain(address))
    }

    /// Empties what came from addresses that are cut off.
    pub(crate) fn empty(&self, received: &mut [RecvMeta]) {
        if self.any.load(Ordering::Relaxed) {
            let off = self.off.lock();
            let from_there = |meta: &&mut RecvMeta| off.contains(&plain(meta.addr));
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
    fn only_what_was_named_last_is_cut_off_in_either_notation() {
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
    fn of_what_was_received_only_the_rest_is_left() {
        let from = |text: &str| RecvMeta {
            addr: address(text),
            len: 100,
            stride: 100,
            ecn: None,
            dst_ip: None,
        };
        let cut = Cut::default();
        let mut received = [from("127.0.0.1:1"), from("127.0.0.1:2")];
        cut.empty(&mut received);
        assert_eq!(received.map(|meta| meta.len), [100, 100]);
        cut.set([address("127.0.0.1:2")]);
        cut.empty(&mut received);
        assert_eq!(received.map(|meta| meta.len), [100, 0]);
    }
}
