//! A chunk, the unit in which events pass between a bridge's threads. It has one lane's events from one read.
//!
//! - **Threads**: the reader creates a chunk, and puts it in its lane at once. A shaper completes it, which the writer
//!   waits for. So a lane's order does not depend on the order in which the shapers finish.
//! - **Invariant**: an event that waits for a retry moves to a chunk of its own, so that it keeps no others in memory.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use eventstream_client::EventRef;

use super::events::{Events, Header};
use super::shaped::{ShapedEvent, ShapedEvents};
use super::{Draft, Item};

/// The properties that the events of a chunk share.
#[derive(Clone)]
pub struct Origin {
    /// The log id, which identifies the run that wrote the events.
    pub log: Arc<str>,
    pub stream: Arc<str>,
    /// The number of events that the reader has passed on before these.
    pub sequence: u64,
    pub group: Arc<GroupState>,
}

/// The state of the bridge's consumer group at a delivery.
#[derive(Default)]
pub struct GroupState {
    /// The identity of the log as a whole, which all its runs share.
    pub source: String,
    /// The time of the group's last move or creation, or 0 if that is unknown.
    pub moved_ns: u64,
    /// The group's saved position in its streams, or `None` if the engine does not report it.
    pub saved_offsets: Option<Vec<u64>>,
}

pub(super) struct Chunk {
    pub(super) origin: Origin,
    headers: Vec<Header>,
    topics: String,
    /// Only the lane's writer uses them.
    pub(super) unique_times_ns: Vec<AtomicU64>,
    /// `None` if the shaper has failed.
    results: OnceLock<Option<ShapedEvents>>,
}

impl Chunk {
    pub(super) fn results(&self) -> &ShapedEvents {
        self.results.wait().as_ref().expect("a shaper thread has panicked")
    }

    fn item(self: &Arc<Self>, index: usize) -> Item<'_> {
        let Header { metadata, topic, .. } = &self.headers[index];
        let ShapedEvents { events, payloads, names: all_names, .. } = self.results();
        let ShapedEvent { shaped, payload, names, .. } = &events[index];
        let event = EventRef { topic: &self.topics[topic.range()], payload: &payloads[payload.range()], metadata };
        Item {
            event,
            log: &self.origin.log,
            stream: &self.origin.stream,
            shaped,
            names: &all_names[names.range()],
            chunk: self,
            index,
        }
    }
}

/// A new chunk, with the original payloads.
pub struct Unshaped {
    chunk: Arc<Chunk>,
    payloads: Vec<u8>,
}

impl Unshaped {
    pub fn new(origin: Origin, events: &[EventRef<'_>]) -> Self {
        let Events { headers, topics, payloads } = Events::of(events);
        let unique_times_ns = events.iter().map(|_| AtomicU64::default()).collect();
        let chunk = Chunk { origin, headers, topics, unique_times_ns, results: OnceLock::new() };
        Self { chunk: Arc::new(chunk), payloads }
    }

    pub fn events(&self) -> impl ExactSizeIterator<Item = EventRef<'_>> + Clone {
        self.chunk.headers.iter().map(|header| header.event(&self.chunk.topics, &self.payloads))
    }

    pub fn payload_bytes(&self) -> usize {
        self.payloads.len()
    }

    pub fn slice(&self) -> ChunkSlice {
        ChunkSlice { chunk: self.chunk.clone(), range: 0..self.chunk.headers.len() }
    }

    pub fn complete(self, results: ShapedEvents) {
        self.chunk.results.get_or_init(|| Some(results));
    }

    pub fn complete_unchanged(mut self) {
        let unchanged = |header: &Header| ShapedEvent { payload: header.payload, ..ShapedEvent::default() };
        let events = self.chunk.headers.iter().map(unchanged).collect();
        let payloads = std::mem::take(&mut self.payloads);
        self.complete(ShapedEvents { events, payloads, ..ShapedEvents::default() });
    }
}

impl Drop for Unshaped {
    fn drop(&mut self) {
        self.chunk.results.get_or_init(|| None);
    }
}

/// Consecutive events of a chunk.
#[derive(Clone)]
pub struct ChunkSlice {
    chunk: Arc<Chunk>,
    range: Range<usize>,
}

impl ChunkSlice {
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Keeps the first `count` events, and returns the others, if there are any.
    pub fn split_off(&mut self, count: usize) -> Option<Self> {
        let range = Some(self.range.start + count..self.range.end).filter(|rest| !rest.is_empty())?;
        self.range.end = range.start;
        Some(Self { chunk: self.chunk.clone(), range })
    }

    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        self.range.clone().map(|index| self.chunk.item(index))
    }
}

/// An event in a chunk of its own.
#[derive(Clone)]
pub struct HeldItem(Arc<Chunk>);

impl HeldItem {
    pub fn new(origin: Origin, event: EventRef<'_>, draft: &mut Draft) -> Self {
        let unshaped = Unshaped::new(origin, &[EventRef { payload: &[], ..event }]);
        let held = Self(unshaped.chunk.clone());
        let mut results = ShapedEvents::default();
        results.reserve(1);
        results.push(draft, event.payload);
        unshaped.complete(results);
        held
    }

    pub fn item(&self) -> Item<'_> {
        self.0.item(0)
    }
}

impl Item<'_> {
    /// Keeps the event beyond its batch. From then on, only the result may be sent.
    pub fn hold(&self) -> HeldItem {
        if self.chunk.headers.len() == 1 {
            return HeldItem(self.chunk.clone());
        }
        let origin = Origin { sequence: self.sequence(), ..self.chunk.origin.clone() };
        let earlier_lines = self.earlier_lines().to_vec();
        let mut draft = Draft { shaped: self.shaped.clone(), names: self.names.to_owned(), earlier_lines };
        let held = HeldItem::new(origin, self.event, &mut draft);
        held.0.unique_times_ns[0].store(self.unique_time_ns(), Ordering::Relaxed);
        held
    }
}
