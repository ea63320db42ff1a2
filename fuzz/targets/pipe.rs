//! The frames of a stream of an application: however they are cut, the same bytes come out,
//! and no more than the window lets through.
#![no_main]

mod cuts;

use barrel_quic::stream::channel::Bell;
use barrel_quic::stream::pipe::{FIRST_WINDOW, Found, Limits, Pipe};
use barrel_quic::seam::{StreamEnd, StreamEvents};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits = Limits {
    high: 1 << 20,
    window: 1 << 20,
};

struct Nobody;

impl Bell for Nobody {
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
        // Who says between two pieces that he is blocked may send more from there on.
        assert!(cut.0.starts_with(&bytes));
    } else {
        assert_eq!(whole, cut);
    }
});

/// What was sent, and how it ended.
fn read(stream: &[u8], cuts: &[u8]) -> (Vec<u8>, bool, Option<StreamEnd>) {
    let pipe = Pipe::new(Nobody, LIMITS);
    for chunk in cuts::chunks(stream, cuts) {
        pipe.data(Bytes::copy_from_slice(chunk));
        pipe.flush();
    }
    let waiting = pipe.figures().waiting;
    assert!(waiting <= FIRST_WINDOW && waiting <= stream.len());
    let mut bytes = Vec::new();
    loop {
        match pipe.take(1, 1000) {
            Found::Bytes(chunks) => chunks
                .iter()
                .for_each(|chunk| bytes.extend_from_slice(chunk)),
            Found::Nothing => return (bytes, false, None),
            Found::Over { fin, end } => return (bytes, fin, end),
        }
    }
}
