//! Decides how often a busy-spinning runner with AF_XDP rings polls its other inputs.
//!
//! Packets wait in the ring while the runner polls a socket, and the system call evicts their path from the caches. The
//! runner therefore leaves quiet sockets to a [`SocketWatch`].

use super::socket_watch::SocketWatch;
use crate::clock::Nanos;

/// Interval between socket polls while the runner is idle, and the sockets are not quiet. If packets keep the runner
/// busy, the agent's own interval applies instead.
const POLL_NS: Nanos = 3_000;
/// Interval at which quiet sockets are polled, in case the watch is late.
const QUIET_POLL_NS: Nanos = 10_000_000;
/// Time without work after which an input counts as quiet.
const QUIET_NS: Nanos = 1_000_000_000;

/// Number of times to check the NIC rings between idle rounds while all other inputs are quiet. The checks take about a
/// microsecond in total. Using five times as many does not improve performance.
pub(super) const RING_CHECKS: u32 = 40;

/// The treatment of the sources that are not rings, in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sockets {
    Skip,
    /// The agents run their timers, and assume that their sockets are empty.
    Tick,
    /// Each agent makes a system call only at its own interval.
    Step,
    Poll,
}

/// The polling state of one runner.
pub(super) struct Polling {
    pub watch: SocketWatch,
    /// Whether the sockets have been left to the watch.
    is_quiet: bool,
    /// Start time of the last round that found work or polled the sockets.
    last_ns: Nanos,
    sockets_quiet_ns: Nanos,
    /// Time from which the downstream agents count as quiet. It is pushed back whenever they get work from another
    /// thread or a timer.
    stages_quiet_ns: Nanos,
}

impl Polling {
    pub fn new(watch: SocketWatch) -> Self {
        Self { watch, is_quiet: false, last_ns: 0, sockets_quiet_ns: 0, stages_quiet_ns: 0 }
    }

    /// Plans a round. `busy` is whether the previous round found work, and `chores` is what the sockets' agents need even
    /// without traffic.
    #[inline]
    pub fn sockets(&mut self, now: Nanos, busy: bool, chores: Sockets) -> Sockets {
        if self.is_quiet && !self.watch.is_watching() {
            self.socket_had_work(now);
        }
        if now >= self.sockets_quiet_ns {
            if !std::mem::replace(&mut self.is_quiet, true) {
                self.watch.start();
            }
            if chores != Sockets::Tick || now < self.last_ns + QUIET_POLL_NS {
                return chores;
            }
            self.last_ns = now;
            return Sockets::Poll;
        }
        let is_due = now >= self.last_ns + POLL_NS;
        if busy || is_due {
            self.last_ns = now;
        }
        if is_due && !busy { Sockets::Poll } else { Sockets::Step }
    }

    #[inline]
    pub fn are_sockets_quiet(&self) -> bool {
        self.is_quiet
    }

    /// Returns whether all recent work has come from the rings.
    #[inline]
    pub fn are_others_quiet(&self, now: Nanos) -> bool {
        self.is_quiet && now >= self.stages_quiet_ns
    }

    pub fn socket_had_work(&mut self, now: Nanos) {
        self.sockets_quiet_ns = now + QUIET_NS;
        if std::mem::take(&mut self.is_quiet) {
            self.watch.stop();
        }
    }

    /// Records work that did not come from one of this runner's sources.
    pub fn stage_had_work(&mut self, now: Nanos) {
        self.stages_quiet_ns = now + QUIET_NS;
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::epoll_set::EpollSet;
    use super::super::waker::Waker;
    use super::Sockets::{Poll, Skip, Step, Tick};
    use super::*;

    #[test]
    fn a_ready_descriptor_ends_the_quiet_for_a_second() {
        let waker = Waker::new().unwrap();
        let mut polling = Polling::new(SocketWatch::spawn(EpollSet::new(&waker, &mut []).unwrap()).unwrap());
        for now in [QUIET_NS, 2 * QUIET_NS + POLL_NS] {
            let plans = [Skip, Tick, Tick, Step].map(|chores| polling.sockets(now, false, chores));
            assert_eq!(plans, [Skip, Poll, Tick, Step], "only the first tick polls");
            assert!(polling.are_others_quiet(now));
            waker.park();
            waker.wake();
            let deadline = Instant::now() + Duration::from_secs(30);
            while polling.sockets(now + POLL_NS, false, Skip) != Poll {
                assert!(Instant::now() < deadline, "the watch has missed the descriptor");
                std::thread::yield_now();
            }
            let polls = (1..=600).filter(|round| polling.sockets(now + POLL_NS + round * 100, false, Skip) == Poll);
            assert_eq!(polls.count(), 20, "one poll every 3 µs");
            assert!(!polling.are_others_quiet(now + QUIET_NS - 1));
        }
    }
}
