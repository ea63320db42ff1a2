//! A driver port as the distribution controller of one channel. All of it runs on schedulers.
//!
//! ```text
//! ERTS ─► handle_output ─► channel ─► handle_task ─► turn of the link ─► socket
//! socket ─► handle_input ─► turn of the link ─► channel ─► ERTS
//! ```
//!
//! At most one port of a node polls the socket. Only ERTS may run a port. So a thread that has
//! packets or queue space for another port sends a message to that port's owner
//! (`barrel_p2p_dist_port`), which then issues the command [`WAKE`].
//!
//! The port outlives its streams. While its channel sleeps, it writes to a backlog.

mod inet;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_quic::seam::StreamEnd;
use barrel_quic::stream::channel::{
    Batching, Channel, Fairness, Mix, Polling, Sent, Step, StreamNotifier,
};
use barrel_quic::stream::frame::{COPY_BELOW, Reader};
use barrel_quic::stream::{Demand, Stream, Watch};
use parking_lot::Mutex;

use self::inet::{Facts, Options, Traffic};
use crate::dist::{ChannelNotifier, close_unless_kept};
use crate::raw::driver::{Driver, NewBinary, Packet, Port, Process, Selected};

/// Commands of `port_control/3`; `barrel_p2p_dist_port` describes them.
const WAKE: u32 = 0;
const READ: u32 = 1;
const PAUSE: u32 = 2;
const HOLD: u32 = 3;
const RELEASE: u32 = 4;
const STATS: u32 = 5;
const TAKE_ALL: u32 = 6;
const ATTACH: u32 = 7;
const WRITE_TO: u32 = 8;
const READ_FROM: u32 = 9;

/// Limits on what one task delivers to ERTS. The bytes take about 0.1 ms. A packet takes up to
/// 5 us if ERTS wakes another scheduler for it.
const TASK_BYTES: usize = 256 << 10;
const TASK_PACKETS: usize = 64;

type DistChannel = Channel<ChannelNotifier>;

/// Guards the latest token, and the channels that are being passed to a port.
static TOKENS: Mutex<(u64, BTreeMap<u64, Weak<DistChannel>>)> = Mutex::new((0, BTreeMap::new()));

thread_local! {
    /// Owners of the ports for which the running callback has produced work.
    static TO_WAKE: RefCell<Vec<Process>> = const { RefCell::new(Vec::new()) };
}

/// Returns a single-use token for passing a channel to a port.
pub(crate) fn issue_token(channel: &Arc<DistChannel>) -> u64 {
    let (latest, channels) = &mut *TOKENS.lock();
    channels.retain(|_, channel| channel.strong_count() > 0);
    *latest += 1;
    channels.insert(*latest, Arc::downgrade(channel));
    *latest
}

/// Returns `None` for a token that was not issued or was used.
fn redeem_token(port: &Port, token: &[u8]) -> Option<Arc<DistChannel>> {
    let token = u64::from_be_bytes(token.try_into().ok()?);
    let channel = TOKENS.lock().1.remove(&token)?.upgrade()?;
    channel.notifier().set_port_owner(port.owner())?;
    Some(channel)
}

/// Wakes a port when the callback that is running on this scheduler ends.
pub(crate) fn wake_later(owner: Process) {
    TO_WAKE.with_borrow_mut(|owners| owners.push(owner));
}

pub(crate) struct Controller {
    /// Takes the packets of ERTS.
    channel: Arc<DistChannel>,
    /// Has the packets for ERTS. It differs from `channel` while the channel falls asleep.
    source: Arc<DistChannel>,
    /// Counts the changes of `source`, so that the owner can ignore the end of a former one.
    generation: u32,
    /// `channel` is a backlog, and the owner must learn of its first packet.
    is_backlog_empty: bool,
    /// The local and the remote address of the previous source.
    last_addresses: Option<(SocketAddr, SocketAddr)>,
    owner: Process,
    /// The descriptor is closed before the watch is dropped.
    watch: Option<(Selected, Watch)>,
    demand: Demand,
    batching: Batching,
    polling: Polling,
    fairness: Fairness,
    /// The port has stopped being busy, and its next task shows whether ERTS had packets.
    is_reopened: bool,
    input: Input,
    /// The handshake is over, and the end of the stream is not reported yet.
    is_reading: bool,
    /// ERTS must keep its packets while the peer decides whether to close the idle channel.
    is_held: bool,
    is_busy: bool,
    is_scheduled: bool,
    /// The next task has more to do than to continue a batch.
    has_work: bool,
    sent: Traffic,
    options: Options,
    used_at: Instant,
}

