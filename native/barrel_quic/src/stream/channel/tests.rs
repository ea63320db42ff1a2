use super::*;
use crate::stream::frame::{HEADER, MAX_PACKET};
use proptest::prelude::*;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Counts the notifications.
#[derive(Default)]
struct Counter {
    readable: AtomicUsize,
    writable: AtomicUsize,
    ends: Mutex<Vec<StreamEnd>>,
}

impl Counter {
    fn readable(&self) -> usize {
        self.readable.load(Ordering::SeqCst)
    }

    fn writable(&self) -> usize {
        self.writable.load(Ordering::SeqCst)
    }
}

impl StreamNotifier for Counter {
    fn readable(&self) {
        assert!(self.ends.lock().is_empty(), "`closed` comes last");
        self.readable.fetch_add(1, Ordering::SeqCst);
    }

    fn writable(&self) {
        assert!(self.ends.lock().is_empty(), "`closed` comes last");
        self.writable.fetch_add(1, Ordering::SeqCst);
    }

    fn closed(&self, end: &StreamEnd) {
        self.ends.lock().push(end.clone());
    }
}

const LIMITS: Limits = Limits {
    high: 100,
    low: 25,
    inbox: 100,
    packet: MAX_PACKET,
};

fn channel() -> Channel<Counter> {
    Channel::new(Counter::default(), LIMITS)
}

fn attached() -> (Channel<Counter>, Stream) {
    let (channel, stream) = (channel(), Stream::new(b"barrel_p2p:test"));
    channel.attach(stream.clone());
    (channel, stream)
}

fn framed(packet: &[u8]) -> Vec<u8> {
    let mut bytes = (packet.len() as u32).to_be_bytes().to_vec();
    bytes.extend_from_slice(packet);
    bytes
}

fn deliver(channel: &Channel<Counter>, bytes: &[u8]) {
    channel.data(Bytes::copy_from_slice(bytes));
    channel.flush();
}

fn send(channel: &Channel<Counter>, packet: &[u8]) -> Sent {
    channel.send(|outbox| {
        outbox.start(packet.len());
        outbox.copy(packet);
        1
    })
}

/// One call of `recv`, as an owner makes it.
fn recv(channel: &Channel<Counter>, max: usize) -> Result<Vec<Vec<u8>>, StreamEnd> {
    let mut packets = Vec::new();
    channel.recv(max, 1000, |len, reader| {
        let mut packet = vec![0; len];
        reader.copy_to(&mut packet);
        packets.push(packet);
    })?;
    Ok(packets)
}

fn offered(channel: &Channel<Counter>, room: usize) -> Vec<u8> {
    let mut offer = Offer::new(room);
    channel.write(&mut offer);
    offer.chunks_mut().concat()
}

#[test]
fn a_sender_is_busy_at_high_and_is_notified_once_at_low() {
    let channel = channel();
    assert_eq!(send(&channel, &[1; 50]), Sent::Ok);
    assert_eq!(send(&channel, &[2; 42]), Sent::Busy);
    assert_eq!(channel.stat().queued, 100);
    // Taken by the transport, and not yet accepted by it: still queued.
    assert_eq!(offered(&channel, 1000).len(), 100);
    assert_eq!(
        (channel.stat().queued, channel.notifier.writable()),
        (100, 0)
    );
    assert_eq!(offered(&channel, 1000).len(), 0);
    assert_eq!((channel.stat().queued, channel.notifier.writable()), (0, 1));
    offered(&channel, 1000);
    assert_eq!(channel.notifier.writable(), 1);
}

#[test]
fn a_sender_that_was_never_busy_is_not_notified() {
    let channel = channel();
    assert_eq!(send(&channel, &[1; 90]), Sent::Ok);
    offered(&channel, 1000);
    offered(&channel, 1000);
    assert_eq!(channel.notifier.writable(), 0);
}

#[test]
fn readable_fires_once_until_a_reader_finds_nothing() {
    let (channel, _stream) = attached();
    deliver(&channel, &framed(b"one"));
    deliver(&channel, &framed(b"two"));
    assert_eq!(channel.notifier.readable(), 1);
    assert_eq!(recv(&channel, 1).unwrap(), [b"one"]);
    deliver(&channel, &framed(b"three"));
    assert_eq!(channel.notifier.readable(), 1, "the reader is still active");
    assert_eq!(recv(&channel, 1000).unwrap(), [&b"two"[..], b"three"]);
    assert!(recv(&channel, 1000).unwrap().is_empty());
    deliver(&channel, &framed(b"four"));
    assert_eq!(channel.notifier.readable(), 2);
}

