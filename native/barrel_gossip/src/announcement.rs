//! Encodes the address list of a member record.
//!
//! Nodes skip entries that are not addresses, so the list also carries three
//! markers: `hidden`, `nat ADDRESS`, and `reach` with these words. Unknown words are skipped.
//!
//! - `tcp:PORT`, `norelay` and `via:KEY` describe tunnels. `KEY` is the first 8 bytes of a relay's
//!   key, in hexadecimal.
//! - `endpoint:N` is the incarnation of the endpoint, and `at:ADDRESS` an address whose place in the
//!   list that word has taken.
//! - `mode:production` and `mode:development` are the mode of the node.
//! - `log:N` is added by `barrel_node`, whose `rejoin.rs` describes it.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Weak;

use barrel_node::{MAX_ADDRESSES, Mode};
use barrel_quic::endpoint::Endpoint;
use barrel_quic::identity::PublicKey;
use bytes::Bytes;

const HIDDEN: &str = "hidden";
const OUTSIDE: &str = "nat ";
const REACH: &str = "reach ";
const TCP: &str = "tcp:";
const NO_RELAY: &str = "norelay";
const VIA: &str = "via:";
const ENDPOINT: &str = "endpoint:";
const DISPLACED: &str = "at:";

/// Most relays that are read from a record. A node keeps two.
const MAX_RELAYS: usize = 4;

/// What a member announces about tunnels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tunnels {
    pub(crate) tcp_port: Option<u16>,
    pub(crate) refuses_relaying: bool,
    /// The [`short_key`] of each relay to which it keeps a link.
    pub(crate) relays: Vec<u64>,
}

/// The part of a key by which a record names a relay.
pub(crate) fn short_key(key: &PublicKey) -> u64 {
    key.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

impl Tunnels {
    /// Those of this node.
    pub(crate) fn of(endpoint: &Weak<Endpoint>) -> Self {
        endpoint
            .upgrade()
            .map_or_else(Self::default, |endpoint| Self {
                tcp_port: endpoint.tcp_port(),
                refuses_relaying: !endpoint.is_relay(),
                relays: (endpoint.kept_relays().iter().map(|(_, key)| short_key(key))).collect(),
            })
    }

    fn to_words(&self) -> Vec<String> {
        let tcp = self.tcp_port.map(|port| format!("{TCP}{port}"));
        let no_relay = self.refuses_relaying.then(|| NO_RELAY.to_owned());
        let relays = self.relays.iter().map(|key| format!("{VIA}{key:016x}"));
        tcp.into_iter().chain(no_relay).chain(relays).collect()
    }

    /// Finds the marker in the address list of a record.
    pub(crate) fn decode(texts: &[Bytes]) -> Self {
        let words = || reach_words(texts);
        let port = parse_word(texts, TCP);
        let relay = |word: &str| u64::from_str_radix(word.strip_prefix(VIA)?, 16).ok();
        Self {
            tcp_port: port.filter(|port| *port != 0),
            refuses_relaying: words().any(|word| word == NO_RELAY),
            relays: words().filter_map(relay).take(MAX_RELAYS).collect(),
        }
    }
}

fn reach_words(texts: &[Bytes]) -> impl Iterator<Item = &str> {
    let mut texts = texts.iter().filter_map(|text| str::from_utf8(text).ok());
    let marker = texts.find_map(|text| text.strip_prefix(REACH));
    marker.unwrap_or_default().split(' ')
}

fn parse_word<T: FromStr>(texts: &[Bytes], prefix: &str) -> Option<T> {
    reach_words(texts).find_map(|word| word.strip_prefix(prefix)?.parse().ok())
}

/// How a member is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// Where it can be dialled, the most useful first.
    pub addresses: Vec<SocketAddr>,
    /// Where peers see it, if it is behind a NAT.
    pub outside: Option<SocketAddr>,
    /// The Erlang node is hidden: others do not connect to it by themselves.
    pub hidden: bool,
    /// It stays when a running node rejoins with a new incarnation. Only a stored record of a node
    /// before 0.5.0 has none.
    pub endpoint_incarnation: Option<u64>,
    /// `None` if the node has no mode.
    pub mode: Option<Mode>,
}

