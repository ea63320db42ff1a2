//! Test endpoints on loopback that record their events.
//!
//! The helpers wait for events instead of sleeping, with a deadline far beyond what any machine
//! needs.
#![allow(dead_code, clippy::unwrap_used)]

pub(crate) mod attack;
pub(crate) mod cluster;
mod raw;
pub(crate) mod tokens;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use barrel_quic::endpoint::{
    Config, Congestion, Endpoint, OwnSocketRule, StartError, TunnelConfig,
};
use barrel_quic::identity::certs;
use barrel_quic::identity::hello::Secret;
use barrel_quic::identity::name::{HostName, NodeName, PeerName};
use barrel_quic::identity::newkey::NewKey;
use barrel_quic::identity::token::TokenTrust;
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::identity::{Identity, PublicKey};
use barrel_quic::link::{Directory, Upper};
use barrel_quic::seam::{
    LinkEnd, LinkId, OpenError, OpenRequest, Peer, SecretRequest, StreamEnd, StreamEvents, VmAnswer,
};
use barrel_quic::stream::Stream;
use barrel_quic::stream::channel::{Channel, Limits, Sent, StreamNotifier};
use barrel_quic::stream::pipe::{self, Pipe, TakeResult};
use parking_lot::{Condvar, Mutex};

pub(crate) use self::raw::Raw;

/// Longest wait for an event that must come.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The secret of the cluster.
pub(crate) const SECRET: &[u8] = b"the secret of this cluster";

/// A tag that every test node accepts. It has the library's own prefix, so that the stream is
/// served like a distribution channel and not like an application stream.
pub(crate) const TAG: &[u8] = b"barrel_p2p:test";

/// Like [`TAG`], but both ends declare the stream transient, as the gossip node does.
pub(crate) const TRANSIENT: &[u8] = b"barrel_p2p:transient";

/// The tag that no node accepts.
pub(crate) const REFUSED_TAG: &[u8] = b"absent";

/// The tag that every node accepts for a [`ByteStream`].
pub(crate) const BYTES: &[u8] = b"bytes";

/// A value that can be waited for.
pub(crate) struct Watched<T> {
    value: Mutex<T>,
    changed: Condvar,
}

impl<T> Watched<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: Mutex::new(value),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.value.lock());
        self.changed.notify_all();
        result
    }

    pub(crate) fn inspect<R>(&self, inspect: impl FnOnce(&T) -> R) -> R {
        inspect(&self.value.lock())
    }

    /// Waits until `reached` returns `Some`.
    #[track_caller]
    pub(crate) fn until<R>(&self, what: &str, mut reached: impl FnMut(&mut T) -> Option<R>) -> R {
        let deadline = Instant::now() + DEADLINE;
        let mut value = self.value.lock();
        loop {
            if let Some(found) = reached(&mut value) {
                return found;
            }
            let late = self.changed.wait_until(&mut value, deadline).timed_out();
            assert!(!late, "never happened: {what}");
        }
    }
}

/// One end of a stream of packets, with blocking operations.
pub(crate) struct PacketStream {
    channel: Arc<Channel<Notifier>>,
}

#[derive(Clone)]
pub(crate) struct Notifier(Arc<Watched<Signals>>);

#[derive(Default)]
pub(crate) struct Signals {
    readable: bool,
    writable: bool,
    closed: Option<StreamEnd>,
    /// The number of calls of `closed`.
    ends: usize,
}

impl StreamNotifier for Notifier {
    fn readable(&self) {
        self.0.update(|signals| signals.readable = true);
    }

    fn writable(&self) {
        self.0.update(|signals| signals.writable = true);
    }

    fn closed(&self, end: &StreamEnd) {
        self.0.update(|signals| {
            signals.closed = Some(end.clone());
            signals.ends += 1;
        });
    }
}

impl Notifier {
    fn new() -> Self {
        Self(Arc::new(Watched::new(Signals::default())))
    }
}

impl PacketStream {
    fn new(limits: Limits) -> Self {
        Self {
            channel: Arc::new(Channel::new(Notifier::new(), limits)),
        }
    }

    pub(crate) fn share(&self) -> Self {
        Self {
            channel: Arc::clone(&self.channel),
        }
    }

    pub(crate) fn channel(&self) -> &Channel<Notifier> {
        &self.channel
    }

    /// Queues a packet without waiting.
    pub(crate) fn offer(&self, packet: &[u8]) -> Sent {
        self.channel.send(|outbox| {
            outbox.start(packet.len());
            outbox.copy(packet);
            1
        })
    }

