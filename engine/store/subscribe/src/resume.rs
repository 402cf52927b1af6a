//! Determines where a subscription starts in each stream. A client that is resuming supplies the position. Otherwise,
//! the request's `start` applies.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a lagging node never moves a subscriber backwards in the replicated stream. Instead, it refuses the
//!   request with `not_leader`, an error that all clients retry.

use std::collections::BTreeMap;

use eventstream_storage::log::{Position, Start, Truncated};
use serde::Serialize;

use super::durable::{NOT_LEADER, Names, no_such_stream, truncated, unreadable};
use super::fan_out::Kind;
use super::frames::Refusal;
use super::reading::{Cursor, Streams, last_match};
use super::request::{StartFrom, Subscribe};
use super::routing::StreamTag;

/// The epoch and offset of the next event, keyed by stream name. The empty name stands for the stream that stores the
/// filter's topics.
pub type ResumePositions = BTreeMap<String, (u32, u64)>;

/// A stream's entry in the response to `$esc/subscribe`.
#[derive(Debug, Serialize)]
pub struct StreamStart {
    name: String,
    /// Whether the stream is replicated, so that its positions are valid on all nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    replicated: bool,
    /// The position at which the subscription starts. Included when the same `start` value could resolve to a different
    /// position later.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<(u32, u64)>,
    /// Whether the client's resume position no longer exists because log recovery truncated the stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

/// Opens a subscription's cursor. Returns the cursor and its start position in each stream.
pub(crate) fn open_cursor(
    streams: &Streams,
    asked: &Subscribe,
    kind: &Kind,
    names: &Names,
) -> Result<(Cursor, Vec<StreamStart>), Refusal> {
    let resume = asked.resume.as_ref();
    // Only the leader is known to have all committed events.
    let is_leader = names.is_leader();
    let (followed, moved) = names.followed_stream(asked).unzip();
    let at = |position| Start::At(if moved.is_some() { StreamTag::strip(position) } else { position });
    let is_added = |name: &str| {
        let mut local = resume.into_iter().flatten().filter(|(known, _)| !streams.is_replicated(known));
        only_stream(asked).is_none()
            && local.any(|(known, (_, offset))| names.layouts.is_added_since(name, known, *offset))
    };
    let only = followed.or(only_stream(asked));
    let only = only.map(|name| streams.find(name).ok_or_else(|| no_such_stream(name))).transpose()?;
    let main_stream = streams.main_stream(&asked.filter);
    let (mut readers, mut starts) = (Vec::new(), Vec::new());
    for (index, view) in streams.views().enumerate() {
        let name = view.stream.clone();
        let replicated = streams.is_replicated(&name);
        if only.is_some_and(|only| only != index) {
            readers.push(None);
            starts.push(StreamStart { name, replicated, position: None, truncated: false });
            continue;
        }
        let resumed = resume.and_then(|resume| resume.get(&name).or(resume.get("").filter(|_| name == main_stream)));
        let mut start = match (resumed, &asked.from) {
            (Some(&(epoch, offset)), _) => at(Position { epoch, offset }),
            (None, StartFrom::At { position, .. }) => at(*position),
            (None, StartFrom::Earliest) => Start::Earliest,
            (None, StartFrom::Time(time_ns)) => Start::Time(*time_ns),
            (None, StartFrom::Latest) if is_added(&name) => Start::Earliest,
            (None, StartFrom::Live) => Start::At(view.end()),
            (None, StartFrom::Latest) => {
                let end = view.end();
                Start::At(last_match(view, &asked.filter, kind.classes).map_err(unreadable)?.unwrap_or(end))
            }
        };
        let mut was_truncated = false;
        let reader = loop {
            match (view.reader(start, Some(asked.filter.clone())), start) {
                (Ok(reader), _) => break reader,
                // A position that the client has received must exist, even if this node is a deposed leader that does
                // not have it yet.
                (Err(Truncated { first_valid }), Start::At(position))
                    if replicated && position.epoch >= first_valid.epoch && (resumed.is_some() || !is_leader) =>
                {
                    return Err(lagging(&name, position, first_valid));
                }
                (Err(Truncated { first_valid }), _) if resumed.is_some() && !was_truncated => {
                    (start, was_truncated) = (Start::At(first_valid), true);
                }
                (Err(error), _) => return Err(truncated(error)),
            }
        };
        readers.push(Some(reader));
        let position = if let Start::At(at) = start { Some((at.epoch, at.offset)) } else { None };
        starts.push(StreamStart { name, replicated, position, truncated: was_truncated });
    }
    let mut cursor = Cursor::new(kind, readers, only);
    cursor.moved = moved;
    cursor.barriers = names.layouts.periods(&asked.filter, streams);
    Ok((cursor, if resume.is_some() { starts } else { Vec::new() }))
}

/// Returns whether all topics of a subscription are in replicated streams, so that any node can serve it.
pub fn is_replicated(streams: &Streams, asked: &Subscribe) -> bool {
    let read = only_stream(asked).map_or_else(|| streams.of_filter(&asked.filter), |only| vec![only]);
    !read.is_empty() && read.iter().all(|stream| streams.is_replicated(stream))
}

/// Returns the stream that a subscription is restricted to, if any.
pub(crate) fn only_stream(asked: &Subscribe) -> Option<&str> {
    match &asked.from {
        StartFrom::At { stream, .. } => Some(stream),
        _ => asked.stream.as_deref(),
    }
}

fn lagging(stream: &str, wanted: Position, end: Position) -> Refusal {
    let message = format!(
        "this node's copy of stream `{stream}` ends at epoch {}, offset {}, and has not reached epoch {}, offset \
         {}: try again, or use another node",
        end.epoch, end.offset, wanted.epoch, wanted.offset
    );
    Refusal::new(NOT_LEADER, message)
}
