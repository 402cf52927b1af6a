//! Positions of a subscription whose client keeps them: one in each stream that it reads.
//!
//! A position in a cluster's stream is valid on every node. Any other is valid only in the log that it is from. An engine without the
//! feature `resume` does not say which stream an event is from, so there a subscription can resume in one stream only.

use std::collections::BTreeMap;
use std::sync::Arc;

use eventstream_protocol::DEFAULT_STREAM;
use serde_json::{Map, Value, json};

use crate::error::Error;
use crate::subscription::{Start, Subscription};
use crate::types::{Event, Gap, Position};

/// Stands for the stream to which the filter's topics go, when no engine has named it.
const UNNAMED: &str = "";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stream {
    /// Identity of the log. `None`: the stream is replicated, or the engine did not say.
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
    /// Streams of the current connection, by the index that its events carry.
    current: Vec<(Stream, Progress)>,
    /// Streams of other logs, in case the subscription returns to them.
    parked: BTreeMap<Stream, Progress>,
    /// Identity of the current engine's own log.
    log: Option<Arc<str>>,
    /// Events of the current connection carry the index of their stream.
    is_tagged: bool,
    /// The current connection started at a position of an earlier one.
    is_resumed: bool,
    /// Untagged events came from several streams.
    is_mixed: bool,
    /// Events were read from a log that the current engine does not have.
    has_left_log: bool,
    is_truncated: bool,
}

impl Positions {
    pub fn check_resumable(&self) -> Result<(), Error> {
        if self.is_mixed { Err(Error::CannotResume) } else { Ok(()) }
    }

    /// Selects the positions that are valid at the engine of a new connection.
    pub fn connect(&mut self, request: &Subscription, log: Option<Arc<str>>, is_tagged: bool) -> Result<(), Error> {
        let is_here = |stream: &Stream| stream.log.is_none() || stream.log == log;
        self.has_left_log |= self.current.iter().any(|(stream, progress)| progress.has_delivered && !is_here(stream));
        self.parked.extend(self.current.drain(..).filter(|(_, progress)| progress.next.is_some()));
        let (here, elsewhere) = std::mem::take(&mut self.parked).into_iter().partition(|(stream, _)| is_here(stream));
        (self.parked, self.current) = (elsewhere, Vec::from_iter::<BTreeMap<_, _>>(here));
        (self.log, self.is_tagged, self.is_resumed) = (log, is_tagged, !self.current.is_empty());
        if !is_tagged && self.current.is_empty() {
            let name = request.logged_stream().unwrap_or(UNNAMED).to_owned();
            self.current.push((Stream { log: None, name }, Progress::default()));
        }
        if !is_tagged && self.current.len() > 1 { Err(Error::CannotResume) } else { Ok(()) }
    }

    /// Returns the payload of `$esc/subscribe`.
    pub fn payload(&self, request: &Subscription) -> Value {
        let mut known = self.current.iter().filter_map(|(stream, progress)| Some((stream, progress.next?)));
        if !self.is_tagged {
            let at = |(stream, (epoch, offset)): (&Stream, _)| {
                Start::At(Position { stream: stream.untagged_name().to_owned(), epoch, offset })
            };
            return request.payload(&known.next().map_or_else(|| request.start.clone(), at));
        }
        let mut payload = request.payload(&request.start);
        if let Start::At(at) = &request.start
            && !self.parked.is_empty()
        {
            // The start is a position in another log.
            (payload["start"], payload["stream"]) = ("earliest".into(), at.stream.clone().into());
        }
        payload["resume"] = known.map(|(stream, next)| (stream.name.clone(), json!(next))).collect();
        payload
    }

    /// Handles the refusal `truncated`. Returns whether to subscribe again, at `first_valid`.
    pub fn truncate(&mut self, first_valid: (u32, u64)) -> bool {
        let untagged = self.current.first_mut().filter(|_| !self.is_tagged);
        let Some(next) = untagged.and_then(|(_, progress)| progress.next.as_mut()) else { return false };
        (*next, self.is_truncated) = (first_valid, true);
        true
    }

    /// Handles the response that accepts the subscription. If events may be missing, returns whether the log was truncated.
    pub fn granted(&mut self, response: &Map<String, Value>) -> Option<bool> {
        if self.is_tagged {
            let before = std::mem::take(&mut self.current);
            for listed in response.get("streams").and_then(Value::as_array).into_iter().flatten() {
                let log = self.log.clone().filter(|_| listed["replicated"] != true);
                let stream = Stream { log, name: listed["name"].as_str().unwrap_or_default().to_owned() };
                let has_delivered = before.iter().any(|(known, progress)| *known == stream && progress.has_delivered);
                let next = serde_json::from_value(listed["position"].clone()).ok();
                self.is_truncated |= listed["truncated"] == true;
                self.current.push((stream, Progress { next, has_delivered }));
            }
        }
        let (has_left_log, is_truncated) =
            (std::mem::take(&mut self.has_left_log), std::mem::take(&mut self.is_truncated));
        (has_left_log || is_truncated).then_some(is_truncated)
    }

    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Moves past an event, and clears its tag. Returns false if it was delivered before.
    pub fn advance(&mut self, event: &mut Event, offset: u64) -> bool {
        let index = if self.is_tagged { std::mem::take(&mut event.node) } else { 0 };
        let Some((_, progress)) = self.current.get_mut(usize::from(index)) else { return true };
        if !self.is_tagged && progress.next.is_some_and(|(_, next)| offset < next) {
            if self.is_resumed {
                return false;
            }
            self.is_mixed = true;
        }
        *progress = Progress { next: Some((event.epoch, offset + 1)), has_delivered: true };
        true
    }

    /// Moves past a gap.
    pub fn skip(&mut self, gap: &Gap) {
        match self.current.iter_mut().find(|(stream, _)| stream.untagged_name() == gap.stream) {
            Some((_, progress)) => progress.next = Some((gap.epoch, gap.end)),
            None => self.is_mixed |= !self.is_tagged,
        }
    }
}

impl Stream {
    /// The name for an engine that does not know [`UNNAMED`].
    fn untagged_name(&self) -> &str {
        if self.name == UNNAMED { DEFAULT_STREAM } else { &self.name }
    }
}
