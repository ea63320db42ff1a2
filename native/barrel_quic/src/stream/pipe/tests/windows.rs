//! The windows of several pipes that share a link.

use super::*;

const LARGEST: usize = 8 << 20;
const DEFAULTS: Limits = Limits {
    high: usize::MAX,
    window: LARGEST,
};

static PIECE: [u8; 1 << 20] = [7; 1 << 20];

/// The pipes of both ends of a link.
struct Link(Arc<Pipes>, Arc<Pipes>);

impl Link {
    fn new(has_notices: bool) -> Self {
        Self(
            Arc::new(Pipes::new(has_notices)),
            Arc::new(Pipes::new(has_notices)),
        )
    }

    /// Opens a stream whose writer has queued this many MiB.
    fn open(&self, queued: usize) -> Flow {
        let writer = pipe_among(&self.0, DEFAULTS);
        for _ in 0..queued {
            writer.send(false, |out| out.refer(Bytes::from_static(&PIECE)));
        }
        let reader = pipe_among(&self.1, DEFAULTS);
        Flow { writer, reader }
    }

    /// Opens a stream whose reader takes this many MiB, and then stops.
    fn stall(&self, read: usize) -> Flow {
        let flow = self.open(read + 20);
        flow.read(read);
        flow
    }
}

struct Flow {
    writer: Pipe<Counter>,
    reader: Pipe<Counter>,
}

impl Flow {
    fn settle(&self) {
        transfer_all(&self.writer, &self.reader);
    }

    /// Takes all that the window lets arrive.
    fn take(&self) -> usize {
        self.settle();
        match self.reader.take(1, usize::MAX) {
            TakeResult::Bytes(bytes) => bytes.len(),
            other => panic!("{other:?}"),
        }
    }

    fn read(&self, mebibytes: usize) {
        let mut read = 0;
        while read < mebibytes << 20 {
            read += self.take();
        }
        self.settle();
    }

    fn window(&self) -> usize {
        self.reader.state.lock().window
    }
}

fn waiting(flows: &[Flow]) -> usize {
    flows.iter().for_each(Flow::settle);
    flows.iter().map(|flow| flow.reader.stats().waiting).sum()
}

#[test]
fn a_lone_reader_gets_the_largest_window() {
    assert_eq!(Link::new(true).stall(20).window(), LARGEST);
}

#[test]
fn readers_that_stall_in_turn_hold_at_most_four_largest_windows() {
    for (has_notices, read) in [(true, 1), (true, 100), (false, 20)] {
        let link = Link::new(has_notices);
        let flows: Vec<_> = (0..128).map(|_| link.stall(read)).collect();
        assert!(waiting(&flows) <= 4 * LARGEST);
    }
}

#[test]
fn busy_readers_converge_to_equal_windows() {
    let link = Link::new(true);
    let flows: Vec<_> = (0..16).map(|_| link.open(200)).collect();
    flows[0].read(20);
    for flow in flows.iter().cycle().take(16 * 40) {
        flow.take();
    }
    for flow in &flows {
        assert!((LARGEST / 10..LARGEST / 6).contains(&flow.window()));
    }
}

#[test]
fn a_long_transfer_gets_a_wide_window_beside_stalled_readers() {
    let link = Link::new(true);
    let _stalled: Vec<_> = (0..60).map(|_| link.stall(8)).collect();
    assert!(link.stall(200).window() > 1 << 20);
}

#[test]
fn idle_pipes_repay_their_loans_when_another_needs_them() {
    let link = Link::new(true);
    let idle: Vec<_> = (0..60).map(|_| link.open(20)).collect();
    idle.iter().for_each(|flow| flow.read(20));
    let busy = link.open(100);
    for _ in 0..10 {
        busy.take();
        idle.iter().for_each(Flow::settle);
    }
    assert_eq!(busy.window(), LARGEST);
    assert!(idle.iter().all(|flow| flow.window() == FIRST_WINDOW));
}

#[test]
fn a_pipe_repays_its_loan_however_it_ends() {
    let ends: [fn(Flow) -> Option<Flow>; 4] = [
        |_dropped| None,
        |flow| {
            flow.reader.close();
            Some(flow)
        },
        |flow| {
            flow.reader.reset(ABORTED);
            Some(flow)
        },
        |flow| {
            flow.reader.closed(StreamEnd::Link(LinkEnd::Timeout));
            flow.reader.take(1, usize::MAX);
            Some(flow)
        },
    ];
    for end in ends {
        let link = Link::new(false);
        let _ended = end(link.stall(20));
        assert_eq!(link.stall(20).window(), LARGEST);
    }
}

#[test]
fn the_window_of_one_large_read_does_not_stay() {
    let flow = Link::new(true).open(100);
    let length = 4 * LARGEST;
    assert!(matches!(
        flow.reader.take(length, length),
        TakeResult::Nothing
    ));
    assert_eq!(flow.take(), length);
    assert_eq!(waiting(&[flow]), LARGEST);
}
