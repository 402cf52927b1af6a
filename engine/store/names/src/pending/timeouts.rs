//! Handles ack timeouts.
//!
//! A member fetches ahead, so most of its records are only waiting. A record therefore times out in just two cases:
//!
//! ```text
//!   the member passes it over:   7 timed out   8 done   9 done   10   11
//!
//!   the member stalls:           7 done   8 timed out   9   10   11
//!                                                       └────┴────┴─► other members, without using up an attempt
//! ```
//!
//! A record's timer is not updated when its member makes progress. The deadline is checked again when the timer fires.

use eventstream_core::runtime::clock::Nanos;

use super::attempts::Cause;
use super::{Finished, Key, PendingDeliveries, State};

impl PendingDeliveries {
    /// Takes back the records that have timed out. Returns whether there were any.
    pub fn expire(&mut self, now: Nanos) -> bool {
        for index in 0..self.members.len() {
            self.itemize_while(index, |delivery| delivery.due.is_some_and(|due| due <= now));
        }
        let mut any = false;
        while let Some((_, offset)) = self.timers.first().copied().filter(|(due, _)| *due <= now) {
            self.timers.pop_first();
            any |= self.check_timeout(offset, now);
        }
        any
    }

    pub fn next_due(&self) -> Option<Nanos> {
        let in_ranges = self.members.iter().filter_map(|member| member.ranges.oldest()?.due);
        in_ranges.chain(self.timers.first().map(|(due, _)| *due)).min()
    }

    /// Handles a record whose timer has fired. Returns whether anything has timed out.
    fn check_timeout(&mut self, offset: u64, now: Nanos) -> bool {
        let Some(State::Given { to, turn, .. }) = self.open.get(&offset).map(|open| open.state) else { return false };
        let Some(index) = self.members.index_of(to) else { return false };
        let member = &self.members[index];
        let Some(ack_wait) = member.ack_wait else { return false };
        let passed_over_since = member.progress.passed_over_since(turn);
        let due = passed_over_since.unwrap_or(member.progress.last_at) + ack_wait;
        if due > now {
            self.set_timer(offset, due);
        } else if passed_over_since.is_none() {
            self.set_timer(offset, now + ack_wait);
            self.stall(index, now);
        } else {
            // A member that works on several records at once may have hung on another one.
            let is_active = now < member.progress.last_at + ack_wait / 2;
            self.fail(offset, if is_active { Cause::Own } else { Cause::Presumed });
        }
        due <= now
    }

    fn stall(&mut self, index: usize, now: Nanos) {
        let member = &mut self.members[index];
        member.is_late = true;
        member.progress.last_at = now;
        // A suspect needs a member that holds nothing, and this may be the only one.
        if self.blame_oldest(index) {
            self.take_back_all(index);
        }
        self.relieve_late_members();
    }

    /// Takes back the records of the members that have stalled, if another one can process them.
    pub(super) fn relieve_late_members(&mut self) {
        if self.members.late_count() < self.members.len() {
            for index in 0..self.members.len() {
                if self.members[index].is_late {
                    self.take_back_all(index);
                }
            }
        }
    }

    fn set_timer(&mut self, offset: u64, new: Nanos) {
        if let Some(State::Given { due: Some(due), .. }) = self.open.get_mut(&offset).map(|open| &mut open.state) {
            self.timers.remove(&(std::mem::replace(due, new), offset));
            self.timers.insert((new, offset));
        }
    }

    /// Restarts a member's timer. Call this after each of its responses, even one that is too late.
    pub fn note_progress(&mut self, key: Key, finished: Option<Finished>, now: Nanos) {
        let Some(member) = self.members.iter_mut().find(|member| member.key == key) else { return };
        member.progress.respond(finished, member.ack_wait, now);
        if std::mem::take(&mut member.is_late) {
            self.relieve_late_members();
        }
    }

    /// Restarts the timer of one record, if the member holds it.
    pub fn working(&mut self, key: Key, offset: u64, now: Nanos) {
        self.itemize(offset);
        if let Some(State::Given { to, .. }) = self.open.get(&offset).map(|open| open.state)
            && let Some(ack_wait) =
                self.members.index_of(key).filter(|_| to == key).and_then(|it| self.members[it].ack_wait)
        {
            self.set_timer(offset, now + ack_wait);
        }
    }
}
