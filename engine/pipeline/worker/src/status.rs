//! The state of an application's handler that its worker shares with the control thread.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Accesses are Relaxed unless noted, because the fields publish no other data.
#[derive(Default)]
pub struct HandlerStatus {
    /// Set before the worker's thread starts, like `wants_last_tick`.
    pub reads_fields: AtomicBool,
    pub wants_last_tick: AtomicBool,
    /// The control thread sets this, and the worker clears it after the tick. Both use Release and Acquire.
    pub is_last_tick_due: AtomicBool,
    /// Whether the worker for replicated topics still waits for the commit of its last tick.
    pub is_committing: AtomicBool,
    /// Time for which that worker then handles no event, so that its node can transfer leadership.
    pub transfer_ns: AtomicU64,
    /// Whether one of the handler's methods is running, or the handler is being dropped.
    pub is_called: AtomicBool,
    /// Whether the latest tick, or the call for its interval, panicked.
    pub is_tick_failing: AtomicBool,
    /// A logged topic to which a realtime worker has emitted recently.
    pub unstored_topic: Mutex<Option<String>>,
}

impl HandlerStatus {
    /// Runs code that calls the handler. Returns `None` if it panics, which the panic hook has then logged.
    #[inline(always)]
    pub(crate) fn call<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        self.is_called.store(true, Ordering::Relaxed);
        let result = catch_unwind(AssertUnwindSafe(call)).ok();
        self.is_called.store(false, Ordering::Relaxed);
        result
    }
}
