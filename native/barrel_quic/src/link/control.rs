//! The messages of a link's control stream, which is the stream that carried the hellos.
//!
//! ```text
//! | 1: u8 | streams opened: u64, BE             |      DRAIN
//! | 2: u8 | 0: u64                              |      PING
//! | 3: u8 | port: u64, BE | address: 16 bytes   |      SEEN
//! | 4: u8 | 0: u64 | revocation: 72 bytes       |      REVOKED
//! | 5: u8 | length: u64, BE | chain             |      CHAIN
//! | 6: u8 | length: u64, BE | affiliation       |      CLUSTER
//! | 7: u8 | milliseconds: u64, BE               |      KEEP_ALIVE
//! | 8: u8 | 0: u64                              |      BALANCED
//! | 9: u8 | 0: u64                              |      OVERFLOW
//! | 10: u8 | 0: u64                             |      CHECK_VM
//! | 11: u8 | 0: u64                             |      VM_RUNS
//! | 12: u8 | 0: u64 | address: 16 bytes         |      TRANSLATED
//! ```

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::engine::Source;
use crate::identity::token::{
    Affiliation, MAX_AFFILIATION, MAX_CHAIN, REVOCATION_SIZE, Revocation,
};
use crate::seam::StreamEnd;

const DRAIN: u8 = 1;
const PING: u8 = 2;
const SEEN: u8 = 3;
const REVOKED: u8 = 4;
const CHAIN: u8 = 5;
const CLUSTER: u8 = 6;
const KEEP_ALIVE: u8 = 7;
const BALANCED: u8 = 8;
const OVERFLOW: u8 = 9;
const CHECK_VM: u8 = 10;
const VM_RUNS: u8 = 11;
const TRANSLATED: u8 = 12;

/// One message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    /// The sender opens no more streams on this link, and has opened this number of them.
    ///
    /// A link is drained when it lost a tie or was unused for a while. The initiator closes it when
    /// both ends have sent this, and every counted stream has arrived and ended. So a peer that
    /// considers the link idle never cuts off a stream that is still on its way.
    Drain(u64),
    /// Has no content. Its acknowledgement answers a [liveness check](crate::link::liveness), and its
    /// source address shows that the sender has [migrated](crate::link::migration).
    Ping,
    /// The address at which the sender sees the other end.
    Seen(SocketAddr),
    /// The authority has revoked a token. Only between nodes with tokens.
    Revoked(Revocation),
    /// The sender has a new token, with this chain. Only between nodes with tokens.
    Chain(Vec<u8>),
    /// The sender has a new affiliation. Only after hellos that had one.
    Cluster(Affiliation),
    /// The sender asks for at least this much silence before a keep-alive.
    KeepAlive(Duration),
    /// The link passes a load balancer, so a closed port may be one of that balancer.
    Balanced,
    /// The socket of the sender has dropped datagrams, so a loss need not mean congestion.
    Overflow,
    /// Asks the peer to [confirm that its VM runs](crate::link::vm_check).
    CheckVm,
    /// Answers [`Control::CheckVm`].
    VmRuns,
    /// The address in a [`Control::Seen`] is not one of the sender's machine.
    Translated(IpAddr),
}

