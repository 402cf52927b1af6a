//! Decides how often a busy-spinning runner with AF_XDP rings polls its other inputs.
//!
//! Packets wait in the ring while the runner polls other inputs, and polling sockets is especially slow. Inputs that
//! have been quiet are therefore polled less often.

use crate::clock::Nanos;

/// Interval between socket polls while the runner is idle.
const POLL_NS: Nanos = 3_000;
/// Interval between socket polls while the sockets are quiet. This bounds the latency of the first bytes to arrive. If
/// packets keep the runner busy, the agent's own interval applies instead.
const POLL_QUIET_NS: Nanos = 20_000;
/// Time without work after which an input counts as quiet.
const QUIET_NS: Nanos = 1_000_000_000;
/// Number of times to check the NIC rings between idle rounds while all other inputs are quiet. The checks take about a
/// microsecond in total. Using five times as many does not improve performance.
pub(super) const RING_CHECKS: u32 = 40;

/// The polling state of one runner.
#[derive(Debug, Default)]
pub(super) struct Polling {
    /// Start time of the last round that found work or polled the sockets.
    last_ns: Nanos,
    sockets_quiet_ns: Nanos,
    /// Time from which the downstream agents count as quiet. It is pushed back whenever they get work from another
    /// thread or a timer.
    stages_quiet_ns: Nanos,
}

impl Polling {
    /// Returns whether this round should poll the sockets. `busy` is whether the previous round found work.
    #[inline]
    pub fn polls_sockets(&mut self, now: Nanos, busy: bool) -> bool {
        let interval = if now < self.sockets_quiet_ns { POLL_NS } else { POLL_QUIET_NS };
        let is_due = now >= self.last_ns + interval;
        if busy || is_due {
            self.last_ns = now;
        }
        is_due && !busy
    }

    /// Returns whether all recent work has come from the rings.
    #[inline]
    pub fn are_others_quiet(&self, now: Nanos) -> bool {
        now >= self.sockets_quiet_ns.max(self.stages_quiet_ns)
    }

    pub fn socket_had_work(&mut self, now: Nanos) {
        self.sockets_quiet_ns = now + QUIET_NS;
    }

    /// Records work that did not come from one of this runner's sources.
    pub fn stage_had_work(&mut self, now: Nanos) {
        self.stages_quiet_ns = now + QUIET_NS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of socket polls during 60 µs of idle rounds.
    fn polls(polling: &mut Polling, from: Nanos) -> usize {
        assert!(!polling.polls_sockets(from, true));
        (1..=600).filter(|round| polling.polls_sockets(from + round * 100, false)).count()
    }

    #[test]
    fn sockets_are_polled_more_often_for_a_second_after_they_had_work() {
        let mut polling = Polling::default();
        assert_eq!(polls(&mut polling, QUIET_NS), 3);
        polling.socket_had_work(2 * QUIET_NS);
        assert_eq!([2, 3].map(|seconds| polls(&mut polling, seconds * QUIET_NS)), [20, 3]);
    }

    #[test]
    fn socket_or_stage_work_resets_the_quiet_timer() {
        for had_work in [Polling::socket_had_work, Polling::stage_had_work] {
            let mut polling = Polling::default();
            assert!(polling.are_others_quiet(5));
            had_work(&mut polling, 5);
            assert_eq!([4, 5].map(|more| polling.are_others_quiet(QUIET_NS + more)), [false, true]);
        }
    }
}
