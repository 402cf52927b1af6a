//! Replays a consumer group's dead letters directly to the group. If they were replayed as ordinary events,
//! deduplication would drop them, because the events are already in the event log.
//!
//! If the group does not accept a dead letter, it is replayed as an ordinary event after all, because both its log
//! record and its id may have expired. If that event is still a duplicate, the dead letter stays in the queue. A dead
//! letter from a replicated topic also stays in the queue, because replaying it as an event would deliver it to every
//! group again.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

use super::super::consumer_letters::{ConsumerLetterReceiver, Origin, Receipt, Returned, ReturnedLetter};
use super::super::error::StorageError;
use super::super::format::{Kind, RecordView, Reference};
use super::super::letters::Letters;
use super::super::log::Item;
use super::{Removal, Replayer};

/// Maximum memory of the dead letters that wait for their groups. Each save of the positions confirms this many, and
/// its cost grows with the records that the groups have not processed yet.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// The dead letters that are on their way to their groups.
#[derive(Default)]
pub(super) struct ToGroups {
    /// The memory of those that the groups have neither accepted nor refused, and of `refused`.
    waiting_bytes: usize,
    refused: VecDeque<ReturnedLetter>,
    /// The groups that this replay has sent any to.
    groups: HashSet<String>,
    /// Whether deduplication has dropped a refused one in this replay.
    pub has_duplicates: bool,
    /// For each dead letter without an origin, the number of equal ones after it, unless that is 0.
    later_equal_counts: Option<HashMap<u64, usize>>,
}

impl ToGroups {
    pub const fn has_room(&self) -> bool {
        self.waiting_bytes < WAITING_BYTES_MAX
    }

    pub const fn is_idle(&self) -> bool {
        self.waiting_bytes == 0
    }

    pub fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Returns a dead letter that must be replayed as an event.
    pub fn take_refused(&mut self) -> Option<ReturnedLetter> {
        self.refused.pop_front().inspect(|letter| self.waiting_bytes -= letter.receipt.bytes)
    }

    /// Sends the dead letter `was`, which `queue` holds, back to its `group`.
    pub fn send(
        &mut self,
        (was, letter): (Reference, &RecordView<'_>),
        group: &str,
        queue: &Letters,
        consumers: Option<&ConsumerLetterReceiver>,
    ) -> Result<(), StorageError> {
        if letter.origin.is_none() && self.later_equal_counts.is_none() {
            self.later_equal_counts = Some(count_later_equals(queue)?);
        }
        let later_equal_count = || self.later_equal_counts.as_ref()?.get(&letter.offset).copied();
        let unknown = || Origin::Unknown { later_equal_count: later_equal_count().unwrap_or(0) };
        let returned = ReturnedLetter {
            receipt: Receipt { letter: was, bytes: size_of::<ReturnedLetter>() + letter.frame.len() },
            origin: letter.origin.map_or_else(unknown, |origin| Origin::Offset(origin.offset)),
            is_of_group: letter.origin.is_none_or(|origin| origin.is_of_group),
            class: letter.class,
            group: group.to_owned(),
            arrival_ns: letter.arrival_ns.unwrap_or(letter.time_ns),
            user: letter.user,
            frame: letter.frame.to_vec(),
        };
        self.waiting_bytes += returned.receipt.bytes;
        if !self.groups.contains(group) {
            self.groups.insert(group.to_owned());
        }
        self.refused.extend(match consumers {
            Some(consumers) => consumers.give_back(returned).err(),
            None => Some(returned),
        });
        Ok(())
    }
}

/// Counts removed dead letters too. Segments are deleted from the front, so the counts never change.
fn count_later_equals(queue: &Letters) -> Result<HashMap<u64, usize>, StorageError> {
    let hasher = RandomState::new();
    let mut letters = Vec::new();
    let mut reader = queue.reader();
    while let Some(item) = reader.read()? {
        match item {
            Item::Record(record) if record.origin.is_some() => break,
            Item::Record(record) if record.kind == Kind::DeadLetter && record.consumer.is_some() => {
                letters.push((hasher.hash_one((record.consumer, record.arrival_ns, record.frame)), record.offset));
            }
            _ => {}
        }
    }
    letters.sort_unstable();
    let equals = letters.chunk_by(|one, other| one.0 == other.0);
    Ok(equals.flat_map(|equals| equals.iter().rev().map(|(_, offset)| *offset).zip(0..).skip(1)).collect())
}

impl Replayer {
    /// Counts the returned dead letters that their groups have failed to process again, even after the replay's end.
    pub(crate) fn count_failed_again(&mut self, consumers: &mut ConsumerLetterReceiver) {
        let failed = consumers.failed_again.drain().filter(|(group, _)| self.to_groups.groups.contains(&**group));
        self.status.dead_lettered += failed.map(|(_, count)| count).sum::<u64>();
    }

    /// Processes the consumer groups' responses. Returns the number of responses processed.
    pub(super) fn process_group_responses(&mut self, consumers: Option<&ConsumerLetterReceiver>) -> usize {
        let mut count = 0;
        while let Some(answer) = consumers.and_then(ConsumerLetterReceiver::take_answer) {
            count += 1;
            match answer {
                Returned::Taken(receipt) => {
                    self.removals.push_back(Removal { was: receipt.letter, after: None });
                    self.status.replayed += 1;
                    self.status.returned += 1;
                    self.to_groups.waiting_bytes -= receipt.bytes;
                }
                Returned::Kept(receipt) => {
                    self.status.kept += 1;
                    self.to_groups.waiting_bytes -= receipt.bytes;
                }
                Returned::Refused(letter) => self.to_groups.refused.push_back(letter),
            }
        }
        count
    }
}