#[test]
fn part_of_a_packet_does_not_notify_the_reader() {
    let (channel, _stream) = attached();
    let bytes = framed(b"whole");
    deliver(&channel, &bytes[..6]);
    assert_eq!(channel.notifier.readable(), 0);
    assert!(recv(&channel, 1000).unwrap().is_empty());
    deliver(&channel, &bytes[6..]);
    assert_eq!(channel.notifier.readable(), 1);
    assert_eq!(recv(&channel, 1000).unwrap(), [b"whole"]);
}

#[test]
fn a_full_inbox_stops_the_transport_and_a_half_empty_one_resumes_it() {
    let (channel, stream) = attached();
    assert_eq!(channel.want(), 100);
    for _ in 0..4 {
        deliver(&channel, &framed(&[7; 21]));
    }
    assert_eq!(channel.want(), 0);
    assert_eq!(recv(&channel, 1).unwrap().len(), 1);
    assert!(!stream.was_resumed(), "three quarters are still full");
    assert_eq!(recv(&channel, 1).unwrap().len(), 1);
    assert!(stream.was_resumed());
    assert_eq!(channel.want(), 50);
    assert_eq!(recv(&channel, 1000).unwrap().len(), 2);
    assert!(!stream.was_resumed(), "the transport is not paused");
}

#[test]
fn a_packet_larger_than_the_inbox_makes_progress() {
    let (channel, stream) = attached();
    let packet = vec![5; 1000];
    let bytes = framed(&packet);
    for part in bytes.chunks(90) {
        assert!(channel.want() > 0 || stream.was_resumed());
        deliver(&channel, part);
    }
    assert_eq!(recv(&channel, 1000).unwrap(), [packet]);
}

#[test]
fn a_packet_larger_than_the_inbox_makes_progress_behind_a_small_one() {
    let (channel, stream) = attached();
    let mut bytes = framed(b"small");
    bytes.extend(framed(&[5; 1000]));
    deliver(&channel, &bytes[..120]);
    // `readable` has fired for the small packet, so the transport stops.
    assert_eq!(channel.want(), 0);
    assert_eq!(recv(&channel, 1000).unwrap(), [b"small"]);
    // The reader has taken every whole packet, and the rest is still over the limit.
    assert!(recv(&channel, 1000).unwrap().is_empty());
    assert!(stream.was_resumed());
    assert!(channel.want() > 0);
}

#[test]
fn a_tick_is_sent_only_when_nothing_else_is() {
    let channel = channel();
    channel.tick();
    channel.tick();
    assert_eq!(offered(&channel, 1000), [0; HEADER]);
    assert_eq!(channel.stat().sent, 1);
    offered(&channel, 1000);
    send(&channel, b"data");
    channel.tick();
    assert_eq!(offered(&channel, 1000).len(), HEADER + 4);
    assert_eq!(channel.stat().sent, 2);
}

#[test]
fn every_burst_counts_as_received() {
    let (channel, _stream) = attached();
    deliver(&channel, &framed(b""));
    assert_eq!(channel.stat().received, 1);
    channel.data(Bytes::from(framed(b"a")));
    channel.data(Bytes::from(framed(b"b")));
    channel.flush();
    assert_eq!(channel.stat().received, 3);
    // Part of a large packet over a slow link.
    deliver(&channel, &[0, 0]);
    assert_eq!(channel.stat().received, 4);
    assert_eq!(recv(&channel, 1000).unwrap(), [&b""[..], b"a", b"b"]);
}

#[test]
fn the_end_waits_behind_the_last_packet() {
    let (channel, _stream) = attached();
    deliver(&channel, &framed(b"last"));
    channel.closed(StreamEnd::Finished);
    assert_eq!(recv(&channel, 1000).unwrap(), [b"last"]);
    assert_eq!(recv(&channel, 1000), Err(StreamEnd::Finished));
    assert_eq!(recv(&channel, 1000), Err(StreamEnd::Finished));
    assert_eq!(*channel.notifier.ends.lock(), [StreamEnd::Finished]);
    assert_eq!(send(&channel, b"x"), Sent::Closed);
    channel.tick();
    assert_eq!(channel.stat().queued, 0);
}

#[test]
fn a_reader_that_waits_is_woken_by_the_end() {
    let (channel, _stream) = attached();
    assert!(recv(&channel, 1000).unwrap().is_empty());
    channel.closed(StreamEnd::Reset(4));
    assert_eq!(channel.notifier.readable(), 1);
    assert_eq!(recv(&channel, 1000), Err(StreamEnd::Reset(4)));
}

