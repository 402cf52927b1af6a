//! The settings of summaries and alerts, as the configuration or a search gives them.

use std::time::Duration;

use crate::amount::{COUNTERS, REVERSE_COUNTERS};

/// The properties of an input that its topics and summaries depend on.
#[derive(Clone, Copy, Debug)]
pub struct InputContext<'a> {
    /// Replaces `{input}` in topics.
    pub name: &'a str,
    /// Replaces `{port}` in topics.
    pub port: u16,
    /// Maximum length of a topic.
    pub topic_bytes_max: usize,
    /// Whether the records are flows, which have a duration and two directions.
    pub has_flows: bool,
    /// Whether the flows are marked, and the input's filter leaves the choice among the copies to each sum.
    pub has_copies: bool,
}

impl InputContext<'_> {
    /// The context of stored records, which have no input.
    pub(crate) const STORED: Self =
        Self { name: "", port: 0, topic_bytes_max: 255, has_flows: false, has_copies: false };
}

/// The settings of one summary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SummarySpec {
    /// Topic of the rows. It may contain the fields in `by`.
    pub topic: String,
    /// Length of a window.
    pub every: Duration,
    /// The summary's own `where` filter.
    pub filter: Option<String>,
    /// The fields of the key.
    pub by: Vec<String>,
    /// Fields to add up. The first one ranks the rows. If there are none, rows are ranked by count.
    pub sum: Vec<String>,
    /// Fields whose minimum is reported.
    pub min: Vec<String>,
    /// Fields whose maximum is reported.
    pub max: Vec<String>,
    /// Fields whose different values are counted approximately.
    pub distinct: Vec<String>,
    /// Number of rows to report, besides `other`.
    pub top: Option<usize>,
    /// Maximum number of keys in a table.
    pub max_keys: usize,
    /// Whether `max_keys` is only an upper limit, and the tables get as many keys as their memory allows.
    pub grows: bool,
    /// Flow: the time for which windows stay open, so that each flow is divided among those that it spans.
    pub spread: Option<Duration>,
    /// Flow: whether the reverse direction counts too, with source and destination swapped.
    pub both_directions: bool,
    /// The alerts on its rows.
    pub alerts: Vec<AlertSpec>,
}

impl SummarySpec {
    /// The default `max_keys` with `top`.
    pub const KEYS: usize = 16_384;
    /// The same without `top`.
    pub const GROWING_KEYS: usize = 2_000_000;
    /// The default `spread`. It exceeds the usual active timeout of a minute, plus the export delay.
    pub const SPREAD: Duration = Duration::from_secs(120);

    /// Returns a summary that only counts records.
    pub fn new(topic: &str, every: Duration) -> Self {
        Self { topic: topic.to_owned(), every, max_keys: Self::KEYS, ..Self::default() }
    }

    /// Returns whether it adds up a counter that flows have. Such a sum is corrected by default.
    pub fn sums_traffic(&self) -> bool {
        self.sum.iter().any(|name| COUNTERS.contains(&name.as_str()))
    }

    /// Returns whether its sums of flows lack the reverse direction, unless it has `both_directions`.
    pub fn needs_reverse(&self) -> bool {
        self.sums_traffic() && !self.sum.iter().any(|name| REVERSE_COUNTERS.contains(&name.as_str()))
    }
}

/// The settings of one alert.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlertSpec {
    /// Identifies the alert, also across reloads and restarts.
    pub name: String,
    /// Topic of the events. It may contain the fields in `by`.
    pub topic: String,
    /// The condition that starts the alert for a key.
    pub when: String,
    /// A further condition, under which an active alert continues.
    pub continues: Option<String>,
    /// Time for which `when` must hold.
    pub hold: Duration,
    /// Time for which neither condition must hold, to end the alert.
    pub clear_after: Duration,
    /// Maximum number of keys for which the alert is active.
    pub max_active: usize,
}