    /// Queues a packet, and waits for room if the queue is full. Panics if the stream has ended.
    #[track_caller]
    pub(crate) fn send(&self, packet: &[u8]) {
        if let Err(end) = self.try_send(packet) {
            panic!("sent on a closed stream: {end:?}");
        }
    }

    /// Like [`Self::send`], but returns an error if the stream has ended.
    #[track_caller]
    pub(crate) fn try_send(&self, packet: &[u8]) -> Result<(), StreamEnd> {
        match self.offer(packet) {
            Sent::Ok => Ok(()),
            Sent::Busy => self
                .channel
                .notifier()
                .0
                .until("room or the end", |signals| {
                    let writable = std::mem::take(&mut signals.writable);
                    let room = writable.then_some(Ok(()));
                    signals.closed.clone().map(Err).or(room)
                }),
            Sent::Closed => Err(self.ended()),
        }
    }

    #[track_caller]
    pub(crate) fn wait_writable(&self) {
        self.channel.notifier().0.until("writable", |signals| {
            assert_eq!(signals.closed, None, "closed instead of writable");
            std::mem::take(&mut signals.writable).then_some(())
        });
    }

    /// Whether a `writable` notification is pending.
    pub(crate) fn is_writable(&self) -> bool {
        self.channel
            .notifier()
            .0
            .inspect(|signals| signals.writable)
    }

    /// The next packet, or the end.
    #[track_caller]
    pub(crate) fn recv(&self) -> Result<Vec<u8>, StreamEnd> {
        loop {
            let mut packet = None;
            self.channel.recv(1, 1, |len, reader| {
                let mut bytes = vec![0; len];
                reader.copy_to(&mut bytes);
                packet = Some(bytes);
            })?;
            if let Some(packet) = packet {
                return Ok(packet);
            }
            self.channel.notifier().0.until("readable", |signals| {
                std::mem::take(&mut signals.readable).then_some(())
            });
        }
    }

    /// Waits until the end of the stream is reported.
    #[track_caller]
    pub(crate) fn ended(&self) -> StreamEnd {
        let (end, ends) = self
            .channel
            .notifier()
            .0
            .until("the end of a stream", |signals| {
                Some((signals.closed.clone()?, signals.ends))
            });
        assert_eq!(ends, 1, "the end is reported once");
        end
    }

    pub(crate) fn is_open(&self) -> bool {
        self.channel
            .notifier()
            .0
            .inspect(|signals| signals.closed.is_none())
    }

    pub(crate) fn close(&self) {
        self.channel.close();
    }

    /// Sends everything back until the stream ends, on a thread of its own.
    pub(crate) fn echo(self) -> std::thread::JoinHandle<StreamEnd> {
        std::thread::spawn(move || {
            loop {
                if let Err(end) = self.recv().and_then(|packet| self.try_send(&packet)) {
                    return end;
                }
            }
        })
    }
}

/// One end of an application stream.
pub(crate) type ByteStream = Arc<Pipe<Notifier>>;

pub(crate) fn byte_stream() -> ByteStream {
    let limits = pipe::Limits {
        high: 4 << 20,
        window: 2 << 20,
    };
    Arc::new(Pipe::new(Notifier::new(), limits))
}

/// Reads to the end. Returns the number of bytes, and whether the peer finished the stream.
#[track_caller]
pub(crate) fn read_to_end(stream: &ByteStream) -> (usize, bool) {
    let mut read = 0;
    loop {
        match stream.take(1, usize::MAX) {
            TakeResult::Bytes(bytes) => read += bytes.len(),
            TakeResult::Ended { fin, .. } => return (read, fin),
            TakeResult::Nothing => stream.notifier().0.until("readable", |signals| {
                (std::mem::take(&mut signals.readable) || signals.closed.is_some()).then_some(())
            }),
        }
    }
}

/// A callback of the endpoint.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Event {
    Up(LinkId, Peer),
    Down(LinkId, Peer, LinkEnd),
    Failed(String),
}

/// An [`Upper`] that records the callbacks of one endpoint.
pub(crate) struct Recorder {
    pub(crate) events: Watched<Vec<Event>>,
    incoming: Watched<Vec<(Peer, PacketStream)>>,
    /// Streams whose tag is [`BYTES`].
    pub(crate) byte_streams: Watched<Vec<ByteStream>>,
    pub(crate) secret_requests: Watched<Vec<PeerName>>,
    /// If set, the requests for a secret wait here.
    pub(crate) held_requests: parking_lot::Mutex<Option<Vec<SecretRequest>>>,
    /// If set, the checks of the VM wait here.
    pub(crate) held_checks: parking_lot::Mutex<Option<Vec<VmAnswer>>>,
    secrets: Vec<Vec<u8>>,
    limits: Limits,
    directory: Option<Arc<dyn Directory>>,
}

