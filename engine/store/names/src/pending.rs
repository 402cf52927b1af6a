//! Tracks a cursor's unacknowledged (*open*) records, and assigns records to its members.
//!
//! A record's first delivery is one bit in its member's [ranges]. If anything but that member's ack follows, such as a
//! timeout or a rejection, the record is *itemized*: it gets an entry of its own. So does every record that is ordered
//! by topic.
//!
//! ```text
//!   members    has the members' seats, and chooses among them
//!   assigning  decides which records are read and delivered next
//!   timeouts   finds the members that have stalled, and the records that they have passed over
//!   attempts   takes records back, and counts their failures
//! ```
//!
//! - **Input**: the offsets of records as they are read, members joining and leaving, and their acks.
//! - **Output**: the member that receives each record.
//! - **Overload**: a member holds at most `max_in_flight` records, and nothing is read while no member has capacity.
//! - **Invariant**: every record before `next` is either acknowledged or open. At most one member holds an open record,
//!   from its delivery until it is acknowledged, it times out, or the member leaves.

mod assigning;
mod attempts;
mod members;
mod progress;
mod ranges;
mod seat;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet, HashMap};

pub use assigning::Given;
use eventstream_core::runtime::clock::Nanos;
pub use members::Members;
pub use progress::Finished;
use ranges::Delivery;
pub use seat::{Key, Load, Seat};

use crate::position::join_runs;
use crate::{Run, SavedPosition};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The record is waiting to be delivered.
    Ready,
    /// The record is waiting for the earlier records of its topic to complete.
    Held,
    Given {
        to: Key,
        /// The sequence number of this delivery.
        turn: u64,
        due: Option<Nanos>,
    },
    /// The record is waiting for the UNIX time at which a member wants to retry it.
    Delayed { until_ms: u64 },
    /// The record is waiting to be dead-lettered.
    ToDeadLetter,
    /// The record was sent to the dead letter queue, but is not durable there yet.
    DeadLettering,
}

#[derive(Clone, Copy, Debug)]
struct OpenRecord {
    state: State,
    /// Number of times that the record was sent.
    deliveries: u8,
    /// Number of attempts that the record has used up.
    failures: u8,
    /// Whether the record must be sent alone. See [`attempts`].
    is_suspect: bool,
    /// Whether the record has returned from the dead letter queue in this run.
    is_replayed: bool,
    /// Whether the member has rejected the last delivery, or asked for a retry.
    is_declined: bool,
    /// The member that last received the record.
    last: Option<Key>,
    /// The hash of the record's topic, used for ordering by topic. `None` until the record has been read in this run.
    topic: Option<u64>,
}

const NEW_RECORD: OpenRecord = OpenRecord {
    state: State::Ready,
    deliveries: 0,
    failures: 0,
    is_suspect: false,
    is_replayed: false,
    is_declined: false,
    last: None,
    topic: None,
};

#[derive(Default)]
pub struct PendingDeliveries {
    /// The most recently seen epoch of the stream.
    pub epoch: u32,
    /// The UNIX time at which an operator last moved the cursor, or 0.
    pub moved_ns: u64,
    by_topic: bool,
    /// The offset of the next record to read.
    next: u64,
    /// The itemized records. The following sets index them by state.
    open: BTreeMap<u64, OpenRecord>,
    ready: BTreeSet<u64>,
    /// The ready records that are suspects.
    suspects: BTreeSet<u64>,
    timers: BTreeSet<(Nanos, u64)>,
    delayed: BTreeSet<(u64, u64)>,
    /// The delayed records whose topic is needed, but not known yet.
    unread_delayed: BTreeSet<u64>,
    to_dead_letter: BTreeSet<u64>,
    /// The unacknowledged records of each topic, in order. Only the first record of a topic may be delivered.
    chains: HashMap<u64, BTreeSet<u64>>,
    /// Number of unacknowledged records whose topic is not known yet.
    unread: usize,
    members: Members,
}

impl PendingDeliveries {
    pub fn restored(by_topic: bool, position: &SavedPosition) -> Self {
        let SavedPosition { epoch, next, moved_ns, .. } = *position;
        let mut this = Self { epoch, moved_ns, by_topic, next, ..Self::default() };
        for (offset, Run { attempt, retry_ms, is_suspect, .. }) in position.records() {
            let state = if retry_ms > 0 { State::Delayed { until_ms: retry_ms } } else { State::Ready };
            let failures = attempt.saturating_sub(1);
            let deliveries = failures.max(attempt.min(1));
            this.insert(offset, OpenRecord { state, deliveries, failures, is_suspect, ..NEW_RECORD });
        }
        this
    }

