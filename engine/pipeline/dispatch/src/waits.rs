//! Measures the latency from an event's arrival until the dispatcher publishes it to a worker.

use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Histogram, Span, Spans};

/// Times the first event of each burst, which has waited the longest. The others usually arrived in the same batch, so
/// timing them would add cost but no information.
pub(super) struct Waits {
    clock: Clock,
    consumed_to_dispatched: Histogram,
    /// Arrival time of the burst's first event.
    first: Option<Nanos>,
}

impl Waits {
    pub(super) fn new(clock: Clock) -> Self {
        Self { clock, consumed_to_dispatched: Histogram::default(), first: None }
    }

    pub(super) fn spans(&self) -> Spans {
        vec![(Span::ConsumedToDispatched, self.consumed_to_dispatched.clone())]
    }

    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.first.is_some()
    }

    /// Records the arrival time of the burst's first event.
    pub(super) fn begin(&mut self, arrived: Nanos) {
        self.first = Some(arrived);
    }

    /// Records the latency. Call this after publishing the burst.
    pub(super) fn publish(&mut self) {
        if let Some(arrived) = self.first.take() {
            self.consumed_to_dispatched.record(self.clock.now().saturating_sub(arrived), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use eventstream_metrics::Latencies;

    use super::*;

    #[test]
    fn a_burst_is_timed_once_on_publish() {
        let time = Arc::new(AtomicU64::new(100));
        let mut waits = Waits::new(Clock::manual(time.clone()));
        waits.publish();
        assert!(!waits.has_begun());
        waits.begin(40);
        assert!(waits.has_begun());
        time.store(140, Ordering::Relaxed);
        waits.publish();
        waits.publish();
        let summary = Latencies::read(&waits.spans()).consumed_to_dispatched.unwrap();
        assert_eq!((summary.count, summary.p50, summary.max), (1, 100, 100));
    }
}
