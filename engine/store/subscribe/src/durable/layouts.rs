//! Remembers which streams have stored which topics. At startup, it detects the topics that have moved, by comparing the
//! streams with the saved ones, and gives the names cursors in the new streams. [`history`] serves new readers.
//!
//! - **Invariant**: the layout and the names are saved in one write. If a run fails to save them, the next one detects
//!   the same moves again, and starts at the same offsets.

mod history;

use std::collections::BTreeSet;
use std::sync::Arc;

use eventstream_core::runtime::clock::unix_now;
use eventstream_search::StoredUntil;
use eventstream_storage::TopicFilter;
use eventstream_storage::directory::DataDirectory;
use serde::{Deserialize, Serialize};

use super::Offsets;
use super::cursor::Cursor;
use super::edits::Edits;
use super::name::Name;
use super::store::Contents;
use super::table::Table;
use crate::reading::Streams;
use crate::routing::{Routing, SavedFilter, Selection, StreamTag};

const LOG_TARGET: &str = "eventstream::subscribe::durable::following::moves";

/// Number of earlier layouts that are kept even if retention has deleted all their records.
const HISTORY_MIN: usize = 16;

/// The streams under one configuration.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Layout {
    pub routing: Routing,
    /// The last saved end of each stream. No record of a later layout comes before it.
    ends: Offsets,
    /// The end of each stream when the next layout was detected. No record of this layout comes after it.
    moved_at: Offsets,
    /// The UNIX time at which the next layout was detected.
    #[serde(default)]
    moved_ns: u64,
    /// The streams that may have any topic, because a run has not saved its layout.
    #[serde(default)]
    unknown: Vec<String>,
}

impl Layout {
    /// Returns the likely layout of a run that saved none: the current streams without those that are still unused.
    fn guess(table: &Table, streams: &Streams) -> Self {
        let mut routing = streams.routing().clone();
        routing.0.retain(|(stream, filters)| {
            filters.is_empty()
                || streams.end_at_startup(stream) > 0
                || streams.is_replicated(stream)
                || table.names.values().any(|name| name.cursor_in(stream).is_some())
        });
        let names = streams.views().map(|view| &view.stream);
        let used = names.filter(|name| streams.len() > 1 && streams.end_at_startup(name) > 0);
        let unknown = used.filter(|name| routing.filters(name).is_none_or(<[_]>::is_empty)).cloned().collect();
        Self { routing, unknown, ..Self::default() }
    }

    /// Returns the offset from which a stream may have records of a later layout.
    fn next_offset(&self, stream: &str, streams: &Streams) -> u64 {
        let end = self.ends.get(stream).copied().unwrap_or(0);
        match streams.named(stream).filter(|_| !streams.is_replicated(stream)) {
            Some(view) => end.max(view.earliest().offset).min(streams.end_at_startup(stream)),
            None => end,
        }
    }

    fn has_expired(&self, streams: &Streams) -> bool {
        self.moved_at
            .iter()
            .all(|(stream, end)| streams.named(stream).is_none_or(|view| view.earliest().offset >= *end))
    }

    /// Lowers the offsets in local streams that were truncated, or deleted and created again.
    fn fit_to(&mut self, streams: &Streams) {
        for (stream, end) in self.ends.iter_mut().chain(&mut self.moved_at) {
            if streams.find(stream).is_some() && !streams.is_replicated(stream) {
                *end = streams.end_at_startup(stream).min(*end);
            }
        }
    }

    /// Warns if topics may have entered or left a replicated stream, which has its own table of ids.
    fn warn_of_forgotten_ids(&self, streams: &Streams) {
        let has_changed = |stream| self.routing.filters(stream) != streams.routing().filters(stream);
        if streams.replicated_names().any(|stream| has_changed(stream) || !self.unknown.is_empty()) {
            tracing::warn!(
                target: LOG_TARGET,
                "deduplication starts over for topics that were added to or removed from cluster.topics; an event from \
                 before that change is stored again if its publisher resends it"
            );
        }
    }
}

/// The saved part of [`Layouts`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct LayoutHistory {
    pub layout: Layout,
    /// The earlier layouts, oldest first.
    pub history: Vec<Layout>,
    /// The streams that names have further cursors in. A stream's tag is its index plus one.
    pub tags: Vec<String>,
}

/// The layouts that a data directory has had, if they are known.
pub struct SavedLayouts(Option<LayoutHistory>);

