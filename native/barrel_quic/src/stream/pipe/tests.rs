use super::*;
use crate::engine::Pipes;
use crate::seam::LinkEnd;
use proptest::prelude::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

mod windows;

/// Counts the notifications.
#[derive(Default)]
struct Counter {
    readable: AtomicUsize,
    writable: AtomicUsize,
}

impl StreamNotifier for Counter {
    fn readable(&self) {
        self.readable.fetch_add(1, Ordering::Relaxed);
    }
    fn writable(&self) {
        self.writable.fetch_add(1, Ordering::Relaxed);
    }
    fn closed(&self, _end: &StreamEnd) {}
}

const LIMITS: Limits = Limits {
    high: 100_000,
    window: 400_000,
};

/// A pipe to a peer without notices.
fn pipe() -> Pipe<Counter> {
    pipe_among(&Arc::default(), LIMITS)
}

fn pipe_among(pipes: &Arc<Pipes>, limits: Limits) -> Pipe<Counter> {
    let pipe = Pipe::new(Counter::default(), limits);
    pipe.attach(Stream::among(b"test", Arc::clone(pipes)));
    pipe
}

fn pipe_with_notices() -> Pipe<Counter> {
    pipe_among(&Arc::new(Pipes::new(true)), LIMITS)
}

fn put(pipe: &Pipe<Counter>, bytes: &[u8]) -> SendResult {
    pipe.send(false, |out| out.refer(Bytes::copy_from_slice(bytes)))
}

/// Acts as the transport: delivers one offer of `from` to `to`, in pieces of `piece` bytes.
fn transfer(from: &Pipe<Counter>, to: &Pipe<Counter>, piece: usize) -> bool {
    let mut offer = Offer::new(50_000);
    from.write_urgent(&mut offer);
    from.write(&mut offer);
    for chunk in offer.chunks_mut() {
        while !chunk.is_empty() {
            to.data(chunk.split_to(chunk.len().min(piece)));
        }
    }
    to.flush();
    !offer.is_empty()
}

fn transfer_all(one: &Pipe<Counter>, other: &Pipe<Counter>) {
    while transfer(one, other, usize::MAX) | transfer(other, one, usize::MAX) {}
}

fn taken(pipe: &Pipe<Counter>, least: usize, most: usize) -> Option<Vec<u8>> {
    match pipe.take(least, most) {
        TakeResult::Bytes(chunks) => Some(
            chunks
                .iter()
                .flat_map(|chunk| chunk.iter().copied())
                .collect(),
        ),
        _ => None,
    }
}

fn is_over(pipe: &Pipe<Counter>) -> bool {
    matches!(pipe.take(1, 1), TakeResult::Ended { fin: true, .. })
}

#[test]
fn a_reader_that_takes_nothing_stops_the_writer_at_the_first_window() {
    let (writer, reader) = (pipe(), pipe());
    while put(&writer, &[7; 10_000]) == SendResult::Queued {
        transfer_all(&writer, &reader);
    }
    assert_eq!(reader.stats().waiting, FIRST_WINDOW);
    assert!(writer.stats().queued < LIMITS.high + 10_000);
    assert_eq!(writer.notifier.writable.load(Ordering::Relaxed), 0);
    // Once the reader reads, all data arrives.
    while taken(&reader, 1, 5_000).is_some() {
        transfer_all(&writer, &reader);
    }
    assert_eq!(writer.stats().queued, 0);
    assert_eq!(writer.notifier.writable.load(Ordering::Relaxed), 1);
    assert_eq!(reader.stats().received, writer.stats().sent);
}

#[test]
fn an_abort_is_a_reset_after_all_data() {
    for length in [0, 1, FIRST_WINDOW, 1_000_000] {
        let (writer, reader) = (pipe(), pipe());
        writer.send(false, |out| out.copy(&vec![7; length]));
        writer.abort();
        writer.close();
        transfer_all(&writer, &reader);
        let mut read = 0;
        while let Some(bytes) = taken(&reader, 1, 5_000) {
            read += bytes.len();
            transfer_all(&writer, &reader);
        }
        assert_eq!(read, length);
        assert_eq!(reader.end(), Some(StreamEnd::Reset(ABORTED)));
        assert!(!is_over(&reader));
    }
}

