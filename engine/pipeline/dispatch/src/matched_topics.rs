//! Remembers which filter of the topic table each recent topic has matched, so that it costs one lookup.
//!
//! - **Thread**: the dispatcher thread.
//! - **Overload**: a topic replaces another if its slots are taken. That one is then compared with the filters again.

use std::cell::Cell;

use eventstream_core::memory::{CACHE_LINE_BYTES, off_data_path};
use eventstream_core::queue::Lane;

use super::topic_table::{TopicMatch, TopicTable};

const SLOT_COUNT: usize = 1 << 15;
/// Number of slots in which a topic can be.
const WAYS: usize = 4;
/// Length of the longest topic that is remembered.
const NAME_BYTES: usize = 54;
/// Memory of one dispatcher whose table has filters.
pub const MATCHED_TOPICS_BYTES: u64 = (SLOT_COUNT * CACHE_LINE_BYTES) as u64;

#[repr(align(64))]
#[derive(Clone, Copy)]
struct Slot {
    hash: u32,
    word: u32,
    /// `None` if the topic matches no entry.
    lane: Option<Lane>,
    /// Zero if the slot is free.
    length: u8,
    name: [u8; NAME_BYTES],
}

const _: () = assert!(size_of::<Slot>() == CACHE_LINE_BYTES);
const FREE: Slot = Slot { hash: 0, word: 0, lane: None, length: 0, name: [0; NAME_BYTES] };

#[derive(Default)]
pub(super) struct MatchedTopics(Vec<Cell<Slot>>);

impl MatchedTopics {
    /// Forgets all topics, and prepares for those of `table`.
    pub fn reset(&mut self, table: &TopicTable) {
        self.0.clear();
        off_data_path(|| self.0.resize(if table.has_filters() { SLOT_COUNT } else { 0 }, Cell::new(FREE)));
    }

    /// Like [`TopicTable::find`], for the table of the last reset, which must have filters.
    #[inline]
    pub fn find(&self, table: &TopicTable, hash: u32, topic: &[u8]) -> Option<TopicMatch> {
        let ways = &self.0[hash as usize % (SLOT_COUNT / WAYS) * WAYS..][..WAYS];
        for slot in ways.iter().map(Cell::get) {
            if slot.hash == hash && slot.name[..slot.length.into()] == *topic {
                return slot.lane.map(|lane| TopicMatch { lane, word: slot.word });
            }
        }
        learn(ways, table, hash, topic)
    }
}

#[cold]
fn learn(ways: &[Cell<Slot>], table: &TopicTable, hash: u32, topic: &[u8]) -> Option<TopicMatch> {
    let found = table.find(hash, || topic);
    let (word, lane) = (found.map_or(0, |found| found.word), found.map(|found| found.lane));
    let mut slot = Slot { hash, word, lane, length: topic.len() as u8, ..FREE };
    if let Some(name) = slot.name.get_mut(..topic.len()) {
        name.copy_from_slice(topic);
        ways.iter().for_each(|way| slot = way.replace(slot));
    }
    found
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{Class, Limits, Parser, Priority, Transport};

    use super::*;
    use crate::{TopicEntry, TopicTableCell, UnlistedTopics};

    #[test]
    fn a_remembered_topic_has_the_result_of_the_current_table() {
        let parser = Parser::new(Limits { frame_bytes: 128, topic_bytes: 64 }, Transport::Udp, Priority::Critical, 1);
        let long = format!("a/{}", "x".repeat(NAME_BYTES));
        let mut matched = MatchedTopics::default();
        for filter in ["a/+", "+/1"] {
            let entry =
                TopicEntry { name: filter.into(), class: Class::Batch, dedup: true, strict: false, window: None };
            let (_, table) = TopicTableCell::new(&[entry], UnlistedTopics::default(), parser.clone()).load();
            matched.reset(&table);
            // All have the same hash, and there are more than fit in their slots.
            for topic in ["a/1", "b/1", "a/1", "b/2", "b/1", &long, &long, "a/2", "c", "a/1", "b/2"].map(str::as_bytes)
            {
                assert_eq!(matched.find(&table, 7, topic), table.find(7, || topic));
            }
        }
    }
}
