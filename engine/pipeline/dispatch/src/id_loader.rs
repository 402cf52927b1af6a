//! Refills the deduplication table from stored records, on the thread that starts the engine.

use std::sync::Arc;

use eventstream_config::InputTopics;
use eventstream_core::dedup::{Arrival, Claimer, IdKey, Scope};
use eventstream_core::frame::Parser;
use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::StorageError;
use eventstream_storage::format::RecordView;
use eventstream_storage::log::{Item, Reader};

use crate::{TopicTable, topic_word};

/// Decides which events are deduplicated, using the same rules as the dispatchers.
pub struct DedupRules {
    pub topics: Arc<TopicTable>,
    pub parser: Parser,
    /// Whether each class is deduplicated. Applies to topics that have no entry in the topic table.
    pub classes: [bool; 3],
    /// The topics of inputs whose events are always deduplicated.
    pub inputs: Vec<InputTopics>,
}

impl DedupRules {
    fn may_be_from_input(&self, topic: &[u8]) -> bool {
        self.inputs.iter().any(|input| input.may_have(topic))
    }

    fn is_deduplicated(&self, record: &RecordView<'_>) -> bool {
        let topic = record.event().topic_bytes();
        match self.topics.find(self.parser.topic_hash(topic), || topic) {
            _ if self.may_be_from_input(topic) => true,
            Some(found) => found.word & topic_word::DEDUP != 0,
            // Use the recorded class, because the listener may have capped the priority given in the frame.
            None => self.classes[record.class as usize],
        }
    }
}

/// Inserts ids into the deduplication table at startup.
pub struct IdLoader<'c> {
    pub claimer: &'c Claimer,
    pub rules: DedupRules,
    pub now: Nanos,
    /// The Unix time that corresponds to `now`. It is that of the last record, so that ids do not age during a stop.
    pub unix_ns: u64,
    /// Whether the records' numbers advance those of their producers.
    pub follows_numbers: bool,
}

impl IdLoader<'_> {
    /// Returns the keys of a record. It does not show whether it came from a client or from an input, whose ids have
    /// their own scope.
    fn keys(&self, record: &RecordView<'_>) -> impl Iterator<Item = IdKey> {
        let (scope, topic) = (self.claimer.scope, record.event().topic_bytes());
        let id = record.event().id();
        let of_input = id.filter(|_| scope != Scope::Global && self.rules.may_be_from_input(topic)).map(IdKey::global);
        id.map(|id| scope.key(id, record.user, || topic)).into_iter().chain(of_input)
    }

    fn time_of(&self, record: &RecordView<'_>) -> Nanos {
        self.now.saturating_sub(self.unix_ns.saturating_sub(record.time_ns))
    }

    /// Inserts the ids of a stream's records from the offset `recent` on, and returns their number. Each gets a whole
    /// window, because a record has the time of its arrival, and may have waited before its claim.
    pub fn insert_all(&self, mut reader: Reader, recent: u64) -> Result<u64, StorageError> {
        let table = self.claimer.table.ids();
        let mut count = 0;
        while let Some(item) = reader.read()? {
            let Item::Record(record) = item else { continue };
            let Some(key) = self.keys(&record).next() else { continue };
            let (topic, time_ns) = (record.event().topic_bytes(), self.time_of(&record));
            let payload = Some(record.event().payload());
            if self.follows_numbers && !self.rules.may_be_from_input(topic) {
                table.follow(
                    &Arrival { key, topic, payload, may_be_reboot: true, sender: [0; 16], is_replicated: false },
                    time_ns,
                );
            }
            if record.offset >= recent && self.rules.is_deduplicated(&record) {
                self.keys(&record).for_each(|key| _ = table.insert(&key, payload, self.now));
                count += 1;
            }
        }
        Ok(count)
    }

    /// Inserts the id of a dead letter. Returns whether it has one that is deduplicated, and that was not processed.
    pub fn insert_dead_letter(&self, letter: &RecordView<'_>) -> bool {
        let keys = self.keys(letter).filter(|_| self.rules.is_deduplicated(letter));
        keys.filter(|key| self.claimer.table.insert_dead_letter(key, self.now)).count() > 0
    }
}
