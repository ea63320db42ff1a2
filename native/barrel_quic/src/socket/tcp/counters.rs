//! Reads the system's counters of a TCP connection.
//!
//! No dependency offers `TCP_INFO` without `unsafe`, so this requests the same structure from
//! sock_diag(7), as `ss` does. Only Linux has that.

use std::time::Duration;

#[cfg(target_os = "linux")]
pub(super) use linux::read;

/// Totals since the start of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// Bytes that the system has taken.
    pub(super) written: u64,
    /// Bytes that the other end has acknowledged in order.
    pub(super) acknowledged: u64,
    /// Changes when the other end acknowledges a segment, also behind a gap.
    pub(super) delivered: u64,
    /// Segments with data that have arrived. Duplicates count, because they can fill a line for seconds.
    pub(super) arrived: u64,
    pub(super) min_rtt: Duration,
}

#[cfg(not(target_os = "linux"))]
pub(super) fn read(_: &tokio::net::TcpStream) -> Option<Counters> {
    None
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io::Read;
    use std::net::IpAddr;
    use std::time::Duration;

    use nix::libc;
    use nix::net::if_::if_nametoindex;
    use socket2::{Domain, SockRef, Socket, Type};
    use tokio::net::TcpStream;

    use super::Counters;

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const INET_DIAG_INFO: u16 = 2;

    /// Bytes of `nlmsghdr` and `inet_diag_req_v2`.
    const REQUEST_SIZE: u32 = 72;

    // Offsets in the reply, which starts with `nlmsghdr` and `inet_diag_msg`.
    const MESSAGE_TYPE: usize = 4;
    const WRITE_QUEUE: usize = 76;
    const ATTRIBUTES: usize = 88;

    // Offsets in `tcp_info`. Linux has the last one since 4.18.
    const BYTES_ACKED: usize = 120;
    const MIN_RTT: usize = 148;
    const DATA_SEGS_IN: usize = 152;
    const DELIVERED: usize = 192;

    /// Never waits. `None`: the connection has ended, or the system refuses the request.
    pub(in crate::socket::tcp) fn read(stream: &TcpStream) -> Option<Counters> {
        let (domain, protocol) = (libc::AF_NETLINK.into(), libc::NETLINK_SOCK_DIAG.into());
        let mut socket = Socket::new(domain, Type::DGRAM.nonblocking(), Some(protocol)).ok()?;
        socket.send(&encode_request(stream)?).ok()?;
        let mut reply = [0; 1024];
        let length = socket.read(&mut reply).ok()?;
        decode_reply(&reply[..length])
    }

    fn encode_request(stream: &TcpStream) -> Option<Vec<u8>> {
        let (local, remote) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
        let interface = match SockRef::from(stream).device().ok()? {
            Some(name) => if_nametoindex(&name[..]).ok()?,
            None => 0,
        };
        let family = i32::from(Domain::for_address(local)) as u8;
        let extensions = 1 << (INET_DIAG_INFO - 1);
        let (sequence_and_port, all_states, no_cookie) = ([0; 8], [0xff; 4], [0xff; 8]);
        let padded = |ip| match ip {
            IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
            IpAddr::V6(ip) => ip.octets(),
        };
        let fields = [
            &REQUEST_SIZE.to_ne_bytes()[..],
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
            &sequence_and_port,
            &[family, libc::IPPROTO_TCP as u8, extensions, 0],
            &all_states,
            &local.port().to_be_bytes(),
            &remote.port().to_be_bytes(),
            &padded(local.ip()),
            &padded(remote.ip()),
            &interface.to_ne_bytes(),
            &no_cookie,
        ];
        Some(fields.concat())
    }

    fn decode_reply(reply: &[u8]) -> Option<Counters> {
        if u16::from_ne_bytes(field(reply, MESSAGE_TYPE)?) != SOCK_DIAG_BY_FAMILY {
            return None;
        }
        let info = find_info(reply.get(ATTRIBUTES..)?)?;
        let short = |bytes, at| u64::from(field(bytes, at).map_or(0, u32::from_ne_bytes));
        let acknowledged = u64::from_ne_bytes(field(info, BYTES_ACKED)?);
        Some(Counters {
            written: acknowledged + short(reply, WRITE_QUEUE),
            acknowledged,
            delivered: acknowledged + short(info, DELIVERED),
            arrived: short(info, DATA_SEGS_IN),
            min_rtt: Duration::from_micros(short(info, MIN_RTT)),
        })
    }

    fn find_info(mut attributes: &[u8]) -> Option<&[u8]> {
        loop {
            let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
            let value = attributes.get(4..length)?;
            if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
                return Some(value);
            }
            attributes = attributes.get(length.next_multiple_of(4)..)?;
        }
    }

    fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
        bytes.get(at..)?.first_chunk().copied()
    }
}