#[test]
fn a_channel_closed_before_it_has_a_stream_closes_the_stream() {
    let (channel, stream) = (channel(), Stream::new(b"barrel_p2p:test"));
    channel.close();
    assert_eq!(send(&channel, b"x"), Sent::Closed);
    channel.attach(stream.clone());
    assert!(stream.is_decided());
}

#[test]
fn attach_and_close_at_once_never_miss_each_other() {
    for _ in 0..2000 {
        let (channel, stream) = (Arc::new(channel()), Stream::new(b"barrel_p2p:test"));
        let closing = {
            let channel = Arc::clone(&channel);
            std::thread::spawn(move || channel.close())
        };
        channel.attach(stream.clone());
        closing.join().unwrap();
        assert!(stream.is_decided());
    }
}

#[test]
fn a_packet_over_the_limit_ends_the_channel() {
    let (channel, stream) = attached();
    deliver(&channel, &(MAX_PACKET as u32 + 1).to_be_bytes());
    assert!(stream.is_decided());
    deliver(&channel, &framed(b"ignored"));
    // The transport reports a reset as `Local`.
    channel.closed(StreamEnd::Local);
    let end = StreamEnd::Protocol("packet too large");
    assert_eq!(recv(&channel, 1000), Err(end.clone()));
    assert_eq!(*channel.notifier.ends.lock(), [end]);
}

/// The transport and the reader run on two threads. Neither may miss a wake-up.
#[test]
fn a_transport_and_a_reader_never_wait_for_each_other() {
    const PACKETS: u32 = 100_000;
    let (channel, stream) = attached();
    let channel = Arc::new(channel);
    /// On a busy machine each hand-over may take a time slice.
    fn until(what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(Instant::now() < deadline, "never {what}");
            std::thread::yield_now();
        }
    }
    let transport = {
        let channel = Arc::clone(&channel);
        std::thread::spawn(move || {
            for n in 0..PACKETS {
                while channel.want() == 0 {
                    until("resumed", || stream.was_resumed());
                }
                deliver(&channel, &framed(&n.to_be_bytes()));
            }
        })
    };
    let (mut next, mut handled) = (0u32, 0);
    while next < PACKETS {
        until("notified", || channel.notifier.readable() != handled);
        handled += 1;
        loop {
            let packets = recv(&channel, 30).unwrap();
            if packets.is_empty() {
                break;
            }
            for packet in packets {
                assert_eq!(packet, next.to_be_bytes());
                next += 1;
            }
        }
    }
    transport.join().unwrap();
}

#[derive(Clone, Debug)]
enum Step {
    /// The transport reads up to this number of bytes, unless it is paused.
    Data(usize),
    Flush,
    /// The owner takes up to this number of bytes, if it was notified.
    Recv(usize),
    Send(usize),
    Write(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (1..70usize).prop_map(Step::Data),
        Just(Step::Flush),
        (1..200usize).prop_map(Step::Recv),
        (0..120usize).prop_map(Step::Send),
        (1..150usize).prop_map(Step::Write),
    ]
}

/// A model of the transport and the owner of one channel.
struct Model {
    channel: Channel<Counter>,
    stream: Stream,
    /// Bytes that the peer sent and the transport has not read.
    unread: Vec<u8>,
    stopped: bool,
    unflushed: bool,
    /// `readable` notifications that the owner has handled.
    handled: usize,
    reading: bool,
    received: Vec<Vec<u8>>,
    /// Bytes taken for sending, and bytes that left.
    taken: Vec<u8>,
    left: Vec<u8>,
    busy: bool,
}

impl Model {
    /// Returns whether the step had an effect.
    fn step(&mut self, step: Step) -> bool {
        match step {
            Step::Data(len) => self.data(len),
            Step::Flush => self.flush(),
            Step::Recv(max) => self.recv(max),
            Step::Send(len) => self.send(len),
            Step::Write(room) => self.write(room),
        }
    }

    fn data(&mut self, len: usize) -> bool {
        if self.stopped && !self.stream.was_resumed() {
            return false;
        }
        // `want` is asked between bursts only.
        if !self.unflushed {
            self.stopped = self.channel.want() == 0;
        }
        if self.stopped || self.unread.is_empty() {
            return false;
        }
        let part = self
            .unread
            .drain(..len.min(self.unread.len()))
            .collect::<Vec<_>>();
        self.channel.data(part.into());
        self.unflushed = true;
        true
    }

