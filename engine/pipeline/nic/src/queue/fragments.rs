//! Collects the frames of multi-buffer packets, and copies each packet to contiguous memory.
//!
//! - **Thread**: the ingest thread.
//! - **Invariant**: a multi-buffer packet keeps its position in the batch. Its entry there is a *placeholder*: the first
//!   frame with a length of zero. That fails to parse, so single-buffer packets need no additional check.

use std::collections::VecDeque;

use eventstream_core::memory::FramePool;

use super::{BURST, Batch, Received, XskQueue};
use crate::Rings;

/// Maximum number of frames per packet. The kernel's own limit is 18 by default (`MAX_SKB_FRAGS` + 1).
const FRAMES_MAX: usize = 32;

/// The first frame of a packet in the batch.
struct Head {
    slot_index: u32,
    length: usize,
    /// Number of the packet's other frames.
    tail_count: usize,
}

/// The multi-buffer packets of one queue.
#[derive(Default)]
pub(super) struct Fragments {
    is_enabled: bool,
    /// The frames received so far for an incomplete packet. A packet may span two batches.
    partial: Vec<Received>,
    /// Whether the current packet is being discarded.
    is_broken: bool,
    heads: VecDeque<Head>,
    /// The remaining frames of each packet in `heads`, in order.
    tails: VecDeque<Received>,
    has_arrivals: bool,
}

impl<R: Rings> XskQueue<R> {
    /// Keeps multi-buffer packets instead of discarding them. The caller must [`reassemble`](Self::reassemble) every
    /// [placeholder](Self::is_placeholder) in a batch before it receives the next batch.
    pub fn keep_fragments(&mut self) {
        self.fragments = Fragments {
            is_enabled: true,
            partial: Vec::with_capacity(FRAMES_MAX),
            heads: VecDeque::with_capacity(BURST),
            tails: VecDeque::with_capacity(FRAMES_MAX + BURST),
            ..Fragments::default()
        };
    }

    /// Adds a frame to the current packet, and adds the packet to `batch` after its last frame. Returns `false` if the
    /// packet is discarded.
    #[cold]
    pub(super) fn add_fragment(
        &mut self,
        pool: &mut FramePool,
        batch: &mut Batch,
        frame: Received,
        continues: bool,
    ) -> bool {
        let fragments = &mut self.fragments;
        fragments.has_arrivals = true;
        if !fragments.is_enabled || fragments.is_broken || fragments.partial.len() == FRAMES_MAX {
            pool.give_back(frame.slot);
            self.skip_fragment(pool, continues);
            return false;
        }
        self.in_packet = continues;
        fragments.partial.push(frame);
        if !continues {
            let mut frames = fragments.partial.drain(..);
            let Some(first) = frames.next() else { return false };
            let (slot_index, length, tail_count) = (first.slot.index(), first.length, frames.len());
            fragments.heads.push_back(Head { slot_index, length, tail_count });
            fragments.tails.extend(frames);
            batch.push_back(Received { length: 0, ..first });
        }
        true
    }

    /// Discards the current packet, because one of its frames is unusable.
    #[cold]
    pub(super) fn skip_fragment(&mut self, pool: &mut FramePool, continues: bool) {
        self.fragments.partial.drain(..).for_each(|frame| pool.give_back(frame.slot));
        (self.fragments.is_broken, self.in_packet) = (continues, continues);
    }

    /// Returns whether any multi-buffer packets were received since the last call. Each takes several descriptors, so
    /// the rx ring may not be empty even if the batch was not full.
    #[inline]
    pub fn had_fragments(&mut self) -> bool {
        std::mem::take(&mut self.fragments.has_arrivals)
    }

    /// Returns whether the next entry in the batch is a placeholder for a multi-buffer packet.
    pub fn is_placeholder(&self, packet: &Received) -> bool {
        self.fragments.heads.front().is_some_and(|head| head.slot_index == packet.slot.index())
    }

    /// Copies the packet that a [placeholder](Self::is_placeholder) represents to `target`, and returns its frames to
    /// the pool. Returns the packet's length, or `None` if it does not fit.
    pub fn reassemble(&mut self, pool: &mut FramePool, placeholder: Received, target: &mut [u8]) -> Option<usize> {
        let Fragments { heads, tails, .. } = &mut self.fragments;
        let (length, tail_count) = heads.pop_front().map_or((0, 0), |head| (head.length, head.tail_count));
        let mut end = 0;
        for frame in std::iter::once(Received { length, ..placeholder }).chain(tails.drain(..tail_count)) {
            if let Some(part) = target.get_mut(end..end + frame.length) {
                part.copy_from_slice(&pool.bytes(&frame.slot)[frame.offset..][..frame.length]);
            }
            end += frame.length;
            pool.give_back(frame.slot);
        }
        (end <= target.len()).then_some(end)
    }
}
