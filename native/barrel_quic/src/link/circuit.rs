//! The streams that set up [circuits](crate::socket::tunnels). A circuit lasts as long as its two
//! streams, and a node refuses a request by ending the stream.
//!
//! ```text
//! requester          relay          target
//!     │──── OPEN ─────►│──── OFFER ───►│
//!     │◄─── GRANT ─────│◄── ACCEPT ────│
//!
//! | 1: u8 |                                                  KEEP
//! | 2: u8 | may dial: u8, 0 or 1 | name |                    OPEN
//! | 3: u8 | ticket: 8 bytes | address | name, or length 0 |  OFFER
//! | 4: u8 |                                                  ACCEPT
//! | 5: u8 | ticket: 8 bytes | address |                      GRANT
//! | 6: u8 |                                                  DEAD
//!
//! name:    | length: u8 | node name |
//! address: | IPv6 address, IPv4 as ::ffff:a.b.c.d | port: u16, BE |
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::Link;
use super::streams::HeldStream;
use crate::engine::{RecvStream, SendStream, Source};
use crate::identity::name::NodeName;
use crate::seam::{LinkEnd, StreamEnd};
use crate::socket::tunnels::Ticket;

/// The tag of these streams.
pub const RELAY_TAG: &[u8] = b"barrel_p2p:relay";

const KEEP: u8 = 1;
const OPEN: u8 = 2;
const OFFER: u8 = 3;
const ACCEPT: u8 = 4;
const GRANT: u8 = 5;
const DEAD: u8 = 6;

const INVALID: StreamEnd = StreamEnd::Protocol("no message about a circuit");

/// One message. Each address is that of the other end of the circuit, as the relay sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CircuitMessage {
    /// The sender names the receiver as its relay, and needs this link to stay. The answer is ACCEPT.
    Keep,
    /// Requests a circuit. Without `may_dial` the relay uses only a link that it has.
    Open {
        target: NodeName,
        may_dial: bool,
    },
    /// Offers a circuit from a member, or with `None` from a client.
    Offer(Ticket, SocketAddr, Option<NodeName>),
    Accept,
    Grant(Ticket, SocketAddr),
    /// The relay ends the circuit, because the node at its other end has died.
    Dead,
}

/// A stream with [`RELAY_TAG`]. It keeps its link from being drained as idle.
pub(crate) struct RelayStream {
    pub(super) send: SendStream,
    pub(super) recv: RecvStream,
    pub(super) held: HeldStream,
}

impl RelayStream {
    /// `None`: the peer has refused, or the link has ended.
    ///
    /// # Cancel safety
    /// A part of a message may be lost.
    pub(crate) async fn read(&mut self) -> Option<CircuitMessage> {
        CircuitMessage::read(&mut self.recv).await.ok()
    }

    /// `None`: the stream has ended.
    pub(crate) async fn write(&mut self, message: &CircuitMessage) -> Option<()> {
        self.send.write_all(message.encode()).await.ok()
    }

    /// Waits for the end of a stream whose messages are exchanged. A further byte ends it too.
    pub(crate) async fn ended(&mut self) {
        self.ended_with().await;
    }

    /// Like [`ended`](Self::ended). Returns the end of the link, if that has ended the stream.
    pub(crate) async fn ended_with(&mut self) -> Option<LinkEnd> {
        match self.recv.fill(&mut [0]).await {
            Err(StreamEnd::Link(end)) => Some(end),
            _ => None,
        }
    }

    pub(crate) fn link(&self) -> &Arc<Link> {
        &self.held.0
    }
}

