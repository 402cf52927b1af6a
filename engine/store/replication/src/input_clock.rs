//! Estimates the arrival time of the events that the forwarding agent reads, so that the leader can compute how long
//! they have waited.
//!
//! While the process is frozen or the buffer is full, events wait in rings and socket buffers for an unknown time.
//! These events are timestamped with the start of the stall. Overestimating an event's age is safe, because the leader
//! then either searches further back for duplicates or rejects the event.
//!
//! The leader measures the deduplication window back from this time, and keeps ids for twice the window to allow for
//! that. An event expires if the ids for its check have been evicted, which happens sooner in a table that is too
//! small. Events without ids never expire, and periods in which the cluster has no leader do not count.

use eventstream_core::runtime::clock::Nanos;

/// If two duty cycles are further apart than this, the process is assumed to have been frozen. The agent normally blocks
/// for at most 100 ms.
const FROZEN_NS: Nanos = 500_000_000;
/// Time allowed for reading the events that queued up during a stall.
const DRAIN_NS: Nanos = 250_000_000;
/// Maximum duration of a stall once the leader is acknowledging batches again, even if the buffer stays full. This
/// keeps the estimated event age bounded under sustained backpressure.
const BUSY_DRAIN_NS: Nanos = 1_000_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Date {
    pub clock_ns: Nanos,
    /// Timestamp of the last log entry that this node had applied.
    pub log_time_ns: u64,
}

impl Date {
    /// Moves the date back to `clock_ns` if it is later, as for an event that has waited in the backlog.
    pub fn no_later_than(self, clock_ns: Nanos) -> Self {
        let earlier_ns = self.clock_ns.saturating_sub(clock_ns);
        Self { clock_ns: self.clock_ns - earlier_ns, log_time_ns: self.log_time_ns.saturating_sub(earlier_ns) }
    }
}

struct Stall {
    since: Date,
    last_blocked_ns: Nanos,
    first_ack_ns: Option<Nanos>,
}

#[derive(Default)]
pub(crate) struct InputClock {
    last: Option<Date>,
    stall: Option<Stall>,
}

impl InputClock {
    /// Returns the arrival time for the events read in this cycle. `was_full` is whether the previous cycle left the
    /// buffer full.
    pub fn cycle(&mut self, now: Date, was_full: bool, has_acks: bool) -> Date {
        let last = self.last.replace(now).unwrap_or(now);
        let passed = |since: Nanos| now.clock_ns.saturating_sub(since);
        let was_frozen = passed(last.clock_ns) > FROZEN_NS;
        if was_full || was_frozen {
            let stall = self.stall.get_or_insert(Stall { since: last, last_blocked_ns: 0, first_ack_ns: None });
            stall.last_blocked_ns = now.clock_ns;
            stall.first_ack_ns = stall.first_ack_ns.filter(|_| !was_frozen).or(has_acks.then_some(now.clock_ns));
        }
        self.stall.take_if(|stall| {
            passed(stall.last_blocked_ns) > DRAIN_NS || stall.first_ack_ns.is_some_and(|at| passed(at) > BUSY_DRAIN_NS)
        });
        self.stall.as_ref().map_or(now, |stall| stall.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a cycle every 100 ms over the range `ms`, and returns the last arrival time.
    fn run(clock: &mut InputClock, ms: std::ops::RangeInclusive<u64>, was_full: bool, has_acks: bool) -> u64 {
        let cycle = |ms| clock.cycle(Date { clock_ns: ms * 1_000_000, log_time_ns: ms }, was_full, has_acks);
        ms.step_by(100).map(cycle).fold(0, |_, date| date.log_time_ns)
    }

    #[test]
    fn events_queued_during_a_freeze_get_its_start_time() {
        let mut clock = InputClock::default();
        assert_eq!(run(&mut clock, 0..=1000, false, true), 1000);
        assert_eq!(run(&mut clock, 9000..=9200, false, true), 1000);
        assert_eq!(run(&mut clock, 9300..=9300, false, true), 9300);
    }

    #[test]
    fn a_full_buffer_ages_events_only_while_no_leader_acknowledges() {
        let mut clock = InputClock::default();
        assert_eq!(run(&mut clock, 0..=60_000, true, false), 0);
        assert_eq!(run(&mut clock, 60_100..=61_000, true, true), 0);
        assert!(run(&mut clock, 61_100..=90_000, true, true) > 88_000);
    }
}