fn to_octets(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

async fn read_ip(from: &mut impl Source) -> Result<IpAddr, StreamEnd> {
    let mut octets = [0; 16];
    from.fill(&mut octets).await?;
    Ok(IpAddr::from(octets).to_canonical())
}

impl Control {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let head = |kind: u8, value: u64| [&[kind][..], &value.to_be_bytes()].concat();
        match self {
            Self::Drain(opened) => head(DRAIN, *opened),
            Self::Ping => head(PING, 0),
            Self::Balanced => head(BALANCED, 0),
            Self::Overflow => head(OVERFLOW, 0),
            Self::CheckVm => head(CHECK_VM, 0),
            Self::VmRuns => head(VM_RUNS, 0),
            Self::Translated(ip) => [&head(TRANSLATED, 0)[..], &to_octets(*ip)].concat(),
            Self::KeepAlive(interval) => head(
                KEEP_ALIVE,
                interval.as_millis().try_into().unwrap_or(u64::MAX),
            ),
            Self::Seen(address) => {
                let ip = to_octets(address.ip());
                [&head(SEEN, address.port().into())[..], &ip].concat()
            }
            Self::Revoked(revocation) => [head(REVOKED, 0), revocation.encode()].concat(),
            Self::Chain(chain) => [&head(CHAIN, chain.len() as u64)[..], chain].concat(),
            Self::Cluster(affiliation) => {
                let bytes = affiliation.encode();
                [head(CLUSTER, bytes.len() as u64), bytes].concat()
            }
        }
    }

    /// Reads the next message.
    ///
    /// # Errors
    /// The stream has ended, or the peer has sent an invalid message.
    ///
    /// # Cancel safety
    /// A part of a message may be lost.
    pub(crate) async fn read(from: &mut impl Source) -> Result<Self, StreamEnd> {
        let mut head = [0; 9];
        from.fill(&mut head).await?;
        let [kind, value @ ..] = head;
        let value = u64::from_be_bytes(value);
        match (kind, u16::try_from(value)) {
            (DRAIN, _) => Ok(Self::Drain(value)),
            (PING, _) => Ok(Self::Ping),
            (BALANCED, Ok(0)) => Ok(Self::Balanced),
            (OVERFLOW, Ok(0)) => Ok(Self::Overflow),
            (KEEP_ALIVE, _) => Ok(Self::KeepAlive(Duration::from_millis(value))),
            (SEEN, Ok(port @ 1..)) => Ok(Self::Seen((read_ip(from).await?, port).into())),
            (TRANSLATED, Ok(0)) => Ok(Self::Translated(read_ip(from).await?)),
            (CHECK_VM, Ok(0)) => Ok(Self::CheckVm),
            (VM_RUNS, Ok(0)) => Ok(Self::VmRuns),
            (REVOKED, Ok(0)) => {
                let mut revocation = [0; REVOCATION_SIZE];
                from.fill(&mut revocation).await?;
                Ok(Self::Revoked(Revocation::decode(&revocation)))
            }
            (CHAIN, Ok(length @ 1..)) if usize::from(length) <= MAX_CHAIN => {
                let mut chain = vec![0; length.into()];
                from.fill(&mut chain).await?;
                Ok(Self::Chain(chain))
            }
            (CLUSTER, Ok(length @ 1..)) if usize::from(length) <= MAX_AFFILIATION => {
                let mut bytes = vec![0; length.into()];
                from.fill(&mut bytes).await?;
                let affiliation = Affiliation::decode(&bytes);
                affiliation
                    .map(Self::Cluster)
                    .ok_or(StreamEnd::Protocol("no name of a cluster"))
            }
            _ => Err(StreamEnd::Protocol("no control message")),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::link) struct Input<'a>(pub(in crate::link) &'a [u8]);

    impl Source for Input<'_> {
        async fn fill(&mut self, target: &mut [u8]) -> Result<(), StreamEnd> {
            std::io::Read::read_exact(&mut self.0, target).map_err(|_| StreamEnd::Finished)
        }
    }

    #[tokio::test]
    async fn a_message_is_read_only_when_it_is_complete() {
        let seen = |address: &str| Control::Seen(address.parse().unwrap());
        let (four, six) = (seen("192.0.2.1:9100"), seen("[2001:db8::1]:65535"));
        let revoked = Control::Revoked(Revocation::decode(&[7; REVOCATION_SIZE]));
        let chain = Control::Chain(vec![7; MAX_CHAIN]);
        for message in [
            Control::Drain(u64::MAX),
            Control::Ping,
            Control::Balanced,
            Control::Overflow,
            Control::CheckVm,
            Control::VmRuns,
            Control::Translated([192, 0, 2, 1].into()),
            Control::KeepAlive(Duration::from_millis(u64::MAX)),
            four,
            six,
            revoked,
            chain,
            Control::Cluster(Affiliation::decode(b"\x02production").unwrap()),
        ] {
            let bytes = message.encode();
            assert_eq!(Control::read(&mut Input(&bytes)).await, Ok(message));
            for end in 0..bytes.len() {
                assert!(Control::read(&mut Input(&bytes[..end])).await.is_err());
            }
        }
    }

    #[tokio::test]
    async fn unknown_kinds_and_impossible_values_are_refused() {
        let too_long = (CHAIN, MAX_CHAIN as u64 + 1);
        let of_tokens = [(REVOKED, 1), (CHAIN, 0), too_long, (CHAIN, u64::MAX)];
        let of_clusters = [0, 1, 9, 65].map(|length| (CLUSTER, length));
        for (kind, value) in [
            [(0, 1), (13, 0), (SEEN, 0), (SEEN, 65_536)],
            of_tokens,
            of_clusters,
            [(CHECK_VM, 1), (VM_RUNS, 1), (TRANSLATED, 1), (255, 0)],
        ]
        .concat()
        {
            let bytes = [&[kind][..], &value.to_be_bytes(), &[1; 16]].concat();
            let read = Control::read(&mut Input(&bytes)).await;
            assert!(matches!(read, Err(StreamEnd::Protocol(_))), "{read:?}");
        }
    }
}
