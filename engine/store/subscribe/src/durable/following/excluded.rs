//! Counts the undelivered records that a bridge's new filter excludes, such as those of a renamed topic.
//!
//! A check continues after the edit, because the last records of the old topics become readable only once they are
//! synced. It ignores `where`, which the gateway usually evaluates.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Overload**: a check reads a bounded number of records in each duty cycle, like a consumer.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::log::{Item, Reader, Start, View};
use eventstream_storage::{StorageError, TopicFilter};

use super::super::Joining;
use super::super::consumer::Consumer;
use super::super::delivery::CYCLE_RECORDS;
use super::super::pending::PendingDeliveries;
use super::LOG_TARGET;
use crate::request::BridgeClaim;

/// Time after an edit by which all earlier records are readable: twice the highest `fsync_every_ms`.
const SYNCED_AFTER_NS: u64 = 120_000_000_000;
/// Time for which an edit's count is a finding.
const RECENT_NS: u64 = 3_600_000_000_000;
const UNCHECKED: &str = "cannot check whether a bridge's new filter skips undelivered events";

#[derive(Default)]
pub(in super::super) struct Exclusions {
    checks: Vec<Check>,
    /// Number of excluded records, by the consumer's name and the time of the edit.
    counts: HashMap<Arc<str>, BTreeMap<u64, u64>>,
}

/// The effect of one edit on one stream.
struct Check {
    name: Arc<str>,
    view: Arc<View>,
    /// Reads the records that match the old filter.
    reader: Reader,
    old_filter: TopicFilter,
    /// The filters whose records are delivered, or counted by another check.
    other_filters: Vec<TopicFilter>,
    edited_ns: u64,
    /// The offset of the first record that the consumer had not read.
    unread_from: u64,
    /// The offsets of the earlier records that it had not acknowledged, in ascending order.
    unacknowledged: Vec<u64>,
    has_warned: bool,
}

impl Exclusions {
    /// Starts to check the records that `part` has not delivered. Call this before it gets its new filter.
    pub(super) fn check_backlog(&mut self, part: &Consumer, view: &Arc<View>, new_filter: &TopicFilter) {
        let Consumer { name, filter, pending, .. } = part;
        // An undone edit excludes nothing that the consumer has yet to read.
        self.checks.retain(|it| {
            let is_undone = it.name == *name && it.view.stream == view.stream && new_filter.covers(&it.old_filter);
            !is_undone || it.reader.offset() < pending.next()
        });
        self.start(name, view, filter, std::slice::from_ref(new_filter), pending);
    }

    /// Starts to check the filters that were set and replaced again while the bridge was not connected.
    pub(super) fn check_unapplied(&mut self, old: &Consumer, joining: &Joining<'_>, claim: &BridgeClaim) {
        let is_last_applied =
            |filter: &String| filter == old.filter.as_str() && claim.former_filter.as_ref() == Some(filter);
        let later_count = claim.known_filters.iter().position(is_last_applied).unwrap_or(0);
        let (streams, mut others) = (joining.streams, vec![old.filter.clone(), joining.asked.filter.clone()]);
        for filter in claim.known_filters[..later_count].iter().flat_map(|it| TopicFilter::parse(it)) {
            let names = streams.of_filter(&filter).into_iter().filter(|name| joining.reads(name));
            for index in names.filter_map(|name| streams.find(name)) {
                if let (Some(view), Ok(offset)) = (streams.view(index), joining.change_offset(index)) {
                    self.start(&old.name, view, &filter, &others, &PendingDeliveries::new(false, offset, []));
                }
            }
            others.push(filter);
        }
    }

    fn start(
        &mut self,
        name: &Arc<str>,
        view: &Arc<View>,
        old_filter: &TopicFilter,
        other_filters: &[TopicFilter],
        pending: &PendingDeliveries,
    ) {
        if other_filters.iter().any(|other| other.covers(old_filter)) {
            return;
        }
        let Ok(reader) = view.reader(Start::At(view.position(pending.position())), Some(old_filter.clone())) else {
            return tracing::warn!(target: LOG_TARGET, %name, stream = view.stream, "{UNCHECKED}");
        };
        self.checks.push(Check {
            name: name.clone(),
            view: view.clone(),
            reader,
            old_filter: old_filter.clone(),
            other_filters: other_filters.to_vec(),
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
            let count = self.counts.entry(check.name.clone()).or_default().entry(check.edited_ns).or_default();
            let continues = check.read_on(count).unwrap_or_else(|error| {
                tracing::warn!(target: LOG_TARGET, name = %check.name, stream = check.view.stream, %error, "{UNCHECKED}");
                false
            });
            // A reader that waits for a repair makes no progress.
            has_more |= continues && check.is_behind() && check.reader.offset() > before;
            continues
        });
        has_more
    }

    /// Keeps a later consumer with the same name from inheriting the count.
    pub fn remove(&mut self, name: &str) {
        self.checks.retain(|check| *check.name != *name);
        self.counts.remove(name);
    }

    /// Returns the count of all edits, and that of the recent ones.
    pub fn counts(&self, name: &str) -> (u64, u64) {
        let since = |time_ns| self.counts.get(name).map_or(0, |edits| edits.range(time_ns..).map(|it| it.1).sum());
        (since(0), since(unix_now().saturating_sub(RECENT_NS)))
    }
}

impl Check {
    fn is_behind(&self) -> bool {
        self.reader.offset() < self.view.end_offset()
    }

    /// Adds the next excluded records to `count`. Returns whether more may follow.
    fn read_on(&mut self, count: &mut u64) -> Result<bool, StorageError> {
        let end = self.view.end_offset().min(self.reader.offset() + CYCLE_RECORDS);
        while let Some(item) = self.reader.read_before(end)? {
            let Item::Record(record) = item else { continue };
            if record.time_ns > self.edited_ns {
                return Ok(false);
            }
            let offset = record.offset;
            let is_undelivered = offset >= self.unread_from || self.unacknowledged.binary_search(&offset).is_ok();
            if is_undelivered && !self.other_filters.iter().any(|other| other.matches(record.event().topic_bytes())) {
                *count += 1;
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
