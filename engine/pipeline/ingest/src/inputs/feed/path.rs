//! Follows the numbers of one stream from one sender on one input, and counts those that this path loses.
//!
//! - **Threads**: the agent that receives the path writes it. The control thread takes its losses.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use super::Message;
use super::fingerprints::Ring;
use super::position::{Position, session};
use super::resets::{LAG_MAX, REORDER_MAX};
use super::window::Window;

/// The numbers that one sender on one input has skipped, whether or not another path has delivered them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathLoss {
    /// Identifies the input.
    pub input_key: u64,
    pub sender: IpAddr,
    /// Negative if numbers that were reported as lost have arrived.
    pub count: i64,
}

#[derive(Debug, Default)]
pub(super) struct Path {
    /// The first position in the session.
    pub origin: AtomicU64,
    /// The same, or the position of the latest wrap-around.
    pub first: AtomicU64,
    pub highest: AtomicU64,
    /// The fingerprints of the latest payloads. The entry keeps their memory for later paths.
    pub ring: Ring,
    /// Whether the path has kept up with its stream, or has carried most of it. Otherwise it may only resend parts.
    pub is_line: AtomicBool,
    /// The size of the last gap, if that is so long that it counts only if the numbers continue after it.
    unconfirmed: AtomicU64,
    /// The loss that the control thread has yet to take.
    lost: AtomicI64,
    /// The part of `lost` that it has seen before.
    waiting: AtomicI64,
    /// A [`Window`] of the lost positions.
    missing: [AtomicU64; 8],
    /// The start and the end of the latest gaps, newest first.
    gaps: [[AtomicU64; 2]; 4],
    /// The input's key and the sender's address, once there is a loss.
    owner: [AtomicU64; 3],
}

/// What a path needs to know about a message's place in the stream.
#[derive(Clone, Copy)]
pub(super) struct Context {
    pub is_start: bool,
    /// Whether the message has the stream's highest number.
    pub is_current: bool,
    pub counts_loss: bool,
    /// The position of the number 0 before it.
    pub lap_start: Position,
}

impl Path {
    #[inline]
    pub fn record(&self, message: &Message<'_>, span: Range<Position>, context: Context) {
        let highest = self.highest.load(Relaxed);
        if context.is_start || highest == 0 || session(highest) != session(span.start) {
            self.start(span.clone());
        } else {
            if span.start <= highest {
                self.repair(span.start..span.end.min(highest + 1));
            }
            if span.end > highest + 1 {
                self.advance(message, highest + 1..span.start, context);
                if highest < context.lap_start {
                    self.first.store(context.lap_start, Relaxed);
                }
                self.highest.store(span.end - 1, Relaxed);
            }
        }
    }

    #[cold]
    fn start(&self, span: Range<Position>) {
        self.first.store(span.start, Relaxed);
        self.origin.store(span.start, Relaxed);
        self.highest.store(span.end - 1, Relaxed);
        self.unconfirmed.store(0, Relaxed);
        if !self.is_line.load(Relaxed) {
            self.lost.store(0, Relaxed);
        }
    }

    #[inline]
    fn advance(&self, message: &Message<'_>, skipped: Range<Position>, context: Context) {
        if self.unconfirmed.load(Relaxed) > 0 {
            self.lost.fetch_add(self.unconfirmed.swap(0, Relaxed).cast_signed(), Relaxed);
        }
        if !skipped.is_empty() {
            self.remember_gap(&skipped);
            if context.counts_loss {
                self.lose(message, skipped);
            }
        } else if context.is_current && !self.is_line.load(Relaxed) {
            self.is_line.store(true, Relaxed);
        }
    }

    #[cold]
    fn lose(&self, message: &Message<'_>, skipped: Range<Position>) {
        let address = u128::from_be_bytes(*message.address);
        let owner = [message.input_key, (address >> 64) as u64, address as u64];
        self.owner.iter().zip(owner).for_each(|(word, value)| word.store(value, Relaxed));
        match skipped.end - skipped.start {
            count @ ..=REORDER_MAX => _ = self.lost.fetch_add(count.cast_signed(), Relaxed),
            count => self.unconfirmed.store(count, Relaxed),
        }
        Window(&self.missing).insert(skipped.clone(), skipped.end - 1);
    }

    #[cold]
    fn remember_gap(&self, skipped: &Range<Position>) {
        // A longer gap may be due to a stray number.
        if skipped.end - skipped.start <= LAG_MAX {
            let shift = |new: [u64; 2], gap: &[AtomicU64; 2]| [0, 1].map(|at| gap[at].swap(new[at], Relaxed));
            self.gaps.iter().fold([skipped.start, skipped.end], shift);
        }
    }

    /// Returns whether one of the latest gaps overlaps `span`.
    pub fn has_skipped(&self, span: &Range<Position>) -> bool {
        self.gaps.iter().any(|[start, end]| span.start < end.load(Relaxed) && start.load(Relaxed) < span.end)
    }

    #[cold]
    fn repair(&self, late: Range<Position>) {
        if let count @ 1.. = Window(&self.missing).remove(late) {
            self.lost.fetch_sub(count.into(), Relaxed);
        }
    }

    /// Takes the loss that has lasted since the previous call, which excludes reordering, or if `is_last`, all of it.
    pub fn take_loss(&self, is_last: bool) -> Option<PathLoss> {
        let lost = self.lost.load(Relaxed);
        let length = self.highest.load(Relaxed).saturating_sub(self.origin.load(Relaxed));
        if lost > 0 && 2 * lost.cast_unsigned() < length && self.unconfirmed.load(Relaxed) == 0 {
            self.is_line.store(true, Relaxed);
        }
        self.is_line.load(Relaxed).then_some(())?;
        let count = if is_last { lost } else { lost.min(self.waiting.load(Relaxed)) };
        self.waiting.store(lost - count, Relaxed);
        (count != 0).then(|| {
            self.lost.fetch_sub(count, Relaxed);
            let [input_key, high, low] = self.owner.each_ref().map(|word| word.load(Relaxed));
            let sender = Ipv6Addr::from(u128::from(high) << 64 | u128::from(low)).to_canonical();
            PathLoss { input_key, sender, count }
        })
    }

    /// Prepares the entry for another path.
    pub fn clear(&self) {
        self.highest.store(0, Relaxed);
        self.is_line.store(false, Relaxed);
        self.missing.iter().chain(self.gaps.as_flattened()).for_each(|word| word.store(0, Relaxed));
    }
}
