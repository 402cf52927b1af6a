//! Decides which skipped sequence numbers are missing: those that no path has delivered within the grace period.
//!
//! - **Thread**: control. **In**: a feed's notes. **Out**: a [`Review`].
//! - **Overload**: gaps that cannot be tracked are counted as untracked. The count of missing messages is then a lower
//!   bound.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_metrics::InputSequence;
use serde::{Deserialize, Serialize};

use super::holes::Hole;
use super::path::PathLoss;
use super::position::{Position, after_jump, next_generation};
use super::resets::REORDER_MAX;
use super::{Feed, NOTES_MAX, Note, NoteKind, Stream};

/// Grace period during which a gap can still be filled by a late message or by a duplicate on another path.
pub const GRACE_NS: Nanos = 1_000_000_000;
/// Interval between eviction sweeps. A sender may be evicted after being idle for one to two intervals.
pub(super) const SWEEP_NS: Nanos = 60_000_000_000;
const OPEN_GAPS_MAX: usize = 1 << 16;

/// What follows a review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Running,
    /// No further messages will arrive, so all open gaps are missing.
    Ended,
    /// The next run receives the further messages, and decides about the open gaps.
    HandedOver,
}

/// The owner of one of a feed's streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    Key(String),
    Producer(u64),
}

/// A range of missing numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    pub first: u64,
    /// It is below `first` if the numbers wrap around in between.
    pub last: u64,
    pub missing: u64,
    /// The sender of the message that revealed the gap. It is unspecified for a frame over TCP.
    #[serde(skip_serializing_if = "IpAddr::is_unspecified")]
    pub sender: IpAddr,
    #[serde(flatten)]
    pub subject: Option<Subject>,
    /// The topic of the frame that revealed the gap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<Box<str>>,
}

/// The events of a feed since the last review.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Review {
    pub counts: InputSequence,
    pub gaps: Vec<Gap>,
    pub path_losses: Vec<PathLoss>,
    /// The sender and the new number of the first reset.
    pub first_reset: Option<(IpAddr, u64)>,
    /// Whether a stream has reused its numbers for the first time, and so has changed its ids.
    pub has_changed_ids: bool,
}

/// Missing positions, and the message that revealed them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OpenGap {
    stream: usize,
    span: Range<Position>,
    revealed_at: Position,
    number: u64,
    sender: IpAddr,
    subject: Option<Subject>,
    /// The first review sets it.
    #[serde(skip)]
    due: Option<Nanos>,
}

#[derive(Debug)]
pub(super) struct OpenGaps {
    notes: Receiver<Note>,
    /// Open gaps, keyed by stream and the position after the last missing one.
    open: BTreeMap<(usize, Position), OpenGap>,
    /// Late messages that did not match any gap. They are checked again in the next review, because one agent may
    /// report a late message before another agent reports the gap.
    early_fills: Vec<Note>,
    next: Review,
    next_sweep: Nanos,
    next_path_check: Nanos,
}

impl OpenGaps {
    pub(super) fn new(notes: Receiver<Note>) -> Self {
        let (open, early_fills, next) = Default::default();
        Self { notes, open, early_fills, next, next_sweep: 0, next_path_check: 0 }
    }

    pub(super) fn list(&self) -> Vec<OpenGap> {
        self.open.values().cloned().collect()
    }

    pub(super) fn add(&mut self, gap: OpenGap) {
        self.open.insert((gap.stream, gap.span.end), gap);
    }

    /// Removes a gap that overlaps `span`.
    fn take(&mut self, stream: usize, span: &Range<Position>) -> Option<OpenGap> {
        let first = self.open.range((stream, span.start + 1)..(stream + 1, 0)).next();
        let (&key, _) = first.filter(|(_, gap)| gap.span.start < span.end)?;
        self.open.remove(&key)
    }

    /// Removes a late message from the gaps, and returns how many of its positions they had.
    fn fill(&mut self, Note { stream, span: late, .. }: &Note) -> u64 {
        let mut count = 0;
        while let Some(gap) = self.take(*stream, late) {
            count += gap.span.end.min(late.end) - gap.span.start.max(late.start);
            for span in [gap.span.start..late.start, late.end..gap.span.end].into_iter().filter(|it| !it.is_empty()) {
                self.open.insert((*stream, span.end), OpenGap { span, ..gap.clone() });
            }
        }
        count
    }

    /// Discards a long gap that comes directly before the last message received before a reset. That message was an
    /// outlier far ahead of the real sequence, so the skipped numbers are not missing.
    fn forget_stray(&mut self, reset: &Note) {
        let Some(gap) = self.take(reset.stream, &(reset.highest - 1..reset.highest)) else { return };
        if gap.span.end - gap.span.start <= REORDER_MAX {
            self.add(gap);
        }
    }
}

