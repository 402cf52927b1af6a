//! Finds the records that a reader's topics have left in other streams, and puts them in the order of the moves.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_storage::TopicFilter;
use eventstream_storage::log::{Item, Start, View};

use super::super::cursor::{Cursor, start};
use super::super::name::Name;
use super::super::{Names, Offsets};
use super::{LOG_TARGET, Layout, Layouts};
use crate::durable::member::Scope;
use crate::frames::Acceptance;
use crate::reading::Streams;
use crate::request::{StartFrom, Subscribe};
use crate::routing::{MovedTopics, Routing, Selection, StreamTag};

/// Time for which a request may search a stream for its first record. Delivery continues from there.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(50);
const SEARCH_STEP_RECORDS: u64 = 1024;

/// Removes leading offsets that do not match `filter`. Unreadable ones stay, so that delivery reports them.
fn skip_other_topics(view: &Arc<View>, filter: &TopicFilter, offsets: Range<u64>) -> Range<u64> {
    let Ok(mut reader) = view.reader(Start::At(view.position(offsets.start)), Some(filter.clone())) else {
        return offsets;
    };
    let Range { mut start, end } = offsets;
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    while start < end && Instant::now() < deadline {
        match reader.read_before(end.min(start + SEARCH_STEP_RECORDS)) {
            Ok(Some(Item::Record(record))) => return record.offset..end,
            Ok(None) => start = reader.offset(),
            Ok(Some(Item::Gap(_))) | Err(_) => break,
        }
    }
    start..end
}

impl Layouts {
    /// Returns, for each move, the offsets that a reader of `filter` must reach in all streams before it continues.
    pub fn periods(&self, filter: &TopicFilter, streams: &Streams) -> VecDeque<Offsets> {
        let history = &self.saved.history;
        let mut periods: VecDeque<_> = history.iter().map(|layout| layout.moved_at.clone()).collect();
        // A node knows only a lower bound for a replicated stream's end at a move. That stream is therefore read as early
        // as possible: up to the next move that may have added topics to it.
        for view in streams.replicated_names().filter_map(|name| streams.named(name)) {
            let topics = |routing: &Routing| routing.selection(&view.stream, filter);
            let mut after = topics(streams.routing());
            let mut end = view.end_offset();
            for (layout, ends) in history.iter().zip(&mut periods).rev() {
                let before = topics(&layout.routing);
                let known = layout.next_offset(&view.stream, streams);
                let adds = after.is_some_and(|after| !before.as_ref().is_some_and(|it| it.covers(&after, filter)));
                after = before;
                end = if adds || !layout.unknown.is_empty() { known } else { end.max(known) };
                ends.insert(view.stream.clone(), end);
            }
        }
        periods
    }

    /// Returns the records in other streams that a request has asked for, of the topics that `stream` stores now.
    pub fn earlier<'s>(
        &self,
        asked: &Subscribe,
        stream: &str,
        streams: &'s Streams,
    ) -> Vec<(&'s Arc<View>, Range<u64>)> {
        let starts_in_past = matches!(asked.from, StartFrom::Earliest | StartFrom::Time(_));
        let Some(topics) = streams.routing().selection(stream, &asked.filter).filter(|_| starts_in_past) else {
            return Vec::new();
        };
        let history = &self.saved.history;
        let periods = self.periods(&asked.filter, streams);
        let found = streams.views().filter(|view| view.stream != stream).filter_map(|view| {
            let name = &view.stream;
            let mut layouts = (0..history.len()).filter(|at| {
                history[*at].unknown.contains(name)
                    || history[*at].routing.streams_of(&asked.filter, &topics).contains(&name.as_str())
            });
            let first = layouts.next()?;
            let end = *periods[layouts.next_back().unwrap_or(first)].get(name)?;
            let entered_at = history[..first].last().map_or(0, |before| before.next_offset(name, streams));
            let from = start(&asked.from, &asked.filter, [true; 3], view).unwrap_or(0).max(entered_at);
            Some((view, skip_other_topics(view, &asked.filter, from..end)))
        });
        found.filter(|(_, offsets)| !offsets.is_empty()).collect()
    }

    /// Returns the last layout in which all topics of `filter` were in `stream`.
    fn last_with_all_in(&self, filter: &TopicFilter, stream: &str) -> Option<&Layout> {
        self.saved.history.iter().rfind(|layout| layout.routing.streams_of(filter, &Selection::default()) == [stream])
    }

    /// Returns whether topics of `filter` have left `stream`, so that a name from before may have a position there.
    pub fn have_left(&self, filter: &TopicFilter, stream: &str, streams: &Streams) -> bool {
        match streams.of_filter(filter).contains(&stream) {
            true => self.last_with_all_in(filter, stream).is_some(),
            false => self.saved.history.iter().any(|layout| layout.routing.selection(stream, filter).is_some()),
        }
    }

    /// Returns the streams that the topics of `filter` have moved to from `stream`, each with its offset at the move.
    pub fn successors(&self, filter: &TopicFilter, stream: &str, streams: &Streams) -> Vec<(String, u64)> {
        let Some(layout) = self.last_with_all_in(filter, stream) else { return Vec::new() };
        let others = streams.of_filter(filter).into_iter().filter(|other| *other != stream);
        others.map(|other| (other.to_owned(), layout.next_offset(other, streams))).collect()
    }

    /// Returns whether `stream` was added after a client last read `known` at `offset`.
    pub fn is_added_since(&self, stream: &str, known: &str, offset: u64) -> bool {
        let mut without = self.saved.history.iter().filter(|layout| !layout.routing.has(stream));
        without.any(|layout| layout.moved_at.get(known).is_some_and(|end| offset <= *end))
    }
}

