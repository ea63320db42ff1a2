//! Dials that were not answered, by address: every third one leaves from a port of its own.
//!
//! A router that translates addresses, as in front of a Kubernetes service or a home network, remembers by the port of the
//! sender to which machine it passes datagrams on, and renews that with each datagram. When the machine is
//! replaced, dials from the same port go to the old one for ever. To the router another port is a new
//! connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Dials in a round. The last one leaves from a port of its own.
const ROUND: u32 = 3;

/// Most addresses remembered; beyond it the one that was dialled longest ago is forgotten.
const MAX_ADDRESSES: usize = 1024;

/// Dials in a row without an answer.
#[derive(Debug, Default)]
pub(crate) struct Tries {
    unanswered: BTreeMap<SocketAddr, Row>,
    latest: u64,
}

#[derive(Debug, Default)]
struct Row {
    dials: u32,
    /// Larger for one that was dialled later.
    latest: u64,
}

impl Tries {
    /// Whether the next dial to that address is to leave from a port of its own.
    pub(crate) fn needs_port(&self, address: SocketAddr) -> bool {
        let row = self.unanswered.get(&address);
        row.is_some_and(|row| row.dials % ROUND == ROUND - 1)
    }

    /// A dial was not answered in time.
    pub(crate) fn note_silence(&mut self, address: SocketAddr) {
        self.latest += 1;
        let row = self.unanswered.entry(address).or_default();
        (row.dials, row.latest) = (row.dials.wrapping_add(1), self.latest);
        if self.unanswered.len() > MAX_ADDRESSES {
            let rows = self.unanswered.iter();
            let oldest = rows.min_by_key(|(_, row)| row.latest);
            if let Some(oldest) = oldest.map(|(address, _)| *address) {
                self.unanswered.remove(&oldest);
            }
        }
    }

    /// A dial was answered.
    pub(crate) fn note_answer(&mut self, address: SocketAddr) {
        self.unanswered.remove(&address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: usize) -> SocketAddr {
        ([10, 0, (n >> 8) as u8, n as u8], 9100).into()
    }

    #[test]
    fn every_third_dial_in_a_row_without_an_answer_has_a_port_of_its_own() {
        let mut tries = Tries::default();
        for round in 0..4 {
            for own in [false, false, true] {
                assert_eq!(tries.needs_port(address(1)), own, "round {round}");
                assert!(!tries.needs_port(address(2)), "another address");
                tries.note_silence(address(1));
            }
        }
        tries.note_silence(address(1));
        tries.note_answer(address(1));
        tries.note_silence(address(1));
        assert!(!tries.needs_port(address(1)), "a row begins anew");
    }

    #[test]
    fn the_address_that_was_dialled_longest_ago_is_forgotten_first() {
        let mut tries = Tries::default();
        for n in 0..=MAX_ADDRESSES {
            tries.note_silence(address(n));
            tries.note_silence(address(n));
            tries.note_silence(address(0));
            tries.note_silence(address(0));
            tries.note_silence(address(0));
        }
        assert_eq!(tries.unanswered.len(), MAX_ADDRESSES);
        assert!(tries.unanswered.contains_key(&address(0)));
        assert!(!tries.needs_port(address(1)));
        assert!(tries.needs_port(address(2)));
    }
}
