//! Decides how long an input's messages may wait in the kernel. The rule is the same for sockets, rx rings and
//! connections, each of which shortens the wait to what its buffer allows.
//!
//! - **Thread**: the ingest agent's.
//! - **Invariant**: no event reaches a custom handler or a subscriber more than `layout.coalesce_us` later than it
//!   otherwise would, apart from the rounding of the timer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::LingerDeadline;

/// Minimum number of messages that a wait must collect to be worthwhile.
const BATCH_MIN: u64 = 4;
/// The shortest wait. This is the kernel's default timer slack.
const WAIT_MIN_NS: Nanos = 50_000;
/// Factor by which the wait may be longer if the messages are only aggregated, and so do not become events.
const AGGREGATED_FACTOR: u64 = 10;

/// The time that events wait for the event log's next sync. Nothing observes a logged event before then, so an input's
/// messages can spend this time in the kernel instead, and share one wakeup with the sync.
pub struct LogWait {
    pub linger_ns: Nanos,
    /// The longer wait that a long sync interval allows while `follower_count` is zero.
    pub long_ns: Nanos,
    pub follower_count: Arc<AtomicUsize>,
    pub deadline: LingerDeadline,
    /// Whether any configured topic is realtime, so that an input's event may bypass the log.
    pub has_realtime_topics: Arc<AtomicBool>,
}

/// The kind of messages that a port receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Frames in an rx ring, which has no arrival times, and payloads that have ids or are copied.
    Prompt,
    /// Frames in a socket, and payloads that become events.
    Input,
    /// The same without the long wait, which would distort short windows.
    TimedInput,
    /// Payloads that only count in summaries or statsd series.
    Aggregated,
}

impl Traffic {
    pub const ALL: [Self; 4] = [Self::Prompt, Self::Input, Self::TimedInput, Self::Aggregated];
}

/// The wait that some traffic allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Zero if the agent reads every message as it arrives.
    pub longest_ns: Nanos,
    /// The part of it that does not come from a long sync interval.
    pub(super) short_ns: Nanos,
    /// Whether the wait must be deducted from the log's.
    pub is_from_log: bool,
}

impl Allowance {
    /// Returns the allowance of a queue that holds both kinds of traffic.
    pub(super) fn shared_with(self, other: Self) -> Self {
        Self {
            longest_ns: self.longest_ns.min(other.longest_ns),
            short_ns: self.short_ns.min(other.short_ns),
            is_from_log: self.is_from_log || other.is_from_log,
        }
    }
}

/// One agent's settings for the rule.
#[derive(Default)]
pub struct WaitRule {
    /// `layout.coalesce_us`, or zero if the agent does not coalesce wakeups.
    pub(super) coalesce_ns: Nanos,
    pub(super) log: Option<LogWait>,
}

impl WaitRule {
    #[inline]
    pub fn allowance(&self, traffic: Traffic) -> Allowance {
        // Relaxed: seeing a reload or a subscriber late only affects the length of one wait.
        let log = self.log.as_ref().filter(|log| !log.has_realtime_topics.load(Ordering::Relaxed));
        let (short_ns, long_ns, is_from_log) = match (traffic, log) {
            (Traffic::Aggregated, _) => (AGGREGATED_FACTOR * self.coalesce_ns, 0, false),
            (Traffic::Input | Traffic::TimedInput, Some(log)) => {
                let is_long = traffic == Traffic::Input && log.follower_count.load(Ordering::Relaxed) == 0;
                (self.coalesce_ns + log.linger_ns, if is_long { log.long_ns } else { 0 }, log.linger_ns > 0)
            }
            (Traffic::Input | Traffic::TimedInput | Traffic::Prompt, _) => (self.coalesce_ns, 0, false),
        };
        Allowance { longest_ns: short_ns.max(long_ns), short_ns, is_from_log }
    }

    /// Returns whether a wait is worthwhile for messages that are `gap_ns` apart.
    #[inline]
    pub fn pays(wait_ns: Nanos, gap_ns: Nanos) -> bool {
        wait_ns >= WAIT_MIN_NS.max(gap_ns.saturating_mul(BATCH_MIN))
    }

    /// Deducts `waited_ns` from the log's wait for the events that have been ingested, and makes them due at `due_ns`.
    #[inline]
    pub fn deduct(&self, now: Nanos, due_ns: Nanos, waited_ns: Nanos) {
        if let Some(log) = &self.log {
            log.deadline.set(now, due_ns);
        }
        self.note_wait(waited_ns);
    }

    /// Like [`deduct`](Self::deduct), but lets the events linger in their worker.
    #[inline]
    pub(super) fn note_wait(&self, waited_ns: Nanos) {
        if let Some(log) = &self.log {
            log.deadline.note_wait(waited_ns.saturating_sub(self.coalesce_ns));
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the rule for a `coalesce_us` of 1,000, with a log that syncs every 200 ms.
    pub fn recipe_rule(has_realtime_topics: bool) -> WaitRule {
        let log = LogWait {
            linger_ns: 5_000_000,
            long_ns: 100_000_000,
            follower_count: Arc::default(),
            deadline: LingerDeadline::default(),
            has_realtime_topics: Arc::new(has_realtime_topics.into()),
        };
        WaitRule { coalesce_ns: 1_000_000, log: Some(log) }
    }

    #[test]
    fn messages_wait_longer_only_if_nothing_can_observe_the_delay() {
        let waits_ms = |rule: WaitRule| Traffic::ALL.map(|traffic| rule.allowance(traffic).longest_ns / 1_000_000);
        assert_eq!(waits_ms(recipe_rule(false)), [1, 100, 6, 10]);
        assert_eq!(waits_ms(recipe_rule(true)), [1, 1, 1, 10]);
        assert_eq!(waits_ms(WaitRule { log: None, ..recipe_rule(false) }), [1, 1, 1, 10]);
        assert_eq!(waits_ms(WaitRule::default()), [0; 4]);
    }
}