impl SavedLayouts {
    pub fn of(directory: &DataDirectory) -> Self {
        let contents = Contents::load(|name| Ok(std::fs::read(directory.subscriptions().join(name)).ok()));
        Self(contents.ok().and_then(|(contents, _)| contents.layouts))
    }

    /// Returns whether the stream `from` may have events whose topics `streams` assigns to the stream `to`.
    pub fn may_move(&self, from: &str, to: &str, streams: &[(&str, &[TopicFilter])]) -> bool {
        let (Some(saved), Ok(all)) = (&self.0, TopicFilter::parse("#")) else { return true };
        let filters = |filters: &[TopicFilter]| filters.iter().cloned().map(SavedFilter).collect();
        let new = Routing(streams.iter().map(|(name, topics)| ((*name).to_owned(), filters(topics))).collect());
        saved.history.iter().chain([&saved.layout]).any(|Layout { routing, unknown, .. }| {
            unknown.iter().any(|stream| stream == from)
                || routing.selection(from, &all).is_some_and(|topics| new.streams_of(&all, &topics).contains(&to))
        })
    }
}

pub(crate) struct Layouts {
    saved: LayoutHistory,
    pub(super) is_dirty: bool,
    /// The streams whose plain subscribers have been reported in the log.
    reported: BTreeSet<String>,
}

impl Layouts {
    /// Extends all names to the streams that now store their topics. Also returns whether any topics have moved.
    pub(super) fn at_startup(
        saved: Option<LayoutHistory>,
        are_moves_unsaved: bool,
        table: &mut Table,
        edits: &Edits,
        streams: &Streams,
    ) -> (Self, bool) {
        let is_guessed = saved.is_none();
        let LayoutHistory { layout: mut previous, mut history, tags } = saved
            .unwrap_or_else(|| LayoutHistory { layout: Layout::guess(table, streams), ..LayoutHistory::default() });
        let starts: Offsets =
            streams.views().map(|it| (it.stream.clone(), previous.next_offset(&it.stream, streams))).collect();
        previous.moved_at =
            starts.iter().map(|(stream, start)| (stream.clone(), streams.end_at_startup(stream).max(*start))).collect();
        previous.moved_ns = unix_now();
        // A run that could not save its layout may have stored any topic in any stream that has grown.
        let grown = previous.moved_at.iter().filter(|(stream, end)| are_moves_unsaved && **end > starts[*stream]);
        let uncertain = Vec::from_iter(grown.map(|(stream, _)| stream.clone()).filter(|it| !streams.is_replicated(it)));
        let has_moved = previous.routing != *streams.routing() || !uncertain.is_empty();
        previous.unknown.extend(uncertain.iter().cloned());
        previous.warn_of_forgotten_ids(streams);
        history.extend((has_moved || !previous.unknown.is_empty()).then(|| previous.clone()));
        history.iter_mut().for_each(|layout| layout.fit_to(streams));
        let expired_count = history.iter().take_while(|layout| layout.has_expired(streams)).count();
        history.drain(..expired_count.min(history.len().saturating_sub(HISTORY_MIN)));
        let layout = Layout { routing: streams.routing().clone(), ends: starts, ..Layout::default() };
        let saved = LayoutHistory { layout, history, tags };
        let mut this = Self { saved, is_dirty: has_moved || is_guessed, reported: BTreeSet::new() };
        let mut names = Vec::from_iter(table.names.iter_mut());
        names.sort_unstable_by_key(|(id, _)| **id);
        for (_, name) in names {
            let Some(stream) = name.first().map(|first| first.stream.clone()) else { continue };
            let filter = &name.record.definition.filter;
            let topics = previous.routing.selection(&stream, filter).or_else(|| is_guessed.then(Selection::default));
            let is_uncertain = uncertain.iter().any(|other| *other != stream);
            if let Some(topics) =
                topics.filter(|it| is_uncertain || streams.routing().streams_of(filter, it) != [&stream])
            {
                name.follow(topics, streams.end_at_startup(&stream));
            }
            let awaits_edit = edits.periods(&name.record.name).iter().any(|period| !period.is_applied);
            this.extend(name, &previous, &uncertain, awaits_edit, streams);
        }
        (this, has_moved)
    }

