//! Detects at startup which topics have moved, by comparing the streams with the saved ones.
//!
//! - **Invariant**: the layout and the followers are saved in one write. If a run fails to save them, the next one
//!   detects the same moves again, and starts at the same offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::unix_now;
use eventstream_search::StoredUntil;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;
use eventstream_storage::{StorageError, TopicFilter};
use serde::{Deserialize, Serialize};

use super::super::consumer::{Consumer, restored, saved};
use super::super::owners::KINDS;
use super::super::{DurableConsumers, Saved};
use super::{Follower, Following, Timeline};
use crate::reading::Streams;
use crate::routing::{MovedTopics, Routing, SavedFilter, Selection, StreamTag};

const LOG_TARGET: &str = "eventstream::subscribe::durable::following::moves";

const FILE: StateFile<MovesFile> = StateFile::MOVES;
/// Number of earlier layouts that are kept even if retention has deleted all their records.
const HISTORY_MIN: usize = 16;

/// The streams under one configuration.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Layout {
    pub routing: Routing,
    /// The last saved end of each stream. No record of a later layout comes before it.
    pub ends: BTreeMap<String, u64>,
    /// The end of each stream when the next layout was detected. No record of this layout comes after it.
    pub moved_at: BTreeMap<String, u64>,
    /// The UNIX time at which the next layout was detected.
    #[serde(default)]
    pub moved_ns: u64,
    /// The streams that may have any topic, because a run has not saved its layout.
    #[serde(default)]
    pub unknown: Vec<String>,
}

