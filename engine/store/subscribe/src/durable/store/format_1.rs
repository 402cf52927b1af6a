//! Reads the names that releases up to 0.6.0 have stored, in five files.
//!
//! ```text
//!   positions   a head, and a line with the first cursor of each name
//!   added       the same lines, for the names that were created since
//!   owners      the owners, and the times at which bridges with journals have created their names
//!   filters     the `where` filters
//!   moves       the layouts, the further cursors, and the bridges' timelines
//! ```

use std::collections::{BTreeMap, VecDeque};

use eventstream_names::calls::Stamp;
use eventstream_names::{Line, NameKind};
use eventstream_storage::StorageError;
use eventstream_storage::checked_line::decode;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::super::Offsets;
use super::super::cursor::SavedCursor;
use super::super::edits::Timelines;
use super::super::layouts::{Layout, LayoutHistory};
use super::super::name::{Record, SavedName};
use super::{Contents, LOG_TARGET};
use crate::routing::Selection;

pub(super) const SIDE_FILES: [&str; 4] = ["added", "owners", "filters", "moves"];

#[derive(Deserialize)]
struct Moves {
    layout: Layout,
    history: Vec<Layout>,
    tags: Vec<String>,
    /// Each name with several cursors, and their lines. The first only identifies the name.
    followers: Vec<(Follower, Vec<Line>)>,
    #[serde(default)]
    timelines: Timelines,
}

#[derive(Deserialize)]
struct Follower {
    selection: Selection,
    #[serde(default)]
    selects_from: u64,
    barriers: VecDeque<Offsets>,
    left_at: Offsets,
    is_pinned: bool,
    /// Whether the cluster's leader has stored the position in the replicated stream.
    is_adopted: bool,
    #[serde(default)]
    is_per_log: bool,
    /// Whether a bridge has changed the filter or the kind, so that a crash may have left others in the first line.
    #[serde(default)]
    is_edited: bool,
}

/// Returns the intact lines of a file, and logs the `consequence` if others are corrupt.
fn intact_lines<T: DeserializeOwned>(name: &str, bytes: Option<Vec<u8>>, consequence: &str) -> Vec<T> {
    let lines = bytes.iter().flat_map(|bytes| bytes.split(|byte| *byte == b'\n')).filter(|line| !line.is_empty());
    let lines = Vec::from_iter(lines.map(decode::<T>));
    // The last line of `added` may be a torn write, whose name was never confirmed to its client.
    if lines.iter().rev().skip(usize::from(name == "added")).any(Option::is_none) {
        tracing::error!(target: LOG_TARGET, "the file subscriptions/{name} is corrupt; {consequence}");
    }
    lines.into_iter().flatten().collect()
}

fn cursor(line: &Line) -> SavedCursor {
    SavedCursor { stream: line.stream.clone(), position: line.position(), ..SavedCursor::default() }
}

pub(super) fn load<'l>(
    positions: impl Iterator<Item = &'l [u8]>,
    read: impl Fn(&str) -> Result<Option<Vec<u8>>, StorageError>,
) -> Result<Contents, StorageError> {
    let added: Vec<Line> = intact_lines("added", read("added")?, "some new subscriptions start over");
    let owners = intact_lines("owners", read("owners")?, "some subscriptions will belong to the first user who joins");
    let owners = BTreeMap::<String, String>::from_iter(owners);
    let filters =
        intact_lines("filters", read("filters")?, "some subscriptions keep their position, but have no filter");
    let filters = BTreeMap::<(NameKind, String), String>::from_iter(filters);
    let mut contents = Contents::default();
    for line in added.into_iter().chain(positions.filter_map(decode::<Line>)) {
        let key = (line.kind, line.name.clone());
        let definition = line.definition(filters.get(&key).cloned());
        let attribute = |prefix| owners.get(&format!("{prefix} {} {}", line.kind.as_str(), line.name)).cloned();
        let created_ns = attribute("owner created").and_then(|text| text.parse().ok()).unwrap_or(0);
        let record = Record::new(line.kind, line.name.clone(), attribute("owner"), definition);
        contents.names.insert(key, SavedName { record, cursors: vec![SavedCursor { created_ns, ..cursor(&line) }] });
    }
    let consequence =
        "subscriptions whose topics have all moved receive them again, and the others read only their first stream";
    if let Some(Moves { layout, history, tags, followers, timelines }) =
        intact_lines("moves", read("moves")?, consequence).pop()
    {
        let layouts = LayoutHistory { layout, history, tags };
        followers.into_iter().for_each(|(follower, lines)| _ = add_follower(&mut contents, follower, &lines, &layouts));
        contents.timelines = timelines;
        contents.layouts = Some(layouts);
    }
    Ok(contents)
}

fn add_follower(contents: &mut Contents, follower: Follower, lines: &[Line], layouts: &LayoutHistory) -> Option<()> {
    let (first, further) = lines.split_first()?;
    let keys = first.kind.then_other().map(|kind| (kind, first.name.clone()));
    let key = keys.iter().take(1 + usize::from(follower.is_edited)).find(|key| contents.names.contains_key(key))?;
    let SavedName { record, cursors } = contents.names.get_mut(key)?;
    // An older version may have deleted the name, and created it again.
    if cursors[0].stream != first.stream || (!follower.is_edited && record.definition.filter != first.filter) {
        return None;
    }
    cursors[0].selects_from = follower.selects_from;
    // A node of a cluster has the replicated stream first.
    let adopted = layouts.layout.routing.0.first().map(|(stream, _)| stream).filter(|_| follower.is_adopted);
    for line in further {
        let tag = u8::try_from(1 + layouts.tags.iter().position(|stream| *stream == line.stream)?).ok()?;
        cursors.push(SavedCursor { tag, stamp: (adopted == Some(&line.stream)).then(Stamp::default), ..cursor(line) });
    }
    cursors.iter_mut().for_each(|cursor| cursor.left_at = follower.left_at.get(&cursor.stream).copied());
    record.topics = Some(follower.selection);
    record.periods = follower.barriers;
    record.is_pinned = follower.is_pinned;
    record.is_per_log = follower.is_per_log;
    Some(())
}