#[derive(Default)]
struct Input {
    received: Traffic,
    /// It also counts the packets that are sent.
    mix: Mix,
    /// A packet that takes several tasks to copy.
    partial: Option<NewBinary>,
}

impl Driver for Controller {
    fn attach(port: &Port, command: u32, data: &[u8]) -> Option<Self> {
        match command {
            ATTACH => Self::start(port, data),
            _ => None,
        }
    }

    /// Closes the channel. Packets already accepted from ERTS are still sent.
    fn stop(mut self, port: &Port) {
        self.release_watch(port);
        close_unless_kept(&self.channel);
        close_unless_kept(&self.source);
    }

    /// Packets wait for a task that runs after ERTS has handed over all it has.
    fn handle_output(&mut self, port: &Port, packet: &Packet) {
        #[cfg(feature = "faults")]
        barrel_quic::util::faults::inject(barrel_quic::util::faults::Fault::Port);
        let sent = self.channel.enqueue(|outbox| packet.append_to(outbox));
        if std::mem::take(&mut self.is_backlog_empty) {
            port.send(self.owner, c"queued", None);
        }
        self.sent.count(packet.len());
        self.input.mix.count(packet.len());
        self.batching.handle_output(packet.len());
        if sent == Sent::Busy {
            self.set_busy(port, true);
            port.consume_timeslice();
        }
        self.schedule_batch(port);
    }

    fn handle_task(&mut self, port: &Port) {
        self.is_scheduled = false;
        let was_reopened = std::mem::take(&mut self.is_reopened);
        let has_output = self.batching.has_output();
        if self.batching.is_open() {
            self.continue_batch(port, self.is_busy || was_reopened);
            if self.batching.is_open() && !self.has_work {
                return;
            }
        } else if self.polling.is_active() && !was_reopened {
            self.read(port, false);
        }
        if has_output && self.is_busy {
            if !self.is_held && self.fairness.take_extra(self.channel.has_budget()) {
                self.set_busy(port, false);
            }
        } else if was_reopened && !has_output && self.channel.is_blocked() {
            self.fairness.handle_empty();
        } else if was_reopened || has_output {
            self.fairness.handle_room();
        }
        self.has_work = false;
        self.process_pending(port);
    }

    fn handle_input(&mut self, port: &Port) {
        self.read(port, true);
        self.process_pending(port);
    }

    fn handle_command(&mut self, port: &Port, command: u32, data: &[u8]) -> Option<Vec<u8>> {
        match command {
            WAKE => {}
            READ => self.start_reading(),
            WRITE_TO => self.write_to(redeem_token(port, data)?),
            READ_FROM => self.read_from(port, redeem_token(port, data)?),
            PAUSE => self.is_reading = false,
            HOLD => {
                self.is_held = true;
                self.set_busy(port, true);
            }
            RELEASE => self.is_held = false,
            STATS => {
                let silent_ms = self.used_at.elapsed().as_millis() as u64;
                let stats = [
                    self.input.received.packets,
                    self.sent.packets,
                    silent_ms,
                    self.is_busy.into(),
                ];
                return Some(stats.map(u64::to_be_bytes).concat());
            }
            TAKE_ALL => {
                self.channel.restore_budget();
                self.set_busy(port, self.is_held || self.channel.is_blocked());
            }
            _ => return self.answer_inet(command, data),
        }
        // Deferred to a task: the owner has high priority, and receivers must get their share of time.
        self.schedule(port);
        Some(Vec::new())
    }

    fn emergency_close() {
        crate::halt::abort_endpoints();
    }
}

