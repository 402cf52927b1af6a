//! A search of the event log, and the parts of its result. These types are also the JSON of the wire protocol.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::Error;
use crate::types::Event;

/// A search of the event log. It returns events, or rows if it has an aggregate: `count`, `every`, `by`, `sum`, `min`,
/// `max` or `distinct`.
///
/// ```
/// use eventstream_client::Search;
///
/// let errors = Search::new("syslog/#").since("1h").matching("severity <= err").last(100);
/// let ports = Search::new("flows").since("15m").by(["dst_port"]).sum(["bytes"]).top(10);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Search {
    /// The topic filter.
    pub filter: String,
    pub since: Option<String>,
    pub until: Option<String>,
    #[serde(rename = "where")]
    pub condition: Option<String>,
    pub text: Option<String>,
    pub last: Option<u64>,
    pub limit: Option<u64>,
    #[serde(default)]
    pub count: bool,
    pub every: Option<String>,
    #[serde(default)]
    pub by: Vec<String>,
    #[serde(default)]
    pub sum: Vec<String>,
    #[serde(default)]
    pub min: Vec<String>,
    #[serde(default)]
    pub max: Vec<String>,
    #[serde(default)]
    pub distinct: Vec<String>,
    pub top: Option<u64>,
    pub spread: Option<String>,
    #[serde(default)]
    pub ignore_case: bool,
    /// `None` counts both directions in a sum of a flow's bytes or packets, and otherwise only the forward one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub both_directions: Option<bool>,
    #[serde(default)]
    pub words: Vec<String>,
    pub sort: Option<String>,
    #[serde(default)]
    pub lists: BTreeMap<String, String>,
}

fn names(fields: impl IntoIterator<Item: Into<String>>) -> Vec<String> {
    fields.into_iter().map(Into::into).collect()
}

impl Search {
    /// Maximum size of a search as JSON, including its lists.
    pub const BYTES_MAX: usize = 1_000_000;

    /// Creates a search for all stored events whose topics match `filter`, oldest first.
    pub fn new(filter: impl Into<String>) -> Self {
        Self { filter: filter.into(), ..Self::default() }
    }

    /// Sets the start, inclusive: a duration before now by the engine's clock (`1h`), a date in UTC (`2026-12-20`), an
    /// RFC 3339 time, or `@` followed by seconds or nanoseconds since 1970.
    pub fn since(self, time: impl Into<String>) -> Self {
        Self { since: Some(time.into()), ..self }
    }

    /// Sets the end, exclusive, in one of the forms of [`since`](Self::since).
    pub fn until(self, time: impl Into<String>) -> Self {
        Self { until: Some(time.into()), ..self }
    }

    /// Selects the JSON payloads that match a filter, such as `severity <= err`.
    pub fn matching(self, condition: impl Into<String>) -> Self {
        Self { condition: Some(condition.into()), ..self }
    }

    /// Selects the payloads with a value that contains `text`.
    pub fn text(self, text: impl Into<String>) -> Self {
        Self { text: Some(text.into()), ..self }
    }

    /// Makes [`text`](Self::text) ignore the case of letters.
    pub fn ignore_case(self) -> Self {
        Self { ignore_case: true, ..self }
    }

    /// Selects the events that have this word in a value, in any case. Repeat it to require several.
    #[must_use]
    pub fn word(mut self, word: impl Into<String>) -> Self {
        self.words.push(word.into());
        self
    }

    /// Returns only the newest `count` events. They still arrive oldest first.
    pub fn last(self, count: u64) -> Self {
        Self { last: Some(count), ..self }
    }

    /// Stops after `count` events or rows. If there are more, the result is incomplete.
    pub fn limit(self, count: u64) -> Self {
        Self { limit: Some(count), ..self }
    }

    /// Counts the events instead of returning them. Every other aggregate counts them too.
    pub fn count(self) -> Self {
        Self { count: true, ..self }
    }

    /// Returns rows for each interval of this length, such as `1m`: a histogram over time.
    pub fn every(self, interval: impl Into<String>) -> Self {
        Self { every: Some(interval.into()), ..self }
    }

