//! The datagrams that test a path before a link migrates to it.
//!
//! They are not QUIC packets: the first byte lacks QUIC's *fixed bit* (RFC 9000 section 17). Both
//! ends of a link derive the key from its TLS session, so a third party cannot forge them. All have
//! the minimum size that a QUIC path must carry (section 8.2.1), except that the kinds from 6 have
//! no zeros: they must also pass a path that has become too narrow. On the hop of a circuit, a challenge
//! and its response have as many more zeros as the header of a circuit has bytes.
//!
//! ```text
//!  offset  bytes  field
//!       0      1  0
//!       1      1  1 challenge, 2 response, 3 invitation, 4 opening, 6 silence, 7 loss, 8 narrow,
//!                9 request; 5 is the header of a circuit
//!       2      8  token of the link
//!      10      8  number: random in a challenge, echoed in its response; otherwise a counter
//!      18     16  invitation only: IP address of the sender, IPv4 as ::ffff:a.b.c.d; :: = the link's current one
//!      34      2  invitation only: port of the sender; 0 = the source address and port of the invitation
//!      36     32  HMAC-SHA-256 over all before it
//!      68   1132  zeros
//! ```

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ring::hmac;

use crate::identity::tls::{self, KeyingMaterial, NoExporter};

/// Bytes of each of these datagrams.
pub(crate) const SIZE: usize = 1200;

/// Bytes of a challenge that tests whether a path can carry circuits.
pub(crate) const HOP_SIZE: usize = SIZE + super::tunnels::HEADER;

const SIGNED: usize = 36;
const PROOF: usize = 32;

/// Bytes of a message that reports a bad path.
pub(crate) const REPORT_SIZE: usize = SIGNED + PROOF;
const SILENCE: u8 = 6;
const LOSS: u8 = 7;
const NARROW: u8 = 8;
const REQUEST: u8 = 9;

const LABEL: &[u8] = b"EXPERIMENTAL barrel_p2p path";

/// Identifies a link in these datagrams.
pub(crate) type Token = [u8; 8];

/// The content of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// Tests the path on which it is sent.
    Challenge(u64),
    /// Confirms that the challenge with this number has arrived.
    Response(u64),
    /// Asks the initiator to challenge this address. An unspecified IP means the link's current one.
    Invitation(u64, SocketAddr),
    /// Asks the initiator to try the direct path or TCP connection on which this arrives.
    Opening(u64),
    /// Tells the initiator that its packets do not arrive.
    Silence(u64),
    /// Tells the initiator that the path loses many packets of the acceptor.
    Loss(u64),
    /// Tells the acceptor that only small datagrams pass.
    Narrow(u64),
    /// Asks the acceptor for an opening over TCP.
    Request(u64),
}

/// The key of one link.
pub(crate) struct ChallengeKey {
    token: Token,
    key: hmac::Key,
}

/// The token of a datagram, if it has this format. Not authenticated.
pub(crate) fn token(datagram: &[u8]) -> Option<Token> {
    match (datagram, datagram.len()) {
        ([0, _, rest @ ..], SIZE)
        | ([0, 1 | 2, rest @ ..], HOP_SIZE)
        | ([0, SILENCE..=REQUEST, rest @ ..], REPORT_SIZE) => rest.first_chunk().copied(),
        _ => None,
    }
}

impl ChallengeKey {
    /// The key of a connection; equal at both ends.
    pub(crate) fn of(conn: &impl KeyingMaterial) -> Result<Self, NoExporter> {
        let secret: [u8; 40] = tls::export(conn, LABEL)?;
        Ok(Self::new(&secret))
    }

    fn new(secret: &[u8; 40]) -> Self {
        let (key, token) = secret.split_at(32);
        Self {
            token: token.try_into().expect("8 of 40 bytes"),
            key: hmac::Key::new(hmac::HMAC_SHA256, key),
        }
    }

    pub(crate) fn token(&self) -> Token {
        self.token
    }

