//! Detects when the events that the engine had accepted at some moment are all readable in the log.
//!
//! - **Thread**: the caller's. It reads only gauges, so ingest never waits for it.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use super::{Control, ControlPlane};
use crate::engine::wait_until;

/// The stage that may still hold such events.
pub enum LogBarrier {
    /// The inputs have not read them all yet.
    Inputs,
    /// The queues and backlogs have received all of them by this time.
    Queues(Instant),
    /// The number of events that each worker must complete, and the sync that has been requested for them.
    Workers(Vec<u64>, Receiver<()>),
}

impl LogBarrier {
    /// Returns whether the events are logged. After a timeout, another call continues to wait for the same ones.
    pub fn wait(&mut self, Control(plane): &Control, timeout: Duration) -> bool {
        self.wait_with(plane, timeout, &|| plane.lock().pipeline.runners.wait_for_counters(timeout))
    }

    /// Like [`wait`](Self::wait), without taking the lock. `refresh` returns whether the agents have published counters.
    pub(super) fn wait_with(&mut self, plane: &ControlPlane, timeout: Duration, refresh: &dyn Fn() -> bool) -> bool {
        let observers = &plane.observers;
        wait_until(timeout, || {
            let has_last_rows = plane.services.decoding.has_unpublished_rows();
            let now = Instant::now();
            if !matches!(self, Self::Workers(..)) && !refresh() {
                return false;
            }
            let workers = observers.worker_counts.iter().map(|read| read());
            let lag_ns = observers.lags.iter().map(|lag| lag.load(Ordering::Relaxed)).max().unwrap_or(0);
            let longest_wait = Duration::from_nanos(observers.longest_wait_ns() + lag_ns);
            match self {
                Self::Inputs if !has_last_rows && !observers.spools.has_inherited() => {
                    *self = Self::Queues(Instant::now())
                }
                Self::Queues(since) if longest_wait < now - *since => {
                    *self = Self::Workers(workers.map(|(taken, _)| taken).collect(), observers.spools.probe_disk());
                }
                Self::Workers(goals, sync) if sync.try_recv() == Err(TryRecvError::Disconnected) => {
                    if workers.zip(goals).all(|((taken, held), goal)| taken >= *goal + held) {
                        return true;
                    }
                    *sync = observers.spools.probe_disk();
                }
                _ => {}
            }
            false
        })
    }
}
