//! Decides how often a runner that never blocks and has AF_XDP rings looks at its other inputs.
//!
//! A packet waits in its ring while the runner looks elsewhere: for an idle round, and longer for one that polls the
//! sockets. So inputs that have been quiet are looked at less often.

use crate::clock::Nanos;

/// Idle time between two polls of the sockets.
const POLL_NS: Nanos = 3_000;
/// The same while the sockets are quiet. Their first bytes wait this long, or for the agent's own interval if packets come more often.
const POLL_QUIET_NS: Nanos = 20_000;
/// Time without work after which an input counts as quiet.
const QUIET_NS: Nanos = 1_000_000_000;
/// Looks at the rings between two idle rounds while all else is quiet: about a microsecond. Five times as many gain nothing.
pub(super) const RING_LOOKS: u32 = 40;

/// Of one runner.
#[derive(Debug, Default)]
pub(super) struct Polling {
    /// When the last round began that found work or polled the sockets.
    last_ns: Nanos,
    sockets_quiet_ns: Nanos,
    /// When the stages count as quiet, which work from other threads and from timers postpones.
    stages_quiet_ns: Nanos,
}

impl Polling {
    /// Whether the round that begins now polls the sockets. `busy`: the last round found work.
    #[inline]
    pub fn polls_sockets(&mut self, now: Nanos, busy: bool) -> bool {
        let interval = if now < self.sockets_quiet_ns { POLL_NS } else { POLL_QUIET_NS };
        let is_due = now >= self.last_ns + interval;
        if busy || is_due {
            self.last_ns = now;
        }
        is_due && !busy
    }

    /// Whether only the rings have brought work lately.
    #[inline]
    pub fn are_others_quiet(&self, now: Nanos) -> bool {
        now >= self.sockets_quiet_ns.max(self.stages_quiet_ns)
    }

    pub fn socket_had_work(&mut self, now: Nanos) {
        self.sockets_quiet_ns = now + QUIET_NS;
    }

    /// Notes work that no source of this runner has brought.
    pub fn stage_had_work(&mut self, now: Nanos) {
        self.stages_quiet_ns = now + QUIET_NS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of polls in the idle rounds of 60 µs.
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
    fn work_of_a_socket_or_a_stage_ends_the_quiet_for_a_second() {
        for had_work in [Polling::socket_had_work, Polling::stage_had_work] {
            let mut polling = Polling::default();
            assert!(polling.are_others_quiet(5));
            had_work(&mut polling, 5);
            assert_eq!([4, 5].map(|more| polling.are_others_quiet(QUIET_NS + more)), [false, true]);
        }
    }
}