    /// Continues at another position. The members stay, without their records.
    pub fn restart(&mut self, position: &SavedPosition) {
        let members = Members { seats: self.members.iter().map(Seat::emptied).collect(), ..Members::default() };
        *self = Self { members, ..Self::restored(self.by_topic, position) };
    }

    pub fn saved(&self) -> SavedPosition {
        let itemized = self.open.iter().map(|(offset, open)| {
            let attempt = open.failures.saturating_add(open.deliveries.min(1));
            let retry_ms = if let State::Delayed { until_ms } = open.state { until_ms.max(1) } else { 0 };
            (*offset, Run { count: 1, attempt, retry_ms, is_suspect: open.is_suspect })
        });
        let in_ranges = self.members.iter().flat_map(|member| member.ranges.runs());
        let in_ranges = in_ranges.map(|(first, count)| (first, Run { count, ..Run::single(1) }));
        let open = join_runs(itemized.chain(in_ranges).collect());
        SavedPosition { epoch: self.epoch, next: self.next, moved_ns: self.moved_ns, open }
    }

    pub fn next(&self) -> u64 {
        self.next
    }

    /// Records that all records before `next` have been read, whether or not they matched.
    pub fn set_next(&mut self, next: u64) {
        self.next = self.next.max(next);
    }

    /// Returns the offset of the first unacknowledged record.
    pub fn position(&self) -> u64 {
        let in_ranges = self.members.iter().filter_map(|member| Some(member.ranges.oldest()?.offset));
        in_ranges.chain(self.open.keys().next().copied()).min().unwrap_or(self.next)
    }

