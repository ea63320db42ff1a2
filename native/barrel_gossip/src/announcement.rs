//! Encodes the address list of a member record.
//!
//! Nodes of all versions skip entries that are not addresses, so the list also carries two
//! markers: `hidden` and `nat ADDRESS`.

use std::net::SocketAddr;

use barrel_node::MAX_ADDRESSES;
use bytes::Bytes;

const HIDDEN: &str = "hidden";
const OUTSIDE: &str = "nat ";

/// How a member is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// Where it can be dialled, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// Where peers see it, if it is behind a NAT.
    pub outside: Option<SocketAddr>,
    /// The Erlang node is hidden: others do not connect to it by themselves.
    pub hidden: bool,
}

impl Announcement {
    /// Encodes the list. If it is full, each marker replaces the last remaining address.
    pub(super) fn encode(&self) -> Vec<Bytes> {
        let outside = self.outside.map(|address| format!("{OUTSIDE}{address}"));
        let hidden = self.hidden.then(|| HIDDEN.to_owned());
        let markers: Vec<String> = outside.into_iter().chain(hidden).collect();
        let addresses = self.addresses.iter().take(MAX_ADDRESSES - markers.len());
        let texts = addresses.map(SocketAddr::to_string).chain(markers);
        texts.map(Bytes::from).collect()
    }

    /// Decodes the list and skips unknown entries.
    pub(super) fn decode(texts: &[Bytes]) -> Self {
        let texts = || texts.iter().filter_map(|text| str::from_utf8(text).ok());
        Self {
            addresses: texts().filter_map(|text| text.parse().ok()).collect(),
            outside: texts().find_map(|text| text.strip_prefix(OUTSIDE)?.parse().ok()),
            hidden: texts().any(|text| text == HIDDEN),
        }
    }

    /// All addresses, in the order in which they are dialled.
    pub(super) fn to_dial(&self) -> Vec<SocketAddr> {
        let outside = self.outside.filter(|one| !self.addresses.contains(one));
        self.addresses.iter().copied().chain(outside).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 9100).into()
    }

    #[test]
    fn markers_replace_the_last_addresses() {
        let mut announcement = Announcement {
            addresses: (1..=4).map(address).collect(),
            ..Announcement::default()
        };
        assert_eq!(Announcement::decode(&announcement.encode()), announcement);
        (announcement.outside, announcement.hidden) = (Some(address(9)), true);
        let read = Announcement::decode(&announcement.encode());
        assert!(read.hidden);
        assert_eq!(read.to_dial(), [1, 2, 9].map(address));
    }

    #[test]
    fn unknown_texts_are_skipped_and_no_address_is_dialled_twice() {
        let texts = [
            &b"\xff"[..],
            b"nat x",
            b"192.0.2.1:9100",
            b"nat 192.0.2.1:9100",
        ];
        let read = Announcement::decode(&texts.map(Bytes::from_static));
        assert_eq!(read.outside, Some(address(1)));
        assert_eq!(read.to_dial(), [address(1)]);
    }
}