    fn extend(
        &mut self,
        name: &mut Name,
        previous: &Layout,
        uncertain: &[String],
        awaits_edit: bool,
        streams: &Streams,
    ) {
        let Some(topics) = &name.record.topics else { return };
        let filter = &name.record.definition.filter;
        let mut current = streams.routing().streams_of(filter, topics);
        current.retain(|stream| !name.record.is_per_log || !streams.is_replicated(stream));
        if name.first().is_some_and(|first| streams.of_filter(filter) == [&first.stream]) {
            // Like a name whose topics never moved, it reads all that its own stream has.
            name.record.topics = Some(Selection::default());
        }
        if previous.routing != *streams.routing() || name.cursors.len() == 1 {
            name.record.periods.push_back(previous.moved_at.clone());
        }
        for stream in current.iter().copied().chain(uncertain.iter().map(String::as_str)) {
            if name.cursor_in(stream).is_none() {
                tracing::info!(target: LOG_TARGET, name = name.record.name, stream, "a subscription follows its topics to a stream");
                self.add_cursor(name, stream, previous.next_offset(stream, streams), streams);
            }
        }
        for cursor in name.cursors.iter_mut().filter(|cursor| cursor.is_local()) {
            let known_end = previous.next_offset(&cursor.stream, streams);
            let end = streams.end_at_startup(&cursor.stream);
            let left_at = cursor.left_at.take();
            if cursor.stream_index.is_none() && cursor.pending.position() < left_at.unwrap_or(known_end) {
                tracing::warn!(
                    target: LOG_TARGET, name = name.record.name, stream = cursor.stream,
                    "a stream was deleted before a subscription had read all of it"
                );
            }
            if !awaits_edit && left_at.is_some_and(|left_at| cursor.pending.next() >= left_at) {
                cursor.pending.set_next(known_end);
            }
            if !current.contains(&&*cursor.stream) {
                // An older version with other streams may have written the records after the known end.
                cursor.left_at = Some(left_at.filter(|_| known_end == end).unwrap_or(end));
            }
        }
    }

    /// Gives a name a cursor that starts at `next`. The first local one has no tag.
    pub(super) fn add_cursor(&mut self, name: &mut Name, stream: &str, next: u64, streams: &Streams) {
        name.cursors.push(Cursor::at(stream, next, name.record.definition.by_topic, streams));
        let Some(first) = name.cursors.iter().position(Cursor::is_local) else { return };
        for index in (0..name.cursors.len()).rev().filter(|index| *index != first) {
            let cursor = &mut name.cursors[index];
            match self.tag_of(&cursor.stream) {
                Some(tag) => cursor.tag = tag,
                None => {
                    tracing::error!(
                        target: LOG_TARGET, name = name.record.name, stream,
                        "a subscription cannot follow its topics, because 255 streams have been followed; create it again"
                    );
                    name.cursors.pop();
                    return;
                }
            }
        }
    }

    fn tag_of(&mut self, stream: &str) -> Option<StreamTag> {
        let tags = &mut self.saved.tags;
        let index = tags.iter().position(|other| other == stream).unwrap_or(tags.len());
        let tag = StreamTag(u8::try_from(index + 1).ok()?);
        self.is_dirty |= index == tags.len();
        tags.extend((index == tags.len()).then(|| stream.to_owned()));
        Some(tag)
    }

    /// Returns the layouts if they need saving.
    pub(super) fn take_changed(&mut self, streams: &Streams) -> Option<LayoutHistory> {
        std::mem::take(&mut self.is_dirty).then(|| {
            for view in streams.views() {
                self.saved.layout.ends.entry(view.stream.clone()).and_modify(|end| *end = view.end_offset().max(*end));
            }
            self.saved.clone()
        })
    }

    /// Describes the earlier layouts for searches, because retention in a topic's old stream affects them too.
    pub fn stored_until(&self, streams: &Streams) -> StoredUntil {
        let history = self.saved.history.clone();
        let replicated = Vec::from_iter(streams.replicated_names().map(str::to_owned));
        Arc::new(move |stream: &str, filter: &TopicFilter| {
            let matching = history.iter().filter(|layout| {
                // A replicated stream's end may be unknown at startup.
                let had_records = replicated.iter().any(|it| it == stream) || layout.moved_at.get(stream) > Some(&0);
                had_records && layout.routing.selection(stream, filter).is_some()
            });
            matching.map(|layout| layout.moved_ns).max()
        })
    }
}
