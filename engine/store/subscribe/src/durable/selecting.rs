//! Selects a bridge's records from before its last edit, with the filters that it had then.

use std::ops::Range;
use std::time::{Duration, Instant};

use eventstream_storage::TopicFilter;
use eventstream_storage::format::RecordView;

use super::name::Record;
use crate::filter::MeteredFilter;
use crate::reading::is_wanted;

/// Time for which excluded records are a finding.
const RECENT: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Selections {
    /// The offset from which only the name's own filter applies.
    pub boundary: u64,
    pub filters: Vec<(Range<u64>, TopicFilter)>,
    /// The earlier filters that the bridge's user may no longer read. Records that only they match are *excluded*.
    pub forbidden: Vec<(Range<u64>, TopicFilter)>,
    /// The offset before which the members evaluate `where` themselves.
    pub where_from: u64,
    /// Number of excluded records: in all, and since the last quiet hour.
    excluded: (u64, u64),
    excluded_at: Option<Instant>,
}

impl Selections {
    pub fn has_topic(&mut self, record: &RecordView<'_>, name: &Record) -> bool {
        let topic = record.event().topic_bytes();
        if record.offset >= self.boundary {
            return name.definition.filter.matches(topic);
        }
        let matches =
            |(range, filter): &(Range<u64>, TopicFilter)| range.contains(&record.offset) && filter.matches(topic);
        let is_selected = self.filters.iter().any(matches);
        if !is_selected && self.forbidden.iter().any(matches) {
            let (total, recent) = self.excluded();
            self.excluded = (total + 1, recent + 1);
            self.excluded_at = Some(Instant::now());
        }
        is_selected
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
