//! Handles ack timeouts, and reassigns the records of members that time out.
//!
//! A member is assumed to process its records in delivery order. When one record times out, the records after it have
//! only been waiting in line. The timeout therefore counts as a failed attempt for that record only. The others are
//! reassigned to healthy members without counting an attempt.
//!
//! ```text
//!   holds:    7 done   8 timed out   9   10   11
//!                      │             └────┴────┴─► other members, not counted
//!                      └─► another member, counted
//! ```
//!
//! This requires a healthy member. If no member has acknowledged anything since its last timeout, each record times out
//! separately, and every timeout counts as a failed attempt.

use eventstream_core::runtime::clock::Nanos;

use super::{Key, OpenRecord, PendingDeliveries, State};

impl PendingDeliveries {
    /// Takes back the records whose ack timeout has expired. Returns whether there were any.
    pub fn expire(&mut self, now: Nanos) -> bool {
        for index in 0..self.members.len() {
            self.itemize_while(index, |delivery| delivery.due.is_some_and(|due| due <= now));
        }
        let mut any = false;
        while let Some((due, offset)) = self.timers.first().copied().filter(|(due, _)| *due <= now) {
            any = true;
            self.timers.remove(&(due, offset));
            self.time_out(offset, now);
        }
        any
    }

    pub fn next_due(&self) -> Option<Nanos> {
        let in_ranges = self.members.iter().filter_map(|member| member.ranges.oldest()?.due);
        in_ranges.chain(self.timers.first().map(|(due, _)| *due)).min()
    }

    fn time_out(&mut self, offset: u64, now: Nanos) {
        let Some(OpenRecord { state: State::Given { to, turn, .. }, .. }) = self.open.get(&offset).copied() else {
            return;
        };
        let Some(index) = self.index_of(to) else { return };
        let others_work = self.others_acknowledge(index);
        let member = &mut self.members[index];
        if turn < member.seen {
            // The member has acknowledged later records and skipped this one.
            return self.take_back(offset, true);
        }
        if !others_work && !member.acknowledges {
            member.is_late = true;
            return self.take_back(offset, true);
        }
        self.itemize_while(index, |_| true);
        let member = &mut self.members[index];
        let working_on = member.working_on();
        if working_on == Some(turn) {
            member.is_late = true;
            self.acknowledging -= usize::from(std::mem::take(&mut member.acknowledges));
            self.take_back(offset, true);
        } else {
            // The member has requested more time for an earlier record.
            member.is_late |= others_work;
        }
        let behind = working_on.map_or(turn, |working_on| working_on + 1);
        self.reassign(index, behind, now);
    }

    /// Reassigns a member's deliveries from sequence number `from` onwards, without counting an attempt. If no other
    /// member is healthy, the member keeps them and their timeouts restart.
    fn reassign(&mut self, index: usize, from: u64, now: Nanos) {
        let others_work = self.others_acknowledge(index);
        self.itemize_while(index, |_| true);
        let waiting: Vec<u64> = self.members[index].held.range(from..).map(|(_, offset)| *offset).collect();
        for offset in waiting {
            if others_work { self.take_back(offset, false) } else { self.restart_wait(offset, now) }
        }
    }

    fn restart_wait(&mut self, offset: u64, now: Nanos) {
        let Some(State::Given { to, due: Some(due), .. }) = self.open.get(&offset).map(|open| open.state) else {
            return;
        };
        let wait = self.index_of(to).and_then(|index| self.members[index].ack_wait);
        let Some(next) = wait.map(|wait| now + wait) else { return };
        self.timers.remove(&(due, offset));
        self.timers.insert((next, offset));
        if let Some(OpenRecord { state: State::Given { due, .. }, .. }) = self.open.get_mut(&offset) {
            *due = Some(next);
        }
    }

    /// Marks a member as healthy after any ack, even a late one, so that it receives new records. The records that
    /// timed-out members still hold are then reassigned.
    pub fn acknowledged(&mut self, key: Key, now: Nanos) {
        let Some(index) = self.index_of(key) else { return };
        let member = &mut self.members[index];
        member.is_late = false;
        if std::mem::replace(&mut member.acknowledges, true) {
            return;
        }
        self.acknowledging += 1;
        for other in 0..self.members.len() {
            let is_stuck = self.members[other].is_late && !self.members[other].acknowledges;
            if is_stuck {
                self.reassign(other, self.members[other].seen, now);
            }
        }
    }

    /// Restarts the ack timeout of a record that the member holds. Returns `false` if it does not hold the record, or
    /// the record has no timeout.
    pub fn working(&mut self, key: Key, offset: u64, now: Nanos) -> bool {
        self.itemize(offset);
        let Some(State::Given { to, turn, due: Some(_) }) = self.open.get(&offset).map(|open| open.state) else {
            return false;
        };
        let Some(index) = self.index_of(key).filter(|_| to == key) else { return false };
        let member = &mut self.members[index];
        member.seen = member.seen.max(turn);
        self.restart_wait(offset, now);
        true
    }

    /// Returns whether any member other than the one at `index` is healthy. A member is healthy if it has sent an ack
    /// since it joined or last timed out.
    pub(super) fn others_acknowledge(&self, index: usize) -> bool {
        self.acknowledging > usize::from(self.members[index].acknowledges)
    }
}
