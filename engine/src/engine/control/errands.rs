//! What other threads have the control thread do, because only that one keeps the rights for it: see [`threads`](crate::runtime::threads).
//!
//! - **Invariant**: an errand is run once, by the control thread or, when that has ended, by the thread that wants it done.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};

use super::Shared;

pub(crate) type Errand = Box<dyn FnOnce(&Shared) + Send>;

impl Shared {
    /// Has the control thread do this, and returns the result. The caller must not hold the lock.
    pub fn by_control<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let work = Arc::new(Mutex::new(Some(work)));
        let take = |work: &Mutex<Option<_>>| work.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (done, result) = sync_channel(1);
        let offered = work.clone();
        let errand = move |shared: &Self| {
            if let Some(work) = take(&offered) {
                // The receiver waits.
                let _ = done.send(catch_unwind(AssertUnwindSafe(|| work(shared))));
            }
        };
        // Fails, and drops the errand, if the control thread has ended. It may also end before it comes to the errand.
        let _ = self.errands.send(Box::new(errand));
        match (result.recv(), take(&work)) {
            (Ok(Ok(value)), _) => value,
            (Ok(Err(panic)), _) => resume_unwind(panic),
            (Err(_), Some(work)) => work(self),
            (Err(_), None) => unreachable!("an errand that was begun has a result"),
        }
    }

    /// The same for what needs those rights only where the XDP program is in use.
    pub fn by_control_if_steered<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        if self.is_steered { self.by_control(work) } else { work(self) }
    }
}