    /// Encodes and signs a message.
    pub(crate) fn seal(&self, message: Message) -> [u8; SIZE] {
        let (kind, number, address) = match message {
            Message::Challenge(number) => (1, number, None),
            Message::Response(number) => (2, number, None),
            Message::Invitation(number, address) => (3, number, Some(address)),
            Message::Opening(number) => (4, number, None),
            Message::Silence(number) => (SILENCE, number, None),
            Message::Loss(number) => (LOSS, number, None),
            Message::Narrow(number) => (NARROW, number, None),
            Message::Request(number) => (REQUEST, number, None),
        };
        let mut datagram = [0; SIZE];
        datagram[1] = kind;
        datagram[2..10].copy_from_slice(&self.token);
        datagram[10..18].copy_from_slice(&number.to_be_bytes());
        if let Some(address) = address {
            let ip = match address.ip() {
                ip if ip.is_unspecified() => Ipv6Addr::UNSPECIFIED,
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            datagram[18..34].copy_from_slice(&ip.octets());
            datagram[34..36].copy_from_slice(&address.port().to_be_bytes());
        }
        let proof = hmac::sign(&self.key, &datagram[..SIGNED]);
        datagram[SIGNED..SIGNED + PROOF].copy_from_slice(proof.as_ref());
        datagram
    }

    /// Like [`seal`](Self::seal), for a datagram of this size.
    pub(crate) fn seal_padded(&self, message: Message, size: usize) -> Vec<u8> {
        let mut datagram = self.seal(message).to_vec();
        datagram.resize(size, 0);
        datagram
    }

    /// Verifies and decodes a datagram. `None` if it was not made with this key.
    pub(crate) fn open(&self, datagram: &[u8]) -> Option<Message> {
        let (signed, rest) = datagram.split_first_chunk::<SIGNED>()?;
        hmac::verify(&self.key, signed, rest.get(..PROOF)?).ok()?;
        let [_, kind, body @ ..] = signed;
        let (number, address) = body[self.token.len()..].split_first_chunk()?;
        let number = u64::from_be_bytes(*number);
        let (ip, port) = address.split_first_chunk::<16>()?;
        match *kind {
            1 => Some(Message::Challenge(number)),
            2 => Some(Message::Response(number)),
            3 => {
                let ip = IpAddr::from(*ip).to_canonical();
                let port = u16::from_be_bytes(port.try_into().ok()?);
                Some(Message::Invitation(number, (ip, port).into()))
            }
            4 => Some(Message::Opening(number)),
            SILENCE => Some(Message::Silence(number)),
            LOSS => Some(Message::Loss(number)),
            NARROW => Some(Message::Narrow(number)),
            REQUEST => Some(Message::Request(number)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn messages() -> impl Strategy<Value = Message> {
        let addresses = (any::<bool>(), any::<[u8; 16]>(), any::<u16>());
        let addresses = addresses.prop_map(|(v4, ip, port)| {
            let ip = match v4 {
                true => IpAddr::from([ip[0], ip[1], ip[2], ip[3] | 1]),
                false => IpAddr::from(ip).to_canonical(),
            };
            SocketAddr::new(ip, port)
        });
        prop_oneof![
            any::<u64>().prop_map(Message::Challenge),
            any::<u64>().prop_map(Message::Response),
            any::<u64>().prop_map(Message::Opening),
            any::<u64>().prop_map(Message::Silence),
            any::<u64>().prop_map(Message::Loss),
            any::<u64>().prop_map(Message::Narrow),
            any::<u64>().prop_map(Message::Request),
            (any::<u64>(), addresses).prop_map(|(n, address)| Message::Invitation(n, address)),
        ]
    }

    proptest! {
        #[test]
        fn a_message_round_trips_only_with_its_own_key(message in messages(), other: u8) {
            let seal = ChallengeKey::new(&[7; 40]);
            let datagram = seal.seal(message);
            prop_assert_eq!(token(&datagram), Some([7; 8]));
            prop_assert_eq!(seal.open(&datagram), Some(message));
            prop_assume!(other != 7);
            prop_assert_eq!(ChallengeKey::new(&[other; 40]).open(&datagram), None);
        }

        #[test]
        fn a_changed_message_is_rejected(message in messages(), at in 0..SIGNED + PROOF, flip in 1..=255u8) {
            let seal = ChallengeKey::new(&[7; 40]);
            let mut datagram = seal.seal(message);
            datagram[at] ^= flip;
            prop_assert_eq!(seal.open(&datagram), None);
        }

        #[test]
        fn garbage_never_panics(datagram in prop::collection::vec(any::<u8>(), 0..1300)) {
            let _ = token(&datagram);
            prop_assert_eq!(ChallengeKey::new(&[7; 40]).open(&datagram), None);
        }
    }
}