impl CircuitMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let name = |name: Option<&NodeName>| {
            let name = name.map_or("", NodeName::as_str).as_bytes();
            [&[name.len() as u8], name].concat()
        };
        let end = |ticket: &Ticket, address: &SocketAddr| {
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            [&ticket[..], &ip.octets(), &address.port().to_be_bytes()].concat()
        };
        match self {
            Self::Keep => vec![KEEP],
            Self::Open { target, may_dial } => {
                [vec![OPEN, u8::from(*may_dial)], name(Some(target))].concat()
            }
            Self::Offer(ticket, address, from) => {
                [vec![OFFER], end(ticket, address), name(from.as_ref())].concat()
            }
            Self::Accept => vec![ACCEPT],
            Self::Dead => vec![DEAD],
            Self::Grant(ticket, address) => [vec![GRANT], end(ticket, address)].concat(),
        }
    }

    /// # Errors
    /// The stream has ended, or the peer has sent an invalid message.
    pub(crate) async fn read(from: &mut impl Source) -> Result<Self, StreamEnd> {
        match read_array(from).await? {
            [KEEP] => Ok(Self::Keep),
            [OPEN] => match (read_array(from).await?, read_name(from).await?) {
                ([flag @ 0..=1], Some(target)) => Ok(Self::Open {
                    target,
                    may_dial: flag == 1,
                }),
                _ => Err(INVALID),
            },
            [OFFER] => {
                let (ticket, address) = (read_array(from).await?, read_address(from).await?);
                Ok(Self::Offer(ticket, address, read_name(from).await?))
            }
            [ACCEPT] => Ok(Self::Accept),
            [DEAD] => Ok(Self::Dead),
            [GRANT] => Ok(Self::Grant(
                read_array(from).await?,
                read_address(from).await?,
            )),
            _ => Err(INVALID),
        }
    }
}

async fn read_array<const N: usize>(from: &mut impl Source) -> Result<[u8; N], StreamEnd> {
    let mut bytes = [0; N];
    from.fill(&mut bytes).await?;
    Ok(bytes)
}

async fn read_name(from: &mut impl Source) -> Result<Option<NodeName>, StreamEnd> {
    let [length] = read_array(from).await?;
    if length == 0 {
        return Ok(None);
    }
    let mut name = vec![0; length.into()];
    from.fill(&mut name).await?;
    NodeName::parse(name).map(Some).map_err(|_| INVALID)
}

async fn read_address(from: &mut impl Source) -> Result<SocketAddr, StreamEnd> {
    let ip = IpAddr::from(read_array::<16>(from).await?).to_canonical();
    let port = u16::from_be_bytes(read_array(from).await?);
    if port == 0 || ip.is_unspecified() {
        return Err(INVALID);
    }
    Ok((ip, port).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::control::tests::Input;

    #[tokio::test]
    async fn a_message_is_read_only_when_it_is_complete() {
        let target = NodeName::parse(format!("b@{}", "h".repeat(253))).unwrap();
        let [four, six] = ["192.0.2.1:9100", "[2001:db8::1]:1"].map(|text| text.parse().unwrap());
        for message in [
            CircuitMessage::Keep,
            CircuitMessage::Offer([1; 8], four, Some(target.clone())),
            CircuitMessage::Offer([2; 8], six, None),
            CircuitMessage::Open {
                target,
                may_dial: true,
            },
            CircuitMessage::Accept,
            CircuitMessage::Dead,
            CircuitMessage::Grant([3; 8], four),
        ] {
            let bytes = message.encode();
            assert_eq!(CircuitMessage::read(&mut Input(&bytes)).await, Ok(message));
            for end in 0..bytes.len() {
                let read = CircuitMessage::read(&mut Input(&bytes[..end])).await;
                assert_eq!(read, Err(StreamEnd::Finished));
            }
        }
    }

    #[tokio::test]
    async fn unknown_kinds_and_impossible_values_are_refused() {
        let grant =
            |address: &str| CircuitMessage::Grant([1; 8], address.parse().unwrap()).encode();
        for bytes in [
            &[0][..],
            &[7],
            b"\x02\x02\x03a@b",
            b"\x02\x01\x00",
            b"\x02\x01\x03a\nb",
            &grant("192.0.2.1:0"),
            &grant("0.0.0.0:9"),
        ] {
            assert_eq!(CircuitMessage::read(&mut Input(bytes)).await, Err(INVALID));
        }
    }
}
