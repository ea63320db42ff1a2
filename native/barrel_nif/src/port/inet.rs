//! Answers the requests of OTP's `inet` module, which programs make on the ports of
//! `erlang:system_info(dist_ctrl)` as if they were TCP sockets.
//!
//! The numbers and formats are those of `prim_inet.erl` and `inet_int.hrl`, OTP 25 to 29.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// `prim_inet` adds this to the number of a request.
const MAGIC: u32 = 0x03f1_a300;

const PEER_NAME: u32 = MAGIC + 4;
const SOCKET_NAME: u32 = MAGIC + 5;
const SET_OPTIONS: u32 = MAGIC + 7;
const GET_OPTIONS: u32 = MAGIC + 8;
const GET_STATISTICS: u32 = MAGIC + 11;
const GET_STATUS: u32 = MAGIC + 16;
const SOCKET_NAMES: u32 = MAGIC + 29;
const PEER_NAMES: u32 = MAGIC + 30;

/// The first byte of a reply.
const ERROR: u8 = 0;
const OK: u8 = 1;

/// The status flags `open`, `bound` and `connected`.
const CONNECTED: u32 = 1 | 2 | 4;

/// Options.
const LINGER: u8 = 3;
const SNDBUF: u8 = 6;
const RECBUF: u8 = 7;
const NODELAY: u8 = 10;
const BUFFER: u8 = 20;
const HEADER: u8 = 21;
const ACTIVE: u8 = 22;
const PACKET: u8 = 23;
const MODE: u8 = 24;
const DELIVER: u8 = 25;
const HIGH_WATERMARK: u8 = 27;
const LOW_WATERMARK: u8 = 28;
const SEND_TIMEOUT: u8 = 30;
const RAW: u8 = 34;
const HIGH_MSGQ_WATERMARK: u8 = 36;
const LOW_MSGQ_WATERMARK: u8 = 37;

/// Options whose value is not a number, and which have no meaning for a connected socket: those
/// of multicast, `netns`, `bind_to_device` and `pktoptions`.
const UNSUPPORTED: [u8; 6] = [11, 14, 15, 38, 42, 45];

/// Options that would change how packets reach ERTS, with the values of a TCP channel:
/// no header, `{active, true}`, `{packet, 4}`, `binary` and `{deliver, port}`.
const FIXED: [(u8, u32); 5] = [
    (HEADER, 0),
    (ACTIVE, 1),
    (PACKET, 3),
    (MODE, 1),
    (DELIVER, 0),
];

/// The length field that precedes a packet in the stream.
const LENGTH_BYTES: u64 = 4;

/// The name of a POSIX error.
type Errno = &'static str;

/// The packets of one direction, without ticks.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) packets: u64,
    bytes: u64,
    largest: u64,
    /// The sum of the distances between each packet's size and the average at that time.
    deviations: u64,
}

impl Traffic {
    pub(super) fn count(&mut self, len: usize) {
        if len > 0 {
            let size = len as u64 + LENGTH_BYTES;
            self.packets += 1;
            self.bytes += size;
            self.largest = self.largest.max(size);
            self.deviations += size.abs_diff(self.per_packet(self.bytes));
        }
    }

    fn per_packet(&self, sum: u64) -> u64 {
        sum / self.packets.max(1)
    }
}

/// What a request may ask about a channel.
pub(super) struct Facts<'a> {
    pub(super) received: &'a Traffic,
    pub(super) sent: &'a Traffic,
    /// Bytes that wait to be sent.
    pub(super) queued: usize,
    /// The local and the remote address, while the link exists.
    pub(super) addresses: &'a dyn Fn() -> Option<(SocketAddr, SocketAddr)>,
}

/// The socket options of one port. They have no effect, and read back as they were set.
pub(super) struct Options(BTreeMap<u8, Vec<u8>>);

impl Options {
    /// The sizes of buffers read as the windows until they are set.
    pub(super) fn new(send_window: u32, receive_window: u32) -> Self {
        let defaults = [
            (SNDBUF, send_window),
            (HIGH_WATERMARK, send_window),
            (LOW_WATERMARK, send_window / 2),
            (HIGH_MSGQ_WATERMARK, send_window),
            (LOW_MSGQ_WATERMARK, send_window / 2),
            (RECBUF, receive_window),
            (BUFFER, receive_window),
            (NODELAY, 1),
            // `infinity`
            (SEND_TIMEOUT, u32::MAX),
        ];
        let values = defaults.into_iter().chain(FIXED);
        let encoded = values.map(|(option, value)| (option, value.to_be_bytes().to_vec()));
        Self(encoded.collect())
    }

