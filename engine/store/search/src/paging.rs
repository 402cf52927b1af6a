//! Lets the web page read events one page at a time.
//!
//! **Invariant**: a boundary is an offset in each stream, so every event is on exactly one side of it, even if times
//! are equal or step back.

use std::collections::BTreeMap;
use std::ops::Range;

use eventstream_storage::log::{Item, Start};
use serde::Deserialize;
use serde_json::{Value, json};

use super::catalog::Stream;

/// A boundary between events. A search with `last` reads the events before it, and any other search those after it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Boundary {
    /// The first offset after the boundary, by stream.
    offsets: BTreeMap<String, u64>,
    /// The time of the boundary in the other streams. Without it, the boundary is at their ends.
    time_ms: Option<u64>,
}

/// The state of a search that starts at a [`Boundary`].
pub(super) struct Page {
    /// The boundary's offset in each stream.
    offsets: Vec<u64>,
    is_backward: bool,
    /// The stream of each event, in the order of the search.
    pub streams: Vec<usize>,
}

impl Page {
    pub(super) fn new(boundary: &Boundary, streams: &[Stream], is_backward: bool) -> Self {
        let offset = |Stream { view, .. }: &Stream| {
            let at_time = || {
                let mut reader = view.reader(Start::Time(boundary.time_ms?.saturating_mul(1_000_000)), None).ok()?;
                if let Ok(Some(Item::Record(record))) = reader.read() { Some(record.offset) } else { None }
            };
            boundary.offsets.get(&view.stream).copied().or_else(at_time).unwrap_or_else(|| view.end_offset())
        };
        Self { offsets: streams.iter().map(offset).collect(), is_backward, streams: Vec::new() }
    }

    /// Returns the offsets to search in the stream with this index.
    pub(super) fn range(&self, stream: usize) -> Range<u64> {
        if self.is_backward { 0..self.offsets[stream] } else { self.offsets[stream]..u64::MAX }
    }

    /// Returns the streams in which retention has deleted the events that this page should start with.
    pub(super) fn expired<'a>(&self, streams: &'a [Stream]) -> Vec<&'a str> {
        let expired = streams.iter().zip(&self.offsets).filter(|(stream, offset)| stream.view.has_expired(**offset));
        expired.filter(|_| !self.is_backward).map(|(stream, _)| stream.view.stream.as_str()).collect()
    }

    /// Returns the boundary, and the stream of each event, oldest first. Together, they give the next boundary.
    pub(super) fn into_json(mut self, streams: &[Stream]) -> Value {
        let name = |index: usize| streams[index].view.stream.as_str();
        if self.is_backward {
            self.streams.reverse();
        }
        let offsets = BTreeMap::from_iter(self.offsets.iter().enumerate().map(|(index, offset)| (name(index), offset)));
        json!({"page": {"offsets": offsets, "streams": Vec::from_iter(self.streams.into_iter().map(name))}})
    }
}
