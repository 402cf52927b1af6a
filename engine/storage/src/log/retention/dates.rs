//! When segments were written last, as far as the times of their records can be believed.
//!
//! A record that the wall clock dates into the future says nothing: neither that its segment is young for as long, nor that those
//! behind it are. Such a segment is as old as the first record behind it, and no older than when it was first looked at.
//!
//! ```text
//!   segment       1        2                  3       4
//!   last record   Monday   Tuesday next year  Friday  Saturday
//!   date          Monday   Wednesday          Friday  Saturday      the first record of 3 is of Wednesday
//! ```

use std::collections::HashMap;

use super::super::event_log::EventLog;
use super::super::index::Index;

/// Segments from the future, by their numbers: with the next offset and the age clock's time when that was first seen.
#[derive(Debug, Default)]
pub struct SegmentDates(HashMap<u64, (u64, u64)>);

impl SegmentDates {
    /// `behind_ns`: a time at which the segment was no longer written.
    fn date(&mut self, index: &Index, behind_ns: u64, (time_ns, wall_ns): (u64, u64)) -> u64 {
        if index.last_time_ns <= wall_ns {
            return index.last_time_ns;
        }
        let seen = self.0.entry(index.header.name.number).or_insert((index.next_offset, time_ns));
        if seen.0 != index.next_offset {
            *seen = (index.next_offset, time_ns);
        }
        seen.1.min(behind_ns)
    }
}

impl EventLog {
    /// The date of each segment, oldest first. No segment is older than those before it, whatever the clock was when it was written.
    pub(super) fn date_segments(&mut self, time_ns: u64, wall_ns: u64) -> Vec<u64> {
        let segments = self.view.segments();
        let active = self.active.as_ref().map(|active| &active.index);
        let mut behind_ns = time_ns;
        let mut dates: Vec<u64> = segments
            .iter()
            .rev()
            .map(|segment| {
                let Some(index) = segment.index().map(|index| &**index).or(active).filter(|index| index.records > 0)
                else {
                    return 0;
                };
                let date = self.dates.date(index, behind_ns, (time_ns, wall_ns));
                if index.first_time_ns <= wall_ns {
                    behind_ns = behind_ns.min(index.first_time_ns);
                }
                date
            })
            .collect();
        dates.reverse();
        self.dates.0.retain(|number, _| segments.iter().any(|segment| segment.header.name.number == *number));
        let mut latest = 0;
        dates.iter_mut().for_each(|date| {
            latest = latest.max(*date);
            *date = latest;
        });
        dates
    }
}
