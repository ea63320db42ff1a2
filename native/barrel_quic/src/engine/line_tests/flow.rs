//! One QUIC connection in virtual time, whose sender has endless data.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use quinn_proto::{
    Connection, DatagramEvent, Dir, Endpoint, EndpointConfig, Event, PathStats, StreamId,
    TransportConfig, VarInt,
};

use crate::congestion::{Congestion, Meter};
use crate::engine::quic::Quic;
use crate::engine::reassembly::Reassembly;
use crate::engine::receive_window::{ReceiveWindow, Usage};
use crate::engine::sender::Sender;
use crate::engine::settings::{Settings, Start};
use crate::engine::state::varint;
use crate::identity::{certs, tls};

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The timers of a node expire at whole milliseconds.
const TIMER_NANOS: u128 = 1_000_000;

static DATA: [u8; 1 << 16] = [0; 1 << 16];

/// The sender of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The settings, the sender and the receive window of a link.
    Link(Congestion),
    /// quinn's own Cubic without any limit of this library. It stands for TCP.
    Reference,
}

/// One end of a connection.
pub(super) struct End {
    endpoint: Endpoint,
    quic: Option<Quic>,
    sender: Sender,
    /// Datagrams on their way to this end, by time of arrival and number.
    pub(super) inbox: BTreeMap<(Instant, u64), Vec<u8>>,
    /// The machine of this end does nothing until then.
    pub(super) paused_until: Instant,
}

impl End {
    fn new(endpoint: Endpoint, sender: Sender, now: Instant) -> Self {
        Self {
            endpoint,
            quic: None,
            sender,
            inbox: BTreeMap::new(),
            paused_until: now,
        }
    }

    pub(super) fn is_established(&self) -> bool {
        (self.quic.as_ref()).is_some_and(|quic| !quic.is_handshaking())
    }

    /// When this end has something to do. `origin` is the start of the timers.
    pub(super) fn next_event(&mut self, origin: Instant) -> Option<Instant> {
        let arrival = self.inbox.first_key_value().map(|((at, _), _)| *at);
        let timeout = self.quic.as_mut().and_then(|quic| quic.poll_timeout());
        let ticks = timeout.map(|at| (at - origin).as_nanos().div_ceil(TIMER_NANOS));
        let timeout = ticks.map(|ticks| origin + Duration::from_millis(ticks as u64));
        let next = arrival.into_iter().chain(timeout).min();
        next.map(|at| at.max(self.paused_until))
    }

    /// Handles the datagrams that have arrived, and calls `collect` after each.
    fn receive(&mut self, now: Instant, mut collect: impl FnMut(&mut Connection)) {
        let buffer = &mut Vec::new();
        while let Some(entry) = self.inbox.first_entry().filter(|one| one.key().0 <= now) {
            let datagram = Bytes::from(entry.remove()).into();
            let event = (self.endpoint).handle(now, ADDRESS, None, None, datagram, buffer);
            match (event, &mut self.quic) {
                (Some(DatagramEvent::ConnectionEvent(_, event)), Some(quic)) => {
                    quic.handle_event(event);
                    collect(quic);
                }
                (Some(DatagramEvent::NewConnection(incoming)), None) => {
                    let accepted = self.endpoint.accept(incoming, now, buffer, None);
                    self.quic = Some(Quic::new(accepted.expect("a connection").1));
                }
                _ => {}
            }
        }
        let Some(quic) = &mut self.quic else { return };
        quic.handle_timeout(now);
        while let Some(event) = quic.poll() {
            assert!(!matches!(event, Event::ConnectionLost { .. }), "{event:?}");
        }
    }

    /// Returns all datagrams that may be sent now, and writes to `stream` whenever there is room.
    fn send(&mut self, now: Instant, stream: Option<StreamId>, kind: Kind) -> Vec<Vec<u8>> {
        let (mut datagrams, sender) = (Vec::new(), &mut self.sender);
        let Some(quic) = &mut self.quic else {
            return datagrams;
        };
        loop {
            while let Some(id) = stream
                && let Some(slice) = match kind {
                    Kind::Link(_) => sender.next_slice(quic, true),
                    Kind::Reference => Some(DATA.len()),
                }
                && let chunks = &mut [Bytes::from_static(&DATA[..slice])]
                && let Ok(written) = quic.send_stream(id).write_chunks(chunks)
            {
                sender.count_written(written.bytes);
            }
            let mut datagram = Vec::new();
            if sender.poll_transmit(quic, now, 1, &mut datagram).is_some() {
                datagrams.push(datagram);
            } else if !sender.correct_unsent() {
                return datagrams;
            }
        }
    }
}

pub(super) struct Flow {
    kind: Kind,
    pub(super) sender: End,
    pub(super) receiver: End,
    /// `None` until the flow [starts](Self::start).
    stream: Option<StreamId>,
    pub(super) is_sending: bool,
    pub(super) is_reading: bool,
    /// The datagrams that the receiver's socket holds.
    pub(super) socket_room: usize,
    pub(super) reports_overflows: bool,
    reassembly: Reassembly,
    window: ReceiveWindow,
}

