//! Decides which skipped sequence numbers are missing: those that no path has delivered within the grace period.
//!
//! - **Thread**: control. **In**: a feed's notes. **Out**: a [`Review`].
//! - **Overload**: gaps that cannot be tracked are counted as untracked. The count of missing messages is then a lower
//!   bound.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::PoisonError;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::InputSequence;

use super::{Feed, NOTES_MAX, Note, NoteKind, Position, REORDER_MAX, next_session};

/// Grace period during which a gap can still be filled by a late message or by a duplicate on another path.
pub(super) const GRACE_NS: Nanos = 1_000_000_000;
/// Interval between eviction sweeps. A sender may be evicted after being idle for one to two intervals.
pub(super) const SWEEP_NS: Nanos = 60_000_000_000;
const OPEN_GAPS_MAX: usize = 1 << 16;

/// Details of a gap or a reset, for logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Occurrence {
    /// The sender of the message that revealed the gap or reset.
    pub sender: IpAddr,
    /// The first missing number, or the first number after the reset.
    pub number: u64,
}

/// The gaps and resets of a feed since the last review.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Review {
    pub counts: InputSequence,
    pub first_gap: Option<Occurrence>,
    pub first_reset: Option<Occurrence>,
}

#[derive(Clone, Copy, Debug)]
struct OpenGap {
    /// The position after the last missing message.
    end: Position,
    due: Nanos,
    note: Note,
}

#[derive(Debug)]
pub(super) struct OpenGaps {
    notes: Receiver<Note>,
    /// Open gaps, keyed by stream and first missing position.
    open: BTreeMap<(usize, Position), OpenGap>,
    /// Late messages that did not match any open gap. They are checked again in the next review, because one agent may
    /// report a late message before another agent reports the gap.
    early_fills: Vec<Note>,
    next_sweep: Nanos,
}

impl OpenGaps {
    pub(super) fn new(notes: Receiver<Note>) -> Self {
        Self { notes, open: BTreeMap::new(), early_fills: Vec::new(), next_sweep: 0 }
    }

    /// Removes the gap that contains a position, and returns `(start, gap)`.
    fn take_gap(&mut self, stream: usize, position: Position) -> Option<(Position, OpenGap)> {
        let (key, _) =
            self.open.range((stream, 0)..=(stream, position)).next_back().filter(|(_, gap)| position < gap.end)?;
        let key = *key;
        self.open.remove(&key).map(|gap| (key.1, gap))
    }

    /// Removes a late message from its gap. Returns false if no gap contains it.
    fn fill(&mut self, fill: &Note) -> bool {
        let Some((start, gap)) = self.take_gap(fill.stream, fill.position) else { return false };
        for (start, end) in [(start, fill.position), (fill.position + 1, gap.end)] {
            if start < end {
                self.open.insert((fill.stream, start), OpenGap { end, ..gap });
            }
        }
        true
    }

    /// Discards a long gap that comes directly before the last message received before a reset. That message was an
    /// outlier far ahead of the real sequence, so the skipped numbers are not missing.
    fn forget_stray(&mut self, reset: &Note) {
        if let Some((start, gap)) = self.take_gap(reset.stream, reset.highest - 1)
            && gap.end - start <= REORDER_MAX
        {
            self.open.insert((reset.stream, start), gap);
        }
    }
}

impl Feed {
    /// Processes the notes received since the last call. If `is_final` is true, no further messages will arrive, so all
    /// open gaps are reported.
    pub fn review(&self, now: Nanos, is_final: bool) -> Review {
        let gaps = &mut *self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let mut review = Review::default();
        let mut fills = std::mem::take(&mut gaps.early_fills);
        let retried = fills.len();
        for note in gaps.notes.try_iter().take(NOTES_MAX).collect::<Vec<_>>() {
            match note.kind {
                NoteKind::Gap => {
                    let gap = OpenGap { end: note.position, due: now + GRACE_NS, note };
                    gaps.open.insert((note.stream, note.highest + 1), gap);
                }
                NoteKind::Fill => fills.push(note),
                NoteKind::Reset => {
                    gaps.forget_stray(&note);
                    review.counts.resets += 1;
                    review.first_reset.get_or_insert(self.occurrence(&note, note.position));
                }
            }
        }
        for (index, fill) in fills.into_iter().enumerate() {
            if !gaps.fill(&fill) && index >= retried {
                gaps.early_fills.push(fill);
            }
        }
        review.counts.untracked = self.untracked.swap(0, Relaxed);
        if self.has_lost_fill.swap(false, Relaxed) || gaps.open.len() > OPEN_GAPS_MAX {
            review.counts.untracked += std::mem::take(&mut gaps.open).len() as u64;
        }
        for ((_, start), gap) in gaps.open.extract_if(.., |_, gap| is_final || now >= gap.due) {
            review.counts.gaps += 1;
            review.counts.missing += gap.end - start;
            review.first_gap.get_or_insert(self.occurrence(&gap.note, start));
        }
        if now >= gaps.next_sweep {
            gaps.next_sweep = now + SWEEP_NS;
            self.evict_idle_senders();
        }
        review
    }

    /// Converts `position` back to a sequence number, and pairs it with the sender from `note`. `position` must not be
    /// after the note's position.
    fn occurrence(&self, note: &Note, position: Position) -> Occurrence {
        let back = note.position - position;
        let number = note.number.checked_sub(back).unwrap_or_else(|| note.number + self.modulus - back);
        Occurrence { sender: Ipv6Addr::from(note.address).to_canonical(), number }
    }

    fn evict_idle_senders(&self) {
        let evicts = self.paths.is_half_full();
        self.paths.sweep(evicts, |path| path.highest.store(0, Relaxed));
        // The entry's next owner starts a new session, so a sender that returns does not repeat its ids.
        self.streams.sweep(evicts, |stream| stream.highest.store(next_session(stream.highest.load(Relaxed)), Relaxed));
    }
}
