//! The times for which summary rows or flows are missing, because open windows were lost or no engine was running.
//!
//! - **Threads**: the startup thread records a gap before any new event is stored. Searches only read the list.
//! - **Overload**: if the file cannot be written, searches still know the gap, and a thread repeats the write.

use std::cell::LazyCell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use eventstream_core::runtime::clock::unix_now;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::inventory::{SUMMARY_GAPS, expect_file};
use eventstream_storage::log::{Query, View};
use eventstream_storage::{StorageError, TopicFilter, checked_line};
use serde::{Deserialize, Serialize};

use super::{Catalog, overlaps};
use crate::time;

const LOG_TARGET: &str = "eventstream::storage::search";
/// Time from the close of a window until its rows are on disk.
const PUBLISH_NS: u64 = 1_000_000_000;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of gaps that are kept, and that one search names.
const KEPT_MAX: usize = 10_000;
const NAMED_MAX: usize = 10;

/// The reason why a run does not continue the summaries of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Interruption {
    Crash,
    Restore,
    /// A graceful shutdown at this time, which was not followed by a start at once.
    Stop(u64),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SummaryGap {
    /// A topic filter for the summary's rows, or for an input's flows.
    topic: String,
    #[serde(default)]
    is_flows: bool,
    times_ns: Range<u64>,
    cause: Interruption,
}

/// Returns the time of a stream's newest record, or else that of its creation.
fn last_write_ns(view: &Arc<View>) -> Option<u64> {
    let mut search = view.search(Query { newest_first: true, ..Query::default() });
    while search.record_count() == 0 && matches!(search.advance(), Ok(Some(_))) {}
    let newest_ns = search.records().map(|record| record.time_ns).max();
    newest_ns.or_else(|| Some(view.segments().first()?.header.created_ns))
}

fn write(directory: &DataDirectory, line: &str) -> Result<(), StorageError> {
    directory.replace(SUMMARY_GAPS, line).inspect(|()| expect_file(&directory.path().join(SUMMARY_GAPS), 1))
}

fn save(directory: &Arc<DataDirectory>, line: String) {
    let Err(error) = write(directory, &line) else { return };
    tracing::warn!(target: LOG_TARGET, %error, "cannot record a gap in the summaries; retrying");
    // A strong reference would keep the directory locked after the engine has stopped.
    let directory = Arc::downgrade(directory);
    let _ = std::thread::Builder::new().name("summary-gaps".into()).spawn(move || {
        threads::begin(ThreadWork::Files);
        while directory.upgrade().is_some_and(|directory| write(&directory, &line).is_err()) {
            std::thread::sleep(RETRY_INTERVAL);
        }
    });
}

impl Catalog {
    /// Reads the gaps of a data directory. The inventory reports a file that is missing or corrupt.
    pub fn with_gaps(mut self, directory: &Path) -> Self {
        let line = std::fs::read(directory.join(SUMMARY_GAPS)).unwrap_or_default();
        self.gaps = checked_line::decode(&line).unwrap_or_default();
        self
    }

    /// Records that each summary lacks traffic from its oldest window that was still open until now, and that
    /// flows are missing since the last write.
    pub(crate) fn add_gaps(&mut self, directory: &Arc<DataDirectory>, cause: Interruption) {
        let (now_ns, mut has_changed) = (unix_now(), false);
        let written_ns =
            LazyCell::new(|| Vec::from_iter(self.streams.iter().map(|stream| last_write_ns(&stream.view))));
        let summaries = self.sources.iter().flat_map(|source| &source.summaries).map(|it| (&it.topic, Some(it)));
        let flows = self.sources.iter().filter(|source| source.kind == "flow").flat_map(|source| &source.topic);
        for (topic, summary) in summaries.chain(flows.map(|topic| (topic, None))) {
            let (spread_ms, every_ms) = summary.map_or((0, 1), |it| (it.spread_ms, it.every_ms));
            let (topics, is_flows) = (Vec::from_iter(TopicFilter::parse(topic).ok()), summary.is_none());
            let stopped_ns = if let Interruption::Stop(time_ns) = cause {
                time_ns
            } else {
                let own = written_ns.iter().enumerate().filter(|(index, _)| self.stores(*index, &topics));
                let own_ns = own.filter_map(|(_, time_ns)| *time_ns).max().unwrap_or(now_ns);
                // The log's very last records may be only some of a window's rows.
                own_ns.min(written_ns.iter().flatten().max().unwrap_or(&now_ns).saturating_sub(PUBLISH_NS))
            };
            let open_ns = stopped_ns.min(now_ns).saturating_sub(spread_ms * 1_000_000);
            let start_ns = open_ns - open_ns % (every_ms * 1_000_000);
            // Inputs can share a topic, and an engine can crash repeatedly.
            match self.gaps.iter_mut().rfind(|gap| gap.topic == *topic && gap.is_flows == is_flows) {
                Some(last) if last.cause == cause && (start_ns..=now_ns).contains(&last.times_ns.end) => {
                    last.times_ns = last.times_ns.start.min(start_ns)..now_ns;
                }
                _ => self.gaps.push(SummaryGap { topic: topic.clone(), is_flows, times_ns: start_ns..now_ns, cause }),
            }
            has_changed = true;
        }
        if has_changed {
            self.gaps.drain(..self.gaps.len().saturating_sub(KEPT_MAX));
            save(directory, checked_line::encode(&self.gaps));
        }
    }

    /// Returns a warning for each gap that a search touches, newest first.
    pub(crate) fn gap_warnings(&self, topics: &[TopicFilter], times_ns: Range<u64>, sums_traffic: bool) -> Vec<String> {
        let is_touched = |gap: &&SummaryGap| {
            gap.times_ns.start.max(times_ns.start) < gap.times_ns.end.min(times_ns.end)
                && (sums_traffic || !gap.is_flows)
                && TopicFilter::parse(&gap.topic).is_ok_and(|filter| overlaps(&filter, topics))
        };
        let subject = |is_flows: bool| if is_flows { "flows" } else { "summary rows" };
        let describe = |gap: &SummaryGap| {
            let cause = match gap.cause {
                Interruption::Crash if gap.is_flows => "the engine crashed",
                Interruption::Crash => "the engine crashed; search the records for that time",
                Interruption::Restore => "the log was restored from a backup",
                Interruption::Stop(_) => "the engine was stopped",
            };
            let [start, end] = [gap.times_ns.start, gap.times_ns.end].map(time::shown);
            format!("{} may be missing from {start} to {end}, because {cause}", subject(gap.is_flows))
        };
        let mut warnings = Vec::from_iter(self.gaps.iter().rev().filter(is_touched).map(describe));
        warnings.dedup();
        if let count @ 1.. = warnings.len().saturating_sub(NAMED_MAX) {
            let missing = subject(self.gaps.iter().filter(is_touched).all(|gap| gap.is_flows));
            warnings.truncate(NAMED_MAX);
            warnings.push(format!("{missing} may be missing at {count} earlier times; narrow the range to list them"));
        }
        warnings
    }
}
