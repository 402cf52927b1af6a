//! Tracks which log each event of a durable or group subscription came from.
//!
//! After a reconnect, the subscription may be reading a different log or a restored copy, where the same offsets refer
//! to different events. Log ids are therefore numbered from 1 in the order in which they were seen, and each event
//! carries its number in `sub`. They get new numbers when an operator moves the name, because the outcomes of earlier
//! deliveries must not apply to the repeated events.

use std::collections::HashMap;
use std::sync::Arc;

use serde::Deserialize;

use crate::borrowed::EventMetadata;
use crate::error::Error;

/// A first offset, and the log id of the events that start there.
type IdRange = (u64, Option<Arc<str>>);

/// The log id of each event in a subscription's stream. The id, stream, epoch and offset together are an event's key.
///
/// With [`Subscription::with_runs`](crate::Subscription::with_runs), keys are unique even among copies of a data
/// directory. Otherwise, each id is [`Subscriber::log`](crate::Subscriber::log).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LogIds {
    log: Option<Arc<str>>,
    stream: Option<String>,
    /// The `run_id` of the engine, unless the stream is replicated.
    process: Option<String>,
    is_replicated: bool,
    ranges: Vec<IdRange>,
    /// Time of the last known move of the durable name.
    moved_ns: Option<u64>,
}

impl LogIds {
    /// Returns the id of the event at `offset`, or `None` if the engine did not report one.
    pub fn at(&self, offset: u64) -> Option<&Arc<str>> {
        self.ranges.get(self.index(offset))?.1.as_ref()
    }

    fn index(&self, offset: u64) -> usize {
        self.ranges.partition_point(|(first, _)| *first <= offset).saturating_sub(1)
    }

    /// Returns the identity of the log as a whole.
    pub fn log(&self) -> Option<&str> {
        self.log.as_deref()
    }

    /// Returns whether the stream is replicated, so that all nodes of the cluster have the same events.
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Returns the time of the name's last known move.
    #[doc(hidden)]
    pub fn moved_ns(&self) -> Option<u64> {
        self.moved_ns
    }

    /// Returns whether an operator has moved the name since `earlier`.
    #[doc(hidden)]
    pub fn has_moved_since(&self, earlier: &Self) -> bool {
        self.moved_ns.is_some() && self.moved_ns != earlier.moved_ns
    }

    /// Returns whether this is the same log as `earlier`, with the same ids up to and including the offset `last`, and
    /// the name has not been moved.
    pub fn continues(&self, earlier: &Self, last: Option<u64>) -> bool {
        // The engine omits the runs that retention has deleted.
        let oldest = self.ranges.first().max(earlier.ranges.first()).map(|(first, _)| *first);
        let starts = self.ranges.iter().chain(&earlier.ranges).map(|(first, _)| *first);
        let mut shared = starts.filter(|first| (oldest..=last).contains(&Some(*first)));
        (&self.log, &self.stream) == (&earlier.log, &earlier.stream)
            && !self.has_moved_since(earlier)
            && shared.all(|first| self.at(first) == earlier.at(first))
    }

    /// Returns whether `offset` refers to the same event under both, and the name has not been moved.
    #[doc(hidden)]
    #[inline]
    pub fn has_same_event(&self, earlier: &Self, offset: u64) -> bool {
        std::ptr::eq(self, earlier)
            || (self.stream == earlier.stream
                && self.at(offset) == earlier.at(offset)
                && !self.has_moved_since(earlier))
    }

    /// Returns whether two subscriptions read from the same engine process or the same replicated stream. Only then do
    /// the ids of one apply to the events of the other.
    pub fn has_same_source(&self, other: &Self) -> bool {
        (&self.log, &self.process) == (&other.log, &other.process)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// The numbers since the last move, by stream and log id.
    seen: HashMap<(Option<String>, Option<Arc<str>>), u32>,
    last_number: u32,
    moved_ns: Option<u64>,
    /// The ids of the last accepted subscription, and the number of each range.
    ids: Arc<LogIds>,
    numbers: Vec<u32>,
    /// The engine's `run_id` and ranges on a connection whose subscription has not been accepted yet.
    process: Option<String>,
    announced: Vec<IdRange>,
}

impl Logs {
    pub fn ids(&self) -> &Arc<LogIds> {
        &self.ids
    }

    pub fn greeted(&mut self, run_id: Option<&str>) {
        (self.process, self.announced) = (run_id.map(str::to_owned), Vec::new());
    }

    /// Handles `$esc/runs`, which arrives before the subscription is accepted, and again if the ids change.
    pub fn receive_runs(&mut self, payload: &[u8], is_granted: bool) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct Notice {
            runs: Vec<(u64, String)>,
        }
        let Notice { runs } = serde_json::from_slice(payload)
            .map_err(|error| Error::protocol(format!("received an invalid $esc/runs frame: {error}")))?;
        self.announced = runs.into_iter().map(|(first, id)| (first, Some(id.into()))).collect();
        if is_granted {
            self.renumber();
        }
        Ok(())
    }

    /// Handles the time of the name's last move, and returns whether it is a new one. Without `is_granted`, the
    /// acceptance of the subscription must follow.
    pub fn note_move(&mut self, moved_ns: Option<u64>, is_granted: bool) -> bool {
        if moved_ns.is_none() || moved_ns == self.moved_ns {
            return false;
        }
        self.moved_ns = moved_ns;
        self.seen.clear();
        if is_granted {
            self.announced = self.ids.ranges.clone();
            self.renumber();
        }
        true
    }

    fn renumber(&mut self) {
        self.switch_to(self.ids.log.clone(), self.ids.stream.clone(), self.ids.is_replicated);
    }

    /// Handles the engine's acceptance of the subscription.
    pub fn switch_to(&mut self, log: Option<Arc<str>>, stream: Option<String>, is_replicated: bool) {
        let mut ranges = std::mem::take(&mut self.announced);
        if ranges.is_empty() {
            ranges.push((0, log.clone()));
        }
        let number = |(_, id): &IdRange| {
            *self.seen.entry((stream.clone(), id.clone())).or_insert_with(|| {
                self.last_number += 1;
                self.last_number
            })
        };
        self.numbers = ranges.iter().map(number).collect();
        let process = self.process.clone().filter(|_| !is_replicated);
        self.ids = Arc::new(LogIds { log, stream, process, is_replicated, ranges, moved_ns: self.moved_ns });
    }

    /// Returns the number of the current id at `offset`, or 0 before the first subscription is accepted.
    pub fn number(&self, offset: u64) -> u32 {
        self.numbers.get(self.ids.index(offset)).copied().unwrap_or_default()
    }

    /// Returns `false` if the event's offset now refers to another event, or the name has been moved. An unknown number
    /// counts as the current one, because the caller may have constructed the event.
    pub fn has(&self, event: &EventMetadata) -> bool {
        event.sub == self.number(event.offset.unwrap_or_default()) || !(1..=self.last_number).contains(&event.sub)
    }
}
