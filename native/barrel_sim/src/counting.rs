//! A counting allocator, to measure the memory of a node.
//!
//! This is the simulator's only unsafe code, and it is in the binary only. It forwards to mimalloc,
//! which is faster than the system allocator for many small allocations.

#![allow(unsafe_code, reason = "an allocator needs unsafe code")]

use std::alloc::{GlobalAlloc, Layout};

use barrel_sim::measure::heap::note;
use mimalloc::MiMalloc;

/// Reports the requested bytes, without the allocator's overhead.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is forwarded to mimalloc; counting neither allocates nor touches its memory.
unsafe impl GlobalAlloc for Counting {
    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size() as isize);
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { MiMalloc.alloc(layout) }
    }

    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(layout.size() as isize);
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(size as isize - layout.size() as isize);
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { MiMalloc.realloc(pointer, layout, size) }
    }

    // SAFETY: the caller upholds the contract of `GlobalAlloc`.
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        note(-(layout.size() as isize));
        // SAFETY: the arguments are forwarded unchanged.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}
