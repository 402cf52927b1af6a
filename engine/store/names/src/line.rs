//! A name with one position, as the cluster's log and the messages between nodes have it.
//!
//! Both have size limits, which the unacknowledged records of a few busy groups would exceed as plain JSON. The *packed*
//! form is that JSON with each offset replaced by its distance from the previous one, compressed with zstd and encoded
//! in base64.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use eventstream_protocol::TopicFilter;
use serde::{Deserialize, Serialize};

use crate::definition::parse_filter;
use crate::position::join_runs;
use crate::{Definition, NameKind, Run, SavedPosition, is_zero};

const ZSTD_LEVEL: i32 = 1;

/// The definition and the position of a cursor. It has no `where`, because 0.6.0 refuses unknown keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Line {
    pub kind: NameKind,
    pub name: String,
    #[serde(deserialize_with = "parse_filter")]
    pub filter: TopicFilter,
    classes: [bool; 3],
    pub stream: String,
    by_topic: bool,
    epoch: u32,
    next: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    moved_ns: u64,
    /// The records in `undone` that wait for a retry, each with its UNIX time in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    delayed: Vec<(u64, u64)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    suspects: Vec<u64>,
    /// The unacknowledged records, each with the number of its attempt.
    undone: Vec<(u64, u8)>,
}

impl Line {
    pub fn new(kind: NameKind, name: &str, stream: &str, definition: &Definition, position: &SavedPosition) -> Self {
        let records = || position.records();
        Self {
            kind,
            name: name.to_owned(),
            filter: definition.filter.clone(),
            classes: definition.classes,
            stream: stream.to_owned(),
            by_topic: definition.by_topic,
            epoch: position.epoch,
            next: position.next,
            moved_ns: position.moved_ns,
            delayed: records().filter(|(_, run)| run.retry_ms > 0).map(|(at, run)| (at, run.retry_ms)).collect(),
            suspects: records().filter(|(_, run)| run.is_suspect).map(|(offset, _)| offset).collect(),
            undone: records().map(|(offset, run)| (offset, run.attempt)).collect(),
        }
    }

    pub fn definition(&self, payload_filter: Option<String>) -> Definition {
        Definition { filter: self.filter.clone(), payload_filter, classes: self.classes, by_topic: self.by_topic }
    }

    pub fn position(&self) -> SavedPosition {
        let delayed = HashMap::<_, _>::from_iter(self.delayed.iter().copied());
        let suspects = HashSet::<_>::from_iter(self.suspects.iter().copied());
        let run = |&(offset, attempt): &(u64, u8)| {
            let retry_ms = delayed.get(&offset).copied().unwrap_or(0);
            (offset, Run { count: 1, attempt, retry_ms, is_suspect: suspects.contains(&offset) })
        };
        let open = join_runs(self.undone.iter().filter(|(offset, _)| *offset < self.next).map(run).collect());
        SavedPosition { epoch: self.epoch, next: self.next, moved_ns: self.moved_ns, open }
    }

    /// Returns the line that accompanies a packed one. It has only the first unacknowledged offset.
    pub(crate) fn outline(&self) -> Self {
        let next = self.undone.iter().map(|(offset, _)| *offset).min().unwrap_or(self.next);
        Self { next, moved_ns: 0, delayed: Vec::new(), suspects: Vec::new(), undone: Vec::new(), ..self.clone() }
    }

    pub(crate) fn pack(&self) -> String {
        let mut line = self.clone();
        to_distances(&mut line.undone);
        to_distances(&mut line.delayed);
        let json = serde_json::to_vec(&line).unwrap_or_default();
        STANDARD.encode(zstd::bulk::compress(&json, ZSTD_LEVEL).unwrap_or_default())
    }

    pub(crate) fn unpack(text: &[u8]) -> Option<Self> {
        let json = zstd::decode_all(&STANDARD.decode(text).ok()?[..]).ok()?;
        let mut line: Self = serde_json::from_slice(&json).ok()?;
        to_offsets(&mut line.undone);
        to_offsets(&mut line.delayed);
        Some(line)
    }
}

fn to_distances<T>(entries: &mut [(u64, T)]) {
    entries.sort_unstable_by_key(|(offset, _)| *offset);
    let mut previous = 0;
    for (offset, _) in entries {
        *offset -= std::mem::replace(&mut previous, *offset);
    }
}

fn to_offsets<T>(entries: &mut [(u64, T)]) {
    let mut previous = 0u64;
    for (distance, _) in entries {
        previous = previous.saturating_add(*distance);
        *distance = previous;
    }
}

/// The packed form, for serde's `with` attribute.
pub(crate) mod packed {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Line;

    pub fn serialize<S: Serializer>(line: &Line, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&line.pack())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Line>, D::Error> {
        let line = Line::unpack(String::deserialize(deserializer)?.as_bytes());
        line.map(Box::new).ok_or_else(|| D::Error::custom("a packed position is corrupt"))
    }
}
