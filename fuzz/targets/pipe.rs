//! The frames of an application stream: they yield the same bytes however they are cut, and no
//! more than the window allows.
#![no_main]

mod cuts;

use barrel_quic::stream::channel::StreamNotifier;
use barrel_quic::stream::pipe::{FIRST_WINDOW, TakeResult, Limits, Pipe};
use barrel_quic::seam::{StreamEnd, StreamEvents};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits = Limits {
    high: 1 << 20,
    window: 1 << 20,
};

struct NoListener;

impl StreamNotifier for NoListener {
    fn readable(&self) {}
    fn writable(&self) {}
    fn closed(&self, _end: &StreamEnd) {}
}

fuzz_target!(|input: &[u8]| {
    let Some((cuts, stream)) = cuts::split(input) else {
        return;
    };
    let (whole, cut) = (read(stream, &[]), read(stream, cuts));
    if let (bytes, _, Some(_)) = whole {
        // A sender that reports being blocked between two chunks may send more from then on.
        assert!(cut.0.starts_with(&bytes));
    } else {
        assert_eq!(whole, cut);
    }
});

/// Returns the received bytes, whether the sender finished, and how the stream ended.
fn read(stream: &[u8], cuts: &[u8]) -> (Vec<u8>, bool, Option<StreamEnd>) {
    let pipe = Pipe::new(NoListener, LIMITS);
    for chunk in cuts::chunks(stream, cuts) {
        pipe.data(Bytes::copy_from_slice(chunk));
        pipe.flush();
    }
    let waiting = pipe.stats().waiting;
    assert!(waiting <= FIRST_WINDOW && waiting <= stream.len());
    let mut bytes = Vec::new();
    loop {
        match pipe.take(1, 1000) {
            TakeResult::Bytes(chunks) => chunks
                .iter()
                .for_each(|chunk| bytes.extend_from_slice(chunk)),
            TakeResult::Nothing => return (bytes, false, None),
            TakeResult::Ended { fin, end } => return (bytes, fin, end),
        }
    }
}