    fn flush(&mut self) -> bool {
        let flushed = std::mem::take(&mut self.unflushed);
        if flushed {
            self.channel.flush();
        }
        flushed
    }

    fn recv(&mut self, max: usize) -> bool {
        let fired = self.channel.notifier.readable();
        assert!(fired <= self.handled + 1, "fires once until it is handled");
        if fired > self.handled {
            assert!(!self.reading, "only an empty result arms it");
            self.handled = fired;
            self.reading = true;
        }
        if !self.reading {
            return false;
        }
        let packets = recv(&self.channel, max).unwrap();
        self.reading = !packets.is_empty();
        self.received.extend(packets);
        true
    }

    fn send(&mut self, len: usize) -> bool {
        if self.busy {
            return false;
        }
        let packet = vec![self.taken.len() as u8; len];
        let sent = send(&self.channel, &packet);
        self.taken.extend(framed(&packet));
        let queued = self.channel.stat().queued;
        assert_eq!(sent == Sent::Busy, queued >= LIMITS.high);
        self.busy = sent == Sent::Busy;
        true
    }

    fn write(&mut self, room: usize) -> bool {
        let before = self.channel.notifier.writable();
        let bytes = offered(&self.channel, room);
        self.left.extend(&bytes);
        let fired = self.channel.notifier.writable() - before;
        let low = self.channel.stat().queued <= LIMITS.low;
        assert_eq!(
            fired,
            usize::from(self.busy && low),
            "fires once, at low, after busy"
        );
        self.busy &= !low;
        !bytes.is_empty() || fired > 0
    }
}

proptest! {
    #[test]
    fn no_packet_and_no_wake_up_is_lost(
        sizes in prop::collection::vec(prop_oneof![0..20usize, 0..400usize], 0..30),
        steps in prop::collection::vec(step(), 0..200),
    ) {
        let (channel, stream) = attached();
        let sent: Vec<Vec<u8>> =
            sizes.iter().enumerate().map(|(n, len)| vec![n as u8; *len]).collect();
        let mut model = Model {
            channel,
            stream,
            unread: sent.iter().flat_map(|packet| framed(packet)).collect(),
            stopped: false,
            unflushed: false,
            handled: 0,
            reading: false,
            received: Vec::new(),
            taken: Vec::new(),
            left: Vec::new(),
            busy: false,
        };
        for step in steps {
            model.step(step);
        }
        // Run both sides until neither can make progress.
        let all = [Step::Data(64), Step::Flush, Step::Recv(50), Step::Write(50)];
        while all.iter().filter(|step| model.step((*step).clone())).count() > 0 {}
        prop_assert_eq!(model.received, sent);
        prop_assert_eq!(model.left, model.taken);
        prop_assert!(!model.busy);
        prop_assert_eq!(model.channel.stat().queued, 0);
        prop_assert_eq!(model.channel.waiting.load(Ordering::SeqCst), 0);
    }
}

/// A channel with a budget of 4 MiB, on a link that sends this many bytes a second.
fn channel_at(rate: usize) -> Channel<Counter> {
    let channel = Channel::new(Counter::default(), Limits::new(4 << 20, 64 << 10));
    let stream = Stream::new(b"barrel_p2p:test");
    stream.set_queue_target(rate / 2500);
    channel.attach(stream);
    channel
}

/// Returns the KiB that are queued when the channel is busy.
fn fill_until_busy(channel: &Channel<Counter>) -> usize {
    let packet = vec![0; 16 << 10];
    let enqueue = |outbox: &mut Outbox| {
        outbox.start(packet.len());
        outbox.copy(&packet);
    };
    while channel.enqueue(enqueue) == Sent::Ok {}
    channel.stat().queued >> 10
}

#[test]
fn a_burst_that_drains_slowly_is_not_followed_by_another() {
    let channel = channel_at(100 << 20);
    assert!(fill_until_busy(&channel) >= 4096);
    channel.out.lock().saturated_at = Some(Instant::now() - Duration::from_secs(5));
    while channel.is_blocked() {
        channel.write(&mut Offer::new(16 << 10));
    }
    assert!(fill_until_busy(&channel) < 256);
}

#[test]
fn a_burst_is_what_the_link_sends_in_a_tenth_of_a_second_unless_the_node_stops() {
    for (rate, kib) in [(250_000, 128), (10 << 20, 1024), (1 << 30, 4097)] {
        let channel = channel_at(rate);
        assert_eq!(fill_until_busy(&channel), kib, "{rate}");
        assert!(!channel.has_budget());
        channel.restore_budget();
        assert!(fill_until_busy(&channel) >= 4096);
    }
}
