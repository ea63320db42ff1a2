//! Unpacks the datagrams of [tunnels](crate::socket::tunnels), and reads TCP connections.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};

use super::Engine;
use super::router::{Batch, Datagram, MIN_COST};
use super::state::State;
use super::turn::{Purpose, Runner};
use crate::socket::paths::OpenTunnel;
use crate::socket::routes::{Path, PathKind};
use crate::socket::tcp::{self, Malformed, TcpIo};
use crate::socket::tunnels::{self, HEADER, SLOW_HOP, Ticket, TunnelIo};

/// A slow tunnel reports its progress at least this often.
const PROGRESS_LIFETIME: Duration = Duration::from_secs(1);

fn tunnelled_datagram(from: SocketAddr, contents: BytesMut) -> Datagram {
    Datagram {
        from,
        // A local address marks the transmits of accepted connections. If such a link moves to UDP,
        // the system chooses the real one.
        to: Some(Ipv6Addr::UNSPECIFIED.into()),
        contents,
    }
}

impl Engine {
    /// Takes datagrams of `stride` bytes that have the header of one circuit. If the circuit ends
    /// here, adds them to `datagrams`. Otherwise forwards or drops them, and returns their cost.
    pub(super) fn unwrap_circuit(
        &self,
        arrival: (Path, Ticket),
        mut run: BytesMut,
        stride: usize,
        datagrams: &mut Vec<Datagram>,
    ) -> usize {
        let paths = self.socket.paths();
        let Some(path) = paths.receive_wrapped(arrival, &run, stride) else {
            return run.len().max(MIN_COST);
        };
        let from = paths.quinn_address(path);
        while !run.is_empty() {
            let mut contents = run.split_to(stride.min(run.len()));
            contents.advance(HEADER);
            if contents == SLOW_HOP
                && let Some(tunnel) = paths.tunnel(path)
            {
                tunnel.note_slow(Instant::now());
            }
            paths.handle_challenge(path, &contents);
            datagrams.push(tunnelled_datagram(from, contents));
        }
        0
    }

    /// Serves a TCP tunnel until it ends. `admit` gets the bytes of each read's complete frames.
    ///
    /// # Errors
    /// The peer does not speak the protocol, or `admit` has returned false.
    ///
    /// # Cancel safety
    /// The tunnel must be closed, because a part of a frame is lost.
    pub(crate) async fn serve_tcp(
        &self,
        open: &OpenTunnel,
        admit: impl FnMut(usize) -> bool,
    ) -> Result<(), Malformed> {
        let TunnelIo::Tcp(tcp) = &open.tunnel.io else {
            return Ok(());
        };
        tokio::select! {
            result = self.read_tcp(open, tcp, admit) => result,
            _ = tcp.flush() => Ok(()),
            () = tcp.watch(|| self.report_slow(open)) => Ok(()),
            () = open.tunnel.ended() => Ok(()),
        }
    }

    fn report_slow(&self, open: &OpenTunnel) {
        let paths = self.socket.paths();
        open.tunnel.note_slow(Instant::now());
        paths.forwarding().report_slow_hop(paths, open.path);
    }

    /// The latest time at which the tunnel of a connection has shown that it works, although the
    /// connection may have received no packet.
    pub(super) fn tunnel_progress(&self, state: &State) -> Option<Instant> {
        let (paths, quic) = (self.socket.paths(), &state.quic);
        let path = paths.path(quic.remote_address(), quic.side().is_client());
        if path.kind() == PathKind::Direct {
            return None;
        }
        let tunnel = paths.tunnel(path).filter(|tunnel| !tunnel.is_cut())?;
        // The datagrams of circuits must not replace the keep-alives of the link to their relay.
        let read_at = tunnel.read_at().filter(|_| state.silence.is_waiting());
        tunnel.slow_at(paths).max(read_at)
    }

    /// Whether the full queue of a working tunnel explains the losses of a connection.
    pub(super) fn is_tunnel_busy(&self, state: &State, now: Instant) -> bool {
        (self.tunnel_progress(state)).is_some_and(|at| now < at + PROGRESS_LIFETIME)
    }

    async fn read_tcp(
        &self,
        open: &OpenTunnel,
        tcp: &TcpIo,
        mut admit: impl FnMut(usize) -> bool,
    ) -> Result<(), Malformed> {
        let mut reader = tcp.reader();
        while let Ok(count @ 1..) = tcp.receive(&mut reader).await {
            self.socket.count_received(count);
            let frames = reader.take_frames()?;
            tcp.progress.count_read(count, frames.len());
            if !admit(frames.len()) {
                return Err(Malformed);
            }
            if !open.tunnel.is_cut() {
                self.handle_frames(open.path, frames);
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Routes complete frames of a TCP connection.
    fn handle_frames(&self, path: Path, frames: &[u8]) {
        let paths = self.socket.paths();
        let from = paths.quinn_address(path);
        let mut frames = BytesMut::from(frames);
        let mut datagrams = Vec::new();
        while let Some(length) = tcp::first_length(&frames) {
            frames.advance(tcp::PREFIX);
            let contents = frames.split_to(length);
            if let Some((ticket, _)) = tunnels::leading_run(&contents, length) {
                self.unwrap_circuit((path, ticket), contents, length, &mut datagrams);
            } else {
                paths.handle_challenge(path, &contents);
                datagrams.push(tunnelled_datagram(from, contents));
            }
        }
        let mut batch = Batch::default();
        self.route_all(self.router.lock(), &mut datagrams, &mut batch);
        for core in &batch.cores {
            core.try_turn(self, Runner::Reader, Purpose::Read);
        }
    }
}