/// Converts the secrets, skipping empty ones.
pub(crate) fn secrets(secrets: &[impl AsRef<[u8]>]) -> Vec<Secret> {
    let secrets = secrets.iter();
    secrets
        .filter_map(|secret| Secret::new(secret.as_ref()))
        .collect()
}

impl Upper for Recorder {
    fn check_vm(&self, answer: VmAnswer) {
        match &mut *self.held_checks.lock() {
            Some(held) => held.push(answer),
            None => answer.send(()).unwrap(),
        }
    }

    fn secret(&self, request: SecretRequest) {
        if let Some(held) = &mut *self.held_requests.lock() {
            return held.push(request);
        }
        self.secret_requests
            .update(|asked| asked.push(request.name));
        let _ = request.answer.send(secrets(&self.secrets));
    }

    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        if tag == REFUSED_TAG {
            return None;
        }
        if tag == TRANSIENT {
            stream.set_transient();
        }
        if tag == BYTES {
            let opened = byte_stream();
            opened.attach(stream);
            self.byte_streams
                .update(|waiting| waiting.push(Arc::clone(&opened)));
            return Some(opened);
        }
        let handle = PacketStream::new(self.limits);
        handle.channel.attach(stream);
        let events = Arc::clone(&handle.channel);
        self.incoming
            .update(|waiting| waiting.push((peer.clone(), handle)));
        Some(events)
    }

    fn directory(&self) -> Option<Arc<dyn Directory>> {
        self.directory.clone()
    }

    fn up(&self, link: LinkId, peer: &Peer) {
        self.events
            .update(|events| events.push(Event::Up(link, peer.clone())));
    }

    fn down(&self, link: LinkId, peer: &Peer, end: &LinkEnd) {
        self.events
            .update(|events| events.push(Event::Down(link, peer.clone(), end.clone())));
    }

    fn failed(&self, reason: &str) {
        self.events
            .update(|events| events.push(Event::Failed(reason.into())));
    }
}

/// The settings of a test node.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(crate) name: PeerName,
    pub(crate) identity: Arc<Identity>,
    pub(crate) new_key: Option<Arc<NewKey>>,
    pub(crate) incarnation: u64,
    pub(crate) secret: Vec<u8>,
    /// Further secrets that peers may prove.
    pub(crate) accepted: Vec<Vec<u8>>,
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) tokens: Option<Arc<TokenTrust>>,
    pub(crate) cert_dir: Option<(PathBuf, Duration)>,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) port: u16,
    pub(crate) handshake_timeout: Duration,
    /// `None`: the same as `handshake_timeout`, as when the user has set that.
    pub(crate) longest_dial: Option<Duration>,
    pub(crate) keep_alive: Duration,
    pub(crate) idle_timeout: Duration,
    pub(crate) icmp_hints: bool,
    pub(crate) own_sockets: OwnSocketRule,
    pub(crate) migration: bool,
    pub(crate) path_watchdog: Option<Duration>,
    pub(crate) shutdown_stall_timeout: Duration,
    pub(crate) receive_window: u32,
    pub(crate) limits: Limits,
    pub(crate) threads: usize,
    pub(crate) tunnels: TunnelConfig,
    pub(crate) directory: Option<Arc<dyn Directory>>,
}

impl Plan {
    /// A member of that name, on IPv4 loopback and any port.
    pub(crate) fn member(name: &str) -> Self {
        Self {
            name: PeerName::Member(node(name)),
            identity: Arc::new(Identity::generate().unwrap()),
            new_key: None,
            incarnation: 1,
            secret: SECRET.to_vec(),
            accepted: Vec::new(),
            trust: trust(Mode::Tofu),
            tokens: None,
            cert_dir: None,
            ip: Some(Ipv4Addr::LOCALHOST.into()),
            port: 0,
            handshake_timeout: Duration::from_secs(10),
            longest_dial: None,
            keep_alive: Duration::from_secs(1),
            // Longer than any pause of a busy machine.
            idle_timeout: Duration::from_secs(30),
            icmp_hints: true,
            own_sockets: OwnSocketRule::from_environment(),
            migration: true,
            path_watchdog: None,
            shutdown_stall_timeout: DEADLINE,
            receive_window: 4 << 20,
            limits: Limits::new(1 << 20, 4 << 20),
            threads: 1,
            tunnels: TunnelConfig {
                relay: true,
                ..TunnelConfig::default()
            },
            directory: None,
        }
    }

