//! Divides events into a chunk for each lane, and passes the chunks to the lanes and the shapers.
//!
//! - **Thread**: the reader thread.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_client::{EventRef, LogIds};
use foldhash::quality::FixedState;

use super::shapers::Shapers;
use crate::config;
use crate::item::{GroupState, Origin, Unshaped};
use crate::status::Status;

pub struct Router<'a> {
    status: &'a Status,
    hasher: FixedState,
    /// If the target needs no order, the number of consecutive offsets that go to one lane, whatever their topics.
    run_length: Option<u64>,
    pub shapers: Option<Shapers<'a>>,
    group: Arc<GroupState>,
}

impl<'a> Router<'a> {
    pub fn new(config: &'a config::Bridge, status: &'a Arc<Status>) -> Self {
        let run_length = config.target.delivery().is_unordered.then(|| config.batch().events as u64);
        let shapers = Shapers::new(config, status.clone());
        Self { status, hasher: FixedState::default(), run_length, shapers, group: Arc::default() }
    }

    /// Sets the state of the group for the events that follow. Call this whenever the subscription's ids change.
    pub fn set_group(&mut self, ids: &LogIds, saved_offsets: Option<Vec<u64>>) {
        let source = ids.log().unwrap_or_default().to_owned();
        self.group = Arc::new(GroupState { source, moved_ns: ids.moved_ns().unwrap_or(0), saved_offsets });
    }

    /// Updates the saved position.
    pub fn set_saved(&mut self, ids: &LogIds, saved_offsets: Option<Vec<u64>>) {
        if saved_offsets != self.group.saved_offsets {
            self.set_group(ids, saved_offsets);
        }
    }

    fn by_lane<'e>(&self, events: Vec<EventRef<'e>>) -> Vec<Vec<EventRef<'e>>> {
        if self.status.lanes.len() == 1 || events.is_empty() {
            return vec![events];
        }
        let mut lanes = vec![Vec::new(); self.status.lanes.len()];
        let key = |event: &EventRef<'e>| self.run_length.zip(event.offset).map(|it| it.1 / it.0).ok_or(event.topic);
        for run in events.chunk_by(|a, b| key(a) == key(b)) {
            let number = key(&run[0]).unwrap_or_else(|topic| self.hasher.hash_one(topic));
            lanes[number as usize % self.status.lanes.len()].extend_from_slice(run);
        }
        lanes
    }

    pub fn push(&mut self, events: Vec<EventRef<'_>>, ids: &LogIds, stream: &str) -> Result<(), String> {
        let id_of = |event: &EventRef<'_>| ids.at(event.offset.unwrap_or_default());
        let mut chunks = Vec::new();
        for (lane, events) in self.status.lanes.iter().zip(self.by_lane(events)) {
            for events in events.chunk_by(|first, next| id_of(first) == id_of(next)) {
                let log = id_of(&events[0]).ok_or("the engine does not report the identity of its event log")?;
                let sequence = self.status.read.fetch_add(events.len() as u64, Ordering::Relaxed);
                let origin = Origin { log: log.clone(), stream: stream.into(), sequence, group: self.group.clone() };
                let chunk = Unshaped::new(origin, events);
                self.status.held_bytes.fetch_add(chunk.payload_bytes() as u64, Ordering::Relaxed);
                lane.push(chunk.slice());
                if self.shapers.is_some() { chunks.push(chunk) } else { chunk.complete_unchanged() }
            }
        }
        self.shapers.as_mut().filter(|_| !chunks.is_empty()).map_or(Ok(()), |shapers| shapers.submit(chunks))
    }
}
