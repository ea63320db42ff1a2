//! The handle of a connection, for the tasks that set up and supervise a link.
//!
//! Its functions wait for the lock of the connection, except those that return an address.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quinn::crypto::rustls::HandshakeData;
use quinn_proto::{ConnectionStats, Dir, Side, VarInt};

use super::halves::{self, RecvStream, SendStream};
use super::receive_window::ReceiveWindow;
use super::silence::{Role, Silence};
use super::state::State;
use super::turn::Core;
use crate::congestion;
use crate::identity::tls::{KeyingMaterial, NoExporter};
use crate::seam::{Code, LinkEnd, RttStats};

/// The connection closes when its last handle is dropped.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Owner>);

struct Owner(Arc<Core>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.is_dropped.store(true, Ordering::SeqCst);
        self.0.wake_task();
    }
}

impl Connection {
    pub(super) fn new(core: Arc<Core>) -> Self {
        Self(Arc::new(Owner(core)))
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        &self.0.0
    }

    /// Changes the state, and wakes the task to send the result. Does nothing after a panic.
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        let _ = self.core().with_state(change);
        self.core().wake_task();
    }

    fn inspect<T: Default>(&self, read: impl FnOnce(&mut State) -> T) -> T {
        self.core().with_state(read).unwrap_or_default()
    }

    /// Waits until `check` has a result, or the connection has ended.
    ///
    /// # Cancel safety
    /// A result is returned in the poll that finds it. This holds for all callers below.
    async fn wait_for<T>(&self, check: impl Fn(&mut State) -> Option<T>) -> Result<T, LinkEnd> {
        loop {
            let mut news = pin!(self.core().news.notified());
            news.as_mut().enable();
            let found =
                |state: &mut State| check(state).map(Ok).or_else(|| state.end.clone().map(Err));
            if let Some(result) = self.core().with_state(found)? {
                return result;
            }
            news.await;
        }
    }

    /// Waits for the end of the TLS handshake.
    pub(crate) async fn established(&self) -> Result<(), LinkEnd> {
        self.wait_for(|state| state.is_connected.then_some(()))
            .await
    }

    pub(crate) async fn closed(&self) -> LinkEnd {
        let (Ok(end) | Err(end)) = self.wait_for(|state| state.end.clone()).await;
        end
    }

    /// Whether nothing has arrived for [`SILENT_AFTER`](super::SILENT_AFTER). Does not wait for the lock.
    pub(crate) fn is_silent(&self) -> bool {
        self.core().is_silent.load(Ordering::Relaxed)
    }

    /// Waits until the connection [is silent](Self::is_silent). Never returns if it ends before.
    pub(crate) async fn silent(&self) {
        self.wait_for_silence(Silence::is_silent).await;
    }

    /// Waits until the connection is not silent. Never returns if it ends before.
    pub(crate) async fn answered(&self) {
        self.wait_for_silence(|silence| !silence.is_silent()).await;
    }

    /// Waits until a packet has had no answer for a second. Never returns if the connection ends before.
    pub(crate) async fn unanswered(&self) {
        self.wait_for_silence(Silence::is_unanswered).await;
    }

    /// Waits until several large packets in a row are lost, and starts the count again. Never returns if
    /// the connection ends before.
    pub(crate) async fn narrowed(&self) {
        let take = |state: &mut State| {
            let meter = &state.sender.meter;
            (state.end.is_none() && meter.is_narrow()).then(|| meter.clear_large_losses())
        };
        if self.wait_for(take).await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the socket of this end has dropped datagrams. Only one task may call it.
    pub(crate) async fn overflowed(&self) {
        self.core().overflowed.notified().await;
    }

    /// The socket of the peer has dropped datagrams.
    pub(crate) fn note_peer_overflow(&self) {
        self.inspect(|state| state.sender.meter.note_overflow());
    }

    async fn wait_for_silence(&self, check: fn(&Silence) -> bool) {
        let is_reached = |state: &State| state.end.is_none() && check(&state.silence);
        let reached = self.wait_for(|state| is_reached(state).then_some(()));
        if reached.await.is_err() {
            std::future::pending().await
        }
    }

    pub(crate) async fn open_bi(&self) -> Result<(SendStream, RecvStream), LinkEnd> {
        let id = self.wait_for(|state| state.quic.streams().open(Dir::Bi));
        Ok(halves::pair(self, id.await?))
    }

    pub(crate) async fn accept_bi(&self) -> Result<(SendStream, RecvStream), LinkEnd> {
        let id = self.wait_for(|state| state.quic.streams().accept(Dir::Bi));
        Ok(halves::pair(self, id.await?))
    }

    pub(crate) fn close(&self, code: Code) {
        self.core().close(code);
    }

    /// Closes with a reason phrase other than the name of the code.
    pub(crate) fn close_with(&self, code: Code, reason: String) {
        self.update(|state| state.close_with(code, reason.into()));
    }

    /// The reason phrase with which the peer has closed, or nothing.
    pub(crate) fn peer_reason(&self) -> bytes::Bytes {
        self.inspect(|state| state.peer_reason.clone())
    }

    /// Gives an authenticated peer the configured receive window, and a stream for its credits. The
    /// two ends then alternate in sending keep-alives.
    pub(crate) fn admit(&self) {
        if let Some(engine) = self.core().engine() {
            let window = ReceiveWindow::new(Instant::now(), engine.settings.receive_window);
            self.update(|state| {
                state.window = Some(window);
                (state.quic).set_max_concurrent_streams(Dir::Uni, VarInt::from_u32(1));
                state.quic.answers_pings_at_once = true;
                state.silence.role = match state.quic.side() {
                    Side::Client => Role::Initiator,
                    Side::Server => Role::Acceptor,
                };
            });
        }
    }

    /// See [`Silence::keep_alive_to_announce`].
    pub(crate) fn keep_alive_to_announce(&self) -> Option<Duration> {
        self.inspect(|state| state.silence.keep_alive_to_announce())
    }

    /// See [`Silence::set_peer_keep_alive`].
    pub(crate) fn set_peer_keep_alive(&self, interval: Duration) {
        self.update(|state| state.silence.set_peer_keep_alive(interval));
    }

    /// See [`Silence::announced_keep_alive`].
    pub(crate) fn announced_keep_alive(&self) -> Duration {
        self.inspect(|state| state.silence.announced_keep_alive())
    }

    /// See [`Silence::is_relaxed`]. Also applies a changed idle timeout, on which the interval depends.
    pub(crate) fn set_relaxed(&self, is_relaxed: bool) {
        let Some(engine) = self.core().engine() else {
            return;
        };
        let timeouts = *engine.settings.timeouts.lock();
        let is_sooner = self.inspect(|state| {
            let before = state.silence.deadline();
            state.silence.is_relaxed = is_relaxed;
            state.silence.timeouts = timeouts;
            state.silence.deadline() < before
        });
        if is_sooner {
            self.core().wake_task();
        }
    }

    /// When the latest frame has arrived.
    pub(crate) fn received_at(&self) -> Option<Instant> {
        self.inspect(|state| Some(state.silence.received_at()))
    }

    /// Sets how many streams the peer may have open.
    pub(crate) fn allow_streams(&self, count: u32) {
        let count = VarInt::from_u32(count);
        self.update(|state| state.quic.set_max_concurrent_streams(Dir::Bi, count));
    }

    /// Sends a packet that the peer must acknowledge, even if the windows are full.
    pub(crate) fn ping(&self) {
        self.update(|state| {
            state.quic.ping();
            state.sender.meter.allow_one_transmit();
        });
    }

    /// Forgets the round trip, the congestion window and the datagram size, after a move that quinn
    /// cannot see.
    pub(crate) fn reset_path(&self) {
        self.update(|state| state.reset_path(Instant::now()));
    }

    /// The address by which quinn knows the peer now.
    pub(crate) fn remote_address(&self) -> SocketAddr {
        *self.core().remote.lock()
    }

    /// The address of this machine that the peer has dialled.
    pub(crate) fn local_ip(&self) -> Option<IpAddr> {
        self.core().local_ip
    }

    /// The application protocol that the TLS handshake has chosen.
    pub(crate) fn protocol(&self) -> Option<Vec<u8>> {
        let data = self.inspect(|state| state.quic.crypto_session().handshake_data())?;
        data.downcast::<HandshakeData>().ok()?.protocol
    }

    pub(crate) fn is_post_quantum(&self) -> bool {
        self.inspect(|state| state.is_post_quantum)
    }

    pub(crate) fn rtt(&self) -> Duration {
        self.inspect(|state| state.quic.rtt())
    }

    /// The shortest round trip since the last call, if a packet was acknowledged.
    pub(crate) fn take_shortest_rtt(&self) -> Option<Duration> {
        self.inspect(|state| state.sender.meter.take_shortest_rtt())
    }

    /// The round trip without queues.
    pub(crate) fn least_rtt(&self) -> Duration {
        self.inspect(|state| {
            state
                .sender
                .meter
                .route_rtt(state.quic.min_rtt())
                .min(state.quic.rtt())
        })
    }

    /// Whether [`unanswered`](Self::unanswered) would return.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.inspect(|state| state.silence.is_unanswered())
    }

    pub(crate) fn stats(&self) -> ConnectionStats {
        self.inspect(|state| state.quic.stats())
    }

    pub(crate) fn rtt_stats(&self) -> RttStats {
        self.inspect(|state| congestion::rtt_stats(state.quic.congestion_state()))
    }
}

impl KeyingMaterial for Connection {
    fn export(&self, output: &mut [u8], label: &[u8]) -> Result<(), NoExporter> {
        let exported = self.inspect(|state| {
            let session = state.quic.crypto_session();
            session.export_keying_material(output, label, b"").ok()
        });
        exported.ok_or(NoExporter)
    }
}