    pub(crate) fn client(host: &str) -> Self {
        Self {
            name: PeerName::Client(HostName::parse(host).unwrap()),
            ..Self::member("unused@127.0.0.1")
        }
    }

    pub(crate) fn try_start(&self) -> Result<Node, StartError> {
        let recorder = Arc::new(Recorder {
            events: Watched::new(Vec::new()),
            incoming: Watched::new(Vec::new()),
            byte_streams: Watched::new(Vec::new()),
            held_requests: Default::default(),
            held_checks: Default::default(),
            secret_requests: Watched::new(Vec::new()),
            secrets: [std::slice::from_ref(&self.secret), self.accepted.as_slice()].concat(),
            limits: self.limits,
            directory: self.directory.clone(),
        });
        let endpoint = Endpoint::start(self.config(), Arc::clone(&recorder) as _)?;
        Ok(Node {
            endpoint,
            recorder,
            plan: self.clone(),
        })
    }

    pub(crate) fn config(&self) -> Config {
        Config {
            name: self.name.clone(),
            identity: Arc::clone(&self.identity),
            new_key: self.new_key.clone(),
            hidden: false,
            incarnation: self.incarnation,
            tls: certs::ephemeral(SystemTime::now()).unwrap(),
            cert_dir: self.cert_dir.clone(),
            trust: Arc::clone(&self.trust),
            tokens: self.tokens.clone(),
            ip: self.ip,
            device: None,
            ports: vec![self.port],
            listen: self.name.member().is_some(),
            handshake_timeout: self.handshake_timeout,
            longest_dial: self.longest_dial.unwrap_or(self.handshake_timeout),
            longest_hang: 2 * self.handshake_timeout,
            keep_alive: self.keep_alive,
            is_keep_alive_fixed: true,
            idle_timeout: self.idle_timeout,
            icmp_hints: self.icmp_hints,
            own_sockets: self.own_sockets,
            migration: self.migration,
            path_watchdog: self.path_watchdog,
            shutdown_stall_timeout: self.shutdown_stall_timeout,
            send_window: 4 << 20,
            receive_window: self.receive_window,
            max_datagram: 8900,
            congestion: Congestion::Patient,
            threads: self.threads,
            tunnels: self.tunnels.clone(),
        }
    }

    pub(crate) fn start(&self) -> Node {
        self.try_start()
            .unwrap_or_else(|error| panic!("not started: {error}"))
    }
}

pub(crate) fn node(name: &str) -> NodeName {
    NodeName::parse(name).unwrap()
}

pub(crate) fn trust(mode: Mode) -> Arc<TrustStore> {
    TrustStore::shared(None, mode, 100).unwrap()
}

/// A running node.
pub(crate) struct Node {
    pub(crate) endpoint: Endpoint,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) plan: Plan,
}

/// A pending open.
pub(crate) struct Opening {
    handle: PacketStream,
    answer: Arc<Watched<Option<Result<Peer, OpenError>>>>,
}

impl Opening {
    #[track_caller]
    pub(crate) fn wait(self) -> Result<(PacketStream, Peer), OpenError> {
        let peer = self
            .answer
            .until("the answer to an open", |answer| answer.clone())?;
        Ok((self.handle, peer))
    }
}

impl Node {
    /// Starts a member with the default settings.
    pub(crate) fn start(name: &str) -> Self {
        Plan::member(name).start()
    }

    pub(crate) fn key(&self) -> PublicKey {
        self.plan.identity.public()
    }

    /// The address at which other nodes dial it.
    pub(crate) fn address(&self) -> SocketAddr {
        let mut address = self.endpoint.address();
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        address
    }

    pub(crate) fn opening(&self, request: OpenRequest, handle: PacketStream) -> Opening {
        let answer = Arc::new(Watched::new(None));
        let (started, failed, attached) =
            (Arc::clone(&answer), Arc::clone(&answer), handle.share());
        let is_transient = request.tag == TRANSIENT;
        self.endpoint.open(
            request,
            move |stream, peer| {
                if is_transient {
                    stream.set_transient();
                }
                attached.channel.attach(stream);
                started.update(|answer| *answer = Some(Ok(peer.clone())));
            },
            move |error| failed.update(|answer| *answer = Some(Err(error))),
        );
        Opening { handle, answer }
    }