/// A writer that has closed, with 1000 bytes more than its reader has room for.
fn closed_writer() -> (Pipe<Counter>, Pipe<Counter>) {
    let (writer, reader) = (pipe(), pipe());
    put(&writer, &vec![7; FIRST_WINDOW + 1000]);
    transfer_all(&writer, &reader);
    assert_eq!(writer.delivery(), Delivery::Open);
    writer.close();
    (writer, reader)
}

#[test]
fn a_closed_pipe_is_pending_until_its_stream_has_ended() {
    let timeout = StreamEnd::Link(LinkEnd::Timeout);
    for (end, delivery) in [
        (StreamEnd::Local, Delivery::Done),
        (timeout, Delivery::Lost(0)),
    ] {
        let (writer, reader) = closed_writer();
        assert_eq!(writer.delivery(), Delivery::Pending(1000));
        taken(&reader, 1, usize::MAX).unwrap();
        transfer_all(&writer, &reader);
        assert_eq!(writer.delivery(), Delivery::Pending(0));
        writer.closed(end);
        assert_eq!(writer.delivery(), delivery);
    }
}

#[test]
fn unsent_bytes_are_lost_unless_a_side_has_refused_them() {
    for (end, delivery) in [
        (StreamEnd::Link(LinkEnd::Timeout), Delivery::Lost(1000)),
        (StreamEnd::Local, Delivery::Lost(1000)),
        (StreamEnd::Finished, Delivery::Done),
        (StreamEnd::Reset(ABORTED), Delivery::Done),
    ] {
        let (writer, _reader) = closed_writer();
        writer.closed(end);
        assert_eq!(writer.delivery(), delivery);
    }
    let (writer, _reader) = closed_writer();
    writer.reset(ABORTED);
    writer.closed(StreamEnd::Local);
    assert_eq!(writer.delivery(), Delivery::Done);
}

#[test]
fn no_end_follows_a_reset() {
    for is_closed_first in [true, false] {
        let (writer, reader) = (pipe(), pipe());
        put(&writer, &vec![7; FIRST_WINDOW + 1000]);
        transfer_all(&writer, &reader);
        if is_closed_first {
            writer.close();
        }
        writer.reset(ABORTED);
        writer.close();
        transfer_all(&writer, &reader);
        taken(&reader, 1, usize::MAX).unwrap();
        assert!(!is_over(&reader));
    }
}

#[test]
fn a_half_closed_pipe_is_pending_until_its_end_has_arrived() {
    for data in [&b"question"[..], b""] {
        let (writer, reader) = (pipe_with_notices(), pipe_with_notices());
        writer.send(true, |out| out.copy(data));
        transfer(&writer, &reader, usize::MAX);
        assert_eq!(writer.delivery(), Delivery::Pending(0));
        transfer(&reader, &writer, usize::MAX);
        assert_eq!(writer.delivery(), Delivery::Done);
        writer.close();
        writer.closed(StreamEnd::Link(LinkEnd::Timeout));
        assert_eq!(writer.delivery(), Delivery::Done);
    }
}

#[test]
fn an_end_that_has_not_arrived_is_lost_with_the_link() {
    for writer in [pipe(), pipe_with_notices()] {
        writer.send(true, |out| out.copy(b"question"));
        writer.write(&mut Offer::new(50_000));
        writer.ending();
        writer.closed(StreamEnd::Link(LinkEnd::Local(Code::Shutdown)));
        assert_eq!(writer.delivery(), Delivery::Lost(0));
    }
}

