//! Lets several shapers share their tables as if they ran one after another.
//!
//! The names that fit `max_field_values`, and those that DNS has returned, depend on the order of the events. A shaper
//! that needs such a table therefore waits until all earlier jobs are finished. Most jobs need none, and never wait.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::sync::lock;

#[derive(Default)]
struct Finished {
    /// The number of the first job that is not finished.
    end: u64,
    later: BTreeSet<u64>,
}

/// One shaper's position among the jobs, which are numbered from 0.
#[derive(Clone, Default)]
pub struct Turn {
    finished: Arc<(Mutex<Finished>, Condvar)>,
    job: u64,
    has_begun: Cell<bool>,
}

impl Turn {
    pub fn start(&mut self, job: u64) {
        self.job = job;
        self.has_begun.set(false);
    }

    /// Locks a shared table, once all earlier jobs are finished.
    pub fn lock<'t, T>(&self, table: &'t Mutex<T>) -> MutexGuard<'t, T> {
        if !self.has_begun.replace(true) {
            let (finished, has_changed) = &*self.finished;
            let waited = has_changed.wait_while(lock(finished), |finished| finished.end < self.job);
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
        lock(table)
    }

    pub fn finish(&self) {
        let (finished, has_changed) = &*self.finished;
        let Finished { end, later } = &mut *lock(finished);
        later.insert(self.job);
        while later.remove(end) {
            *end += 1;
        }
        has_changed.notify_all();
    }
}
