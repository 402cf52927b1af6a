//! Remembers the synced lines whose events cannot be acked while another file is unwritable. Either the event also has a
//! line for that file, or it was read ahead. Unlike the journal, this record outlasts a rotation and a long outage.
//!
//! - **Overload**: a line takes a few bits, until the consumer group has passed all of them.
//! - **Invariant**: it lists only synced lines. If it is lost or outdated, only the journal prevents duplicates.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use eventstream_text::state_file::{self, Access};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Errors, Output};
use crate::item::{FileLine, Item};
use crate::positions::{LogPosition, PositionSet};

const LOG_TARGET: &str = "eventstream_gateway::target::file::unacked";

/// Minimum time between two saves. After a kill, the journal covers the lines since the last one.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A large record is saved less often, so that this takes at most one part in this many of the writer's time.
const SAVE_SHARE: u32 = 50;

/// The lines of one stream.
#[derive(Default, Serialize, Deserialize)]
struct StreamLines {
    /// The subscription's stream, and the index of the one that it has followed.
    stream: (String, u64),
    /// By the id of the log.
    logs: BTreeMap<String, LogLines>,
    /// The highest position in `logs`.
    newest: LogPosition,
    /// The highest position that the group has delivered, and its value when the bridge started.
    delivered: Option<LogPosition>,
    #[serde(skip)]
    delivered_before: Option<LogPosition>,
}

#[derive(Default, Serialize, Deserialize)]
struct LogLines {
    /// The events whose lines are all written.
    whole: PositionSet,
    /// The lines of other events, by the `path` of their rule, because an edit can reorder the rules.
    by_rule: BTreeMap<String, PositionSet>,
}

pub struct Unacked {
    path: PathBuf,
    streams: Vec<StreamLines>,
    is_dirty: bool,
    save_at: Instant,
}

impl StreamLines {
    fn has(&self, item: &Item<'_>) -> bool {
        self.stream.1 == item.offset() >> FOLLOWED_STREAM_SHIFT && *self.stream.0 == **item.stream
    }

    /// Returns whether the group has started over, in which case the operator wants all lines again.
    fn is_replayed_by(&self, item: &Item<'_>) -> bool {
        let is_first_delivery = !item.is_read_ahead() && item.event.delivery_count == 1;
        is_first_delivery && self.has(item) && Some(item.position()) <= self.delivered_before
    }

    fn is_passed_by(&self, item: &Item<'_>) -> bool {
        !item.is_read_ahead() && self.has(item) && item.position() > self.newest
    }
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

impl Unacked {
    /// Reads the file, which has a hash and JSON. A missing or corrupt one is taken to be empty.
    pub fn load(path: PathBuf) -> Self {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let intact = bytes.split_first_chunk().filter(|(hash, json)| **hash == xxh3_64(json).to_le_bytes());
        let mut streams: Vec<StreamLines> =
            intact.and_then(|(_, json)| serde_json::from_slice(json).ok()).unwrap_or_default();
        streams.iter_mut().for_each(|it| it.delivered_before = it.delivered);
        Self { path, streams, is_dirty: false, save_at: Instant::now() }
    }

    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Marks the lines that an earlier run has written.
    pub fn mark_written(&mut self, items: &[Item<'_>], outputs: &[Output]) {
        self.forget(items, StreamLines::is_replayed_by);
        for lines in &self.streams {
            for item in items.iter().filter(|item| lines.has(item)) {
                let Some(LogLines { whole, by_rule }) = lines.logs.get(&**item.log) else { continue };
                let is_written = |line: &FileLine<'_>| {
                    whole.contains(item.position())
                        || by_rule.get(template(outputs, line)).is_some_and(|it| it.contains(item.position()))
                };
                item.file_lines().filter(is_written).for_each(|line| line.is_written.store(true, Ordering::Relaxed));
            }
        }
    }

    /// Records a batch after its sync. `has_held` is whether earlier batches have left any events unwritten.
    pub fn record(&mut self, items: &[Item<'_>], outputs: &[Output], errors: &Errors<'_>, has_held: bool) {
        let has_failed = |line: &FileLine<'_>| line.is_due() && errors.contains_key(line.path);
        for item in items {
            let is_whole = errors.is_empty() || !item.file_lines().any(|line| has_failed(&line));
            if !is_whole {
                for line in item.file_lines().filter(|line| !has_failed(line)) {
                    let positions = entry(&mut self.lines_of(item).by_rule, template(outputs, &line));
                    self.is_dirty |= positions.insert(item.position());
                }
            } else if item.is_read_ahead() {
                self.is_dirty |= self.lines_of(item).whole.insert(item.position());
            }
        }
        for lines in &mut self.streams {
            let delivered = items.iter().filter(|item| !item.is_read_ahead() && lines.has(item)).map(Item::position);
            lines.delivered = lines.delivered.max(delivered.max());
        }
        if errors.is_empty() && !has_held {
            self.forget(items, StreamLines::is_passed_by);
        }
        if self.is_dirty && self.save_at <= Instant::now() {
            self.save();
        }
    }

    fn lines_of(&mut self, item: &Item<'_>) -> &mut LogLines {
        let index = self.streams.iter().position(|lines| lines.has(item)).unwrap_or_else(|| {
            let stream = (item.stream.to_string(), item.offset() >> FOLLOWED_STREAM_SHIFT);
            self.streams.push(StreamLines { stream, ..StreamLines::default() });
            self.streams.len() - 1
        });
        let lines = &mut self.streams[index];
        lines.newest = lines.newest.max(item.position());
        entry(&mut lines.logs, item.log)
    }

    /// Drops the streams that one of the events `makes_obsolete`.
    fn forget(&mut self, items: &[Item<'_>], makes_obsolete: fn(&StreamLines, &Item<'_>) -> bool) {
        let count = self.streams.len();
        self.streams.retain(|lines| !items.iter().any(|item| makes_obsolete(lines, item)));
        self.is_dirty |= self.streams.len() < count;
    }

    fn save(&mut self) {
        let started = Instant::now();
        let saved = serde_json::to_vec(&self.streams).map_err(Into::into).and_then(|json| {
            state_file::replace(&Access::Default, &self.path, &[&xxh3_64(&json).to_le_bytes()[..], &json].concat())
        });
        // The longer interval limits the warnings.
        let interval = if saved.is_ok() { SAVE_INTERVAL } else { 60 * SAVE_INTERVAL };
        self.is_dirty = saved.is_err();
        self.save_at = started + interval.max(SAVE_SHARE * started.elapsed());
        if let Err(error) = saved {
            let path = self.path.display();
            tracing::warn!(target: LOG_TARGET, %path, %error,
                "cannot record the written lines; a rotation and a restart can double them");
        }
    }
}

impl Drop for Unacked {
    fn drop(&mut self) {
        if self.is_dirty {
            self.save();
        }
    }
}