    /// Returns the offset of the first record that waits for delivery or has not been read.
    pub fn first_undelivered(&self) -> u64 {
        self.ready.first().copied().unwrap_or(self.next)
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    pub fn members_mut(&mut self) -> &mut [Seat] {
        &mut self.members
    }

    pub fn join(&mut self, member: Seat) {
        self.members.seats.push(member);
        self.relieve_late_members();
    }

    fn insert(&mut self, offset: u64, open: OpenRecord) {
        self.end(offset);
        self.unread += usize::from(open.topic.is_none());
        self.index(offset, &open);
        self.open.insert(offset, open);
    }

    fn set_state(&mut self, offset: u64, state: State) {
        let Some(open) = self.open.get_mut(&offset) else { return };
        let old = *open;
        open.state = state;
        self.unindex(offset, &old);
        self.index(offset, &OpenRecord { state, ..old });
    }

    fn index(&mut self, offset: u64, open: &OpenRecord) {
        match open.state {
            State::Ready => {
                self.ready.insert(offset);
                self.suspects.extend(open.is_suspect.then_some(offset));
            }
            State::Given { to, turn, due } => {
                self.timers.extend(due.map(|due| (due, offset)));
                if let Some(index) = self.members.index_of(to) {
                    self.members[index].held.insert(turn, offset);
                }
            }
            State::Delayed { until_ms } => {
                self.delayed.insert((until_ms, offset));
                self.unread_delayed.extend((self.by_topic && open.topic.is_none()).then_some(offset));
            }
            State::ToDeadLetter => _ = self.to_dead_letter.insert(offset),
            State::Held | State::DeadLettering => {}
        }
    }

    fn unindex(&mut self, offset: u64, open: &OpenRecord) {
        match open.state {
            State::Ready => {
                self.ready.remove(&offset);
                self.suspects.remove(&offset);
            }
            State::Given { to, turn, due } => {
                due.map(|due| self.timers.remove(&(due, offset)));
                if let Some(index) = self.members.index_of(to) {
                    self.members[index].release(turn);
                }
            }
            State::Delayed { until_ms } => {
                self.delayed.remove(&(until_ms, offset));
                self.unread_delayed.remove(&offset);
            }
            State::ToDeadLetter => _ = self.to_dead_letter.remove(&offset),
            State::Held | State::DeadLettering => {}
        }
    }

    /// Enters a delivery to the member at `index` in a record's entry. Returns the record's number of deliveries.
    fn hold(&mut self, index: usize, Delivery { offset, turn, due }: Delivery) -> u8 {
        let to = self.members[index].key;
        // Records in ranges are not ordered by topic, so they need no hash.
        let open = self.open.entry(offset).or_insert(OpenRecord { topic: Some(0), ..NEW_RECORD });
        open.deliveries = open.deliveries.saturating_add(1);
        open.last = Some(to);
        open.is_declined = false;
        let deliveries = open.deliveries;
        self.set_state(offset, State::Given { to, turn, due });
        deliveries
    }

    /// Gives a record an entry of its own, if it is in a range.
    fn itemize(&mut self, offset: u64) {
        let found =
            self.members.iter_mut().enumerate().find_map(|(index, it)| Some((index, it.ranges.remove(offset)?)));
        if let Some((index, delivery)) = found {
            self.hold(index, delivery);
        }
    }

    /// Itemizes the oldest records of the member at `index`, for as long as they are `is_wanted`.
    fn itemize_while(&mut self, index: usize, is_wanted: impl Fn(&Delivery) -> bool) {
        while let Some(delivery) = self.members[index].ranges.oldest().filter(&is_wanted) {
            self.members[index].ranges.remove(delivery.offset);
            self.hold(index, delivery);
        }
    }

    /// Acknowledges a delivered record. The ack may come from any member. Returns `false` if the record has already
    /// completed or was never delivered, or if the member has just declined it.
    pub fn done(&mut self, key: Key, offset: u64) -> bool {
        if let Some(member) = self.members.iter_mut().find(|member| member.key == key)
            && let Some(Delivery { turn, .. }) = member.ranges.remove(offset)
        {
            member.progress.finish(Finished::of(turn));
            return true;
        }
        self.itemize(offset);
        let Some(open) = self.open.get(&offset).copied().filter(|open| open.deliveries > 0) else { return false };
        self.note_finished(key, &open);
        !(open.is_declined && open.last == Some(key)) && self.end(offset)
    }

    /// Records that a member has finished a record, if it holds it.
    fn note_finished(&mut self, key: Key, open: &OpenRecord) {
        if let State::Given { to, turn, .. } = open.state
            && let Some(index) = self.members.index_of(key).filter(|_| key == to)
        {
            // The response may be a late one, to an earlier delivery. It then passes nothing over.
            let end_turn = if open.deliveries > 1 { 0 } else { turn + 1 };
            self.members[index].progress.finish(Finished { first_turn: turn, end_turn });
        }
    }

    pub fn is_open(&self, offset: u64) -> bool {
        self.open.contains_key(&offset) || self.members.iter().any(|member| member.ranges.contains(offset))
    }

    /// Marks a dead-lettered record as unacknowledged, so that it is delivered again.
    pub fn reopen(&mut self, offset: u64) {
        if offset < self.next && !self.is_open(offset) {
            self.insert(offset, OpenRecord { deliveries: 1, is_replayed: true, ..NEW_RECORD });
        }
    }

    /// Stops tracking an itemized record. Returns whether the record was being tracked.
    pub fn end(&mut self, offset: u64) -> bool {
        let Some(open) = self.open.remove(&offset) else { return false };
        self.unindex(offset, &open);
        match open.topic {
            Some(topic) if self.by_topic => self.unchain(topic, offset),
            Some(_) => {}
            None => self.unread -= 1,
        }
        true
    }

    fn unchain(&mut self, topic: u64, offset: u64) {
        let Some(chain) = self.chains.get_mut(&topic) else { return };
        chain.remove(&offset);
        let Some(first) = chain.first().copied() else {
            self.chains.remove(&topic);
            return;
        };
        if self.open.get(&first).is_some_and(|open| open.state == State::Held) {
            self.set_state(first, State::Ready);
        }
    }

    /// Removes all unacknowledged records in the offset range `from..until`.
    pub fn lose(&mut self, from: u64, until: u64) {
        // A gap usually lies beyond the delivered records.
        if from < self.next {
            (0..self.members.len()).for_each(|index| self.itemize_while(index, |delivery| delivery.offset < until));
        }
        let lost = Vec::from_iter(self.open.range(from..).map(|(offset, _)| *offset).take_while(|it| *it < until));
        lost.into_iter().for_each(|offset| _ = self.end(offset));
    }

    /// Returns the next record to dead-letter.
    pub fn next_to_dead_letter(&self) -> Option<u64> {
        self.to_dead_letter.first().copied()
    }

    /// Returns whether any record is on its way to the dead letter queue.
    pub fn is_dead_lettering(&self) -> bool {
        self.open.values().any(|open| matches!(open.state, State::ToDeadLetter | State::DeadLettering))
    }

    pub fn is_replayed(&self, offset: u64) -> bool {
        self.open.get(&offset).is_some_and(|open| open.is_replayed)
    }

    /// Marks a record as sent to the dead letter queue.
    pub fn mark_dead_lettering(&mut self, offset: u64) {
        self.set_state(offset, State::DeadLettering);
    }

    /// Completes a record once its dead letter is durable, unless the cursor was moved. Returns whether it has.
    pub fn end_dead_lettered(&mut self, offset: u64) -> bool {
        self.open.get(&offset).is_some_and(|open| open.state == State::DeadLettering) && self.end(offset)
    }
}

#[cfg(test)]
mod tests;
