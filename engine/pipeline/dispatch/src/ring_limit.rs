//! Limits the datagram events in the ring of an application's handler to about 100 ms of work.
//!
//! Events in a ring can be neither shed nor overtaken, and a full ring is many seconds of work for a slow handler. The
//! rest waits in the backlog instead.

use eventstream_core::runtime::clock::Nanos;

const PERIOD_NS: Nanos = 100_000_000;
/// The limit before the handler's speed is known. A fast handler raises it within milliseconds.
pub(super) const INITIAL_EVENTS: u64 = 256;
const EVENTS_MIN: u64 = 16;

pub(super) struct RingLimit {
    events: u64,
    /// The start of the current period, and the ring's consumer index at that time.
    since_ns: Nanos,
    consumed: u64,
    /// Whether the worker has lacked work or waited for the log in this period, which then does not show its speed.
    was_idle: bool,
}

impl RingLimit {
    pub const fn new() -> Self {
        Self { events: INITIAL_EVENTS, since_ns: 0, consumed: 0, was_idle: true }
    }

    /// Records the ring's consumer index, and returns the limit.
    pub fn update(&mut self, consumed: u64, is_idle: bool, now: Nanos) -> u64 {
        let count = consumed - self.consumed;
        let elapsed_ns = now.saturating_sub(self.since_ns);
        self.was_idle |= is_idle;
        if elapsed_ns < PERIOD_NS {
            self.events = self.events.max(count);
        } else {
            if !self.was_idle {
                self.events = (count * PERIOD_NS / elapsed_ns).max(EVENTS_MIN);
            }
            *self = Self { events: self.events, since_ns: now, consumed, was_idle: is_idle };
        }
        self.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_speed_of_a_busy_handler() {
        let mut limit = RingLimit::new();
        let mut consumed = 0;
        let mut times_ms = 1..;
        for (case, per_ms, is_idle, expected) in [
            ("a light load", 1, true, INITIAL_EVENTS),
            ("a slow handler", 1, false, 100),
            ("a fast one", 1000, false, 100_000),
            ("no load", 0, true, 100_000),
            ("a stall", 0, false, EVENTS_MIN),
        ] {
            let update = |ms: u64| {
                consumed += per_ms;
                limit.update(consumed, is_idle, ms * 1_000_000)
            };
            assert_eq!(times_ms.by_ref().take(300).map(update).fold(0, |_, events| events), expected, "{case}");
        }
    }
}
