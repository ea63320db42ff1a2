//! Counts unanswered dials by address, so that every third one uses a new local port. A dial after
//! an unanswered one also repeats its first flight less often.
//!
//! A NAT, such as that of a Kubernetes service or a home network, maps the sender's port to a target
//! machine, and each datagram renews the mapping. If the machine is replaced, dials from the same
//! port go to the old one for ever. A new port creates a new mapping.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Dials in a round. The last one uses a new port.
const ROUND: u32 = 3;

/// Most addresses remembered. Beyond it the least recently dialled one is forgotten.
const MAX_ADDRESSES: usize = 1024;

/// Consecutive unanswered dials, by address.
#[derive(Debug, Default)]
pub(crate) struct UnansweredDials {
    unanswered: BTreeMap<SocketAddr, Row>,
    latest: u64,
}

#[derive(Debug, Default)]
struct Row {
    dials: u32,
    /// Sequence number of the latest dial.
    latest: u64,
}

impl UnansweredDials {
    /// Whether the latest dial to that address had no answer.
    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        self.unanswered.contains_key(&address)
    }

    /// Whether the next dial to that address must use a new port.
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
        let mut dials = UnansweredDials::default();
        for round in 0..4 {
            for own in [false, false, true] {
                assert_eq!(dials.needs_port(address(1)), own, "round {round}");
                assert!(!dials.needs_port(address(2)), "another address");
                dials.note_silence(address(1));
            }
        }
        dials.note_silence(address(1));
        dials.note_answer(address(1));
        dials.note_silence(address(1));
        assert!(!dials.needs_port(address(1)), "an answer resets the count");
    }

    #[test]
    fn the_address_that_was_dialled_longest_ago_is_forgotten_first() {
        let mut dials = UnansweredDials::default();
        for n in 0..=MAX_ADDRESSES {
            dials.note_silence(address(n));
            dials.note_silence(address(n));
            dials.note_silence(address(0));
            dials.note_silence(address(0));
            dials.note_silence(address(0));
        }
        assert_eq!(dials.unanswered.len(), MAX_ADDRESSES);
        assert!(dials.unanswered.contains_key(&address(0)));
        assert!(!dials.needs_port(address(1)));
        assert!(dials.needs_port(address(2)));
    }
}
