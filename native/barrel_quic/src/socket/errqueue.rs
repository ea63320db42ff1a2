//! ICMP errors about datagrams that were sent, from the error queue of a socket.
//!
//! A host answers a datagram for a closed port with *port unreachable*. With `IP_RECVERR` (ip(7)),
//! Linux queues a report and fails the next call on the socket, whichever peer that call is for. So
//! the user of the socket must empty the queue and repeat a failed send. On other systems this module
//! does nothing.

use std::io;
use std::net::SocketAddr;

use crate::socket::quotes::QUOTE;

/// One report.
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
pub(crate) enum Report {
    /// The host at this address reports its port as closed, and quotes the start of a datagram. ICMP is
    /// not authenticated, so the report may be forged.
    PortClosed(SocketAddr, [u8; QUOTE]),
    /// The same with a quote of only this many bytes, as for a probe.
    ShortQuote(usize),
    /// Any other report: a datagram too large for the path, or a closed port reported by another
    /// host. A router or firewall knows nothing about the process behind the port.
    Other,
}

#[cfg(target_os = "linux")]
pub(crate) use linux::{enable, next};
#[cfg(not(target_os = "linux"))]
pub(crate) use unsupported::{enable, next};

#[cfg(target_os = "linux")]
mod linux {
    use super::{QUOTE, Report, SocketAddr, io};
    use std::io::IoSliceMut;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};
    use std::os::fd::{AsFd, AsRawFd};

    use nix::libc::{
        SO_EE_ORIGIN_ICMP, SO_EE_ORIGIN_ICMP6, c_int, in_pktinfo, in6_pktinfo, sock_extended_err,
        sockaddr_in6,
    };
    use nix::sys::socket::{
        ControlMessageOwned, MsgFlags, SockaddrLike, SockaddrStorage, recvmsg, setsockopt, sockopt,
    };

    /// Type and code of *port unreachable*: RFC 792, and RFC 4443 section 3.1.
    const ICMP: (u8, u8, u8) = (SO_EE_ORIGIN_ICMP, 3, 3);
    const ICMP6: (u8, u8, u8) = (SO_EE_ORIGIN_ICMP6, 1, 4);

    /// Enables error reports on a bound socket.
    ///
    /// # Errors
    /// The system refused the option. The socket still works, without reports.
    pub(crate) fn enable(socket: &impl AsFd, address: SocketAddr) -> io::Result<()> {
        // A dual-stack socket sends over IPv4 too.
        setsockopt(socket, sockopt::Ipv4RecvErr, &true)?;
        if address.is_ipv6() {
            setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
        }
        Ok(())
    }

    /// Takes the oldest report.
    ///
    /// # Errors
    /// `WouldBlock` when there is none.
    pub(crate) fn next(socket: &impl AsRawFd) -> io::Result<Report> {
        // The report comes with the control messages that the socket has enabled for all datagrams:
        // destination and type of service, for both IP versions.
        let mut control = nix::cmsg_space!(
            (sock_extended_err, sockaddr_in6),
            (in6_pktinfo, in_pktinfo),
            [c_int; 4],
            [c_int; 4]
        );
        let mut quote = [0; QUOTE];
        let mut datagram = [IoSliceMut::new(&mut quote)];
        let message = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut datagram,
            Some(&mut control),
            MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT,
        )?;
        let reporter = message.cmsgs()?.find_map(|one| match one {
            ControlMessageOwned::Ipv4RecvErr(error, Some(host)) if is_closed_port(&error) => Some(
                IpAddr::from(Ipv4Addr::from(u32::from_be(host.sin_addr.s_addr))),
            ),
            ControlMessageOwned::Ipv6RecvErr(error, Some(host)) if is_closed_port(&error) => {
                Some(IpAddr::from(Ipv6Addr::from(host.sin6_addr.s6_addr)).to_canonical())
            }
            _ => None,
        });
        let quoted = message.bytes;
        // The address of a report is the destination of the quoted datagram.
        Ok(match message.address.as_ref().and_then(address) {
            Some(address) if reporter == Some(address.ip().to_canonical()) => match quoted {
                QUOTE => Report::PortClosed(address, quote),
                _ => Report::ShortQuote(quoted),
            },
            _ => Report::Other,
        })
    }

    fn is_closed_port(error: &sock_extended_err) -> bool {
        [ICMP, ICMP6].contains(&(error.ee_origin, error.ee_type, error.ee_code))
    }

    fn address(raw: &SockaddrStorage) -> Option<SocketAddr> {
        raw.family()?;
        let v4 = raw.as_sockaddr_in().map(|a| SocketAddrV4::from(*a).into());
        v4.or_else(|| raw.as_sockaddr_in6().map(|a| SocketAddrV6::from(*a).into()))
    }
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use super::{Report, SocketAddr, io};

    pub(crate) fn enable<S>(_socket: &S, _address: SocketAddr) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn next<S>(_socket: &S) -> io::Result<Report> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use std::net::UdpSocket;
    use std::time::{Duration, Instant};

    const DATAGRAM: &[u8; 30] = b"a datagram for the closed port";

    /// Sends a datagram to a closed port, and returns the port's address and the report.
    fn report(from: &str, to: &str) -> (SocketAddr, Report) {
        let socket = UdpSocket::bind(from).unwrap();
        enable(&socket, socket.local_addr().unwrap()).unwrap();
        // A socket connected to itself reserves the port, which is closed to other senders.
        let holder = UdpSocket::bind(to).unwrap();
        let closed = holder.local_addr().unwrap();
        holder.connect(closed).unwrap();
        socket.send_to(DATAGRAM, closed).unwrap();
        // Loopback answers within the call, or on another processor soon after.
        let deadline = Instant::now() + Duration::from_secs(30);
        let report = loop {
            match next(&socket) {
                Ok(report) => break report,
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
            assert!(Instant::now() < deadline, "no report");
            std::thread::yield_now();
        };
        let left = next(&socket).unwrap_err();
        assert_eq!(left.kind(), io::ErrorKind::WouldBlock);
        // The queue is empty, so no error is left for the next call either.
        socket
            .send_to(b"to myself", socket.local_addr().unwrap())
            .unwrap();
        (closed, report)
    }

    fn port_closed(address: SocketAddr) -> Report {
        Report::PortClosed(address, *DATAGRAM.first_chunk().unwrap())
    }

    #[test]
    fn a_closed_port_is_reported_with_the_address_sent_to() {
        let (closed, report) = report("127.0.0.1:0", "127.0.0.1:0");
        assert_eq!(report, port_closed(closed));
    }

    #[test]
    fn a_closed_port_over_ipv6_is_reported_too() {
        if UdpSocket::bind("[::1]:0").is_err() {
            return; // no IPv6 on this host
        }
        let (closed, report) = report("[::1]:0", "[::1]:0");
        assert_eq!(report, port_closed(closed));
    }

    #[test]
    fn a_datagram_too_large_for_the_interface_is_no_closed_port() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        enable(&socket, socket.local_addr().unwrap()).unwrap();
        let own = socket.local_addr().unwrap();
        assert!(socket.send_to(&[0; 65_600], own).is_err());
        while let Ok(report) = next(&socket) {
            assert_eq!(report, Report::Other);
        }
    }
}