    pub(crate) fn request(
        &self,
        to: &NodeName,
        addresses: &[SocketAddr],
    ) -> (OpenRequest, PacketStream) {
        let handle = PacketStream::new(self.plan.limits);
        let request = OpenRequest {
            name: to.clone(),
            key: None,
            addresses: addresses.to_vec(),
            secret: self.plan.secret.clone(),
            tag: TAG.to_vec(),
            timeout: Duration::from_secs(40),
            events: Arc::clone(&handle.channel) as _,
        };
        (request, handle)
    }

    /// Begins to open a stream to another node of this process.
    pub(crate) fn start_open(&self, to: &Node) -> Opening {
        let (request, handle) = self.request(&to.name(), &[to.address()]);
        self.opening(request, handle)
    }

    /// Opens a stream to another node of this process.
    #[track_caller]
    pub(crate) fn open(&self, to: &Node) -> Result<PacketStream, OpenError> {
        self.start_open(to).wait().map(|(handle, _)| handle)
    }

    /// Both ends of a new stream to another node.
    #[track_caller]
    pub(crate) fn pair(&self, to: &Node) -> (PacketStream, PacketStream) {
        let near = self.open(to).unwrap();
        (near, to.accepted())
    }

    /// Waits for the next incoming stream.
    #[track_caller]
    pub(crate) fn accepted(&self) -> PacketStream {
        self.recorder
            .incoming
            .until("an incoming stream", |waiting| {
                (!waiting.is_empty()).then(|| waiting.remove(0).1)
            })
    }

    pub(crate) fn name(&self) -> NodeName {
        self.plan.name.member().cloned().expect("a member")
    }

    /// Waits for an event.
    #[track_caller]
    pub(crate) fn wait_event<R>(&self, what: &str, wanted: impl Fn(&Event) -> Option<R>) -> R {
        self.recorder
            .events
            .until(what, |events| events.iter().find_map(&wanted))
    }

    /// Waits until a link is up, and returns its id and peer.
    #[track_caller]
    pub(crate) fn up(&self) -> (LinkId, Peer) {
        self.wait_event("a link goes up", |event| match event {
            Event::Up(id, peer) => Some((*id, peer.clone())),
            _ => None,
        })
    }

    /// Waits until a link is down, and returns the reason.
    #[track_caller]
    pub(crate) fn down(&self) -> LinkEnd {
        self.wait_event("a link goes down", |event| match event {
            Event::Down(.., end) => Some(end.clone()),
            _ => None,
        })
    }

    /// Polls until `count` links are left. There is no event for a link that was never up.
    #[track_caller]
    pub(crate) fn wait_links(&self, count: usize) {
        poll_until(&format!("{count} links are left"), || {
            (self.endpoint.links().len() == count).then_some(())
        });
    }

    /// Every event so far.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.recorder.events.inspect(Clone::clone)
    }

    /// Checks that each link that went up went down once, after that.
    #[track_caller]
    pub(crate) fn check_link_events(&self) {
        poll_until("links up and not down are the links known", || {
            let mut alive = std::collections::BTreeSet::new();
            for event in self.events() {
                match event {
                    Event::Up(id, _) => assert!(alive.insert(id), "{id:?} went up twice"),
                    Event::Down(id, ..) => {
                        assert!(alive.remove(&id), "{id:?} went down, not being up")
                    }
                    Event::Failed(reason) => panic!("failed: {reason}"),
                }
            }
            (alive.len() == self.endpoint.links().len()).then_some(())
        });
    }
}

/// Polls every millisecond for a state that has no event, such as a link statistic.
#[track_caller]
pub(crate) fn poll_until<R>(what: &str, mut inspect: impl FnMut() -> Option<R>) -> R {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = inspect() {
            return found;
        }
        assert!(Instant::now() < deadline, "never happened: {what}");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

/// Reserves a loopback port that appears closed: the socket is connected to itself.
pub(crate) fn closed_port() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = socket.local_addr().unwrap();
    socket.connect(address).unwrap();
    (socket, address)
}

/// Bytes that look random, the same for the same seed.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 24) as u8
        })
        .collect()
}

/// Whether a datagram is a probe of a dial. It comes from another port, so a proxy must skip it.
pub(crate) fn is_probe(datagram: &[u8]) -> bool {
    datagram.iter().all(|byte| *byte == 0)
}

/// A checksum that depends on every byte and its position.
pub(crate) fn checksum(sum: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(sum, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}
