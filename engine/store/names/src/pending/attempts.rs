//! Takes records back from members, and decides which of them use up an attempt.
//!
//! If a member leaves or stalls, its oldest record is blamed. That record may be innocent, because a member can work on
//! several at once. After two failures it becomes a *suspect*, which is sent alone, to a member that holds nothing else.
//!
//! **Invariant**: unless a member batches or allows only one attempt, blame alone never dead-letters a record.

use super::{Key, OpenRecord, PendingDeliveries, State};

/// Number of failed attempts from which blame makes a record a suspect.
const SUSPECT_FAILURES: u8 = 2;

/// The evidence that a record has caused a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The member has singled out this record.
    Own,
    /// The member has failed while it held this record, and perhaps others.
    Presumed,
}

impl PendingDeliveries {
    /// Blames the oldest record of a member that is about to leave.
    pub fn blame(&mut self, key: Key) {
        if let Some(index) = self.members.index_of(key) {
            self.blame_oldest(index);
        }
    }

    /// Removes a member, and makes its records available to the others.
    pub fn remove_member(&mut self, key: Key) {
        let Some(index) = self.members.index_of(key) else { return };
        self.take_back_all(index);
        self.members.seats.remove(index);
    }

    /// Takes back the records of all members, without using up any attempts.
    pub fn recall(&mut self) {
        (0..self.members.len()).for_each(|index| self.take_back_all(index));
    }

    /// Fails the record that the member has held for the longest time. Returns whether that is now a suspect.
    pub(super) fn blame_oldest(&mut self, index: usize) -> bool {
        self.itemize_while(index, |_| true);
        let oldest = self.members[index].held.values().next().copied();
        oldest.is_some_and(|offset| self.fail(offset, Cause::Presumed))
    }

    pub(super) fn take_back_all(&mut self, index: usize) {
        self.itemize_while(index, |_| true);
        while let Some(offset) = self.members[index].held.values().next().copied() {
            self.set_state(offset, State::Ready);
        }
    }

    /// Takes a record back from its member, which uses up an attempt. Returns whether the record is now a suspect.
    pub(super) fn fail(&mut self, offset: u64, cause: Cause) -> bool {
        let Some(open) = self.open.get_mut(&offset) else { return false };
        let State::Given { to, .. } = open.state else { return false };
        let Some(member) = self.members.iter().find(|member| member.key == to) else { return false };
        open.failures = open.failures.saturating_add(1);
        let is_presumed = cause == Cause::Presumed && member.isolates();
        open.is_suspect = is_presumed && open.failures >= SUSPECT_FAILURES;
        if let Some(most @ 2..) = member.max_deliveries.filter(|_| is_presumed && member.isolated.is_none()) {
            open.failures = open.failures.min(most - 1);
            open.is_suspect |= open.failures == most - 1;
        }
        let is_exhausted = member.max_deliveries.is_some_and(|most| open.failures >= most);
        let is_suspect = open.is_suspect && !is_exhausted;
        self.set_state(offset, if is_exhausted { State::ToDeadLetter } else { State::Ready });
        is_suspect
    }

    /// Returns whether a member may still decide on a record, because no other has received it since.
    fn decline(&mut self, key: Key, offset: u64) -> bool {
        self.itemize(offset);
        let Some(&open @ OpenRecord { state, last, .. }) = self.open.get(&offset) else { return false };
        self.note_finished(key, &open);
        let may_decide = last == Some(key) && matches!(state, State::Given { .. } | State::Ready);
        self.open.entry(offset).and_modify(|open| open.is_declined |= may_decide);
        may_decide
    }

    /// Marks a record for dead-lettering, regardless of its attempts. Returns `false` if another member holds it or it
    /// has already completed.
    pub fn reject(&mut self, key: Key, offset: u64) -> bool {
        self.decline(key, offset).then(|| self.set_state(offset, State::ToDeadLetter)).is_some()
    }

    /// Fails a record, and delays its next attempt until a UNIX time. Returns the same as [`reject`](Self::reject).
    pub fn retry(&mut self, key: Key, offset: u64, until_ms: u64) -> bool {
        if !self.decline(key, offset) {
            return false;
        }
        self.fail(offset, Cause::Own);
        if !self.to_dead_letter.contains(&offset) {
            self.set_state(offset, State::Delayed { until_ms });
        }
        true
    }

    /// Returns the UNIX time at which the next delay is over.
    pub fn next_retry_ms(&self) -> Option<u64> {
        self.delayed.first().map(|(until_ms, _)| *until_ms)
    }

    /// Makes the records ready whose delays are over.
    pub fn release_delayed(&mut self, now_ms: u64) {
        while let Some((_, offset)) = self.delayed.first().copied().filter(|(until_ms, _)| *until_ms <= now_ms) {
            self.set_state(offset, State::Ready);
        }
    }

    pub fn delayed_count(&self) -> usize {
        self.delayed.len()
    }
}
