//! The events whose lines are synced, and that the engine can still deliver again. It does so after a crash, for all
//! events since the group's saved position. That position stays behind for as long as any file is unwritable.
//!
//! - **Overload**: an event takes a few bits, until the saved position has passed it.
//! - **Invariant**: it lists only synced lines, and none from before the group was last moved or created.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::item::{FileLine, Item};
use crate::positions::{LogPosition, PositionSet};
use crate::targets::file::{Errors, Output};

/// Number of the latest offsets that are kept whatever the saved position, because restoring a backup moves that back.
const RECENT_OFFSETS: u64 = 1 << 19;
/// Number of offsets that are forgotten at once, because that visits all others.
const FORGET_STEP: u64 = 1 << 16;

#[derive(Default, Serialize, Deserialize)]
pub struct SyncedLines(Vec<StreamLines>);

/// The effect of a batch on the streams.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    None,
    /// A stream is new, or has followed the others into a replay.
    Stream,
    /// The group has started over.
    Replay,
}

/// The lines of one stream.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StreamLines {
    /// The identity of the engine's log. Earlier releases did not store it.
    source: Option<String>,
    /// The subscription's stream, and the index of the one that it has followed.
    stream: (String, u64),
    /// Number of times that the stream has started over.
    generation: u64,
    /// The time of the group's last known move or creation.
    moved_ns: u64,
    /// The highest position in `logs`, and the latest arrival time of any delivered event.
    newest: LogPosition,
    newest_time_ns: u64,
    /// The highest position that the group has delivered, and its value when the journal was opened.
    delivered: Option<LogPosition>,
    #[serde(skip)]
    delivered_before: Option<LogPosition>,
    /// By the id of the log.
    logs: BTreeMap<String, LogLines>,
    /// The offset before which all events have been removed.
    #[serde(skip)]
    first_offset: u64,
    /// Whether some of the events cannot be acked yet.
    #[serde(skip)]
    is_blocked: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct LogLines {
    /// The events whose lines are all written.
    whole: PositionSet,
    /// The lines of other events, by the `path` of their rule, because an edit can reorder the rules.
    by_rule: BTreeMap<String, PositionSet>,
}

fn stream_index(item: &Item<'_>) -> u64 {
    item.offset() >> FOLLOWED_STREAM_SHIFT
}

/// Divides a batch, which is from one log, into runs that have the same stream and the same state of the group.
fn runs<'a>(items: &'a [Item<'a>]) -> impl Iterator<Item = &'a [Item<'a>]> {
    items.chunk_by(|a, b| std::ptr::eq(a.group(), b.group()) && stream_index(a) == stream_index(b))
}

/// Returns a map's value, without allocating a key that it already has.
fn entry<'m, V: Default>(map: &'m mut BTreeMap<String, V>, key: &str) -> &'m mut V {
    if !map.contains_key(key) {
        map.insert(key.to_owned(), V::default());
    }
    map.get_mut(key).expect("the key was just inserted")
}

fn template<'o>(outputs: &'o [Output], line: &FileLine<'_>) -> &'o str {
    &outputs[usize::from(line.rule_index)].template
}

impl StreamLines {
    fn has(&self, item: &Item<'_>) -> bool {
        self.stream.1 == stream_index(item)
            && *self.stream.0 == **item.stream
            && self.source.as_ref().is_none_or(|source| *source == item.group().source)
    }

    fn without_lines(&self) -> Self {
        Self { source: self.source.clone(), stream: self.stream.clone(), logs: BTreeMap::new(), ..*self }
    }

    /// Returns whether the events must be written although their positions may be known. Either the operator wants a
    /// replay, or a cluster that was restored from a snapshot has given those positions to new events.
    fn starts_over_with(&self, run: &[Item<'_>]) -> bool {
        let is_new =
            |item: &Item<'_>| item.position() <= self.newest && item.event.received_time_ns > self.newest_time_ns;
        // An engine that sends no notices does not report a new group either, so any first delivery may be a replay.
        let is_first_again = |item: &Item<'_>| {
            !item.is_read_ahead() && item.event.delivery_count == 1 && Some(item.position()) <= self.delivered_before
        };
        let group = run[0].group();
        group.moved_ns != self.moved_ns
            || (group.saved_offsets.is_none() && run.iter().any(is_first_again))
            || (self.logs.contains_key(&**run[0].log) && run.iter().any(is_new))
    }

    /// Removes the events that the engine will not deliver again.
    fn forget_saved(&mut self, item: &Item<'_>) {
        let saved = match &item.group().saved_offsets {
            Some(offsets) => offsets.iter().copied().find(|offset| offset >> FOLLOWED_STREAM_SHIFT == self.stream.1),
            // Without notices from the engine, only the recent events are safe.
            None => (!item.is_read_ahead()).then(|| item.offset()),
        };
        let first = saved.unwrap_or(0).min(self.newest.1.saturating_sub(RECENT_OFFSETS));
        if first >= self.first_offset + FORGET_STEP {
            self.first_offset = first;
            self.logs.retain(|_, LogLines { whole, by_rule }| {
                by_rule.values_mut().chain([&mut *whole]).for_each(|positions| positions.forget_before(first));
                by_rule.retain(|_, positions| !positions.is_empty());
                !whole.is_empty() || !by_rule.is_empty()
            });
        }
    }
}

impl SyncedLines {
    /// Reads the file of an earlier release, which has a hash and JSON. A missing or corrupt one is taken to be empty.
    pub fn load_unacked(path: &Path) -> Self {
        let bytes = std::fs::read(path).unwrap_or_default();
        let intact = bytes.split_first_chunk().filter(|(hash, json)| **hash == xxh3_64(json).to_le_bytes());
        let mut all: Self = intact.and_then(|(_, json)| serde_json::from_slice(json).ok()).unwrap_or_default();
        let now_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        all.0.iter_mut().for_each(|lines| lines.newest_time_ns = now_ns);
        all
    }

