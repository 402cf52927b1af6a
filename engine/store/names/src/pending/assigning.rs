//! Decides which member receives a record, and whether further records should be read.
//!
//! Waiting records are assigned in the order of their offsets. A [suspect](super::attempts) holds up those after it,
//! until a member has finished its own records.

use std::hash::BuildHasher;

use eventstream_core::runtime::clock::Nanos;

use super::ranges::Delivery;
use super::{Load, NEW_RECORD, PendingDeliveries, State};

/// Maximum number of records that may be read ahead and held back. A record is held back while an earlier record with
/// the same topic is still being processed.
const HELD_MAX: usize = 8_192;
/// Number of records that wait for a retry at which no new ones are read. This bounds the memory and the saved position.
const DELAYED_MAX: usize = 65_536;

/// An assignment of a record to the member at index `member`. `delivery` counts the record's deliveries, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Given {
    pub member: usize,
    pub delivery: u8,
}

impl PendingDeliveries {
    /// Returns whether another new record should be read.
    pub fn may_read(&self) -> bool {
        let is_next = match self.by_topic {
            true => self.unread == 0 && self.suspects.is_empty() && self.open.len() < self.most(),
            false => self.ready.is_empty(),
        };
        is_next && self.delayed.len() < DELAYED_MAX && self.members.has_room()
    }

    fn most(&self) -> usize {
        let given: usize = self.members.iter().map(|member| member.max_in_flight as usize).sum();
        // The records after a delayed one must not keep other topics waiting.
        given.min(self.members.in_flight() as usize + HELD_MAX) + if self.delayed.is_empty() { 0 } else { DELAYED_MAX }
    }

    /// Returns whether any records are waiting to be delivered.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns each member's slot and load. Only the records before `end` can be delivered now.
    pub fn loads(&self, end: u64) -> impl Iterator<Item = (usize, Load)> {
        let has_suspect = self.suspects.first().is_some_and(|offset| *offset < end);
        self.members.iter().map(move |member| {
            let is_reserved = member.isolated.is_some() || (has_suspect && member.isolates());
            (member.slot, Load { held_count: member.held_count(), is_reserved, next_turn: member.next_turn })
        })
    }

    /// Returns the first waiting record at or after `from` that can be delivered now.
    pub fn next_ready(&self, from: u64) -> Option<u64> {
        let last = self.suspects.first().copied().unwrap_or(u64::MAX);
        let any_takes = |is_suspect| (0..self.members.len()).any(|index| self.members.takes(index, is_suspect));
        let first = if any_takes(false) { from } else { from.max(last) };
        let fits = |offset: &u64| match self.open.get(offset).and_then(|open| open.topic) {
            Some(topic) if self.by_topic => self.members.takes(self.members.member_of(topic), *offset == last),
            _ => any_takes(*offset == last),
        };
        self.ready.range(first..).copied().take_while(|offset| *offset <= last).find(fits)
    }

    /// Returns the hash of a topic, or 0 if this name does not order by topic.
    pub fn number_of(&self, topic: &[u8]) -> u64 {
        if self.by_topic { self.members.hasher.hash_one(topic) } else { 0 }
    }

    /// Adds a newly read record whose topic hash is `topic`, and assigns it to a member. Returns `None` if it has to
    /// wait.
    pub fn add_record(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        self.set_next(offset + 1);
        if !self.by_topic
            && let Some(index) = self.members.member_in_turn(None, false)
        {
            self.members.next_index = index + 1;
            let member = &mut self.members[index];
            member.ranges.push(offset, member.ack_wait.map(|wait| now + wait), &mut member.next_turn);
            return Some(Given { member: index, delivery: 1 });
        }
        self.insert(offset, NEW_RECORD);
        self.give(offset, topic, now)
    }

    /// Returns a delayed record that must be passed to [`give`](Self::give) before any other, so that its topic waits.
    pub fn next_unread(&self) -> Option<u64> {
        self.unread_delayed.first().copied()
    }

    /// Records the topic of a record. A ready one is held back if its topic has an earlier record.
    fn set_topic(&mut self, offset: u64, topic: u64) {
        let Some(open) = self.open.get_mut(&offset).filter(|open| open.topic.is_none()) else { return };
        open.topic = Some(topic);
        self.unread -= 1;
        self.unread_delayed.remove(&offset);
        if self.by_topic {
            let chain = self.chains.entry(topic).or_default();
            chain.insert(offset);
            if chain.first() != Some(&offset) && open.state == State::Ready {
                self.set_state(offset, State::Held);
            }
        }
    }

    /// Notes a record's topic. If the record is ready, assigns it to a member that has capacity for it.
    pub fn give(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        self.set_topic(offset, topic);
        let open = *self.open.get(&offset).filter(|open| open.state == State::Ready)?;
        let index = match self.by_topic {
            true => Some(self.members.member_of(topic)).filter(|it| self.members.takes(*it, open.is_suspect)),
            false => self.members.member_in_turn(open.last, open.is_suspect),
        }?;
        self.members.next_index = index + 1;
        let member = &mut self.members[index];
        let delivery = Delivery { offset, turn: member.next_turn, due: member.ack_wait.map(|wait| now + wait) };
        member.next_turn += 1;
        if open.is_suspect && member.isolates() {
            member.isolated = Some(offset);
        }
        Some(Given { member: index, delivery: self.hold(index, delivery) })
    }
}
