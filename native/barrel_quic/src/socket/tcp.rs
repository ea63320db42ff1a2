//! Datagrams over TCP, for networks that block UDP and for forwarded ports.
//!
//! ```text
//! initiator, once:  | "barrel/1" |
//! both directions:  | length: u16, BE | datagram |  ...
//! ```
//!
//! QUIC runs above it unchanged, and repeats what seems lost. So the queue is short, and drops
//! datagrams when it is full, as a router does. `progress` tells a slow connection from a failed one.

mod counters;
mod progress;

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Notify;

use self::progress::Progress;
use crate::socket::bind_device;
use crate::socket::udp::UdpIo;

/// Lets the acceptor refuse another protocol at its first byte.
const PREAMBLE: &[u8] = b"barrel/1";

/// Bytes before each datagram.
pub(crate) const PREFIX: usize = 2;

/// The largest datagram. Larger probes of the datagram size are dropped.
pub(crate) const MAX_DATAGRAM: usize = 16 << 10;

/// A queue with more bytes takes no datagrams. It is what one turn of a scheduler sends.
const MAX_QUEUE: usize = 64 << 10;

/// Bytes that the system may hold without having sent them.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 64 << 10;

/// Bytes of one read.
const READ_BUFFER: usize = 128 << 10;

/// Connections that the system completes before they are accepted.
const BACKLOG: u32 = 1024;

/// A crashing VM sends while another thread may be suspended with the lock of the queue.
const LOCK_WAIT: Duration = Duration::from_millis(50);

/// One TCP connection. Any thread may send.
pub(crate) struct TcpIo {
    stream: TcpStream,
    pub(crate) is_initiator: bool,
    /// Guards the bytes that the system has not taken yet.
    queue: Mutex<Vec<u8>>,
    /// The queue is no longer empty.
    queued: Notify,
    pub(crate) progress: Progress,
}

/// The peer does not speak this protocol.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// Finds the frames in the bytes of a connection.
pub(crate) struct FrameReader {
    buffer: Vec<u8>,
    /// The part of the buffer that is received and not yet returned.
    start: usize,
    end: usize,
    /// The part of the preamble that is still expected.
    preamble: &'static [u8],
}

fn new_socket(address: SocketAddr, like: &UdpIo) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(device) = like.device() {
        bind_device(&SockRef::from(&socket), device)?;
    }
    Ok(socket)
}