impl Layout {
    /// Returns the offset from which a stream may have records of a later layout.
    pub fn next_offset(&self, stream: &str, streams: &Streams) -> u64 {
        let end = self.ends.get(stream).copied().unwrap_or(0);
        match streams.named(stream).filter(|_| streams.replicated_name() != Some(stream)) {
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
}

#[derive(Default, Serialize, Deserialize)]
struct MovesFile {
    layout: Layout,
    history: Vec<Layout>,
    tags: Vec<String>,
    /// Each follower with its parts. The first part only identifies the consumer.
    followers: Vec<(Follower, Vec<Saved>)>,
    #[serde(default)]
    timelines: BTreeMap<String, Timeline>,
}

/// The layouts that a data directory has had, if they are known.
pub struct SavedLayouts(Option<MovesFile>);

impl SavedLayouts {
    pub fn of(directory: &DataDirectory) -> Self {
        Self(FILE.read(directory.path()).ok().flatten())
    }

    /// Returns whether the stream `from` may have events whose topics `streams` assigns to the stream `to`.
    pub fn may_move(&self, from: &str, to: &str, streams: &[(&str, &[TopicFilter])]) -> bool {
        let (Some(file), Ok(all)) = (&self.0, TopicFilter::parse("#")) else { return true };
        let saved = |filters: &[TopicFilter]| filters.iter().cloned().map(SavedFilter).collect();
        let new = Routing(streams.iter().map(|(name, filters)| ((*name).to_owned(), saved(filters))).collect());
        file.history.iter().chain([&file.layout]).any(|Layout { routing, unknown, .. }| {
            unknown.iter().any(|stream| stream == from)
                || routing.selection(from, &all).is_some_and(|topics| new.streams_of(&all, &topics).contains(&to))
        })
    }
}

/// Warns if topics may have entered or left the replicated stream, which has its own table of ids.
fn warn_of_forgotten_ids(previous: &Layout, streams: &Streams) {
    if let Some(stream) = streams.replicated_name()
        && (previous.routing.filters(stream) != streams.routing().filters(stream) || !previous.unknown.is_empty())
    {
        tracing::warn!(
            target: LOG_TARGET,
            "deduplication starts over for topics that were added to or removed from cluster.topics; an event from \
             before that change is stored again if its publisher resends it"
        );
    }
}

impl DurableConsumers {
    /// Restores the followers, and extends all consumers to the streams that now store their topics.
    pub(in super::super) fn follow_moves(&mut self, streams: &Streams) {
        let Some(store) = &self.store else { return };
        let file = store.read_moves().unwrap_or_else(|error| {
            tracing::error!(target: LOG_TARGET, %error, "cannot read the positions of moved topics; subscriptions whose topics have all \
                moved receive them again, and the others read only their first stream");
            None
        });
        let is_guessed = file.is_none();
        let MovesFile { layout: mut previous, mut history, tags, followers, timelines, .. } =
            file.unwrap_or_else(|| MovesFile { layout: self.guess_layout(streams), ..MovesFile::default() });
        let views: Vec<_> = streams.views().cloned().collect();
        let end = |stream: &str| streams.end_at_startup(stream).max(previous.next_offset(stream, streams));
        previous.moved_at = views.iter().map(|view| (view.stream.clone(), end(&view.stream))).collect();
        previous.moved_ns = unix_now();
        // A run that could not save its layout may have stored any topic in any stream that has grown.
        let has_grown = |(stream, end): &(&String, &u64)| **end > previous.next_offset(stream, streams);
        let grown = previous.moved_at.iter().filter(|_| store.are_moves_unsaved()).filter(has_grown);
        let uncertain = Vec::from_iter(grown.map(|(stream, _)| &**stream).filter(|it| !streams.is_replicated(it)));
        let has_moved = previous.routing != *streams.routing() || !uncertain.is_empty();
        previous.unknown.extend(uncertain.iter().map(|stream| (*stream).to_owned()));
        warn_of_forgotten_ids(&previous, streams);
        history.extend((has_moved || !previous.unknown.is_empty()).then(|| previous.clone()));
        history.iter_mut().for_each(|layout| layout.fit_to(streams));
        let expired_count = history.iter().take_while(|layout| layout.has_expired(streams)).count();
        history.drain(..expired_count.min(history.len().saturating_sub(HISTORY_MIN)));
        let ends =
            views.iter().map(|view| (view.stream.clone(), previous.next_offset(&view.stream, streams))).collect();
        let layout = Layout { routing: streams.routing().clone(), ends, ..Layout::default() };
        if has_moved || (is_guessed && views.len() > 1) {
            self.save_due = Some(0);
        }
        let is_dirty = has_moved || is_guessed || !followers.is_empty();
        self.following = Following { tags, history, layout, views, is_dirty, ..Following::default() };
        followers.into_iter().for_each(|(follower, parts)| self.restore_follower(follower, parts, streams));
        self.restore_timelines(timelines, streams);
        let mut ids: Vec<u32> = self.ids.values().copied().collect();
        ids.sort_unstable();
        for id in ids {
            let Consumer { stream, filter, .. } = &self.consumers[&id];
            let selection = previous.routing.selection(stream, filter).or_else(|| is_guessed.then(Selection::default));
            let is_uncertain = uncertain.iter().any(|other| other != stream);
            if let Some(selection) =
                selection.filter(|topics| is_uncertain || streams.routing().streams_of(filter, topics) != [stream])
            {
                let selects_from = streams.end_at_startup(stream);
                self.make_follower(id, Follower { selection, selects_from, ..Follower::default() });
            }
            self.extend_follower(id, &previous, &uncertain, streams);
        }
        if has_moved
            && self.save_moves().is_err()
            && let Some(Err(error)) = self.store.as_ref().map(|store| store.mark_moves_unsaved())
        {
            tracing::error!(target: LOG_TARGET, %error, "cannot record that topics have moved; fix the disk before you move them again");
        }
    }

    /// Describes the earlier layouts for searches, because retention in a topic's old stream affects them too.
    pub(crate) fn stored_until(&self, streams: &Streams) -> StoredUntil {
        let (history, replicated) = (self.following.history.clone(), streams.replicated_name().map(str::to_owned));
        Arc::new(move |stream: &str, filter: &TopicFilter| {
            let matching = history.iter().filter(|layout| {
                // The replicated stream's end may be unknown at startup.
                let had_records =
                    replicated.as_deref() == Some(stream) || layout.moved_at.get(stream).is_some_and(|end| *end > 0);
                had_records && layout.routing.selection(stream, filter).is_some()
            });
            matching.map(|layout| layout.moved_ns).max()
        })
    }

    /// Returns the likely layout of a run that saved none: the current streams without those that are still unused.
    fn guess_layout(&self, streams: &Streams) -> Layout {
        let mut routing = streams.routing().clone();
        routing.0.retain(|(name, filters)| {
            filters.is_empty()
                || streams.end_at_startup(name) > 0
                || streams.replicated_name() == Some(name)
                || self.consumers.values().any(|consumer| consumer.stream == *name)
        });
        let names = streams.views().map(|view| &view.stream);
        let used = names.filter(|name| streams.len() > 1 && streams.end_at_startup(name) > 0);
        let unknown = used.filter(|name| routing.filters(name).is_none_or(<[_]>::is_empty)).cloned().collect();
        Layout { routing, unknown, ..Layout::default() }
    }

    fn restore_follower(&mut self, follower: Follower, parts: Vec<Saved>, streams: &Streams) {
        let mut parts = parts.into_iter();
        let Some(first) = parts.next() else { return };
        let other_kinds = KINDS.into_iter().filter(|_| follower.is_edited);
        let mut kinds = std::iter::once(first.kind).chain(other_kinds);
        let Some(id) = kinds.find_map(|kind| self.id_of(kind, false, &first.name)) else { return };
        // An older version may have deleted the consumer, and reused its name.
        let Consumer { stream, filter, .. } = &self.consumers[&id];
        if *stream == first.stream && (follower.is_edited || filter.as_str() == first.filter) {
            self.make_follower(id, follower);
            parts.for_each(|part| self.set_part(id, part, streams));
        }
    }

    /// Turns a consumer into a follower, unless it already is one.
    pub(super) fn make_follower(&mut self, id: u32, follower: Follower) {
        let Some(first) = self.consumers.get_mut(&id).filter(|first| first.moved.is_none()) else { return };
        self.shared_readers.detach(id, first);
        let (selection, selects_from) = (Arc::new(follower.selection.clone()), follower.selects_from);
        first.moved = Some(MovedTopics { tag: StreamTag::default(), selection, selects_from });
        self.following.followers.insert(id, Follower { parts: vec![id], ..follower });
    }

    pub(in super::super) fn part_in(&self, id: u32, stream: &str) -> Option<u32> {
        self.parts(id).into_iter().find(|part| self.consumers[part].stream == stream)
    }

    /// Adds a further part to a follower, or replaces the one in the same stream.
    pub(super) fn set_part(&mut self, id: u32, part: Saved, streams: &Streams) {
        let known = self.part_in(id, &part.stream);
        let Following { followers, tags, is_dirty, .. } = &mut self.following;
        let index = tags.iter().position(|stream| *stream == part.stream).unwrap_or(tags.len());
        let Ok(tag) = u8::try_from(index + 1).map(StreamTag) else {
            tracing::error!(
                target: LOG_TARGET,
                name = part.name,
                stream = part.stream,
                "a subscription cannot follow its topics, because \
                255 streams have been followed; create it again"
            );
            return;
        };
        tags.extend((index == tags.len()).then(|| part.stream.clone()));
        // The replicated stream is never truncated, but this node may not know yet how much of it is committed.
        let is_replicated = streams.replicated_name() == Some(&part.stream);
        let part = if is_replicated { restored(part, &Streams::default()) } else { restored(part, streams) };
        let (Ok(mut part), Some(follower)) = (part, followers.get_mut(&id)) else { return };
        part.payload_filter.clone_from(&self.consumers[&id].payload_filter);
        part.moved = self.consumers[&id].moved.clone().map(|moved| MovedTopics { tag, selects_from: 0, ..moved });
        follower.parts.extend(known.is_none().then_some(self.next_id));
        self.consumers.insert(known.unwrap_or(self.next_id), part);
        (self.next_id, *is_dirty) = (self.next_id + 1, true);
    }

    /// Like [`set_part`](Self::set_part), for a part that starts at `next` in `stream`.
    pub(super) fn start_part(&mut self, id: u32, stream: &str, next: u64, streams: &Streams) {
        let epoch = streams.named(stream).map_or(0, |view| view.last_epoch());
        self.set_part(id, saved(&self.consumers[&id]).at(stream.to_owned(), epoch, next), streams);
    }

    fn extend_follower(&mut self, id: u32, previous: &Layout, uncertain: &[&str], streams: &Streams) {
        let Some(follower) = self.following.followers.get(&id) else { return };
        let (filter, replicated) = (&self.consumers[&id].filter, streams.replicated_name());
        let mut current = streams.routing().streams_of(filter, &follower.selection);
        current.retain(|stream| !follower.is_per_log || replicated != Some(stream));
        let all_replicated = replicated.filter(|name| follower.is_per_log || streams.of_filter(filter) == [*name]);
        let spans_logs = all_replicated.is_none() && !self.is_of_bridge(&self.consumers[&id]);
        let has_moved = previous.routing != *streams.routing() || follower.parts.len() == 1;
        // The leader has delivered the replicated records since it adopted the consumer.
        let outdated = replicated.filter(|_| follower.is_adopted && all_replicated.is_none());
        for stream in current.iter().chain(uncertain).copied().chain(outdated) {
            if self.part_in(id, stream).is_none() || outdated == Some(stream) {
                tracing::info!(target: LOG_TARGET, name = %self.consumers[&id].name, stream, "a subscription follows its topics to a stream");
                self.start_part(id, stream, previous.next_offset(stream, streams), streams);
            }
        }
        let leased = replicated.filter(|name| spans_logs && self.part_in(id, name).is_some());
        if has_moved && all_replicated.or(leased).is_none() && replicated.is_some_and(|name| current.contains(&name)) {
            tracing::warn!(
                target: LOG_TARGET,
                name = %self.consumers[&id].name,
                "only some topics of a bridge are replicated, so it stays on this node; a bridge with the same group \
                 on another node receives the replicated events too"
            );
        }
        let awaits_edit = self.periods(&self.consumers[&id].name).iter().any(|period| !period.is_applied);
        let is_reunited = streams.of_filter(&self.consumers[&id].filter) == [&self.consumers[&id].stream];
        let leader_part = all_replicated.or(leased).and_then(|stream| self.part_in(id, stream));
        let Some(follower) = self.following.followers.get_mut(&id) else { return };
        (follower.leader_part, follower.leased_stream) = (leader_part, leased.map(str::to_owned));
        if is_reunited {
            // Like a consumer whose topics never moved, it reads all that its own stream has.
            follower.selection = Selection::default();
        }
        follower.awaits_take_back |= outdated.is_some();
        follower.is_adopted &= leader_part.is_some();
        follower.barriers.extend(has_moved.then(|| previous.moved_at.clone()));
        for part in &follower.parts {
            let Some(part) = self.consumers.get_mut(part) else { continue };
            part.moved.iter_mut().for_each(|moved| moved.selection = Arc::new(follower.selection.clone()));
            let (known_end, end) = (previous.next_offset(&part.stream, streams), streams.end_at_startup(&part.stream));
            let left_at = follower.left_at.remove(&part.stream);
            if streams.named(&part.stream).is_none() && part.pending.position() < left_at.unwrap_or(known_end) {
                tracing::warn!(target: LOG_TARGET, name = %part.name, stream = part.stream, "a stream was deleted before a subscription had read all of it");
            }
            if !awaits_edit && left_at.is_some_and(|left_at| part.pending.next() >= left_at) {
                part.pass_to(known_end);
            }
            if !current.contains(&&*part.stream) && replicated != Some(&part.stream) {
                // An older version with other streams may have written the records after the known end.
                follower.left_at.insert(part.stream.clone(), left_at.filter(|_| known_end == end).unwrap_or(end));
            }
        }
    }

    pub(super) fn save_moves_soon(&mut self) {
        self.following.is_dirty = true;
        self.save_due = Some(0);
    }

    /// Saves the layout and the followers if they have changed.
    pub(in super::super) fn save_moves(&mut self) -> Result<(), StorageError> {
        let Following { followers, timelines, tags, history, layout, views, is_dirty, .. } = &mut self.following;
        for id in followers.values().flat_map(|follower| &follower.parts[1..]) {
            *is_dirty |= self.consumers.get_mut(id).is_some_and(|part| std::mem::take(&mut part.is_dirty));
        }
        let Some(store) = self.store.as_ref().filter(|_| *is_dirty) else { return Ok(()) };
        for view in views {
            layout.ends.entry(view.stream.clone()).and_modify(|end| *end = view.end_offset().max(*end));
        }
        let parts = |follower: &Follower| follower.parts.iter().map(|id| saved(&self.consumers[id])).collect();
        let followers = Vec::from_iter(followers.values().map(|follower| (follower.clone(), parts(follower))));
        let file = MovesFile {
            layout: layout.clone(),
            history: history.clone(),
            tags: tags.clone(),
            followers,
            timelines: timelines.clone(),
        };
        store.write_moves(&FILE.encode(&file))?;
        *is_dirty = false;
        Ok(())
    }

    /// Makes the last save include the streams' ends, so that a consumer that follows its topics to one of them does
    /// not count its older records as lag.
    pub(in super::super) fn note_stream_ends(&mut self) {
        if self.following.views.len() > 1 && (!self.ids.is_empty() || self.cluster.is_some()) {
            self.save_moves_soon();
        }
    }
}
