//! Sends an IPv4 datagram from a given address on macOS, which takes that address only from
//! `IP_PKTINFO`. quinn-udp uses this control message only on Linux.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::libc::{in_addr, in_pktinfo};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use quinn::udp::Transmit;

/// Sends one datagram.
///
/// # Errors
/// The system has not taken the datagram.
pub(super) fn send(
    socket: &UdpSocket,
    source: Ipv4Addr,
    transmit: &Transmit<'_>,
) -> io::Result<()> {
    let info = in_pktinfo {
        ipi_ifindex: 0,
        ipi_spec_dst: in_addr {
            s_addr: u32::from_ne_bytes(source.octets()),
        },
        ipi_addr: in_addr { s_addr: 0 },
    };
    sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(transmit.contents)],
        &[ControlMessage::Ipv4PacketInfo(&info)],
        MsgFlags::empty(),
        Some(&SockaddrStorage::from(transmit.destination)),
    )?;
    Ok(())
}

// Only Linux has a second loopback address by default.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use super::*;
    use crate::socket::bind;

    #[test]
    fn a_datagram_leaves_from_the_given_address_with_and_without_dual_stack() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let source = Ipv4Addr::new(127, 0, 0, 2);
        for ip in [None, Some(Ipv4Addr::UNSPECIFIED.into())] {
            let bound = bind(ip, &[0]).unwrap();
            let mut destination = receiver.local_addr().unwrap();
            if bound.address.is_ipv6() {
                destination.set_ip(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
            }
            let transmit = Transmit {
                destination,
                ecn: None,
                contents: b"answer",
                segment_size: None,
                src_ip: None,
            };
            send(&bound.socket, source, &transmit).unwrap();
            let from = SocketAddr::from((source, bound.address.port()));
            assert_eq!(receiver.recv_from(&mut [0; 8]).unwrap(), (6, from));
        }
    }
}
