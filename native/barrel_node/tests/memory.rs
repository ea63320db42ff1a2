// SPDX-License-Identifier: Apache-2.0

//! A decoder allocates at most a small multiple of its input size.

#[path = "node/net/mod.rs"]
mod net;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use barrel_node::{NodeId, fuzzing};
use net::frames::{self, BroadcastId, Builder, Delta, REGISTRY};

/// Allocated bytes per input byte. A one-byte number grows to 8 bytes, a pair to 16, and a growing
/// list briefly needs up to twice its size.
const FACTOR: usize = 32;

/// Bytes that are allowed regardless of the input.
const BASE: usize = 4096;

/// Counts the bytes that each thread requests, without the allocator's overhead.
struct Counting;

thread_local! {
    static ALLOCATED: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
}

fn count(change: impl Fn(usize) -> usize) {
    // The thread-local may already be destroyed.
    let _ = ALLOCATED.try_with(|usage| {
        let (now, most) = usage.get();
        let now = change(now);
        usage.set((now, most.max(now)));
    });
}

// SAFETY: every call is forwarded to the system allocator; counting does not touch its memory.
unsafe impl GlobalAlloc for Counting {
    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(|now| now + layout.size());
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { System.alloc(layout) }
    }

    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(|now| now.saturating_sub(layout.size()));
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The peak of this thread's additional memory during `work`.
fn peak<T>(work: impl FnOnce() -> T) -> usize {
    let (before, _) = ALLOCATED.get();
    ALLOCATED.set((before, before));
    drop(work());
    ALLOCATED.get().1 - before
}

fn assert_bounded(what: &str, bytes: &[u8], decode: impl Fn(&[u8]) -> bool) {
    let mut decoded = false;
    let peak = peak(|| decoded = decode(bytes));
    let limit = FACTOR * bytes.len() + BASE;
    assert!(
        peak <= limit,
        "{what}: {peak} bytes for {}, decoded: {decoded}",
        bytes.len()
    );
}

fn frame(bytes: &[u8]) -> bool {
    fuzzing::frame(bytes).is_some()
}

fn zero_id() -> NodeId {
    NodeId([0; 16])
}

/// The figure in docs/concepts/maps.md, without the key.
#[test]
fn a_removal_takes_less_than_three_hundred_bytes() {
    use barrel_ormap::{Clock, LwwMap, Now, map::Config};
    const REMOVALS: usize = 100_000;
    let replica = |number: u128| LwwMap::new(number.into(), 1, Config::default());
    let (mut here, mut there) = (replica(1), replica(2));
    let (mut clock, mut now) = (Clock::default(), Now::default());
    let (before, _) = ALLOCATED.get();
    for key in 0..REMOVALS {
        let key = (key as u64).to_be_bytes();
        now.wall_ms += 1;
        now.mono += std::time::Duration::from_millis(1);
        here.put(now, &mut clock, &key, b"value").expect("room");
        assert!(here.remove(now, &mut clock, &key));
        let delta = here.commit().expect("two writes");
        there
            .apply_broadcast(now, &mut clock, delta)
            .expect("the next ones");
        while here.poll_change().is_some() || there.poll_change().is_some() {}
    }
    assert_eq!(here.stats().removals + there.stats().removals, 2 * REMOVALS);
    // The two replicas share the key.
    let each = (ALLOCATED.get().0 - before) / REMOVALS / 2;
    assert!((150..300).contains(&each), "{each} bytes");
}

#[test]
fn long_lists_of_small_items_allocate_in_proportion() {
    let name = BroadcastId {
        topic: 0,
        origin: zero_id(),
        incarnation: 0,
        seq: 0,
        span: 0,
    };
    let many = |n| vec![zero_id(); n];
    let removes: Vec<(u64, u64)> = (0..3000).map(|n| (n + 2, 1)).collect();
    let mut adds = Delta::of(zero_id(), 0, 0, 1300);
    for seq in 1..=1300 {
        adds = adds.add(seq, 0, b"", b"");
    }
    let live = Builder::default()
        .id(zero_id())
        .n(0)
        .n(0)
        .n(0)
        .n(60_000)
        .n(0)
        .u8(1);
    let live = live
        .n(0)
        .n(60_000)
        .n(60_000)
        .u8(0)
        .each(&[1; 60_000], |out, step| out.n(*step))
        .done();
    for (what, bytes) in [
        ("names", frames::ihave(&vec![name; 1024])),
        ("wants", frames::wants(REGISTRY, &many(1000), 0)),
        ("ranges", frames::wants(REGISTRY, &many(1), 1024)),
        (
            "summaries",
            frames::summaries(REGISTRY, &many(1000), 0, 0, &[]),
        ),
        (
            "removals",
            Delta {
                removes,
                ..Delta::of(zero_id(), 0, 0, 4000)
            }
            .chunk(REGISTRY),
        ),
        ("entries", adds.chunk(REGISTRY)),
        (
            "what is live",
            Builder::kind(69).n(REGISTRY).raw(&live).done(),
        ),
        ("empty records", frames::join(&vec![Vec::new(); 66])),
    ] {
        assert_bounded(what, &bytes, frame);
        assert!(frame(&bytes), "{what} within the limits must decode");
    }
}

#[test]
fn a_count_without_its_items_allocates_little() {
    for kind in 0..=127u8 {
        for count in [1, 66, 1000, 1024, 65_536, 1 << 40, u64::MAX] {
            for zeroes in [0, 40, 2000, 60_000] {
                let head = [
                    Builder::kind(kind),
                    Builder::kind(kind).n(2),
                    Builder::kind(kind).n(2).u8(0).u8(0).n(0),
                ];
                for head in head {
                    let bytes = head.n(count).raw(&vec![0; zeroes]).done();
                    assert_bounded("a count", &bytes, frame);
                }
            }
        }
    }
}

#[test]
fn samples_and_their_parts_stay_small() {
    let samples = fuzzing::samples();
    for sample in samples
        .frames
        .iter()
        .flat_map(|all| (0..=all.len()).map(|until| &all[..until]))
    {
        assert_bounded("a frame", sample, frame);
    }
    for sample in &samples.records {
        assert_bounded("a record", sample, |bytes| fuzzing::record(bytes).is_some());
    }
    for (key, value) in &samples.persisted {
        assert_bounded("a record of a map", value, |value| {
            fuzzing::persisted(key, value).is_some()
        });
    }
}

#[test]
fn persisted_ranges_allocate_in_proportion() {
    let key = [&[1][..], &[7; 24]].concat();
    let ranges: Vec<u64> = (0..60_000).map(|at| 2 + 2 * at).collect();
    let value = Builder::kind(1)
        .n(0)
        .n(0)
        .each(&ranges, |out, at| out.n(*at).n(*at))
        .n(0)
        .done();
    assert_bounded("ranges", &value, |value| {
        fuzzing::persisted(&key, value).is_some()
    });
    assert!(fuzzing::persisted(&key, &value).is_some());
}
