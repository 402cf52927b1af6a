//! Measures how long events wait before a worker starts handling them.

use eventstream_core::frame::FLAG_TIME;
use eventstream_core::memory::{ArrivalBatch, Event, EventSlot, Frames};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Histogram, Span, Spans, StampOrigin};

/// A worker's latency histograms.
pub(super) struct Waits {
    consumed_to_handler: Histogram,
    rx_to_handler: Histogram,
    pub(super) socket_to_handler: Histogram,
    send_to_handler: Histogram,
    /// Offset from the engine's clock to UNIX time, in nanoseconds.
    to_unix: i64,
}

impl Waits {
    pub(super) fn new(clock: &Clock) -> Self {
        Self {
            consumed_to_handler: Histogram::default(),
            rx_to_handler: Histogram::default(),
            socket_to_handler: Histogram::default(),
            send_to_handler: Histogram::default(),
            to_unix: clock.to_unix_at_first(),
        }
    }

    pub(super) fn spans(&self) -> Spans {
        vec![
            (Span::ConsumedToHandler, self.consumed_to_handler.clone()),
            (Span::RxToHandler, self.rx_to_handler.clone()),
            (Span::SendToHandler, self.send_to_handler.clone()),
        ]
    }

    /// Refreshes the offset to UNIX time. Called about once per millisecond, because the wall clock can be stepped.
    pub(super) fn compare_clocks(&mut self, clock: &Clock) {
        self.to_unix = clock.to_unix().unwrap_or(self.to_unix);
    }

    /// Records the send-to-handler latency of the first timestamped event in each slot. Only called if the burst's
    /// first event has a timestamp.
    ///
    /// Negative latencies are ignored. They occur when the sender's clock is ahead.
    #[cold]
    pub(super) fn sent<'a>(&self, events: impl Iterator<Item = &'a Event>, frames: &Frames, started: Nanos) {
        let now = started.wrapping_add_signed(self.to_unix);
        let mut slot = EventSlot::NONE;
        for event in events.filter(|event| event.shape().has(FLAG_TIME)) {
            if slot.has(event) {
                continue;
            }
            slot = frames.slot(event);
            if let Some(took) = frames.view(event).sent_time_ns().and_then(|sent| now.checked_sub(sent)) {
                self.send_to_handler.record(took, 1);
            }
        }
    }

    /// Records the latency of a batch of events that arrived together.
    #[inline(always)]
    pub(super) fn ended(&self, batch: ArrivalBatch, started: Nanos) {
        let ArrivalBatch { arrived_ns, waited_ns, count } = batch;
        let waited_here = started.saturating_sub(arrived_ns);
        self.consumed_to_handler.record(waited_here, count.into());
        if waited_ns > 0 {
            self.stamped(waited_ns, waited_here, count);
        }
    }

    /// Records the latency of all events in flow sets but the first, which is recorded when its frame is released.
    #[inline(never)]
    pub(super) fn ended_in_sets<'a>(&self, events: impl Iterator<Item = &'a Event>, frames: &Frames, started: Nanos) {
        for event in events {
            self.ended(ArrivalBatch { count: event.extra_count(), ..frames.run_of_one(event) }, started);
        }
    }

    #[cold]
    fn stamped(&self, in_kernel_ns: u32, here_ns: Nanos, count: u32) {
        let span = match StampOrigin::of(in_kernel_ns) {
            StampOrigin::Xdp => &self.rx_to_handler,
            StampOrigin::Socket => &self.socket_to_handler,
        };
        span.record(u64::from(in_kernel_ns) + here_ns, count.into());
    }
}