#[test]
fn empty_data_is_pending_but_not_the_abort_of_an_unused_pipe() {
    let (closed, aborted) = (pipe(), pipe());
    closed.close();
    aborted.abort();
    assert_eq!(closed.delivery(), Delivery::Pending(0));
    assert_eq!(aborted.delivery(), Delivery::Done);
}

#[test]
fn without_notices_a_half_closed_pipe_is_pending_until_it_has_sent_its_end() {
    let (writer, reader) = (pipe(), pipe());
    writer.send(true, |out| out.copy(b"question"));
    assert_eq!(writer.delivery(), Delivery::Pending(8));
    transfer_all(&writer, &reader);
    assert_eq!(writer.delivery(), Delivery::Done);
    // The reader has written nothing.
    reader.close();
    assert_eq!(reader.delivery(), Delivery::Done);
}

#[test]
fn a_window_that_is_the_bottleneck_doubles_up_to_its_limit() {
    let (writer, reader) = (pipe(), pipe());
    assert_eq!(put(&writer, &[7; 2_000_000]), SendResult::Queued);
    let mut windows = vec![FIRST_WINDOW];
    loop {
        transfer_all(&writer, &reader);
        if taken(&reader, 1, usize::MAX).is_none() {
            break;
        }
        let window = reader.state.lock().window;
        if windows.last() != Some(&window) {
            windows.push(window);
        }
    }
    assert_eq!(windows, [65_536, 131_072, 262_144, 400_000]);
}

#[test]
fn blocked_frames_do_not_grow_the_window_of_a_stalled_reader() {
    let reader = pipe();
    for _ in 0..5 {
        reader.data(header(BLOCKED, 0));
        reader.flush();
    }
    assert_eq!(reader.state.lock().window, FIRST_WINDOW);
}

#[test]
fn a_reader_that_waits_for_more_than_the_window_gets_it_at_once() {
    let (writer, reader) = (pipe(), pipe());
    let sent = vec![7; 1_000_000];
    assert_eq!(put(&writer, &sent), SendResult::Queued);
    transfer_all(&writer, &reader);
    assert!(matches!(
        reader.take(sent.len(), sent.len()),
        TakeResult::Nothing
    ));
    transfer_all(&writer, &reader);
    assert_eq!(taken(&reader, sent.len(), sent.len()), Some(sent));
}

#[test]
fn each_direction_ends_by_itself_and_the_stream_with_both() {
    let (one, other) = (pipe(), pipe());
    assert_eq!(
        one.send(true, |out| out.copy(b"question")),
        SendResult::Queued
    );
    assert_eq!(put(&one, b"more"), SendResult::Closed);
    transfer_all(&one, &other);
    assert!(!one.stream().unwrap().is_decided());
    // A remainder that is shorter than the request can still be taken.
    assert!(matches!(
        other.take(9, 9),
        TakeResult::Ended {
            fin: true,
            end: None
        }
    ));
    assert_eq!(taken(&other, 1, 100), Some(b"question".to_vec()));
    assert!(is_over(&other));
    assert_eq!(
        other.send(true, |out| out.copy(b"answer")),
        SendResult::Queued
    );
    transfer_all(&one, &other);
    assert_eq!(taken(&one, 1, 100), Some(b"answer".to_vec()));
    assert!(is_over(&one));
    assert!(one.stream().unwrap().is_decided() && other.stream().unwrap().is_decided());
}

#[test]
fn a_closed_pipe_sends_its_queue_and_drops_incoming_data() {
    let (one, other) = (pipe(), pipe());
    assert_eq!(put(&one, &[1; 90_000]), SendResult::Queued);
    one.close();
    transfer_all(&one, &other);
    // Not all data fits into the reader's window, so END has to wait.
    assert!(!one.stream().unwrap().is_decided());
    assert_eq!(
        taken(&other, 1, usize::MAX).map(|bytes| bytes.len()),
        Some(FIRST_WINDOW)
    );
    transfer_all(&one, &other);
    assert!(one.stream().unwrap().is_decided());
    // A writer that has not seen the close is not blocked.
    for _ in 0..20 {
        assert_eq!(put(&other, &[2; 50_000]), SendResult::Queued);
        transfer_all(&one, &other);
    }
    assert!(matches!(
        one.take(1, 1),
        TakeResult::Ended { fin: false, .. }
    ));
}