    /// Records that the lines so far are from earlier runs of the bridge.
    pub fn end_recovery(&mut self) {
        self.0.iter_mut().for_each(|lines| lines.delivered_before = lines.delivered);
    }

    pub fn write_json(&self, out: &mut Vec<u8>) {
        // Serializing numbers and strings to memory cannot fail.
        let _ = serde_json::to_writer(out, self);
    }

    pub fn are_blocked(&self) -> bool {
        self.0.iter().any(|lines| lines.is_blocked)
    }

    /// Returns the highest position of each log and stream.
    pub fn newest(&self) -> impl Iterator<Item = (&str, LogPosition)> {
        self.0.iter().flat_map(|lines| &lines.logs).filter_map(|(log, lines)| Some((&**log, lines.whole.last()?)))
    }

    /// Applies the state of the group that comes with a batch.
    pub fn follow(&mut self, items: &[Item<'_>]) -> Change {
        let mut change = Change::None;
        for run in runs(items) {
            let group = run[0].group();
            let index = self.0.iter().position(|lines| lines.has(&run[0])).unwrap_or_else(|| {
                let stream = (run[0].stream.to_string(), stream_index(&run[0]));
                self.0.push(StreamLines { stream, ..StreamLines::default() });
                self.0.len() - 1
            });
            let is_move_known = self.0[index].moved_ns != group.moved_ns
                && self.0.iter().any(|it| it.source.as_ref() == Some(&group.source) && it.moved_ns == group.moved_ns);
            let lines = &mut self.0[index];
            if lines.source.is_none() {
                lines.source = Some(group.source.clone());
                change = change.max(Change::Stream);
            }
            if lines.starts_over_with(run) {
                let StreamLines { source, stream, generation, newest_time_ns, .. } = std::mem::take(lines);
                let (generation, moved_ns) = (generation + 1, group.moved_ns);
                *lines = StreamLines { source, stream, generation, moved_ns, newest_time_ns, ..StreamLines::default() };
                change = change.max(if is_move_known { Change::Stream } else { Change::Replay });
            }
            lines.delivered = lines.delivered.max(run.iter().rfind(|it| !it.is_read_ahead()).map(Item::position));
            lines.newest_time_ns = run.iter().map(|it| it.event.received_time_ns).fold(lines.newest_time_ns, u64::max);
            lines.forget_saved(&run[0]);
        }
        change
    }

    /// Marks the lines that it lists as written.
    pub fn mark(&self, items: &[Item<'_>], outputs: &[Output]) {
        for lines in &self.0 {
            let Some(LogLines { whole, by_rule }) = lines.logs.get(&**items[0].log) else { continue };
            for item in items.iter().filter(|item| item.position() <= lines.newest && lines.has(item)) {
                let is_written = |line: &FileLine<'_>| {
                    whole.contains(item.position())
                        || by_rule.get(template(outputs, line)).is_some_and(|it| it.contains(item.position()))
                };
                item.file_lines().filter(is_written).for_each(|line| line.is_written.store(true, Ordering::Relaxed));
            }
        }
    }

    /// Returns the lines that a batch has written, to be [merged](Self::merge) after their sync.
    pub fn of_batch(&self, items: &[Item<'_>], outputs: &[Output], errors: &Errors<'_>) -> Self {
        let has_failed = |line: &FileLine<'_>| line.is_due() && errors.contains_key(line.path);
        let is_whole = |item: &&Item<'_>| errors.is_empty() || !item.file_lines().any(|line| has_failed(&line));
        let of_run = |run: &[Item<'_>]| {
            let mut lines = self.0.iter().find(|lines| lines.has(&run[0]))?.without_lines();
            let whole = run.iter().filter(is_whole).map(Item::position).collect();
            let mut by_rule = BTreeMap::<_, PositionSet>::new();
            for item in run.iter().filter(|item| !is_whole(item)) {
                for line in item.file_lines().filter(|line| !has_failed(line)) {
                    entry(&mut by_rule, template(outputs, &line)).insert(item.position());
                }
            }
            lines.is_blocked = !by_rule.is_empty() || run.iter().any(Item::is_read_ahead);
            lines.newest = by_rule.values().chain([&whole]).filter_map(PositionSet::last).max()?;
            lines.logs.insert(run[0].log.to_string(), LogLines { whole, by_rule });
            Some(lines)
        };
        Self(runs(items).filter_map(of_run).collect())
    }

    /// Adds later lines.
    pub fn merge(&mut self, later: Self) {
        for new in later.0 {
            let is_same =
                |it: &&mut StreamLines| it.stream == new.stream && (it.source.is_none() || it.source == new.source);
            let Some(lines) = self.0.iter_mut().find(is_same) else {
                self.0.push(new);
                continue;
            };
            if new.generation > lines.generation {
                *lines = new;
            } else if new.generation == lines.generation {
                lines.source = new.source;
                lines.moved_ns = new.moved_ns;
                lines.newest = lines.newest.max(new.newest);
                lines.delivered = lines.delivered.max(new.delivered);
                lines.newest_time_ns = lines.newest_time_ns.max(new.newest_time_ns);
                lines.is_blocked |= new.is_blocked;
                for (log, LogLines { whole, by_rule }) in new.logs {
                    let known = lines.logs.entry(log).or_default();
                    known.whole.insert_all(&whole);
                    by_rule.into_iter().for_each(|(rule, set)| known.by_rule.entry(rule).or_default().insert_all(&set));
                }
            }
        }
    }
}
