//! Counts the bytes that each thread has allocated.
//!
//! The binary installs an allocator that reports here. Without one nothing is counted, and
//! [`is_counted`] returns `false`.

use std::cell::Cell;

thread_local! {
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static IS_COUNTED: Cell<bool> = const { Cell::new(false) };
}

/// Records an allocation (positive) or a deallocation (negative). Does not allocate. Does nothing
/// once the thread's locals are destroyed.
pub fn note(bytes: isize) {
    let _ = IS_COUNTED.try_with(|ever| ever.set(true));
    let _ = ALLOCATED.try_with(|allocated| allocated.set(allocated.get().wrapping_add(bytes)));
}

/// Whether a counting allocator is installed.
#[must_use]
pub fn is_counted() -> bool {
    IS_COUNTED.with(Cell::get)
}

/// The bytes that this thread has allocated minus those that it has freed. Another thread may free
/// them, so only differences over single-threaded work are meaningful.
#[must_use]
pub fn allocated() -> isize {
    ALLOCATED.with(Cell::get)
}

/// Calls `make` and returns its result with the net bytes allocated, or `None` if nothing counts.
pub fn of<T>(make: impl FnOnce() -> T) -> (T, Option<f64>) {
    let before = allocated();
    let made = make();
    let bytes = is_counted().then(|| (allocated() - before) as f64);
    (made, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_and_frees_are_summed() {
        let ((), bytes) = of(|| {
            note(100);
            note(-30);
        });
        assert_eq!(bytes, Some(70.0));
    }
}