#[test]
fn an_invalid_frame_ends_the_pipe() {
    let data = |len: u32| Bytes::copy_from_slice(&(DATA << 30 | len).to_be_bytes());
    let end = header(END, 0);
    let cases = [
        vec![data(0)],
        vec![data(FIRST_WINDOW as u32 + 1)],
        vec![end.clone(), data(1)],
        vec![end.clone(), end],
        vec![header(WINDOW, 0)],
        vec![header(BLOCKED, 1)],
        vec![header(END, ARRIVED)],
    ];
    for frames in cases {
        let pipe = pipe();
        frames.into_iter().for_each(|frame| pipe.data(frame));
        assert!(matches!(pipe.end(), Some(StreamEnd::Protocol(_))));
        assert!(pipe.stream().unwrap().is_decided());
    }
}

#[test]
fn a_notice_that_cannot_be_true_ends_the_pipe() {
    for frame in [header(BLOCKED, FIRST_WINDOW + 1), header(END, ARRIVED)] {
        let pipe = pipe_with_notices();
        pipe.data(frame);
        assert!(matches!(pipe.end(), Some(StreamEnd::Protocol(_))));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Send(usize),
    Take(usize, usize),
    Transfer(usize),
    TransferBack(usize),
    Recall,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (1usize..120_000).prop_map(Step::Send),
        (1usize..200_000, 1usize..200_000).prop_map(|(least, more)| Step::Take(least, more)),
        (1usize..9_000).prop_map(Step::Transfer),
        (1usize..9).prop_map(Step::TransferBack),
        Just(Step::Recall),
    ]
}

proptest! {
    #[test]
    fn the_bytes_taken_are_the_bytes_sent(steps in prop::collection::vec(step(), 1..80)) {
        let (writer, reader) = (pipe_with_notices(), pipe_with_notices());
        let (mut next, mut expected) = (0u8, 0u8);
        let check = |bytes: Vec<u8>, expected: &mut u8| {
            bytes.into_iter().all(|byte| {
                *expected = expected.wrapping_add(1);
                byte == expected.wrapping_sub(1)
            })
        };
        for step in steps {
            match step {
                Step::Send(len) => {
                    let bytes: Vec<u8> = (0..len).map(|n| next.wrapping_add(n as u8)).collect();
                    if put(&writer, &bytes) == SendResult::Queued {
                        next = next.wrapping_add(len as u8);
                    }
                }
                Step::Take(least, more) => {
                    if let Some(bytes) = taken(&reader, least, least + more) {
                        prop_assert!(bytes.len() >= least);
                        prop_assert!(check(bytes, &mut expected));
                    }
                }
                Step::Transfer(piece) => { transfer(&writer, &reader, piece); }
                Step::TransferBack(piece) => { transfer(&reader, &writer, piece); }
                Step::Recall => writer.data(header(WINDOW, 0)),
            }
            let state = reader.state.lock();
            prop_assert_eq!(
                state.window,
                state.inbox.queued() + state.missing + state.allowed + state.taken
            );
        }
        writer.close();
        transfer_all(&writer, &reader);
        while let Some(bytes) = taken(&reader, 1, usize::MAX) {
            prop_assert!(check(bytes, &mut expected));
            transfer_all(&writer, &reader);
        }
        prop_assert_eq!(expected, next);
        prop_assert!(is_over(&reader));
    }

    #[test]
    fn garbage_never_panics(pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..50)) {
        let pipe = pipe_with_notices();
        for piece in pieces {
            pipe.data(Bytes::from(piece));
            pipe.flush();
        }
        prop_assert!(pipe.stats().waiting <= FIRST_WINDOW);
    }
}
