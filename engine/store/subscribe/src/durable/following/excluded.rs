//! Counts the undelivered records that a bridge's new filter excludes, such as those of a renamed topic.
//!
//! A check continues after the edit, because the last records of the old topics become readable only once they are
//! synced.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Overload**: a check reads a bounded number of records in each duty cycle, like a consumer.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::log::{Item, Reader, Start, View};
use eventstream_storage::{StorageError, TopicFilter};

use super::super::consumer::Consumer;
use super::super::delivery::CYCLE_RECORDS;
use super::LOG_TARGET;

/// Time after an edit by which all earlier records are readable: twice the highest `fsync_every_ms`.
const SYNCED_AFTER_NS: u64 = 120_000_000_000;
const UNCHECKED: &str = "cannot check whether a bridge's new filter skips undelivered events";

#[derive(Default)]
pub(in super::super) struct Exclusions {
    checks: Vec<Check>,
    /// Number of excluded records in this run, by the consumer's name.
    totals: HashMap<Arc<str>, u64>,
}

/// The effect of one edit on one stream.
struct Check {
    name: Arc<str>,
    view: Arc<View>,
    /// Reads the records that match the old filter.
    reader: Reader,
    old_filter: TopicFilter,
    new_filter: TopicFilter,
    edited_ns: u64,
    /// The offset of the first record that the consumer had not read.
    unread_from: u64,
    /// The offsets of the earlier records that it had not acknowledged, in ascending order.
    unacknowledged: Vec<u64>,
    has_warned: bool,
}

impl Exclusions {
    /// Starts a check. Call this before `part` gets its new filter.
    pub(super) fn begin(&mut self, part: &Consumer, view: &Arc<View>, new_filter: &TopicFilter) {
        let Consumer { name, filter, pending, .. } = part;
        // An undone edit excludes nothing that the consumer has yet to read.
        self.checks.retain(|it| {
            let is_undone = it.name == *name && it.view.stream == view.stream && new_filter.covers(&it.old_filter);
            !is_undone || it.reader.offset() < pending.next()
        });
        if new_filter.covers(filter) {
            return;
        }
        let Ok(reader) = view.reader(Start::At(view.position(pending.position())), Some(filter.clone())) else {
            return tracing::warn!(target: LOG_TARGET, %name, stream = view.stream, "{UNCHECKED}");
        };
        self.checks.push(Check {
            name: name.clone(),
            view: view.clone(),
            reader,
            old_filter: filter.clone(),
            new_filter: new_filter.clone(),
            edited_ns: unix_now(),
            unread_from: pending.next(),
            unacknowledged: pending.undone().map(|(offset, _)| offset).collect(),
            has_warned: false,
        });
    }

    /// Advances the checks. Returns whether any of them can read more at once.
    pub fn step(&mut self) -> bool {
        let mut has_more = false;
        self.checks.retain_mut(|check| {
            let before = check.reader.offset();
            let continues = check.read_on(self.totals.entry(check.name.clone()).or_default()).unwrap_or_else(|error| {
                tracing::warn!(target: LOG_TARGET, name = %check.name, stream = check.view.stream, %error, "{UNCHECKED}");
                false
            });
            // A reader that waits for a repair makes no progress.
            has_more |= continues && check.is_behind() && check.reader.offset() > before;
            continues
        });
        has_more
    }

    pub fn total(&self, name: &str) -> u64 {
        self.totals.get(name).copied().unwrap_or(0)
    }
}

impl Check {
    fn is_behind(&self) -> bool {
        self.reader.offset() < self.view.end_offset()
    }

    /// Adds the next excluded records to `total`. Returns whether more may follow.
    fn read_on(&mut self, total: &mut u64) -> Result<bool, StorageError> {
        let end = self.view.end_offset().min(self.reader.offset() + CYCLE_RECORDS);
        while let Some(item) = self.reader.read_before(end)? {
            let Item::Record(record) = item else { continue };
            if record.time_ns > self.edited_ns {
                return Ok(false);
            }
            let offset = record.offset;
            let is_undelivered = offset >= self.unread_from || self.unacknowledged.binary_search(&offset).is_ok();
            if is_undelivered && !self.new_filter.matches(record.event().topic_bytes()) {
                *total += 1;
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(target: LOG_TARGET, name = %self.name, stream = self.view.stream,
                        old_filter = %self.old_filter, offset,
                        "a bridge's new filter skips undelivered events of the old one; they stay in the log, from this offset on");
                }
            }
        }
        Ok(self.is_behind() || unix_now() < self.edited_ns + SYNCED_AFTER_NS)
    }
}
