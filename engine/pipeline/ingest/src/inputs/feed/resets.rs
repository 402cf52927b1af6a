//! Decides whether a number continues its stream, is late, or starts a new session.
//!
//! Resets are detected per path, because at the stream level a lagging path looks like a reset.

use std::sync::atomic::Ordering::Relaxed;

use eventstream_core::runtime::lock;

use super::path::Path;
use super::position::{Position, offset, session};
use super::{Feed, Message, Stream};

/// Number of positions at the start of a session to which only a reset returns from far away.
const FIRST_COUNT: u64 = 8;
/// Two sequence numbers are considered close if they differ by no more than this.
pub(super) const NEAR: u64 = 64;
/// Maximum reordering distance. If a sender's sequence number jumps backward by more than this, it is treated as a
/// reset.
pub(super) const REORDER_MAX: u64 = 1024;
/// Maximum distance by which a newly seen path may lag behind the highest sequence number. A larger lag is treated as a
/// reset.
pub(super) const LAG_MAX: u64 = 1 << 16;
/// Maximum size of a gap. A larger forward jump in the sequence number is treated as a reset.
pub(super) const GAP_MAX: u64 = 1 << 24;

/// Classification of a message relative to its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Start,
    /// The sender has returned to numbers that it may have used.
    Reset,
    /// It has returned to a recent number with another payload. Only the [fingerprints](super::fingerprints) show this.
    Reuse,
    /// The numbers continue elsewhere.
    Jump,
    /// The previous session continues, so only old messages have interrupted it.
    Resume(Position),
    /// It has numbers beyond the highest.
    Ahead(Position),
    /// A duplicate or late message, possibly from the previous session.
    Behind(Position),
    /// A late message from before the last reset, received on a path that has already delivered messages from after the
    /// reset.
    Straggler(Position),
}

impl Feed {
    /// Unwraps a sequence number to the position nearest `reference`, using serial number arithmetic (RFC 1982).
    fn nearest(&self, reference: Position, reduced: u64) -> Position {
        let modulus = self.rules.modulus;
        let ahead = (reduced + modulus - offset(reference) % modulus) % modulus;
        reference.wrapping_add(ahead).wrapping_sub(if ahead > modulus / 2 { modulus } else { 0 })
    }

    #[inline]
    pub(super) fn classify(
        &self,
        (index, stream): (usize, &Stream),
        path: &Path,
        highest: Position,
        reduced: u64,
        message: &Message<'_>,
    ) -> Step {
        if offset(highest) == 0 {
            return Step::Start;
        }
        let position = self.nearest(highest, reduced);
        match self.classify_on_path(stream, path, (highest, position), reduced, message) {
            Some(Step::Reset) if self.is_resent((index, stream), path, highest, position, message.count) => {
                Step::Behind(position)
            }
            Some(Step::Reset) => self.reset_or_jump(path, highest, position, message),
            Some(step) => step,
            None if position + message.count.max(1) - 1 <= highest => Step::Behind(position),
            None if self.is_jump(stream, highest, position) => self.reset_or_jump(path, highest, position, message),
            None => Step::Ahead(position),
        }
    }

    #[cold]
    fn reset_or_jump(&self, path: &Path, highest: Position, position: Position, message: &Message<'_>) -> Step {
        let used = path.origin.load(Relaxed).saturating_sub(LAG_MAX)..=highest;
        let has_used = session(path.highest.load(Relaxed)) == session(highest) && path.highest.load(Relaxed) != 0;
        if message.number <= LAG_MAX || has_used && used.contains(&position) { Step::Reset } else { Step::Jump }
    }

    /// Returns `None` if the message belongs to the current session, as far as its path shows.
    #[inline]
    fn classify_on_path(
        &self,
        stream: &Stream,
        path: &Path,
        (highest, position): (Position, Position),
        reduced: u64,
        message: &Message<'_>,
    ) -> Option<Step> {
        let (own, previous) = (path.highest.load(Relaxed), stream.previous.load(Relaxed));
        let has_previous = previous != 0 && session(previous) != session(highest);
        if own == 0 {
            return (highest.saturating_sub(position) > LAG_MAX).then_some(Step::Reset);
        }
        if session(own) == session(highest) {
            if self.is_restart(path, position, message) {
                return Some(Step::Reset);
            }
            let is_young = own.saturating_sub(path.origin.load(Relaxed)) <= NEAR;
            // In a small range, any number is likely to be near the end of the previous session.
            let may_return = has_previous && self.rules.modulus > REORDER_MAX;
            (position.saturating_sub(highest) > NEAR && may_return).then_some(())?;
            let old = self.nearest(previous, reduced);
            if is_young && old.abs_diff(previous) <= NEAR && !self.is_reused(stream, path, old, message) {
                return Some(Step::Straggler(old));
            }
            let ahead_max = if is_young { REORDER_MAX } else { 1 };
            return (1..=ahead_max).contains(&old.wrapping_sub(previous)).then_some(Step::Resume(old));
        }
        // Another path has detected a reset. This path is either still in the old session, or has reached the new one.
        (has_previous && session(own) == session(previous)).then_some(())?;
        let old = self.nearest(own, reduced);
        let continues = old <= previous && old.abs_diff(own) <= NEAR.max(message.count);
        let is_old = continues || old.abs_diff(previous) < position.abs_diff(highest);
        (is_old && !self.is_restart(path, old, message) && !self.is_reused(stream, path, old, message))
            .then_some(Step::Behind(old))
    }

    /// Returns whether a message's number alone shows that its sender has restarted, even with the same payloads.
    fn is_restart(&self, path: &Path, position: Position, message: &Message<'_>) -> bool {
        let highest = path.highest.load(Relaxed);
        if position >= highest {
            return false;
        }
        let back = highest.saturating_sub(position + message.count.saturating_sub(1));
        let is_first = || {
            position.wrapping_sub(path.first.load(Relaxed)) < FIRST_COUNT && self.has_delivered(path, position, message)
        };
        back > REORDER_MAX.min(self.rules.modulus / 4)
            || back > NEAR && (position < path.origin.load(Relaxed) || is_first())
    }

    /// Returns whether a number is too far ahead for a gap. Ids that may not be sequence numbers also jump instead of
    /// wrapping around with a long step, which would change them.
    #[inline]
    fn is_jump(&self, stream: &Stream, highest: Position, position: Position) -> bool {
        let step = position.saturating_sub(highest);
        let is_doubtful = || self.rules.is_guessed && stream.steadiness.load(Relaxed) <= 0;
        step > GAP_MAX.min(self.rules.modulus / 4)
            || step > NEAR && is_doubtful() && self.lap(position) != self.lap(highest)
    }

    /// Returns whether a message has numbers that its path or its stream has skipped. One among the gaps that the
    /// control thread has yet to see is taken to be in one.
    #[cold]
    fn is_resent(
        &self,
        (index, stream): (usize, &Stream),
        path: &Path,
        highest: Position,
        position: Position,
        count: u64,
    ) -> bool {
        let [from, end] = [&stream.unreviewed_from, &stream.gap_end].map(|bound| bound.load(Relaxed));
        let is_unreviewed = from != 0 && (from.max(end.saturating_sub(LAG_MAX))..end).contains(&position);
        let span = position..position + count;
        count > 0
            && position <= highest
            && (is_unreviewed && session(from) == session(position)
                || path.has_skipped(&span)
                || lock(&self.holes).overlap(index, span, highest) > 0)
    }
}
