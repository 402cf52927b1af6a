//! Tracks a consumer's unacknowledged (*open*) records, and assigns records to its members.
//!
//! A record's first delivery is one bit in its member's [ranges]. If anything but that member's ack follows, such as a
//! timeout or a rejection, the record is *itemized*: it gets an entry of its own. So does every record that is ordered
//! by topic.
//!
//! - **Thread**: the delivery agent's runner. This module uses no clock or disk; the caller supplies times and offsets.
//! - **Input**: the offsets of records as they are read, members joining and leaving, and their acks.
//! - **Output**: the member that receives each record.
//! - **Overload**: a member holds at most `max_in_flight` records, and nothing is read while no member has capacity.
//! - **Invariant**: every record before `next` is either acknowledged or open. At most one member holds an open record,
//!   from its delivery until it is acknowledged, it times out, or the member leaves.

mod member;
mod ranges;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, Hasher};

use eventstream_core::runtime::clock::Nanos;
pub use member::{Key, Member};
use ranges::Delivery;

/// Maximum number of records that may be read ahead and held back. A record is held back while an earlier record with
/// the same topic is still being processed.
const HELD_MAX: usize = 8_192;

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
    /// Number of delivery attempts, including the one in progress.
    attempts: u8,
    /// The member that last held the record.
    last: Option<Key>,
    /// The hash of the record's topic, used for ordering by topic. `None` until the record has been read in this run.
    topic: Option<u64>,
}

const NEW_RECORD: OpenRecord = OpenRecord { state: State::Ready, deliveries: 0, attempts: 0, last: None, topic: None };

/// An assignment of a record to the member at index `member`. `delivery` counts the record's deliveries, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Given {
    pub member: usize,
    pub delivery: u8,
}

pub(crate) struct PendingDeliveries {
    by_topic: bool,
    /// The offset of the next record to read.
    next: u64,
    /// The itemized records.
    open: BTreeMap<u64, OpenRecord>,
    ready: BTreeSet<u64>,
    to_dead_letter: BTreeSet<u64>,
    timers: BTreeSet<(Nanos, u64)>,
    /// The unacknowledged records of each topic, in order. Only the first record of a topic may be delivered.
    chains: HashMap<u64, BTreeSet<u64>>,
    /// Number of unacknowledged records whose topic is not known yet.
    unread: usize,
    members: Vec<Member>,
    /// Number of members that have sent an ack since they joined or last timed out.
    acknowledging: usize,
    /// Index of the next member in round-robin order.
    next_member: usize,
    hasher: std::hash::RandomState,
}

