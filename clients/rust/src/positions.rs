//! Client-side resume positions of a subscription, one per stream.
//!
//! A position in a replicated stream is valid on every node. Any other position is valid only in the log that it came
//! from.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::borrowed::EventMetadata;
use crate::error::Error;
use crate::subscription::{Start, Subscription};
use crate::types::{Gap, StreamStart};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stream {
    /// The log's unique id. `None` if the stream is replicated.
    log: Option<Arc<str>>,
    name: String,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// Epoch and offset of the next event.
    next: Option<(u32, u64)>,
    has_delivered: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Positions {
    /// Streams of the current connection, indexed by the stream tag in each event.
    current: Vec<(Stream, Progress)>,
    /// Positions in other logs, kept in case the subscription reconnects to one of those logs.
    parked: BTreeMap<Stream, Progress>,
    /// Identity of the current engine's own log.
    log: Option<Arc<str>>,
    /// Whether the current connection resumed from an earlier connection's position.
    is_resumed: bool,
    /// Whether events were read from a log that the current engine does not have.
    has_left_log: bool,
    /// The streams as the engine has last listed them.
    pub starts: Vec<StreamStart>,
    /// Whether events keep the index of their stream.
    pub keeps_tags: bool,
}

impl Positions {
    /// Selects the positions that are valid on a newly connected engine.
    pub fn connect(&mut self, log: Option<Arc<str>>) {
        let is_here = |stream: &Stream| stream.log.is_none() || stream.log == log;
        self.has_left_log |= self.current.iter().any(|(stream, progress)| progress.has_delivered && !is_here(stream));
        self.parked.extend(self.current.drain(..).filter(|(_, progress)| progress.next.is_some()));
        let (here, elsewhere) = std::mem::take(&mut self.parked).into_iter().partition(|(stream, _)| is_here(stream));
        (self.parked, self.current) = (elsewhere, Vec::from_iter::<BTreeMap<_, _>>(here));
        self.log = log;
        self.is_resumed = !self.current.is_empty();
    }

    /// Returns the payload of `$esc/subscribe`.
    pub fn payload(&self, request: &Subscription) -> Value {
        let known = self.current.iter().filter_map(|(stream, progress)| Some((stream, progress.next?)));
        let mut payload = request.payload();
        if let Start::At(at) = request.first_event()
            && !self.parked.is_empty()
        {
            // The requested start position belongs to another log.
            (payload["start"], payload["stream"]) = ("earliest".into(), at.stream.clone().into());
        }
        if self.is_resumed || !self.parked.is_empty() || payload["resume"].is_null() {
            payload["resume"] = known.map(|(stream, next)| (stream.name.clone(), json!(next))).collect();
        }
        payload
    }

    /// Handles the engine's acceptance of the subscription. Returns `None` unless the log has changed or was truncated,
    /// in which case events may have been missed. The returned flag is `true` if the log was truncated.
    pub fn granted(&mut self, response: &Map<String, Value>) -> Option<bool> {
        let before = std::mem::take(&mut self.current);
        self.starts.clear();
        for listed in response.get("streams").and_then(Value::as_array).into_iter().flatten() {
            let log = self.log.clone().filter(|_| listed["replicated"] != true);
            let stream = Stream { log, name: listed["name"].as_str().unwrap_or_default().to_owned() };
            let has_delivered = before.iter().any(|(known, progress)| *known == stream && progress.has_delivered);
            let next = serde_json::from_value(listed["position"].clone()).ok();
            let (is_replicated, is_truncated) = (listed["replicated"] == true, listed["truncated"] == true);
            self.starts.push(StreamStart { name: stream.name.clone(), next, is_replicated, is_truncated });
            self.current.push((stream, Progress { next, has_delivered }));
        }
        let is_truncated = self.starts.iter().any(|stream| stream.is_truncated);
        let has_left_log = std::mem::take(&mut self.has_left_log);
        (has_left_log || is_truncated).then_some(is_truncated)
    }

    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Advances the position past an event, and clears the event's stream tag.
    pub fn advance(&mut self, event: &mut EventMetadata, offset: u64) {
        let index = if self.keeps_tags { event.node } else { std::mem::take(&mut event.node) };
        if let Some((_, progress)) = self.current.get_mut(usize::from(index)) {
            *progress = Progress { next: Some((event.epoch, offset + 1)), has_delivered: true };
        }
    }

    /// Advances the position past the events that the `where` filter removed. `notice` is the payload of
    /// `$esc/position`.
    pub fn skip_filtered(&mut self, notice: &[u8]) -> Result<(), Error> {
        let notice = Value::Object(crate::wire::decode_json(notice)?);
        let epoch = notice["epoch"].as_u64().and_then(|epoch| u32::try_from(epoch).ok());
        if let Some((_, progress)) = self.current.iter_mut().find(|(stream, _)| notice["stream"] == stream.name) {
            progress.next = epoch.zip(notice["offset"].as_u64()).or(progress.next);
        }
        Ok(())
    }

    /// Advances the position past a gap.
    pub fn skip(&mut self, gap: &Gap) {
        if let Some((_, progress)) = self.current.iter_mut().find(|(stream, _)| stream.name == gap.stream) {
            progress.next = Some((gap.epoch, gap.end));
        }
    }
}