impl Controller {
    /// Handles [`ATTACH`]. `None` for bad arguments, or a token that was not issued or was used.
    fn start(port: &Port, arguments: &[u8]) -> Option<Self> {
        let (&[token, poll_us, send_window, receive_window], []) = arguments.as_chunks() else {
            return None;
        };
        let poll_us = Some(u64::from_be_bytes(poll_us)).filter(|us| *us <= 1000)?;
        // `inet` reads a size as a signed number of 32 bits.
        let to_size = |bytes| u64::from_be_bytes(bytes).min(i32::MAX as u64) as u32;
        let channel = redeem_token(port, &token)?;
        Some(Self {
            source: Arc::clone(&channel),
            channel,
            generation: 0,
            is_backlog_empty: false,
            last_addresses: None,
            owner: port.owner(),
            watch: None,
            demand: Demand::default(),
            batching: Batching::default(),
            polling: Polling::new(Duration::from_micros(poll_us)),
            fairness: Fairness::default(),
            is_reopened: false,
            input: Input::default(),
            is_reading: false,
            is_held: false,
            is_busy: false,
            is_scheduled: false,
            has_work: false,
            sent: Traffic::default(),
            options: Options::new(to_size(send_window), to_size(receive_window)),
            used_at: Instant::now(),
        })
    }

    /// Sends the batch, or schedules the task that decides again.
    fn continue_batch(&mut self, port: &Port, must_send: bool) {
        let (now, has_output) = (Instant::now(), self.batching.has_output());
        let may_wait = || !has_output || self.channel.stream().is_some_and(Stream::send_later);
        match self.batching.next_step(now) {
            Step::Fetch if !must_send => return self.schedule_batch(port),
            Step::Wait if !must_send && may_wait() => {
                port.consume_timeslice();
                return self.schedule_batch(port);
            }
            _ => self.batching.clear(),
        }
        self.report_mix();
        self.channel.send_now();
        if has_output {
            self.used_at = Instant::now();
            if self.watch.is_some() {
                self.polling.handle_send(self.used_at);
            }
        }
    }

    fn report_mix(&mut self) {
        if let Some((has_many, stream)) = self.input.mix.take_report().zip(self.channel.stream()) {
            stream.set_many_calls(has_many);
        }
    }

    fn read(&mut self, port: &Port, was_signalled: bool) {
        if (self.watch.as_ref()).is_some_and(|(_, watch)| watch.read(was_signalled)) {
            self.batching.handle_held_ack();
            self.schedule_batch(port);
        }
    }

    fn start_reading(&mut self) {
        self.is_reading = true;
        if let Some(stream) = self.source.stream() {
            stream.set_direct();
        }
    }

    /// The packets of a backlog move to its successor. Those of a stream are still sent on it.
    fn write_to(&mut self, channel: Arc<DistChannel>) {
        match self.channel.stream() {
            Some(stream) => stream.request_write(),
            None => _ = self.channel.move_queued(&channel),
        }
        self.is_backlog_empty = channel.stream().is_none();
        self.channel = channel;
    }

    fn read_from(&mut self, port: &Port, source: Arc<DistChannel>) {
        self.release_watch(port);
        self.last_addresses = addresses(&self.source).or(self.last_addresses);
        self.source = source;
        self.generation = self.generation.wrapping_add(1);
        self.input.partial = None;
        self.start_reading();
    }

    fn answer_inet(&mut self, command: u32, data: &[u8]) -> Option<Vec<u8>> {
        let facts = Facts {
            received: &self.input.received,
            sent: &self.sent,
            queued: self.channel.stat().queued,
            addresses: &|| addresses(&self.source).or(self.last_addresses),
        };
        self.options.answer(command, data, &facts)
    }

    fn schedule(&mut self, port: &Port) {
        self.has_work = true;
        self.schedule_batch(port);
    }

    /// Schedules a task that may do no more than continue the batch.
    fn schedule_batch(&mut self, port: &Port) {
        if !std::mem::replace(&mut self.is_scheduled, true) {
            port.schedule_task();
        }
    }

    fn set_busy(&mut self, port: &Port, busy: bool) {
        if std::mem::replace(&mut self.is_busy, busy) != busy {
            port.set_busy(busy);
            self.is_reopened = !busy;
            self.schedule(port);
        }
    }

