//! Refills the deduplication table from stored records, on the thread that starts the engine.

use std::sync::Arc;

use eventstream_config::InputTopics;
use eventstream_core::dedup::{Claimer, EventId, Outcome, Scope};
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
    fn is_deduplicated(&self, record: &RecordView<'_>) -> bool {
        let topic = record.event().topic_bytes();
        if self.inputs.iter().any(|input| input.may_have(topic)) {
            return true;
        }
        match self.topics.find(self.parser.topic_hash(topic), || topic) {
            Some(found) => found.word & topic_word::DEDUP != 0,
            // Use the recorded class, because the listener may have capped the priority given in the frame.
            None => self.classes[record.class as usize],
        }
    }
}

/// Inserts IDs into the deduplication table at startup.
pub struct IdLoader<'c> {
    claimer: &'c mut Claimer,
    claiming: DedupRules,
    now: Nanos,
}

impl<'c> IdLoader<'c> {
    pub fn new(claimer: &'c mut Claimer, claiming: DedupRules, now: Nanos) -> Self {
        Self { claimer, claiming, now }
    }

    /// Inserts the IDs of a stream's records as processed. Returns the number of new ones.
    pub fn insert_all(&mut self, mut reader: Reader) -> Result<u64, StorageError> {
        let mut count = 0;
        while let Some(item) = reader.read()? {
            let Item::Record(record) = item else { continue };
            count += u64::from(self.insert(&record, Outcome::Done));
        }
        Ok(count)
    }

    /// Returns whether the record has an ID that is deduplicated, and that was not in the table.
    pub fn insert(&mut self, record: &RecordView<'_>, outcome: Outcome) -> bool {
        let id = record.event().id().filter(|_| self.claiming.is_deduplicated(record));
        let Some(id) = id else { return false };
        let claimer = &mut *self.claimer;
        let (scope, topic) = (claimer.scope(), record.event().topic_bytes());
        let is_new = claimer.insert_at(scope.key(id, record.user(), || topic), self.now, outcome);
        // A record does not show whether it came from a client or from an input, and input ids have their own scope.
        if scope != Scope::Global && self.claiming.inputs.iter().any(|input| input.may_have(topic)) {
            claimer.insert_at(EventId(id), self.now, outcome);
        }
        is_new
    }
}