impl Announcement {
    /// Encodes the list. If it is full, each marker replaces the last remaining address.
    pub(super) fn encode(&self, tunnels: &Tunnels) -> Vec<Bytes> {
        let outside = self.outside.map(|address| format!("{OUTSIDE}{address}"));
        let hidden = self.hidden.then(|| HIDDEN.to_owned());
        let mut markers: Vec<String> = outside.into_iter().chain(hidden).collect();
        let mut words = tunnels.to_words();
        if let Some(incarnation) = self.endpoint_incarnation {
            if words.is_empty() {
                let displaced = self.addresses.get(MAX_ADDRESSES - markers.len() - 1);
                words.extend(displaced.map(|address| format!("{DISPLACED}{address}")));
            }
            words.push(format!("{ENDPOINT}{incarnation}"));
        }
        words.extend(self.mode.map(|mode| mode.word().to_owned()));
        if !words.is_empty() {
            markers.push(format!("{REACH}{}", words.join(" ")));
        }
        let addresses = self.addresses.iter().take(MAX_ADDRESSES - markers.len());
        let texts = addresses.map(SocketAddr::to_string).chain(markers);
        texts.map(Bytes::from).collect()
    }

    /// Decodes the list and skips unknown entries.
    pub(super) fn decode(texts: &[Bytes]) -> Self {
        let displaced = parse_word(texts, DISPLACED);
        let endpoint_incarnation = parse_word(texts, ENDPOINT);
        let mode = Mode::of(texts);
        let texts = || texts.iter().filter_map(|text| str::from_utf8(text).ok());
        let listed = texts().filter_map(|text| text.parse::<SocketAddr>().ok());
        Self {
            addresses: listed.chain(displaced).collect(),
            endpoint_incarnation,
            mode,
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
        assert_eq!(
            Announcement::decode(&announcement.encode(&Tunnels::default())),
            announcement
        );
        (announcement.outside, announcement.hidden) = (Some(address(9)), true);
        let read = Announcement::decode(&announcement.encode(&Tunnels::default()));
        assert!(read.hidden);
        assert_eq!(read.to_dial(), [1, 2, 9].map(address));
    }

    #[test]
    fn the_incarnation_of_the_endpoint_costs_no_address() {
        for (count, hidden) in [(0, false), (3, false), (4, false), (2, true), (3, true)] {
            let announcement = Announcement {
                addresses: (1..=count).map(address).collect(),
                outside: None,
                hidden,
                endpoint_incarnation: Some(7),
                mode: Some(Mode::Production),
            };
            let texts = announcement.encode(&Tunnels::default());
            assert!(texts.len() <= MAX_ADDRESSES);
            assert_eq!(Announcement::decode(&texts), announcement);
        }
    }

    #[test]
    fn tunnels_need_one_entry_and_leave_one_address() {
        let announcement = Announcement {
            addresses: (1..=4).map(address).collect(),
            outside: Some(address(9)),
            hidden: true,
            endpoint_incarnation: Some(u64::MAX),
            mode: Some(Mode::Development),
        };
        let tunnels = Tunnels {
            tcp_port: Some(443),
            refuses_relaying: true,
            relays: vec![1, u64::MAX],
        };
        let texts = announcement.encode(&tunnels);
        assert_eq!(Tunnels::decode(&texts), tunnels);
        assert_eq!(Announcement::decode(&texts).to_dial(), [1, 9].map(address));
    }

    #[test]
    fn unknown_and_wrong_words_about_tunnels_are_skipped() {
        let marker = b"reach  later:1 tcp:0 via:x via:1 via:2 via:3 via:4 via:5";
        let expected = Tunnels {
            relays: vec![1, 2, 3, 4],
            ..Tunnels::default()
        };
        assert_eq!(Tunnels::decode(&[Bytes::from_static(marker)]), expected);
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
