//! Routes the datagrams of [tunnels](crate::socket::tunnels), and reads TCP connections.

use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use quinn::udp::RecvMeta;

use super::Engine;
use super::router::{Batch, MIN_COST, Router};
use super::state::State;
use super::turn::{BULK, Purpose, Runner};
use crate::socket::paths::OpenTunnel;
use crate::socket::routes::{Path, PathKind};
use crate::socket::tcp::{self, Malformed, TcpIo};
use crate::socket::tunnels::{self, HEADER, SLOW_HOP, Ticket, TunnelIo};

/// A slow tunnel reports its progress at least this often.
const PROGRESS_LIFETIME: Duration = Duration::from_secs(1);

impl Router {
    /// Routes or forwards datagrams of `stride` bytes that have the header of one circuit.
    pub(super) fn route_wrapped(
        &mut self,
        (engine, now): (&Engine, Instant),
        arrival: (Path, Ticket),
        (mut run, stride): (BytesMut, usize),
        batch: &mut Batch,
    ) {
        let paths = engine.socket.paths();
        let Some(path) = paths.receive_wrapped(arrival, &run, stride) else {
            batch.cost += run.len().max(MIN_COST);
            return;
        };
        let meta = tunnel_meta(engine, path);
        while !run.is_empty() {
            let mut datagram = run.split_to(stride.min(run.len()));
            datagram.advance(HEADER);
            if datagram == SLOW_HOP
                && let Some(tunnel) = paths.tunnel(path)
            {
                tunnel.note_slow(now);
            }
            paths.handle_challenge(path, &datagram);
            self.route(engine, now, &meta, datagram, batch);
        }
    }

    /// Routes complete frames of a TCP connection.
    fn route_frames(&mut self, engine: &Engine, path: Path, mut frames: BytesMut) -> Batch {
        let (now, meta) = (Instant::now(), tunnel_meta(engine, path));
        let mut batch = Batch::default();
        while let Some(length) = tcp::first_length(&frames) {
            frames.advance(tcp::PREFIX);
            let datagram = frames.split_to(length);
            if let Some((ticket, _)) = tunnels::leading_run(&datagram, length) {
                let run = (datagram, length);
                self.route_wrapped((engine, now), (path, ticket), run, &mut batch);
            } else {
                engine.socket.paths().handle_challenge(path, &datagram);
                self.route(engine, now, &meta, datagram, &mut batch);
            }
        }
        batch
    }
}

fn tunnel_meta(engine: &Engine, path: Path) -> RecvMeta {
    RecvMeta {
        addr: engine.socket.paths().quinn_address(path),
        // A local address marks the transmits of accepted connections. If such a link moves to UDP,
        // the system chooses the real one.
        dst_ip: Some(Ipv6Addr::UNSPECIFIED.into()),
        ..RecvMeta::default()
    }
}

impl Engine {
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

    fn handle_frames(&self, path: Path, frames: &[u8]) {
        let batch = self.router.lock().route_frames(self, path, frames.into());
        if batch.cost >= BULK {
            self.watcher.note_bulk();
        }
        for core in &batch.cores {
            core.try_turn(self, Runner::Reader, Purpose::Read);
        }
    }
}
