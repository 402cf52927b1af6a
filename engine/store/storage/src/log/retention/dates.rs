//! Estimates when each segment was last written, ignoring implausible record timestamps.
//!
//! A timestamp in the future must not keep its segment, or any later one, from expiring. Such a segment is dated by the
//! first record after it, or by the time at which retention first saw it if that is earlier.
//!
//! ```text
//!   segment       1        2                  3       4
//!   last record   Monday   Tuesday next year  Friday  Saturday
//!   date          Monday   Wednesday          Friday  Saturday      segment 3 starts on Wednesday
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use super::super::event_log::EventLog;
use super::super::index::Index;
use super::super::view::Segment;

#[derive(Debug, Default)]
pub(crate) struct SegmentDates {
    /// The segments with future timestamps, by number: the next offset, and the time at which retention first saw it.
    future: HashMap<u64, (u64, u64)>,
    /// The last result, and the list of segments that it describes.
    dates: Vec<u64>,
    segments: Arc<Vec<Arc<Segment>>>,
}

impl SegmentDates {
    /// Estimates when a segment was last written. If the segment contains future timestamps, `behind_ns` is an upper
    /// bound for the estimate.
    fn date(&mut self, index: &Index, behind_ns: u64, (time_ns, wall_ns): (u64, u64)) -> u64 {
        if index.last_time_ns <= wall_ns {
            self.future.remove(&index.header.name.number);
            return index.last_time_ns;
        }
        let seen = self.future.entry(index.header.name.number).or_insert((index.next_offset, time_ns));
        if seen.0 != index.next_offset {
            *seen = (index.next_offset, time_ns);
        }
        seen.1.min(behind_ns)
    }
}

impl EventLog {
    /// Estimates when each segment was last written, oldest segment first. The returned timestamps never decrease, even
    /// if the wall clock went backward.
    pub(super) fn date_segments(&mut self, time_ns: u64, wall_ns: u64) -> &[u64] {
        let segments = self.view.segments();
        // Unless the list or the clock has changed, only the last segments can get another date.
        let is_unchanged = Arc::ptr_eq(&segments, &self.dates.segments)
            && self.dates.future.is_empty()
            && self.dates.dates.last().is_some_and(|latest| *latest <= wall_ns);
        let kept_count = if is_unchanged { segments.len().saturating_sub(2) } else { 0 };
        let active = self.active.as_ref().map(|active| &active.index);
        let (mut behind_ns, mut next_base) = (time_ns, 0);
        let dates: Vec<u64> = segments[kept_count..]
            .iter()
            .rev()
            .map(|segment| {
                let had_records = std::mem::replace(&mut next_base, segment.base_offset()) > segment.base_offset();
                let Some(index) = segment.index().map(|index| &**index).or(active).filter(|index| index.records > 0)
                else {
                    // A segment that has lost all its records is evidence of corruption, so it expires like any other.
                    return if had_records { behind_ns } else { 0 };
                };
                let date = self.dates.date(index, behind_ns, (time_ns, wall_ns));
                if index.first_time_ns <= wall_ns {
                    behind_ns = behind_ns.min(index.first_time_ns);
                }
                date
            })
            .collect();
        self.dates.future.retain(|number, _| segments.binary_search_by_key(number, |segment| segment.number()).is_ok());
        self.dates.segments = segments;
        let all = &mut self.dates.dates;
        all.truncate(kept_count);
        dates.into_iter().rev().for_each(|date| all.push(date.max(all.last().copied().unwrap_or(0))));
        all
    }
}
