//! Delivers the result of an asynchronous operation, even if the endpoint closes first.

use crate::util::panics::catch_panic;
use crate::util::pool::BACKGROUND;

/// A callback that is called exactly once, even if its task panics or is dropped with the runtime.
pub(super) struct Callback<T: 'static, F: FnOnce(T) + Send + 'static> {
    call: Option<F>,
    /// Makes the argument for the case that the callback is dropped.
    closed: fn() -> T,
    /// The task has started. If not, a stopped runtime has dropped it on the caller's thread. The
    /// callback then needs another thread, because it must not run inside the caller's own call.
    on_io_thread: bool,
}

impl<T: 'static, F: FnOnce(T) + Send + 'static> Callback<T, F> {
    pub(super) fn new(call: F, closed: fn() -> T) -> Self {
        Self {
            call: Some(call),
            closed,
            on_io_thread: false,
        }
    }

    pub(super) fn mark_started(&mut self) {
        self.on_io_thread = true;
    }

    pub(super) fn disarm(&mut self) {
        self.call = None;
    }

    pub(super) fn call(&mut self, value: T) {
        if let Some(call) = self.call.take() {
            // A panic in the callback is logged and has no other effect.
            let _ = catch_panic("callback", || call(value));
        }
    }
}

impl<T: 'static, F: FnOnce(T) + Send + 'static> Drop for Callback<T, F> {
    fn drop(&mut self) {
        let closed = self.closed;
        if self.on_io_thread {
            return self.call(closed());
        }
        let Some(call) = self.call.take() else {
            return;
        };
        BACKGROUND.submit(move || call(closed()));
    }
}
