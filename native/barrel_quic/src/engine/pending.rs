//! Infers from quinn's inputs and counters whether it has a packet to send. [`quic`](super::quic)
//! says why quinn cannot be asked.
//!
//! A wrong `Certain` costs one probe of the MTU search, and a needless `Possible` one PING. A wrong
//! `None` would delay frames until the next packet, so every doubt counts as `Possible`.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use quinn_proto::{Connection, FrameStats, Transmit};

/// QUIC's `max_ack_delay`, and a millisecond for a datagram that is newer than its turn.
const ACK_TIMER: Duration = Duration::from_millis(26);

/// quinn acknowledges this many packets without delay.
const PACKETS_PER_ACK: u8 = 2;

/// The size limit of the packets of a probe timeout, and the size of padded ones.
const SMALL: usize = 1200;

/// quinn leaves fewer bytes than this unused in a datagram while it has stream data.
const SLACK: usize = 64;

/// Whether quinn has a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Packet {
    #[default]
    None,
    Possible,
    Certain,
}

#[derive(Default)]
pub(super) struct Pending {
    packet: Packet,
    /// Received packets that need an acknowledgement.
    unacknowledged: u8,
    /// The latest poll had no result. Frames may wait for the window, or for the limit of a path that
    /// is not validated.
    may_be_blocked: bool,
    /// A timer has expired since the latest poll.
    has_timed_out: bool,
    sent: Sent,
}

/// The counters that a datagram can change.
pub(super) struct Received {
    /// Frames that need an acknowledgement.
    eliciting: u64,
    pings: u64,
    /// Frames that quinn answers without delay.
    urgent: u64,
    lost_bytes: u64,
    remote: SocketAddr,
}

/// Counts of sent frames.
#[derive(Default)]
struct Sent {
    acks: u64,
    stream: u64,
    challenges: u64,
    /// A packet of a probe timeout has one of these frames.
    probing: u64,
}

impl Received {
    pub(super) fn of(quic: &Connection) -> Self {
        let stats = quic.stats();
        let frames = &stats.frame_rx;
        Self {
            eliciting: count_eliciting(frames),
            pings: frames.ping,
            urgent: frames.immediate_ack + frames.path_challenge + frames.crypto,
            lost_bytes: stats.path.lost_bytes,
            remote: quic.remote_address(),
        }
    }

    pub(super) fn is_lone_ping_since(&self, before: &Self) -> bool {
        self.pings == before.pings + 1 && self.eliciting == before.eliciting + 1
    }
}

fn count_eliciting(frames: &FrameStats) -> u64 {
    let data = frames.stream + frames.reset_stream + frames.stop_sending + frames.datagram;
    let limits = frames.max_data + frames.max_stream_data;
    let stream_limits = frames.max_streams_bidi + frames.max_streams_uni;
    let blocked = frames.data_blocked + frames.stream_data_blocked;
    let streams_blocked = frames.streams_blocked_bidi + frames.streams_blocked_uni;
    let setup = frames.crypto + frames.new_token + u64::from(frames.handshake_done);
    let ids = frames.new_connection_id + frames.retire_connection_id;
    let paths = frames.path_challenge + frames.path_response;
    let requests = frames.ping + frames.immediate_ack + frames.ack_frequency;
    data + limits + stream_limits + blocked + streams_blocked + setup + ids + paths + requests
}

/// Whether the last datagram of a transmit may have lacked the room for a frame.
pub(super) fn ends_full(transmit: &Transmit, mtu: u16) -> bool {
    let limit = transmit.segment_size.unwrap_or(mtu.into());
    let last = (transmit.size - 1) % limit + 1;
    last + SLACK >= limit || (SMALL - SLACK..=SMALL).contains(&last)
}

impl Pending {
    pub(super) fn raise(&mut self, packet: Packet) {
        self.packet = self.packet.max(packet);
    }

    pub(super) fn is_ack_due(&self) -> bool {
        self.unacknowledged >= PACKETS_PER_ACK
    }

    pub(super) fn next_packet(&self, quic: &mut Connection, now: Instant) -> Packet {
        // quinn starts no timer for the acknowledgement of a packet that has arrived out of order.
        let lacks_timer =
            self.unacknowledged > 0 && quic.poll_timeout().is_none_or(|at| at > now + ACK_TIMER);
        if self.is_ack_due() || lacks_timer || quic.has_pending_retransmits() {
            Packet::Certain
        } else {
            self.packet
        }
    }

    pub(super) fn handle_datagram(&mut self, before: &Received, after: &Received) {
        if after.eliciting != before.eliciting {
            self.unacknowledged = self.unacknowledged.saturating_add(1);
        }
        if after.urgent != before.urgent {
            self.raise(Packet::Certain);
        }
        let has_lost = after.lost_bytes != before.lost_bytes;
        if has_lost || after.remote != before.remote || self.may_be_blocked {
            self.raise(Packet::Possible);
        }
    }

    /// quinn does not say which of its timers has expired.
    pub(super) fn handle_timeout(&mut self) {
        self.has_timed_out = true;
        self.raise(match self.unacknowledged {
            0 => Packet::Possible,
            _ => Packet::Certain,
        });
    }

    pub(super) fn handle_empty_poll(&mut self) {
        (self.packet, self.unacknowledged) = (Packet::None, 0);
        (self.may_be_blocked, self.has_timed_out) = (true, false);
    }

    /// `is_full`: see [`ends_full`].
    pub(super) fn handle_transmit(&mut self, quic: &Connection, to: SocketAddr, is_full: bool) {
        let frames = quic.stats().frame_tx;
        let sent = Sent {
            acks: frames.acks,
            stream: frames.stream,
            challenges: frames.path_challenge,
            probing: frames.immediate_ack + frames.crypto,
        };
        if sent.acks != self.sent.acks {
            self.unacknowledged = 0;
        }
        // Each packet is padded until its path is validated.
        let is_padded = sent.challenges != self.sent.challenges && sent.stream == self.sent.stream;
        // A probe timeout has two packets.
        let has_second = self.has_timed_out && sent.probing != self.sent.probing;
        self.packet = if is_full && !is_padded || has_second || to != quic.remote_address() {
            Packet::Possible
        } else {
            Packet::None
        };
        (self.may_be_blocked, self.has_timed_out) = (false, false);
        self.sent = sent;
    }
}