    /// Returns the reply, or `None` for a command that is not a supported request.
    pub(super) fn answer(&mut self, command: u32, data: &[u8], facts: &Facts) -> Option<Vec<u8>> {
        let addresses = || (facts.addresses)().ok_or("enotconn");
        let result = match command {
            SOCKET_NAME | SOCKET_NAMES => addresses().map(|(local, _)| encode_address(local)),
            PEER_NAME | PEER_NAMES => addresses().map(|(_, remote)| encode_address(remote)),
            SET_OPTIONS => self.set(data).ok_or("einval").map(|()| Vec::new()),
            GET_OPTIONS => self.get(data).ok_or("einval"),
            GET_STATISTICS => encode_statistics(data, facts),
            GET_STATUS => Ok(CONNECTED.to_be_bytes().to_vec()),
            _ => return None,
        };
        Some(match result {
            Ok(reply) => [&[OK], &reply[..]].concat(),
            Err(name) => [&[ERROR], name.as_bytes()].concat(),
        })
    }

    /// Stores all options of a request, or none of them.
    fn set(&mut self, mut data: &[u8]) -> Option<()> {
        let mut changed = self.0.clone();
        while let Some(&option) = data.split_off_first() {
            if option == RAW {
                // The protocol, the option, and the length of the value.
                let len = read_number(data.split_off(..12)?.get(8..)?)?;
                data.split_off(..len as usize)?;
                continue;
            }
            let value = data.split_off(..value_len(option)?)?;
            let before = changed.insert(option, value.to_vec());
            if FIXED.iter().any(|(fixed, _)| *fixed == option) && before? != value {
                return None;
            }
        }
        self.0 = changed;
        Some(())
    }

    /// Like a TCP socket, leaves out the options that the port does not have.
    fn get(&self, mut data: &[u8]) -> Option<Vec<u8>> {
        let mut reply = Vec::new();
        while let Some(&option) = data.split_off_first() {
            if option == RAW {
                // The protocol, the option, whether a value follows, and its length.
                let (has_value, len) = data.split_off(..13)?.get(8..)?.split_first()?;
                if *has_value == 1 {
                    data.split_off(..read_number(len)? as usize)?;
                }
            } else if let Some(len) = value_len(option) {
                reply.push(option);
                reply.extend(self.0.get(&option).unwrap_or(&vec![0; len]));
            }
        }
        Some(reply)
    }
}

fn value_len(option: u8) -> Option<usize> {
    (!UNSUPPORTED.contains(&option)).then_some(if option == LINGER { 8 } else { 4 })
}

fn read_number(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.try_into().ok()?))
}

fn encode_address(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&[1], &port[..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&[2], &port[..], &ip.octets()].concat(),
    }
}

fn encode_statistics(names: &[u8], facts: &Facts) -> Result<Vec<u8>, Errno> {
    let Facts { received, sent, .. } = facts;
    let mut reply = Vec::new();
    for &name in names {
        // In this order: `recv_cnt`, `recv_max`, `recv_avg`, `recv_dvi`, `send_cnt`,
        // `send_max`, `send_avg`, `send_pend`, `recv_oct` and `send_oct`.
        let (value, len) = match name {
            1 => (received.packets, 4),
            2 => (received.largest, 4),
            3 => (received.per_packet(received.bytes), 4),
            4 => (received.per_packet(received.deviations), 4),
            5 => (sent.packets, 4),
            6 => (sent.largest, 4),
            7 => (sent.per_packet(sent.bytes), 4),
            8 => (facts.queued as u64, 4),
            9 => (received.bytes, 8),
            10 => (sent.bytes, 8),
            _ => return Err("einval"),
        };
        reply.push(name);
        // A count of four bytes wraps, as that of a TCP socket does.
        reply.extend(&value.to_be_bytes()[8 - len..]);
    }
    Ok(reply)
}
