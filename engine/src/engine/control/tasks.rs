//! Runs tasks on the control thread on behalf of other threads. Only the control thread keeps the privileges that these
//! tasks need; see [`threads`](crate::runtime::threads).
//!
//! - **Invariant**: each task runs exactly once: on the control thread, or on the calling thread if the control thread
//!   has exited.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};

use super::ControlPlane;

pub(crate) type ControlTask = Box<dyn FnOnce(&ControlPlane) + Send>;

impl ControlPlane {
    /// Runs `work` on the control thread and returns its result. The caller must not hold the lock.
    pub fn on_control_thread<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let work = Arc::new(Mutex::new(Some(work)));
        let take = |work: &Mutex<Option<_>>| work.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (done, result) = sync_channel(1);
        let offered = work.clone();
        let task = move |shared: &Self| {
            if let Some(work) = take(&offered) {
                // This cannot fail, because the caller is blocked on the receiver.
                let _ = done.send(catch_unwind(AssertUnwindSafe(|| work(shared))));
            }
        };
        // If the control thread has exited, the send fails and drops the task. The thread may also exit before it
        // reaches the task.
        let _ = self.tasks.send(Box::new(task));
        match (result.recv(), take(&work)) {
            (Ok(Ok(value)), _) => value,
            (Ok(Err(panic)), _) => resume_unwind(panic),
            (Err(_), Some(work)) => work(self),
            (Err(_), None) => unreachable!("a task that was started always sends a result"),
        }
    }

    /// Runs `work` on the control thread if an XDP program is in use, and on the calling thread otherwise.
    pub fn on_control_thread_if_steered<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        if self.is_steered { self.on_control_thread(work) } else { work(self) }
    }
}
