//! Derives the keys of the events in the pipeline.

use std::sync::Arc;

use super::claims::DedupTable;
use super::key::{IdKey, Scope};
use crate::frame::FLAG_DEDUP;
use crate::memory::{Event, Frames};

/// A thread's access to the table.
#[derive(Clone)]
pub struct Claimer {
    pub table: Arc<DedupTable>,
    /// The scope of clients' ids.
    pub scope: Scope,
}

impl Claimer {
    /// Returns the key of an event that has an id. The ids that an input makes already include that input's scope.
    #[inline(always)]
    pub fn key(&self, event: &Event, frames: &Frames) -> Option<IdKey> {
        let view = frames.view(event);
        let scope = if event.shape().has(FLAG_DEDUP) { Scope::Global } else { self.scope };
        Some(scope.key(view.id()?, frames.user(event), || view.topic_bytes()))
    }
}

/// The keys of some events in a batch, and their indices in it.
#[derive(Default)]
pub struct KeyBatch {
    pub keys: Vec<IdKey>,
    pub indices: Vec<usize>,
}

impl KeyBatch {
    pub fn with_capacity(count: usize) -> Self {
        Self { keys: Vec::with_capacity(count), indices: Vec::with_capacity(count) }
    }

    /// Replaces the keys with those of the wanted events that have an id.
    #[inline(always)]
    pub fn fill<'e>(
        &mut self,
        claimer: &Claimer,
        events: impl Iterator<Item = &'e Event>,
        frames: &Frames,
        is_wanted: impl Fn(&Event) -> bool,
    ) {
        self.keys.clear();
        self.indices.clear();
        for (index, event) in events.enumerate().filter(|(_, event)| is_wanted(event)) {
            if let Some(key) = claimer.key(event, frames) {
                self.keys.push(key);
                self.indices.push(index);
            }
        }
    }
}