/// Listens at the IP address and on the interface of a UDP socket. `dual`: also for IPv4 at `::`.
///
/// # Errors
/// The port cannot be bound.
pub(crate) fn listen(like: &UdpIo, port: u16, dual: bool) -> io::Result<TcpListener> {
    let mut address = like.address();
    address.set_port(port);
    let socket = new_socket(address, like)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        SockRef::from(&socket).set_only_v6(!dual)?;
    }
    // The connections of the previous start must not keep the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl TcpIo {
    /// Connects from the IP address and the interface of a UDP socket.
    ///
    /// # Errors
    /// There is no connection.
    ///
    /// # Cancel safety
    /// The socket is closed.
    pub(crate) async fn connect(like: &UdpIo, remote: SocketAddr) -> io::Result<Self> {
        let (socket, ip) = (new_socket(remote, like)?, like.address().ip());
        if !ip.is_unspecified() && !remote.ip().is_loopback() {
            socket.bind(SocketAddr::new(ip, 0))?;
        }
        Self::new(socket.connect(remote).await?, true)
    }

    /// # Errors
    /// The connection has ended.
    pub(crate) fn new(stream: TcpStream, is_initiator: bool) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        // An emulator may lack the option, which only shortens the queue.
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT);
        Ok(Self {
            stream,
            is_initiator,
            queue: Mutex::new(if is_initiator { PREAMBLE } else { &[] }.to_vec()),
            queued: Notify::new(),
            progress: Progress::default(),
        })
    }

    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        self.stream.local_addr().ok()
    }

    /// Sends or drops datagrams of `stride` bytes, of which the last may be shorter. Never waits for the peer.
    pub(super) fn send(&self, contents: &[u8], stride: usize) {
        let Some(mut queue) = self.queue.try_lock_for(LOCK_WAIT) else {
            return;
        };
        if queue.len() > MAX_QUEUE {
            return;
        }
        for datagram in contents.chunks(stride) {
            frame(datagram, &mut queue);
        }
        // `flush` meets an error again, and ends the tunnel.
        let _ = self.write(&mut queue);
        if !queue.is_empty() {
            self.queued.notify_one();
        }
        self.progress.count_moved(contents.len());
    }

    fn write(&self, queue: &mut Vec<u8>) -> io::Result<()> {
        match self.stream.try_write(queue) {
            Ok(written) => drop(queue.drain(..written)),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    /// Writes the queue whenever the system has room. Ends only with an error.
    ///
    /// # Cancel safety
    /// The bytes stay in the queue.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        loop {
            while self.queue.lock().is_empty() {
                self.queued.notified().await;
            }
            self.stream.writable().await?;
            self.write(&mut self.queue.lock())?;
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Calls `on_slow` several times a second while the connection is [slow](progress). Never ends.
    ///
    /// # Cancel safety
    /// Only a sample is lost.
    pub(crate) async fn watch(&self, on_slow: impl Fn()) {
        self.progress.watch(&self.stream, on_slow).await;
    }

    pub(crate) fn reader(&self) -> FrameReader {
        FrameReader::new(!self.is_initiator)
    }

    /// Reads more bytes, and returns their number, which is 0 at the end.
    ///
    /// # Cancel safety
    /// No byte is lost.
    pub(crate) async fn receive(&self, reader: &mut FrameReader) -> io::Result<usize> {
        loop {
            self.stream.readable().await?;
            match reader.fill(|room| self.stream.try_read(room)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }
}

/// Appends a datagram with its length, unless it is too large.
pub(crate) fn frame(datagram: &[u8], to: &mut Vec<u8>) {
    if datagram.len() <= MAX_DATAGRAM {
        to.extend_from_slice(&(datagram.len() as u16).to_be_bytes());
        to.extend_from_slice(datagram);
    }
}

/// The length of the datagram in the first frame.
pub(crate) fn first_length(frames: &[u8]) -> Option<usize> {
    let prefix = frames.first_chunk::<PREFIX>()?;
    Some(u16::from_be_bytes(*prefix).into())
}

impl FrameReader {
    pub(crate) fn new(expects_preamble: bool) -> Self {
        Self {
            buffer: vec![0; READ_BUFFER],
            start: 0,
            end: 0,
            preamble: if expects_preamble { PREAMBLE } else { &[] },
        }
    }

    /// Lets `read` fill the free room. That is never empty after [`take_frames`](Self::take_frames).
    pub(crate) fn fill(
        &mut self,
        read: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let count = read(&mut self.buffer[self.end..])?;
        self.end += count;
        Ok(count)
    }

    /// Removes and returns the complete frames.
    ///
    /// # Errors
    /// The connection must be closed.
    pub(crate) fn take_frames(&mut self) -> Result<&[u8], Malformed> {
        let checked = self.preamble.len().min(self.end - self.start);
        if self.buffer[self.start..][..checked] != self.preamble[..checked] {
            return Err(Malformed);
        }
        self.preamble = &self.preamble[checked..];
        self.start += checked;
        let first = self.start;
        while let Some(length) = first_length(&self.buffer[self.start..self.end]) {
            if !(1..=MAX_DATAGRAM).contains(&length) {
                return Err(Malformed);
            }
            if self.start + PREFIX + length > self.end {
                break;
            }
            self.start += PREFIX + length;
        }
        Ok(&self.buffer[first..self.start])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    fn read_in_pieces(bytes: &[u8], piece: usize) -> Result<Vec<u8>, Malformed> {
        let (mut reader, mut frames) = (FrameReader::new(true), Vec::new());
        for mut piece in bytes.chunks(piece) {
            while reader.fill(|room| piece.read(room)).unwrap() > 0 {
                frames.extend_from_slice(reader.take_frames()?);
            }
        }
        Ok(frames)
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn the_counters_of_both_ends_show_the_bytes_of_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let sender = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (receiver, _) = listener.accept().await.unwrap();
        let Some(before) = counters::read(&sender) else {
            // An emulator or a sandbox may lack sock_diag.
            return;
        };
        assert_eq!(sender.try_write(&[7; 100]).unwrap(), 100);
        receiver.readable().await.unwrap();
        assert_eq!(
            counters::read(&sender).unwrap().written,
            before.written + 100
        );
        assert_eq!(counters::read(&receiver).unwrap().arrived, 1);
    }

    #[test]
    fn frames_are_found_however_the_bytes_arrive() {
        let mut frames = Vec::new();
        for length in [1, 1200, MAX_DATAGRAM, MAX_DATAGRAM + 1].repeat(10) {
            frame(&vec![7; length], &mut frames);
        }
        assert_eq!(frames.len(), 10 * (1201 + MAX_DATAGRAM + 3 * PREFIX));
        let stream = [PREAMBLE, &frames, &[0, 9, 1]].concat();
        for piece in [3, 1000, stream.len()] {
            assert_eq!(read_in_pieces(&stream, piece).as_ref(), Ok(&frames));
        }
    }

    #[test]
    fn a_wrong_byte_of_the_preamble_and_a_wrong_length_are_refused_at_once() {
        let too_long = (MAX_DATAGRAM as u16 + 1).to_be_bytes();
        let lengths = [[0, 0], too_long].map(|length| [PREAMBLE, &length].concat());
        for bytes in [b"G", &b"barrel/2"[..], &lengths[0], &lengths[1]] {
            assert_eq!(read_in_pieces(bytes, 1), Err(Malformed));
        }
    }
}
