//! Selects a bridge's records from before its last edit.
//!
//! The nodes of a cluster have no common boundary. In the replicated stream, the current filter therefore applies to
//! all records, and those that only an earlier one matches are counted as *excluded*.

use std::ops::Range;
use std::time::{Duration, Instant};

use eventstream_storage::TopicFilter;
use eventstream_storage::format::RecordView;

use super::LOG_TARGET;
use crate::filter::MeteredFilter;
use crate::reading::is_wanted;

/// Time for which excluded records are a finding.
const RECENT: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Selections {
    /// The offset from which only the consumer's own filter applies.
    pub boundary: u64,
    pub filters: Vec<(Range<u64>, TopicFilter)>,
    /// The offset before which the members evaluate `where` themselves.
    pub where_from: u64,
    /// Number of excluded records: in all, and since the last quiet hour.
    excluded: (u64, u64),
    excluded_at: Option<Instant>,
}

impl Selections {
    pub fn has_topic(&mut self, record: &RecordView<'_>, current: &TopicFilter, name: &str, is_shared: bool) -> bool {
        let topic = record.event().topic_bytes();
        if record.offset >= self.boundary || (is_shared && current.matches(topic)) {
            return current.matches(topic);
        }
        let found = self.filters.iter().find(|(range, filter)| range.contains(&record.offset) && filter.matches(topic));
        if let Some((_, old_filter)) = found.filter(|_| is_shared) {
            let (total, recent) = self.excluded();
            if recent == 0 {
                tracing::warn!(target: LOG_TARGET, name, stream = "replicated", %old_filter, offset = record.offset,
                    "a bridge's new filter skips undelivered events of the old one; they stay in the log, from this offset on");
            }
            self.excluded = (total + 1, recent + 1);
            self.excluded_at = Some(Instant::now());
        }
        found.is_some() && !is_shared
    }

    pub fn is_wanted(&self, record: &RecordView<'_>, classes: [bool; 3], filter: &mut Option<MeteredFilter>) -> bool {
        if record.offset < self.where_from {
            classes[record.class as usize]
        } else {
            is_wanted(record, classes, filter)
        }
    }

    pub fn excluded(&self) -> (u64, u64) {
        if self.excluded_at.is_some_and(|at| at.elapsed() < RECENT) { self.excluded } else { (self.excluded.0, 0) }
    }
}