    /// Divides each flow among the intervals of [`every`](Self::every) that it spans, up to `limit` before it was
    /// stored, such as `2m`. A sum of bytes or packets does this by default, unless `limit` is `0s`.
    pub fn spread(self, limit: impl Into<String>) -> Self {
        Self { spread: Some(limit.into()), ..self }
    }

    /// Filters and counts the reverse direction of a flow as a second record, with source and destination swapped.
    /// A sum of bytes or packets does this by default.
    pub fn both_directions(self) -> Self {
        Self { both_directions: Some(true), ..self }
    }

    /// Returns one row for each combination of these fields' values. `src_addr/24` groups addresses by network.
    pub fn by(self, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { by: names(fields), ..self }
    }

    /// Adds up these fields. Flow counters are scaled by their sampling rate.
    pub fn sum(self, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { sum: names(fields), ..self }
    }

    /// Reports the minimum of these fields.
    pub fn min(self, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { min: names(fields), ..self }
    }

    /// Reports the maximum of these fields.
    pub fn max(self, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { max: names(fields), ..self }
    }

    /// Estimates the number of different values of these fields.
    pub fn distinct(self, fields: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { distinct: names(fields), ..self }
    }

    /// Returns the `count` rows with the largest first sum or count, and adds up the rest in a row with
    /// `"other": true`.
    pub fn top(self, count: u64) -> Self {
        Self { top: Some(count), ..self }
    }

    /// Ranks rows by this column, such as `distinct_dst_addr`. Without an aggregate, returns the [`top`](Self::top) events
    /// with the largest values of this field, largest first.
    pub fn sort(self, name: impl Into<String>) -> Self {
        Self { sort: Some(name.into()), ..self }
    }

    /// Adds a list that the filter can use, as in `src_addr in @name`. `values` has one value per line.
    #[must_use]
    pub fn list(mut self, name: impl Into<String>, values: impl Into<String>) -> Self {
        self.lists.insert(name.into(), values.into());
        self
    }
}

/// One part of a search's result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SearchItem {
    /// The first item: the engine has accepted the search.
    Start(SearchStart),
    /// A row of an aggregate, with the same keys as the row of a summary.
    Row(Map<String, Value>),
    /// Sent several times a second during a long search.
    Progress(SearchProgress),
    /// The last item.
    End(SearchEnd),
    /// A matching event. It has no JSON form, because it is sent as a frame.
    #[serde(skip)]
    Event(Event),
}

/// The description of an accepted search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchStart {
    /// The keys of the rows in their order, apart from `start` and `end`. Empty if the search returns events.
    pub columns: Vec<String>,
    /// The start of the time range, in nanoseconds since 1970.
    pub since_ns: Option<u64>,
    /// The end of the time range, in nanoseconds since 1970.
    pub until_ns: Option<u64>,
    /// Whether the engine reports that it is in no cluster, so that no other engine has the same events.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standalone: bool,
}

/// The progress of a search. All numbers are 0 while it waits for other searches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchProgress {
    /// Number of records that have been searched or skipped.
    pub done: u64,
    /// The value that `done` reaches at the end.
    pub total: u64,
    /// Number of matching events so far.
    pub matched: u64,
}

/// The outcome of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchEnd {
    /// Whether the result has everything that was requested. If not, `incomplete` has the reasons.
    pub complete: bool,
    pub incomplete: Vec<Omission>,
    /// Signs of a mistake in the search, such as a field that no event has.
    pub warnings: Vec<String>,
    /// Number of events that were returned, or counted in rows.
    pub matched: u64,
    /// Number of records that had to be read.
    pub scanned: u64,
}

/// A reason why a result is incomplete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omission {
    /// A code from `docs/search.md`, such as `retention`.
    pub reason: String,
    pub message: String,
}

/// The reason why a search did not run to its end. Any items before it are only a part of the result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SearchError {
    /// The engine refused the search, or stopped it.
    #[error("{message} ({code})")]
    Refused { code: String, message: String },
    /// The client could not connect or authenticate, or lost its connection.
    #[error(transparent)]
    Client(#[from] Error),
}

impl SearchError {
    /// Creates a [`Refused`](Self::Refused) error.
    pub fn refused(code: &str, message: impl Into<String>) -> Self {
        Self::Refused { code: code.to_owned(), message: message.into() }
    }
}
