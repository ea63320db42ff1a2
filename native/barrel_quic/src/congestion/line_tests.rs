//! Tests of the controllers in real QUIC connections, on a simulated line in virtual time.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quinn_proto::{
    ClientConfig, Connection, DatagramEvent, Dir, Endpoint, ServerConfig, StreamId,
    TransportConfig, VarInt,
};

use super::{Congestion, Factory};
use crate::identity::{certs, tls};

const MS: Duration = Duration::from_millis(1);
/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(10);
const STEP: Duration = Duration::from_micros(250);
/// 100 Mbit/s, in bytes a second.
const RATE: f64 = 12.5e6;
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// One end of a connection.
struct End {
    endpoint: Endpoint,
    connection: Option<Connection>,
    /// Datagrams on their way to this end, with their time of arrival.
    inbox: VecDeque<(Instant, Vec<u8>)>,
}

impl End {
    fn new(server: Option<ServerConfig>) -> Self {
        Self {
            endpoint: Endpoint::new(Arc::default(), server.map(Arc::new), true, Some([0; 32])),
            connection: None,
            inbox: VecDeque::new(),
        }
    }

    fn receive(&mut self, now: Instant) {
        let buffer = &mut Vec::new();
        let arrived = self
            .inbox
            .iter()
            .take_while(|(arrival, _)| *arrival <= now)
            .count();
        for (_, datagram) in self.inbox.drain(..arrived) {
            let datagram = datagram[..].into();
            let event = self
                .endpoint
                .handle(now, ADDRESS, None, None, datagram, buffer);
            match (event, &mut self.connection) {
                (Some(DatagramEvent::ConnectionEvent(_, event)), Some(connection)) => {
                    connection.handle_event(event);
                }
                (Some(DatagramEvent::NewConnection(incoming)), None) => {
                    let accepted = self.endpoint.accept(incoming, now, buffer, None);
                    self.connection = Some(accepted.expect("a connection").1);
                }
                _ => {}
            }
        }
        if let Some(connection) = &mut self.connection {
            connection.handle_timeout(now);
        }
    }

    fn poll_datagram(&mut self, now: Instant) -> Option<Vec<u8>> {
        let mut datagram = Vec::new();
        let connection = self.connection.as_mut()?;
        let transmit = connection.poll_transmit(now, 1, &mut datagram);
        transmit.map(|_| datagram)
    }
}

/// A connection whose sender always has data.
struct Flow {
    sender: End,
    receiver: End,
    stream: Option<StreamId>,
    received: u64,
}

impl Flow {
    fn new(congestion: Congestion, now: Instant) -> Self {
        let material = certs::ephemeral(SystemTime::now()).expect("a certificate");
        let transport = || {
            let mut transport = TransportConfig::default();
            transport
                .congestion_controller_factory(Arc::new(Factory::new(congestion, Arc::default())))
                .stream_receive_window(VarInt::from_u32(4 << 20))
                .send_window(4 << 20);
            Arc::new(transport)
        };
        let mut server = ServerConfig::with_crypto(tls::server_crypto(&material).expect("TLS"));
        server.transport_config(transport());
        let mut client = ClientConfig::new(tls::client_crypto(&material).expect("TLS"));
        client.transport_config(transport());
        let mut sender = End::new(None);
        let connected = sender
            .endpoint
            .connect(now, client, ADDRESS, tls::SERVER_NAME);
        sender.connection = Some(connected.expect("a connection").1);
        Self {
            sender,
            receiver: End::new(Some(server)),
            stream: None,
            received: 0,
        }
    }

    fn write_and_read(&mut self) -> Option<()> {
        static DATA: [u8; 1 << 16] = [0; 1 << 16];
        let sender = self.sender.connection.as_mut()?;
        self.stream = self.stream.or_else(|| sender.streams().open(Dir::Uni));
        let mut stream = sender.send_stream(self.stream?);
        while stream
            .write_chunks(&mut [Bytes::from_static(&DATA)])
            .is_ok()
        {}

        let mut stream = self.receiver.connection.as_mut()?.recv_stream(self.stream?);
        let mut chunks = stream.read(true).ok()?;
        while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
            self.received += chunk.bytes.len() as u64;
        }
        let _ = chunks.finalize();
        Some(())
    }
}

