//! Provides the log ids by which members key their events. See [`eventstream_storage::runs`].
//!
//! - **Invariant**: the id of an event that a connected member has received does not change.

use std::collections::HashSet;
use std::sync::Arc;

use eventstream_storage::runs::Runs;

use super::DurableConsumers;
use super::consumer::Consumer;
use super::pending::Key;

#[derive(Default)]
pub(super) struct EventKeys {
    pub runs: Option<Arc<Runs>>,
    /// The members that have requested the runs.
    pub members: HashSet<Key>,
    /// The members that need a new `$esc/runs`.
    outdated: Vec<Key>,
}

fn name(consumer: &Consumer) -> String {
    format!("{} {}", consumer.kind.as_str(), consumer.name)
}

impl DurableConsumers {
    /// Returns whether the latest member of a local consumer requested the runs, as gateways do.
    pub(super) fn is_of_bridge(&self, consumer: &Consumer) -> bool {
        self.keys.runs.as_ref().is_some_and(|runs| runs.are_used_by(&consumer.stream, &name(consumer)))
    }

    /// Records how a new member of the consumer `id` keys its events.
    pub(super) fn add_member_keys(&mut self, key: Key, id: u32, wants_runs: bool) {
        if wants_runs && self.keys.members.insert(key) {
            self.keys.outdated.push(key);
        }
        let consumer = self.consumers.get(&id).filter(|consumer| !consumer.is_shared);
        let Some((runs, consumer)) = self.keys.runs.as_ref().zip(consumer) else { return };
        runs.forget_deleted(&consumer.stream, self.consumers.values().map(name));
        if !wants_runs {
            runs.note_unused_by(&consumer.stream, &name(consumer));
        }
    }

    /// Returns the members that need a new `$esc/runs`.
    pub(crate) fn take_outdated_members(&mut self) -> Vec<Key> {
        std::mem::take(&mut self.keys.outdated)
    }

    /// Returns the first offset and the log id of each range of a member's streams.
    pub(crate) fn log_ids(&self, key: Key) -> Option<Vec<(u64, String)>> {
        let id = *self.members.get(&key)?;
        if self.consumers.get(&id)?.is_shared {
            return self.cluster.as_ref()?.log_ids();
        }
        let (runs, mut all) = (self.keys.runs.as_ref()?, Vec::new());
        for part in self.local_parts(id).iter().map(|part| &self.consumers[part]) {
            let mut ids = runs.ids_for(&part.stream, &name(part));
            if ids.is_empty() && part.moved.is_some() {
                // The replicated stream has no local runs.
                ids.push((0, runs.identity().to_owned()));
            }
            all.extend(ids.into_iter().map(|(first, id)| (part.tag().offset(first), id)));
        }
        all.sort_by_key(|(first, _)| *first);
        Some(all)
    }

    /// Saves the changed ids. Call this before events are sent.
    pub(crate) fn save_keys(&self) {
        self.keys.runs.iter().for_each(|runs| runs.save_if_due());
    }
}
