//! The seats at one cursor, and the choice among them.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::ops::{Deref, DerefMut};

use eventstream_core::runtime::clock::Nanos;

use super::{Finished, Key, Seat};

#[derive(Default)]
pub struct Members {
    pub(super) seats: Vec<Seat>,
    /// Index of the next member in round-robin order.
    pub(super) next_index: usize,
    pub(super) hasher: RandomState,
}

impl Deref for Members {
    type Target = [Seat];

    fn deref(&self) -> &[Seat] {
        &self.seats
    }
}

impl DerefMut for Members {
    fn deref_mut(&mut self) -> &mut [Seat] {
        &mut self.seats
    }
}

impl Members {
    pub(super) fn index_of(&self, key: Key) -> Option<usize> {
        self.seats.iter().position(|member| member.key == key)
    }

    pub fn in_flight(&self) -> u64 {
        self.seats.iter().map(|member| member.held_count() as u64).sum()
    }

    /// Returns the number of members that have stalled and made no progress since.
    pub fn late_count(&self) -> usize {
        self.seats.iter().filter(|member| member.is_late).count()
    }

    /// Returns whether a member may receive records. A member that has stalled is skipped until it makes progress,
    /// unless all have stalled.
    fn may_get(&self, index: usize) -> bool {
        !self.seats[index].is_late || self.seats.iter().all(|member| member.is_late)
    }

    pub(super) fn takes(&self, index: usize, is_suspect: bool) -> bool {
        self.seats.get(index).is_some_and(|member| member.has_room(is_suspect)) && self.may_get(index)
    }

    pub fn has_room(&self) -> bool {
        (0..self.seats.len()).any(|index| self.takes(index, false))
    }

    /// Returns the member that a topic is assigned to. Members that may not receive records are skipped.
    ///
    /// This uses rendezvous hashing (highest random weight, Thaler and Ravishankar 1998). When a member joins or
    /// leaves, only that member's topics are reassigned.
    pub(super) fn member_of(&self, topic: u64) -> usize {
        let weight = |index: &usize| {
            let member = &self.seats[*index];
            let mut hasher = self.hasher.build_hasher();
            hasher.write_u64(topic);
            hasher.write_u64(member.key.0);
            hasher.write_u32(member.key.1);
            (!member.is_late, hasher.finish(), member.key)
        };
        (0..self.seats.len()).max_by_key(weight).unwrap_or_default()
    }

    /// Returns the next member with capacity, in round-robin order. The record's previous holder, `last`, is chosen
    /// only if no other member has capacity.
    pub(super) fn member_in_turn(&self, last: Option<Key>, is_suspect: bool) -> Option<usize> {
        let count = self.seats.len();
        let in_turn = (0..count).map(|step| (self.next_index + step) % count);
        let mut with_room = in_turn.filter(|index| self.takes(*index, is_suspect));
        let is_another = |index: &usize| Some(self.seats[*index].key) != last;
        let first = with_room.next()?;
        Some(if is_another(&first) { first } else { with_room.find(is_another).unwrap_or(first) })
    }

    /// Returns the sequence number of the oldest delivery that a member holds.
    pub fn oldest_turn(&self, key: Key) -> Option<u64> {
        let member = &self.seats[self.index_of(key)?];
        member.held.keys().next().copied().into_iter().chain(member.ranges.oldest().map(|it| it.turn)).min()
    }

    /// Returns the deliveries that a member has finished since its last [progress](Self::note_progress).
    pub fn finished(&self, key: Key) -> Option<Finished> {
        self.seats[self.index_of(key)?].progress.finished
    }

    /// Returns the last time at which a member responded or stalled.
    pub fn responded_at(&self) -> Nanos {
        self.seats.iter().map(|member| member.progress.last_at).max().unwrap_or(0)
    }
}
