//! Detects data threads that die, or hang in a handler. The thread of the replicated topics' worker is one of them.
//!
//! - **Thread**: the control thread, and any thread that serves a probe. The state has its own lock, because the holder
//!   of the control plane's lock may be waiting for the hung thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{RunnerHandle, RunnerLoad, State, StateCell};

use super::{Control, Nanos};
use crate::engine::Run;

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Time without progress after which a thread counts as hung. An idle thread completes several rounds per second.
const HUNG_NS: Nanos = 5_000_000_000;
/// Maximum time that one check adds to a stall. After a longer interval, the whole process may have been suspended.
const STEP_NS: Nanos = 1_000_000_000;

/// The progress of one data thread.
struct ThreadWatch {
    name: String,
    rounds: Arc<AtomicU64>,
    last: Mutex<LastCheck>,
}

#[derive(Default)]
struct LastCheck {
    at: Nanos,
    rounds: u64,
    stalled_ns: Nanos,
}

impl ThreadWatch {
    pub fn new(name: &str, rounds: Arc<AtomicU64>) -> Self {
        Self { name: name.to_owned(), rounds, last: Mutex::default() }
    }

    fn rounds(&self) -> u64 {
        // Relaxed: the counter does not synchronize other data.
        self.rounds.load(Ordering::Relaxed)
    }

    /// Returns whether the thread hangs.
    fn check(&self, now: Nanos) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let (rounds, step_ns) = (self.rounds(), now.saturating_sub(last.at).min(STEP_NS));
        let stalled_ns = if rounds == last.rounds { last.stalled_ns + step_ns } else { 0 };
        *last = LastCheck { at: now.max(last.at), rounds, stalled_ns };
        stalled_ns >= HUNG_NS
    }
}

pub(super) struct Liveness {
    threads: Vec<ThreadWatch>,
    loads: Vec<Arc<RunnerLoad>>,
    wakers: Vec<Waker>,
    clock: Clock,
    state: StateCell,
    dead_thread: OnceLock<String>,
}

impl Liveness {
    pub fn new(run: &Run, runners: &[RunnerHandle]) -> Self {
        let (planned, others) = runners.split_at(run.plan.runners.len());
        let watched = planned.iter().chain(others.iter().filter(|runner| runner.name == eventstream_replication::NAME));
        Self {
            threads: watched.clone().map(|runner| ThreadWatch::new(&runner.name, runner.rounds())).collect(),
            loads: watched.clone().map(RunnerHandle::load).collect(),
            wakers: watched.map(|runner| runner.waker.clone()).collect(),
            clock: run.clock.clone(),
            state: run.state.clone(),
            dead_thread: OnceLock::new(),
        }
    }

    pub fn record_death(&self, thread: &str) {
        if self.dead_thread.set(thread.to_owned()).is_ok() {
            tracing::error!(
                target: LOG_TARGET, runner = thread,
                "a data thread exited unexpectedly; its events will not be processed until the engine restarts. \
                 This is a bug, please report it"
            );
        }
    }

    /// Returns whether all data threads rest. The first that finds work unparks the control thread, which calls this.
    pub fn are_resting(&self) -> bool {
        self.loads.iter().all(|load| load.rest.watch())
    }

    /// Returns the total time for which the data threads have been busy.
    pub fn busy_ns(&self, now: Nanos) -> Nanos {
        self.loads.iter().map(|load| load.get(now).1).sum()
    }

    /// Returns the names of the data threads that hang. During a drain, which has its own timeout, there are none.
    pub fn hung_threads(&self) -> Vec<String> {
        let (now, is_draining) = (self.clock.now(), self.state.get() == State::Draining);
        let hung = self.threads.iter().filter(|thread| !is_draining && thread.check(now));
        hung.map(|thread| thread.name.clone()).collect()
    }
}

impl Control {
    /// Returns the name of each data thread and a counter that increases several times per second. If a counter stops
    /// increasing, the thread is stuck, usually in a handler. Never blocks, even during a drain.
    pub fn data_thread_rounds(&self) -> Vec<(&str, u64)> {
        let Liveness { threads, wakers, .. } = &self.0.liveness;
        let rounds = threads.iter().map(|thread| (thread.name.as_str(), thread.rounds())).collect();
        // The caller may check again before a resting thread's timer expires.
        wakers.iter().for_each(Waker::wake);
        rounds
    }

    /// Returns the name of the first thread that has died of a panic.
    pub fn dead_thread(&self) -> Option<&str> {
        self.0.liveness.dead_thread.get().map(String::as_str)
    }

    /// Returns whether no data thread hangs. Does not wait for the control thread.
    pub fn is_alive(&self) -> bool {
        self.0.liveness.hung_threads().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_hangs_only_if_it_stalls_while_the_process_runs() {
        let rounds = Arc::new(AtomicU64::new(1));
        let watch = ThreadWatch::new("data", rounds.clone());
        let hangs_at = |second: Nanos| watch.check(second * 1_000_000_000);
        assert_eq!([0, 1, 2, 3, 4, 5].map(hangs_at), [false, false, false, false, false, true]);
        rounds.store(2, Ordering::Relaxed);
        assert!(!hangs_at(6), "the thread has resumed");
        assert!(!hangs_at(600), "the process was suspended");
    }
}
