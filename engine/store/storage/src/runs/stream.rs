//! The log ids of one stream's events. This module does no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::log::View;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StreamRuns {
    /// The id of each run, by its first offset.
    ids: BTreeMap<u64, String>,
    /// The epoch of the last run.
    epoch: u32,
    /// The offset at which the last run stopped, if it shut down cleanly.
    end_offset: Option<u64>,
    /// By kind and name.
    pub consumers: BTreeMap<String, ConsumerKeys>,
}

/// The keys that the members of a durable subscription or consumer group have used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerKeys {
    /// Whether the latest member requested the runs.
    pub uses_runs: bool,
    /// Later entries take precedence.
    pins: Vec<Pin>,
}

/// Offsets that a member may have stored under the log's identity, because it did not request the runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pin {
    from: u64,
    /// It is `u64::MAX` if the member was connected when its run stopped.
    until: u64,
    identity: String,
}

impl StreamRuns {
    /// Starts the run `id` at the end of the stream. Events after the last recorded run get `unrecorded_id`. Returns
    /// whether there are such events.
    pub fn begin(&mut self, view: &View, unrecorded_id: &str, id: &str) -> bool {
        let (end, recorded_end) = (view.end_offset(), self.recorded_end(view));
        self.assign_from(recorded_end, unrecorded_id);
        self.assign_from(end, id);
        (self.epoch, self.end_offset) = (view.last_epoch(), None);
        let first = self.ids.range(..=view.earliest().offset).next_back().map_or(0, |(first, _)| *first);
        self.ids = self.ids.split_off(&first);
        for consumer in self.consumers.values_mut() {
            consumer.close_pins(end);
            consumer.pins.retain(|pin| pin.until > first);
        }
        recorded_end < end
    }

    /// Returns the offset that follows the last recorded run. After a crash, the next writer starts a new epoch.
    fn recorded_end(&self, view: &View) -> u64 {
        if self.ids.is_empty() {
            return 0;
        }
        let segments = view.segments();
        let next_epoch = segments.iter().find(|segment| segment.header.epoch > self.epoch);
        self.end_offset.into_iter().chain(next_epoch.map(|first| first.base_offset())).fold(view.end_offset(), u64::min)
    }

    fn assign_from(&mut self, offset: u64, id: &str) {
        self.ids.retain(|first, _| *first < offset);
        if self.ids.last_key_value().is_none_or(|(_, last)| last != id) {
            self.ids.insert(offset, id.to_owned());
        }
    }

    pub fn last_id(&self) -> Option<&str> {
        self.ids.values().next_back().map(String::as_str)
    }

    pub fn finish(&mut self, view: &View) {
        (self.epoch, self.end_offset) = (view.last_epoch(), Some(view.end_offset()));
    }

    /// Returns the first offset and the id of each range, for one consumer.
    pub fn ids_for(&self, consumer: &str) -> Vec<(u64, String)> {
        let mut ids = self.ids.clone();
        let first = ids.first_key_value().map_or(0, |(first, _)| *first);
        for Pin { from, until, identity } in self.consumers.get(consumer).into_iter().flat_map(|keys| &keys.pins) {
            let next = ids.range(..=*until).next_back().map(|(_, id)| (*until, id.clone()));
            ids.retain(|offset, _| !(*from..*until).contains(offset));
            ids.insert(first.max(*from), identity.clone());
            ids.extend(next);
        }
        let mut ids = Vec::from_iter(ids);
        ids.dedup_by(|next, previous| next.1 == previous.1);
        ids
    }
}

impl ConsumerKeys {
    /// Limits the pins to the offsets before `end`.
    fn close_pins(&mut self, end: u64) {
        self.pins.retain(|pin| pin.from < end);
        self.pins.iter_mut().for_each(|pin| pin.until = pin.until.min(end));
    }
}