    /// Wakes the other ports for which this thread has produced work.
    fn wake_others(&self, port: &Port) {
        TO_WAKE.with_borrow_mut(|owners| {
            for owner in owners.drain(..).filter(|owner| *owner != self.owner) {
                port.send(owner, c"wake", None);
            }
        });
    }

    /// Acts on everything that a turn of the link may have changed.
    fn process_pending(&mut self, port: &Port) {
        self.wake_others(port);
        let before = self.input.received.packets;
        if self.is_reading {
            self.deliver(port);
        }
        let delivered = self.input.received.packets > before;
        if delivered {
            self.used_at = Instant::now();
            self.polling.handle_delivery(self.used_at);
            self.report_mix();
            self.batching
                .handle_delivery(self.input.received.packets - before);
        }
        if self.polling.is_active() {
            self.polling.handle_read(Instant::now(), delivered);
            if self.polling.is_active() && !self.batching.is_open() {
                port.consume_timeslice();
                self.schedule(port);
            }
        }
        if self.is_busy {
            self.set_busy(port, self.is_held || self.channel.is_blocked());
        }
        match &self.watch {
            Some((_, watch)) if !watch.renew(delivered) => self.release_watch(port),
            None if delivered => self.watch = self.request_watch(port),
            _ => {}
        }
    }

    fn deliver(&mut self, port: &Port) {
        let result = self
            .source
            .drain(|reader| self.input.deliver(port, self.owner, reader));
        match result {
            Ok(true) => {}
            Ok(false) => {
                port.consume_timeslice();
                self.schedule(port);
            }
            Err(end) => {
                self.is_reading = false;
                let is_finished = u32::from(end == StreamEnd::Finished);
                port.send(
                    self.owner,
                    c"source_ended",
                    Some((self.generation, is_finished)),
                );
            }
        }
    }

    fn request_watch(&mut self, port: &Port) -> Option<(Selected, Watch)> {
        let channel = Arc::downgrade(&self.source);
        let wake = move || {
            if let Some(channel) = channel.upgrade() {
                channel.notifier().readable();
            }
        };
        let (watch, descriptor) = self
            .source
            .stream()?
            .request_watch(&mut self.demand, wake)?;
        Some((port.select(descriptor)?, watch))
    }

    fn release_watch(&mut self, port: &Port) {
        if let Some((selected, _watch)) = self.watch.take() {
            port.deselect(selected);
        }
    }
}

fn addresses(channel: &DistChannel) -> Option<(SocketAddr, SocketAddr)> {
    let has_dialled = channel.notifier().has_dialled()?;
    channel.stream()?.addresses(has_dialled)
}

impl Input {
    /// Delivers whole packets to ERTS. Returns false if it stopped at the limits of a task.
    fn deliver(&mut self, port: &Port, owner: Process, reader: &mut Reader) -> bool {
        let mut budget = TASK_BYTES;
        for _ in 0..TASK_PACKETS {
            let mut binary = match self.partial.take() {
                Some(binary) => binary,
                None => match reader.next_len() {
                    None => return true,
                    Some(len @ ..COPY_BELOW) => {
                        reader.with_bytes(len, |packet| self.deliver_small(port, owner, packet));
                        continue;
                    }
                    Some(len) => NewBinary::allocate(len).expect("the VM has memory for a packet"),
                },
            };
            let len = binary.missing().min(budget);
            reader.for_each_part(len, |part| binary.append(part));
            budget -= len;
            if binary.missing() > 0 {
                self.partial = Some(binary);
                break;
            }
            self.received.count(binary.len());
            self.mix.count(binary.len());
            port.deliver_binary(binary);
        }
        false
    }

    fn deliver_small(&mut self, port: &Port, owner: Process, packet: &[u8]) {
        // A packet of `barrel_p2p_dist_word`. No ERTS packet begins with a zero byte.
        if let [0, word, a, b, c, d] = *packet {
            let number = u32::from_be_bytes([a, b, c, d]);
            return port.send(owner, c"word", Some((word.into(), number)));
        }
        self.received.count(packet.len());
        self.mix.count(packet.len());
        port.deliver(packet);
    }
}