/// A line of `RATE` with a queue, which the data of all flows share.
struct Line {
    flows: Vec<Flow>,
    now: Instant,
    /// A datagram that would wait longer than this is dropped.
    queue: Duration,
    /// When the queue is empty.
    free: Instant,
    /// The part of the datagrams that is lost at random.
    loss: f64,
    /// The delay of the acknowledgements beyond `DELAY`.
    pause: Duration,
    rng: TestRng,
}

/// The result of a period.
struct Period {
    /// The part of `RATE` that each flow has delivered.
    shares: Vec<f64>,
    /// The part of the datagrams that did not fit into the queue.
    overflow: f64,
}

impl Line {
    fn new(controllers: &[Congestion], queue: Duration, loss: f64) -> Self {
        let now = Instant::now();
        Self {
            flows: controllers
                .iter()
                .map(|kind| Flow::new(*kind, now))
                .collect(),
            now,
            queue,
            free: now,
            loss,
            pause: Duration::ZERO,
            rng: TestRng::deterministic_rng(RngAlgorithm::ChaCha),
        }
    }

    fn run(&mut self, time: Duration) -> Period {
        let (mut sent, mut dropped) = (0, 0);
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            let now = self.now;
            for flow in &mut self.flows {
                flow.sender.receive(now);
                flow.receiver.receive(now);
                flow.write_and_read();
                while let Some(datagram) = flow.receiver.poll_datagram(now) {
                    let arrival = now + DELAY + self.pause;
                    flow.sender.inbox.push_back((arrival, datagram));
                }
                while let Some(datagram) = flow.sender.poll_datagram(now) {
                    sent += 1;
                    if self.free > now + self.queue {
                        dropped += 1;
                    } else if f64::from(self.rng.next_u32()) >= self.loss * f64::from(u32::MAX) {
                        let duration = Duration::from_secs_f64(datagram.len() as f64 / RATE);
                        self.free = self.free.max(now) + duration;
                        flow.receiver.inbox.push_back((self.free + DELAY, datagram));
                    }
                }
            }
        }
        let share = |flow: &mut Flow| std::mem::take(&mut flow.received) as f64 / RATE;
        Period {
            shares: self
                .flows
                .iter_mut()
                .map(|flow| share(flow) / time.as_secs_f64())
                .collect(),
            overflow: f64::from(dropped) / f64::from(sent),
        }
    }
}

/// Asserts that a line with 1 % loss is full again soon after a disturbance.
fn assert_recovers_from(loss: f64, pause: Duration, time: Duration) {
    let mut line = Line::new(&[Congestion::Patient], 20 * MS, 0.01);
    line.run(200 * MS);
    (line.loss, line.pause) = (loss, pause);
    let disturbed = line.run(time).shares[0];
    assert!(disturbed < 0.5, "{disturbed}");
    (line.loss, line.pause) = (0.01, Duration::ZERO);
    line.run(1750 * MS);
    let share = line.run(250 * MS).shares[0];
    assert!(share > 0.7, "{share}");
}

#[test]
fn the_rate_returns_after_heavy_loss() {
    assert_recovers_from(0.15, Duration::ZERO, 1000 * MS);
}

#[test]
fn the_rate_returns_after_an_outage() {
    assert_recovers_from(1.0, Duration::ZERO, 400 * MS);
}

#[test]
fn the_rate_returns_after_random_loss_beside_a_slow_peer() {
    assert_recovers_from(0.01, 8 * MS, 1500 * MS);
}

#[test]
fn a_queue_that_drains_after_each_reduction_is_shared_with_cubic() {
    let mut line = Line::new(&[Congestion::Patient, Congestion::Cubic], 8 * MS, 0.0);
    line.run(1000 * MS);
    let shares = line.run(3000 * MS).shares;
    assert!(shares.iter().all(|share| *share > 0.15), "{shares:?}");
}

#[test]
fn a_queue_too_short_to_measure_loses_few_packets() {
    let mut line = Line::new(&[Congestion::Patient], 4 * MS, 0.0);
    line.run(1000 * MS);
    let Period { shares, overflow } = line.run(1500 * MS);
    assert!(
        shares[0] > 0.7 && overflow < 0.025,
        "{shares:?}, {overflow}"
    );
}
