//! The intake's end of the dispatcher's queue, with the events that are waiting for it.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use eventstream_core::frame::ParsedFrame;
use eventstream_core::memory::Event;
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::{Counter, Counters};

/// Maximum number of a slot's events that wait for queue cells together. The dispatcher takes as many in one turn.
pub(super) const CLAIM_EVENTS: usize = 256;

pub(super) struct Outlet {
    pub queue: mpsc::Producer<Event>,
    pub waker: Option<Waker>,
    /// Accepted events that did not fit in the queue, in reverse order.
    pub pending: Vec<Event>,
    pub pending_gauge: Arc<AtomicU64>,
}

impl Outlet {
    /// Publishes the event that `make` creates for each frame, in order. Those that do not fit become pending.
    #[inline(always)]
    pub fn push(
        &mut self,
        mut frames: &[ParsedFrame],
        counters: &mut Counters,
        mut make: impl FnMut(&ParsedFrame) -> Event,
    ) {
        debug_assert!(self.pending.is_empty());
        while !frames.is_empty() {
            let (chunk, rest) = frames.split_at(frames.len().min(CLAIM_EVENTS));
            let Some(claim) = self.queue.claim(chunk.len()) else {
                counters.add(Counter::MPSC_BACKPRESSURED, 1);
                return defer(&mut self.pending, frames, make);
            };
            claim.fill_from(chunk, &mut make);
            frames = rest;
        }
    }

    /// Publishes as many pending events as fit, and returns their number.
    pub fn push_pending(&mut self) -> usize {
        let waiting_count = self.pending.len();
        while let count @ 1.. = self.pending.len().min(CLAIM_EVENTS)
            && let Some(mut claim) = self.queue.claim(count)
        {
            self.pending.drain(self.pending.len() - count..).rev().for_each(|event| claim.write(event));
        }
        waiting_count - self.pending.len()
    }
}

/// `make` is passed by value, so that its state can stay in registers on the caller's fast path.
#[cold]
fn defer(pending: &mut Vec<Event>, frames: &[ParsedFrame], make: impl FnMut(&ParsedFrame) -> Event) {
    pending.extend(frames.iter().map(make));
    pending.reverse();
}
