//! Counts the events that a dispatcher or a worker drops, for each sender of datagrams or lines.

use eventstream_collect::senders::{RecentSenders, SenderRun};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;

pub struct DroppedEvents {
    recent: RecentSenders,
    publish: Box<dyn FnMut(SenderRun) + Send>,
}

impl DroppedEvents {
    /// Passes the counts to `publish`, which must not block.
    pub fn new(publish: impl FnMut(SenderRun) + Send + 'static) -> Box<Self> {
        Box::new(Self { recent: RecentSenders::default(), publish: Box::new(publish) })
    }

    /// Publishes an empty count, because the first one on each thread allocates memory.
    pub fn start(&mut self) {
        (self.publish)(SenderRun { input: u32::MAX, ..SenderRun::default() });
    }

    /// Counts an event. `input` is the number in its slot's label, which is 0 for TCP frames and the engine's own events.
    pub fn count(&mut self, event: &Event, input: u8, frames: &Frames, now: Nanos) {
        if let Some(input) = input.checked_sub(1) {
            let address = u128::from_le_bytes(frames.sender(event).address);
            self.recent.count(input.into(), address, event.count() as u32, now, &mut self.publish);
        }
    }

    pub fn flush(&mut self, now: Nanos) {
        self.recent.flush(now, &mut self.publish);
    }
}
