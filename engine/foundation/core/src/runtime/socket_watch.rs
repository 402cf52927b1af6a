//! Waits for the quiet sockets of a spinning runner, which then needs no system call to learn that they have traffic.
//!
//! - **Thread**: its own, on the CPUs of the thread that starts the runner. It never reads a socket.
//! - **Invariant**: the runner also polls its sockets every 10 ms, so a late watch delays traffic only that long.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

use super::affinity::raise_priority;
use super::epoll_set::EpollSet;
use super::lock;
use super::threads::{self, ThreadWork};

/// Longest time until the thread notices another set, or that the runner has exited.
const WAIT_MAX: Duration = Duration::from_millis(100);

struct WatchState {
    /// The runner sets this, and either side clears it. Relaxed: the kernel orders the sockets' data.
    is_watching: AtomicBool,
    set: Mutex<EpollSet>,
}

pub(super) struct SocketWatch {
    state: Arc<WatchState>,
    thread: Thread,
}

impl SocketWatch {
    /// Starts the thread, and waits until it has dropped its privileges.
    pub fn spawn(set: EpollSet) -> io::Result<Self> {
        let state = Arc::new(WatchState { is_watching: false.into(), set: set.into() });
        let watched = Arc::downgrade(&state);
        let (begun, has_begun) = std::sync::mpsc::channel::<()>();
        let thread = thread::Builder::new().name("socket-watch".into()).spawn(move || {
            raise_priority();
            threads::begin(ThreadWork::Data);
            drop(begun);
            watch(&watched);
        })?;
        let _ = has_begun.recv();
        Ok(Self { state, thread: thread.thread().clone() })
    }

    /// Returns `false` once a socket has become readable.
    #[inline]
    pub fn is_watching(&self) -> bool {
        self.state.is_watching.load(Ordering::Relaxed)
    }

    #[cold]
    pub fn start(&self) {
        self.state.is_watching.store(true, Ordering::Relaxed);
        self.thread.unpark();
    }

    pub fn stop(&self) {
        self.state.is_watching.store(false, Ordering::Relaxed);
    }

    pub fn replace(&self, set: EpollSet) {
        *lock(&self.state.set) = set;
    }
}

fn watch(state: &Weak<WatchState>) {
    while let Some(state) = state.upgrade() {
        if !state.is_watching.load(Ordering::Relaxed) {
            thread::park_timeout(WAIT_MAX);
            continue;
        }
        let set = lock(&state.set).clone();
        if set.wait(WAIT_MAX).is_none_or(|ready| !ready.is_empty()) {
            state.is_watching.store(false, Ordering::Relaxed);
        }
    }
}