impl PendingDeliveries {
    /// Creates the state for a consumer that reads next at offset `next`. `undone` lists the earlier unacknowledged
    /// records, each with its number of failed attempts.
    pub fn new(by_topic: bool, next: u64, undone: impl IntoIterator<Item = (u64, u8)>) -> Self {
        let mut open = BTreeMap::new();
        for (offset, attempts) in undone {
            open.insert(offset, OpenRecord { deliveries: attempts, attempts, ..NEW_RECORD });
        }
        Self {
            by_topic,
            next,
            ready: open.keys().copied().collect(),
            to_dead_letter: BTreeSet::new(),
            timers: BTreeSet::new(),
            chains: HashMap::new(),
            unread: open.len(),
            open,
            members: Vec::new(),
            acknowledging: 0,
            next_member: 0,
            hasher: std::hash::RandomState::new(),
        }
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

    /// Returns the unacknowledged records before `next` in any order, each with its attempt count. The count is 0 only if
    /// the record was never sent.
    pub fn undone(&self) -> impl Iterator<Item = (u64, u8)> {
        let itemized = self.open.iter().map(|(offset, open)| (*offset, open.attempts.max(open.deliveries.min(1))));
        itemized.chain(self.members.iter().flat_map(|member| member.ranges.deliveries()).map(|it| (it.offset, 1)))
    }

    pub fn in_flight(&self) -> u64 {
        self.members.iter().map(|member| member.held_count() as u64).sum()
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn members_mut(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Returns the number of members that have timed out and acknowledged nothing since.
    pub fn late_members(&self) -> usize {
        self.members.iter().filter(|member| member.is_late).count()
    }

    fn index_of(&self, key: Key) -> Option<usize> {
        self.members.iter().position(|member| member.key == key)
    }

    pub fn join(&mut self, member: Member) {
        self.members.push(member);
    }

    /// Gives a record an entry of its own, if it is in a range.
    fn itemize(&mut self, offset: u64) {
        let found =
            self.members.iter_mut().enumerate().find_map(|(index, it)| Some((index, it.ranges.remove(offset)?)));
        if let Some((index, delivery)) = found {
            self.hold(index, delivery, OpenRecord { topic: Some(0), ..NEW_RECORD });
        }
    }

    /// Itemizes the oldest records of the member at `index`, for as long as they are `is_wanted`.
    fn itemize_while(&mut self, index: usize, is_wanted: impl Fn(&Delivery) -> bool) {
        while let Some(delivery) = self.members[index].ranges.oldest().filter(&is_wanted) {
            self.members[index].ranges.remove(delivery.offset);
            self.hold(index, delivery, OpenRecord { topic: Some(0), ..NEW_RECORD });
        }
    }

    /// Removes a member and makes its unacknowledged records available to the others. Records that the member had not
    /// started processing do not count as failed attempts. The same rule applies to [timeouts](timeouts).
    pub fn leave(&mut self, key: Key) {
        let Some(index) = self.index_of(key) else { return };
        self.itemize_while(index, |_| true);
        let member = &self.members[index];
        let has_healthy_member = member.acknowledges || self.others_acknowledge(index);
        let working_on = member.working_on().filter(|_| has_healthy_member).unwrap_or(u64::MAX);
        member.held.clone().into_iter().for_each(|(turn, offset)| self.take_back(offset, turn <= working_on));
        self.acknowledging -= usize::from(self.members.remove(index).acknowledges);
    }

    /// Takes a record back from its member for redelivery. `is_attempt` is whether the delivery counts as a failed
    /// attempt.
    fn take_back(&mut self, offset: u64, is_attempt: bool) {
        let Some(open) = self.open.get_mut(&offset) else { return };
        let State::Given { to, turn, due } = open.state else { return };
        (open.state, open.last) = (State::Ready, Some(to));
        if !is_attempt {
            open.attempts = open.attempts.saturating_sub(1);
        }
        let attempts = open.attempts;
        due.map(|due| self.timers.remove(&(due, offset)));
        let Some(member) = self.members.iter_mut().find(|member| member.key == to) else { return };
        member.held.remove(&turn);
        if is_attempt && member.max_deliveries.is_some_and(|most| attempts >= most) {
            open.state = State::ToDeadLetter;
            self.to_dead_letter.insert(offset);
        } else {
            self.ready.insert(offset);
        }
    }

    /// Acknowledges a delivered record. The ack may come from any member. Returns `false` if the record has already
    /// completed or was never delivered.
    pub fn done(&mut self, key: Key, offset: u64) -> bool {
        if let Some(member) = self.members.iter_mut().find(|member| member.key == key)
            && let Some(Delivery { turn, .. }) = member.ranges.remove(offset)
        {
            member.seen = member.seen.max(turn + 1);
            return true;
        }
        self.itemize(offset);
        let Some(open) = self.open.get(&offset).copied().filter(|open| open.deliveries > 0) else { return false };
        self.open.remove(&offset);
        self.note_seen(key, open.state);
        self.ended(offset, &open);
        true
    }

    /// Records that a member has responded to a delivery. The member is then assumed to have seen all earlier
    /// deliveries too.
    fn note_seen(&mut self, key: Key, state: State) {
        if let State::Given { to, turn, .. } = state
            && let Some(member) = self.members.iter_mut().find(|member| member.key == key && key == to)
        {
            member.seen = member.seen.max(turn + 1);
        }
    }

    /// Marks a record for dead-lettering, regardless of its attempts. Returns `false` if another member holds it or it
    /// has already completed.
    pub fn reject(&mut self, key: Key, offset: u64) -> bool {
        self.itemize(offset);
        let Some(OpenRecord { state, last, .. }) = self.open.get(&offset).copied() else { return false };
        match state {
            State::Given { to, .. } if to == key => {
                self.note_seen(key, state);
                self.take_back(offset, false);
            }
            State::Ready if last == Some(key) => {}
            _ => return false,
        }
        self.ready.remove(&offset);
        self.to_dead_letter.insert(offset);
        if let Some(open) = self.open.get_mut(&offset) {
            open.state = State::ToDeadLetter;
        }
        true
    }

    pub fn is_open(&self, offset: u64) -> bool {
        self.open.contains_key(&offset) || self.members.iter().any(|member| member.ranges.contains(offset))
    }

    /// Marks a dead-lettered record as unacknowledged, so that it is delivered again.
    pub fn reopen(&mut self, offset: u64) {
        if offset < self.next && !self.is_open(offset) {
            self.open.insert(offset, OpenRecord { deliveries: 1, ..NEW_RECORD });
            self.unread += 1;
            self.ready.insert(offset);
        }
    }

    /// Stops tracking a record without acknowledging it. Returns whether the record was being tracked.
    pub fn end(&mut self, offset: u64) -> bool {
        self.itemize(offset);
        let ended = self.open.remove(&offset);
        ended.inspect(|open| self.ended(offset, open)).is_some()
    }

    /// Updates the indexes and timers after a record was removed from `open`.
    fn ended(&mut self, offset: u64, open: &OpenRecord) {
        self.unread -= usize::from(open.topic.is_none());
        match open.state {
            State::Ready => _ = self.ready.remove(&offset),
            State::ToDeadLetter => _ = self.to_dead_letter.remove(&offset),
            State::Given { to, turn, due } => {
                due.map(|due| self.timers.remove(&(due, offset)));
                if let Some(member) = self.members.iter_mut().find(|member| member.key == to) {
                    member.held.remove(&turn);
                }
            }
            State::Held | State::DeadLettering => {}
        }
        if self.by_topic
            && let Some(topic) = open.topic
        {
            self.unchain(topic, offset);
        }
    }

    fn unchain(&mut self, topic: u64, offset: u64) {
        let Some(chain) = self.chains.get_mut(&topic) else { return };
        chain.remove(&offset);
        let Some(first) = chain.first().copied() else {
            self.chains.remove(&topic);
            return;
        };
        if let Some(open) = self.open.get_mut(&first).filter(|open| open.state == State::Held) {
            open.state = State::Ready;
            self.ready.insert(first);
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

    /// Returns whether a member may receive records. A member that has timed out is skipped until it sends an ack,
    /// unless no other member is healthy.
    fn may_get(&self, index: usize) -> bool {
        !self.members[index].is_late || !self.others_acknowledge(index)
    }

    fn takes_one(&self, index: usize) -> bool {
        self.members[index].has_room() && self.may_get(index)
    }

    pub fn has_room(&self) -> bool {
        (0..self.members.len()).any(|index| self.takes_one(index))
    }

    /// Returns whether another new record should be read.
    pub fn may_read(&self) -> bool {
        let is_next =
            if self.by_topic { self.unread == 0 && self.open.len() < self.most() } else { self.ready.is_empty() };
        is_next && self.has_room()
    }

    fn most(&self) -> usize {
        let given: usize = self.members.iter().map(|member| member.max_in_flight as usize).sum();
        given.min(self.in_flight() as usize + HELD_MAX)
    }

    /// Returns whether any records are waiting to be delivered.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the first waiting record at or after `from` that can be delivered now.
    pub fn next_ready(&self, from: u64) -> Option<u64> {
        if !self.has_room() {
            return None;
        }
        let fits = |offset: &&u64| match self.open.get(*offset).and_then(|open| open.topic) {
            Some(topic) if self.by_topic => self.takes_one(self.member_of(topic)),
            _ => true,
        };
        self.ready.range(from..).find(fits).copied()
    }

    /// Returns the member that a topic is assigned to. Members that may not receive records are skipped.
    ///
    /// This uses rendezvous hashing (highest random weight, Thaler and Ravishankar 1998). When a member joins or
    /// leaves, only that member's topics are reassigned.
    fn member_of(&self, topic: u64) -> usize {
        let weight = |index: &usize| {
            let key = self.members[*index].key;
            let mut hasher = self.hasher.build_hasher();
            hasher.write_u64(topic);
            hasher.write_u64(key.0);
            hasher.write_u32(key.1);
            (self.may_get(*index), hasher.finish(), key)
        };
        (0..self.members.len()).max_by_key(weight).unwrap_or_default()
    }

    /// Returns the next member with capacity, in round-robin order. The record's previous holder, `last`, is chosen
    /// only if no other member has capacity.
    fn member_in_turn(&self, last: Option<Key>) -> Option<usize> {
        let count = self.members.len();
        let in_turn = (0..count).map(|step| (self.next_member + step) % count);
        let mut with_room = in_turn.filter(|index| self.takes_one(*index));
        let is_another = |index: &usize| Some(self.members[*index].key) != last;
        let first = with_room.next()?;
        Some(if is_another(&first) { first } else { with_room.find(is_another).unwrap_or(first) })
    }

    /// Returns the hash of a topic, or 0 if this consumer does not order by topic.
    pub fn number_of(&self, topic: &[u8]) -> u64 {
        if self.by_topic { self.hasher.hash_one(topic) } else { 0 }
    }

    /// Adds a newly read record whose topic hash is `topic`, and assigns it to a member. Returns `None` if it has to
    /// wait.
    pub fn add_record(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        self.set_next(offset + 1);
        if !self.by_topic
            && let Some(index) = self.member_in_turn(None)
        {
            self.next_member = index + 1;
            let Member { ranges, ack_wait, next_turn, .. } = &mut self.members[index];
            ranges.push(offset, ack_wait.map(|wait| now + wait), next_turn);
            return Some(Given { member: index, delivery: 1 });
        }
        self.open.insert(offset, NEW_RECORD);
        self.unread += 1;
        self.ready.insert(offset);
        self.give(offset, topic, now)
    }

    /// Assigns a ready record to a member, if one has capacity for it.
    pub fn give(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        let open = self.open.get_mut(&offset).filter(|open| open.state == State::Ready)?;
        let last = open.last;
        if open.topic.is_none() {
            open.topic = Some(topic);
            self.unread -= 1;
            if self.by_topic {
                let chain = self.chains.entry(topic).or_default();
                chain.insert(offset);
                if chain.first() != Some(&offset) {
                    open.state = State::Held;
                    self.ready.remove(&offset);
                    return None;
                }
            }
        }
        let index = if self.by_topic {
            Some(self.member_of(topic)).filter(|index| *index < self.members.len() && self.takes_one(*index))
        } else {
            self.member_in_turn(last)
        }?;
        let open = *self.open.get(&offset)?;
        self.ready.remove(&offset);
        self.next_member = index + 1;
        let member = &mut self.members[index];
        let delivery = Delivery { offset, turn: member.next_turn, due: member.ack_wait.map(|wait| now + wait) };
        member.next_turn += 1;
        Some(Given { member: index, delivery: self.hold(index, delivery, open) })
    }

    /// Enters a delivery to the member at `index` in a record's entry. Returns the record's number of deliveries.
    fn hold(&mut self, index: usize, Delivery { offset, turn, due }: Delivery, open: OpenRecord) -> u8 {
        let member = &mut self.members[index];
        member.held.insert(turn, offset);
        let state = State::Given { to: member.key, turn, due };
        let (deliveries, attempts) = (open.deliveries.saturating_add(1), open.attempts.saturating_add(1));
        self.open.insert(offset, OpenRecord { state, deliveries, attempts, ..open });
        self.timers.extend(due.map(|due| (due, offset)));
        deliveries
    }

    /// Returns the next record to dead-letter.
    pub fn next_to_dead_letter(&self) -> Option<u64> {
        self.to_dead_letter.first().copied()
    }

    /// Returns whether any record is on its way to the dead letter queue.
    pub fn is_dead_lettering(&self) -> bool {
        self.open.values().any(|open| matches!(open.state, State::ToDeadLetter | State::DeadLettering))
    }

    /// Marks a record as sent to the dead letter queue. Call [`end`](Self::end) once it is durable there.
    pub fn mark_dead_lettering(&mut self, offset: u64) {
        if let Some(open) = self.open.get_mut(&offset).filter(|_| self.to_dead_letter.remove(&offset)) {
            open.state = State::DeadLettering;
        }
    }
}

#[cfg(test)]
mod tests;