impl Note {
    fn sender(&self) -> IpAddr {
        Ipv6Addr::from(self.address).to_canonical()
    }
}

impl Feed {
    /// Processes the notes received since the last call, and returns the gaps whose time is up.
    pub fn review(&self, now: Nanos, stage: Stage) -> Review {
        let gaps = &mut *lock(&self.gaps);
        self.read_notes(gaps);
        let mut review = std::mem::take(&mut gaps.next);
        review.counts.untracked = self.untracked.swap(0, Relaxed);
        review.has_changed_ids = self.has_changed_ids.swap(false, Relaxed);
        if self.has_lost_fill.swap(false, Relaxed) || gaps.open.len() > OPEN_GAPS_MAX {
            review.counts.untracked += std::mem::take(&mut gaps.open).len() as u64;
        }
        let is_due = |gap: &mut OpenGap| match stage {
            Stage::Running => now >= *gap.due.get_or_insert(now + GRACE_NS),
            Stage::Ended => true,
            Stage::HandedOver => false,
        };
        review.gaps.extend(gaps.open.extract_if(.., |_, gap| is_due(gap)).map(|(_, gap)| self.describe(gap)));
        review.counts.gaps = review.gaps.len() as u64;
        review.counts.missing = review.gaps.iter().map(|gap| gap.missing).sum();
        if now >= gaps.next_path_check || stage != Stage::Running {
            gaps.next_path_check = now + GRACE_NS;
            review.path_losses.extend(self.paths.values().filter_map(|path| path.take_loss(stage != Stage::Running)));
        }
        if now >= gaps.next_sweep {
            gaps.next_sweep = now + SWEEP_NS;
            self.evict_idle_senders();
        }
        review
    }

    /// Returns whether any stream arrives over more than one path.
    pub fn has_several_paths(&self) -> bool {
        self.paths.len() > self.streams.len()
    }

    pub(super) fn read_notes(&self, gaps: &mut OpenGaps) {
        let mut fills = std::mem::take(&mut gaps.early_fills);
        let retried = fills.len();
        for note in gaps.notes.try_iter().take(NOTES_MAX).collect::<Vec<_>>() {
            match note.kind {
                NoteKind::Gap => gaps.add(self.open_gap(&note)),
                NoteKind::Fill => fills.push(note),
                NoteKind::Reset => {
                    gaps.forget_stray(&note);
                    gaps.next.counts.resets += 1;
                    gaps.next.first_reset.get_or_insert((note.sender(), note.number));
                }
            }
        }
        for (index, fill) in fills.into_iter().enumerate() {
            let skipped = lock(&self.holes).overlap(fill.stream, fill.span.clone(), Position::MAX);
            if gaps.fill(&fill).max(skipped) == 0 && index >= retried {
                gaps.early_fills.push(fill);
            }
        }
    }

    fn open_gap(&self, note: &Note) -> OpenGap {
        let Note { stream, number, subject: (ref bytes, length), .. } = *note;
        let span = note.highest + 1..note.span.start;
        lock(&self.holes).add(Hole { stream, span: span.clone(), revealed_at: note.span.end - 1 });
        if let Some(own) = self.streams.at(stream) {
            let has_later_gaps = own.gap_end.load(Relaxed) > span.end;
            own.unreviewed_from.store(if has_later_gaps { span.end } else { 0 }, Relaxed);
        }
        let subject = (length > 0).then(|| Subject::Key(String::from_utf8_lossy(&bytes[..length]).into()));
        OpenGap { stream, revealed_at: span.end, span, number, sender: note.sender(), subject, due: None }
    }

    /// Converts a gap's positions back to sequence numbers.
    fn describe(&self, OpenGap { span, revealed_at, number, sender, subject, .. }: OpenGap) -> Gap {
        let number_at = |position: Position| {
            let back = revealed_at - position;
            number.checked_sub(back).unwrap_or_else(|| number + self.rules.modulus - back)
        };
        let (first, last) = (number_at(span.start), number_at(span.end - 1));
        Gap { first, last, missing: span.end - span.start, sender, subject, topic: None }
    }

    fn evict_idle_senders(&self) {
        let evicts = self.paths.is_crowded() || self.streams.is_crowded();
        self.paths.sweep(evicts, |path| {
            path.clear();
            self.rings.clear(&path.ring);
        });
        // The entry's next owner starts a new session. By default, it has had no reset.
        let restart = |stream: &Stream| {
            let highest = stream.highest.load(Relaxed);
            let start = match self.rules.reset {
                Some(_) => next_generation(highest),
                None => after_jump(highest) % next_generation(0),
            };
            self.untracked.fetch_add(stream.is_sequential.load(Relaxed).into(), Relaxed);
            stream.clear(start);
        };
        self.streams.sweep(evicts, restart);
    }
}