impl Flow {
    /// Begins the handshake. `known` is a remembered datagram size.
    pub(super) fn connect(
        kind: Kind,
        start: Start,
        known: Option<u16>,
        seed: u8,
        now: Instant,
    ) -> Self {
        let material = certs::ephemeral(SystemTime::now()).expect("a certificate");
        let settings = match kind {
            Kind::Link(congestion) => Settings::with_defaults(&material, congestion),
            Kind::Reference => Settings::with_defaults(&material, Congestion::Cubic),
        };
        let transport = |start, meter| {
            let mut transport = match kind {
                Kind::Link(_) => {
                    Arc::into_inner(settings.transport(start, meter, known)).expect("new")
                }
                Kind::Reference => reference_transport(),
            };
            // The task of a link sends its keep-alives, and does not run here.
            transport.keep_alive_interval(Some(Duration::from_secs(1)));
            Arc::new(transport)
        };
        let meters: [Arc<Meter>; 2] = Default::default();
        let (mut client, mut server) = (settings.client(), settings.server());
        client.transport_config(transport(start, &meters[0]));
        server.transport_config(transport(Start::Accept, &meters[1]));
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(8900).expect("a valid size");
        let config = Arc::new(config);
        let endpoint = |server| Endpoint::new(Arc::clone(&config), server, true, Some([seed; 32]));
        let new_sender = |meter| Sender::new(Arc::clone(meter));
        let mut sender = End::new(endpoint(None), new_sender(&meters[0]), now);
        let connected = (sender.endpoint).connect(now, client, ADDRESS, tls::SERVER_NAME);
        sender.quic = Some(Quic::new(connected.expect("a connection").1));
        let acceptor = endpoint(Some(Arc::new(server)));
        Self {
            kind,
            sender,
            receiver: End::new(acceptor, new_sender(&meters[1]), now),
            stream: None,
            is_sending: false,
            is_reading: true,
            socket_room: usize::MAX,
            reports_overflows: true,
            reassembly: Reassembly::new(0),
            window: ReceiveWindow::new(now, settings.receive_window),
        }
    }

    pub(super) fn start(&mut self) {
        let quic = self.sender.quic.as_mut().expect("a connection");
        self.stream = self.stream.or_else(|| quic.streams().open(Dir::Bi));
        self.is_sending = true;
    }

    /// Writes one message, without starting the endless data.
    pub(super) fn send_message(&mut self, bytes: usize) {
        let quic = self.sender.quic.as_mut().expect("a connection");
        self.stream = self.stream.or_else(|| quic.streams().open(Dir::Bi));
        let mut stream = quic.send_stream(self.stream.expect("a stream"));
        assert_eq!(stream.write(&DATA[..bytes]), Ok(bytes));
    }

    pub(super) fn reset_path(&mut self, now: Instant) {
        let quic = self.sender.quic.as_mut().expect("a connection");
        quic.path_changed(now);
    }

    /// The MTU probes of both ends.
    pub(super) fn probes(&self) -> u64 {
        let ends = self.sender.quic.iter().chain(&self.receiver.quic);
        ends.map(|quic| quic.stats().path.sent_plpmtud_probes).sum()
    }

    /// Bytes that the reader has received in order.
    pub(super) fn delivered(&self) -> u64 {
        self.reassembly.delivered()
    }

    pub(super) fn stats(&self) -> PathStats {
        self.sender
            .quic
            .as_ref()
            .expect("a connection")
            .stats()
            .path
    }

    pub(super) fn take_shortest_rtt(&self) -> Option<Duration> {
        self.sender.sender.meter.take_shortest_rtt()
    }

    /// Takes a turn of the sender, and returns its datagrams.
    pub(super) fn run_sender(&mut self, now: Instant) -> Vec<Vec<u8>> {
        self.sender.receive(now, |_| {});
        let stream = self.stream.filter(|_| self.is_sending);
        self.sender.send(now, stream, self.kind)
    }

    fn drop_overflow(&mut self, now: Instant) {
        let inbox = &mut self.receiver.inbox;
        let arrived = inbox.keys().take_while(|(at, _)| *at <= now);
        let dropped: Vec<_> = arrived.skip(self.socket_room).copied().collect();
        for key in &dropped {
            inbox.remove(key);
        }
        if self.reports_overflows && !dropped.is_empty() {
            self.sender.sender.meter.note_overflow();
        }
    }

    /// Takes a turn of the receiver, and returns its datagrams.
    pub(super) fn run_receiver(&mut self, now: Instant) -> Vec<Vec<u8>> {
        self.drop_overflow(now);
        let (before, reassembly) = (self.delivered(), &mut self.reassembly);
        self.receiver.receive(now, |quic| {
            quic.streams().accept(Dir::Bi);
            if let Some(id) = self.stream
                && quic.streams().remote_open_streams(Dir::Bi) > 0
            {
                reassembly.collect(quic, id);
            }
        });
        while self.is_reading && reassembly.pop().expect("an open stream").is_some() {}
        let usage = Usage {
            read: reassembly.delivered() - before,
            held: reassembly.held().bytes,
            stalled: 0,
        };
        if let (Kind::Link(_), Some(quic)) = (self.kind, &mut self.receiver.quic)
            && let rtt = self.receiver.sender.meter.route_rtt(quic.min_rtt())
            && let Some(size) = self.window.update(now, rtt, usage)
        {
            quic.set_receive_window(varint(size));
        }
        self.receiver.send(now, None, self.kind)
    }
}

/// Linux limits the unacknowledged bytes of a TCP connection to 4 MiB by default.
fn reference_transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .initial_mtu(1452)
        .send_window(4 << 20)
        .stream_receive_window(VarInt::MAX);
    transport
}