/// Returns whether a gateway reads ahead of a cursor with this request. Before a boundary, its filter covers the earlier
/// ones too.
fn is_scan_of(name: &Name, cursor: &Cursor, asked: &Subscribe) -> bool {
    let filter = &name.record.definition.filter;
    *filter == asked.filter || (cursor.pending.position() < cursor.selections.boundary && asked.filter.covers(filter))
}

impl Names {
    /// Describes a subscription that reads only `stream`.
    pub fn describe(&self, streams: &Streams, stream: &str, asked: &Subscribe) -> Acceptance {
        let mut left_out: Vec<_> = streams.of_filter(&asked.filter).into_iter().map(str::to_owned).collect();
        left_out.retain(|other| other != stream);
        if asked.stream.as_deref() == Some(stream) {
            let mut earlier = self.layouts.earlier(asked, stream, streams);
            earlier.retain(|(view, _)| !left_out.contains(&view.stream));
            left_out.extend(earlier.iter().map(|(view, _)| view.stream.clone()));
        }
        let log = self.cluster.as_ref().filter(|_| streams.is_replicated(stream)).and_then(|it| it.leader.identity());
        Acceptance { sub: asked.sub, left_out, log, ..Acceptance::default() }
    }

    /// If a plain subscription starts at a tagged position of a name, returns the stream that it refers to.
    pub fn followed_stream(&self, asked: &Subscribe) -> Option<(&str, MovedTopics)> {
        let StartFrom::At { stream, position } = &asked.from else { return None };
        let tag = Some(StreamTag::split_offset(position.offset).0).filter(|tag| *tag != StreamTag(0))?;
        self.table.names.values().find_map(|name| {
            let has_tag = |cursor: &&Cursor| Scope::Replicated.tag(cursor) == tag && is_scan_of(name, cursor, asked);
            if name.first_replicated().is_some_and(|first| first.stream == *stream)
                && let Some(cursor) = name.replicated_cursors().find(has_tag)
            {
                return Some((&*cursor.stream, MovedTopics { tag, selection: Selection::default(), selects_from: 0 }));
            }
            let cursor = name.cursors.iter().find(|cursor| cursor.tag == tag && is_scan_of(name, cursor, asked))?;
            let moved = MovedTopics { tag, selection: name.record.topics.clone()?, selects_from: cursor.selects_from };
            (name.first()?.stream == *stream).then_some((&*cursor.stream, moved))
        })
    }

    /// Returns whether a plain subscription to `stream` misses topics that have moved. Logs that once per stream.
    pub fn report_if_moved(&mut self, asked: &Subscribe, stream: &str, streams: &Streams) -> bool {
        // A gateway reads ahead of its own name, which does follow.
        let is_reading_ahead = || {
            self.table.names.values().any(|name| {
                let is_scanned = |it: &Cursor| {
                    it.stream == stream && (it.is_first() || !it.is_local()) && is_scan_of(name, it, asked)
                };
                name.cursors.iter().any(is_scanned)
                    && name.cursors.iter().any(|cursor| cursor.pending.members().in_flight() > 0)
            })
        };
        let history = &self.layouts.saved.history;
        let selections = history.iter().filter_map(|layout| layout.routing.selection(stream, &asked.filter));
        let mut targets = selections.flat_map(|selection| streams.routing().streams_of(&asked.filter, &selection));
        let Some(moved_to) = targets.find(|target| *target != stream).filter(|_| !is_reading_ahead()) else {
            return false;
        };
        if self.layouts.reported.insert(stream.to_owned()) {
            tracing::warn!(
                target: LOG_TARGET,
                filter = %asked.filter, stream, moved_to,
                "a subscription reads only one stream, but topics of its filter have moved to another; subscribe \
                 without a stream or start position, or use a durable subscription"
            );
        }
        true
    }
}
