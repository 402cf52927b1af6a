//! Gives a new reader the records that its topics have left in other streams, in the order of the moves.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a new follower is saved before its name, so a crash cannot leave the name without its history.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::TopicFilter;
use eventstream_storage::log::{Item, Start, View};

use super::super::consumer::{made, start};
use super::super::{DurableConsumers, Joining};
use super::{Follower, LOG_TARGET};
use crate::frames::Refusal;
use crate::reading::Streams;
use crate::request::{StartFrom, Subscribe};
use crate::routing::Routing;

/// Time for which a request may search a stream for its first record. Delivery continues from there.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(50);
const SEARCH_STEP_RECORDS: u64 = 1024;

/// The streams that topics used to be stored in, each with the offsets that may belong to them.
pub(in super::super) type Earlier = Vec<(Arc<View>, Range<u64>)>;

/// Removes leading offsets that do not match `filter`. Unreadable ones stay, so that delivery reports them.
fn skip_other_topics(view: &Arc<View>, filter: &TopicFilter, offsets: Range<u64>) -> Range<u64> {
    let Ok(mut reader) = view.reader(Start::At(view.position(offsets.start)), Some(filter.clone())) else {
        return offsets;
    };
    let (Range { mut start, end }, deadline) = (offsets, Instant::now() + SEARCH_TIMEOUT);
    while start < end && Instant::now() < deadline {
        match reader.read_before(end.min(start + SEARCH_STEP_RECORDS)) {
            Ok(Some(Item::Record(record))) => return record.offset..end,
            Ok(None) => start = reader.offset(),
            Ok(Some(Item::Gap(_))) | Err(_) => break,
        }
    }
    start..end
}

impl DurableConsumers {
    /// Returns, for each move, the offsets that a reader of `filter` must reach in all streams before it continues.
    pub(crate) fn barriers(&self, filter: &TopicFilter, streams: &Streams) -> VecDeque<BTreeMap<String, u64>> {
        let history = &self.following.history;
        let mut barriers: VecDeque<_> = history.iter().map(|layout| layout.moved_at.clone()).collect();
        let Some(view) = streams.replicated_name().and_then(|name| streams.named(name)) else { return barriers };
        // A node knows only a lower bound for the replicated stream's end at a move. That stream is therefore read as
        // early as possible: up to the next move that may have added topics to it.
        let topics = |routing: &Routing| routing.selection(&view.stream, filter);
        let (mut after, mut end) = (topics(streams.routing()), view.end_offset());
        for (layout, barrier) in history.iter().zip(&mut barriers).rev() {
            let (before, known) = (topics(&layout.routing), layout.next_offset(&view.stream, streams));
            let adds = after.is_some_and(|after| !before.as_ref().is_some_and(|before| before.covers(&after, filter)));
            (after, end) = (before, if adds || !layout.unknown.is_empty() { known } else { end.max(known) });
            barrier.insert(view.stream.clone(), end);
        }
        barriers
    }

    /// Returns the records in other streams that a request has asked for, of the topics that `stream` stores now.
    pub(in super::super) fn earlier(&self, asked: &Subscribe, stream: &str, streams: &Streams) -> Earlier {
        let starts_in_past = matches!(asked.from, StartFrom::Earliest | StartFrom::Time(_));
        let Some(topics) = streams.routing().selection(stream, &asked.filter).filter(|_| starts_in_past) else {
            return Vec::new();
        };
        let (history, barriers) = (&self.following.history, self.barriers(&asked.filter, streams));
        let others = self.following.views.iter().filter(|view| view.stream != stream);
        let found = others.filter_map(|view| {
            let name = &view.stream;
            let mut layouts = (0..history.len()).filter(|at| {
                history[*at].unknown.contains(name)
                    || history[*at].routing.streams_of(&asked.filter, &topics).contains(&name.as_str())
            });
            let first = layouts.next()?;
            let end = *barriers[layouts.next_back().unwrap_or(first)].get(name)?;
            let entered_at = history[..first].last().map_or(0, |before| before.next_offset(name, streams));
            let from = start(asked, [true; 3], view).unwrap_or(0).max(entered_at);
            Some((view.clone(), skip_other_topics(view, &asked.filter, from..end)))
        });
        found.filter(|(_, offsets)| !offsets.is_empty()).collect()
    }

    /// Warns once if a replicated name lacks this node's earlier records, because it was created on another node.
    pub(in super::super) fn report_unread_history(&mut self, joining: &Joining<'_>, stream: &str) {
        let Joining { asked, options, streams, .. } = joining;
        if joining.wants_replicated().is_none()
            && self.id_of(joining.kind(), false, &options.name).is_none()
            && !self.following.reported_names.contains(&options.name)
            && let Some((view, _)) = self.earlier(asked, stream, streams).first()
        {
            self.following.reported_names.insert(options.name.clone());
            tracing::warn!(
                target: LOG_TARGET,
                name = options.name, stream = view.stream,
                "a subscription does not receive this node's events from before its topics were replicated; read them \
                 from this node under another name, and set its `stream`"
            );
        }
    }

    /// Creates a consumer that receives the `earlier` records of its topics, and those in `view` from offset `next`.
    pub(in super::super) fn create_with_history(
        &mut self,
        joining: &Joining<'_>,
        (view, next): (&Arc<View>, u64),
        earlier: &Earlier,
        now: Nanos,
    ) -> Result<u32, Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        if earlier.is_empty() {
            return self.create(made(joining.kind(), joining, view, next), now);
        }
        if options.wants_runs {
            tracing::warn!(
                target: LOG_TARGET,
                name = options.name,
                "a new subscription receives events from before its topics moved, with other keys than older names got. \
                 A target that already has them stores them again; to skip them, start at a time, or set `stream`"
            );
        }
        // This is what remains of a name that was handed to the leader, and deleted there.
        if let Some(old) = self.id_of(joining.kind(), false, &options.name) {
            self.evict(old, now);
            self.delete_by_id(old).map_err(|error| Refusal::new("not_kept", error))?;
        }
        let is_local = |view: &View| streams.replicated_name() != Some(&view.stream);
        let mut parts: Vec<_> = earlier.iter().map(|(view, offsets)| (view, offsets.start)).collect();
        // The first part must be local. If it is the current stream, its events have the same positions for all names.
        parts.insert(if is_local(view) { 0 } else { parts.len() }, (view, next));
        let id = self.insert(made(joining.kind(), joining, parts[0].0, parts[0].1), now);
        let left = earlier.iter().filter(|(view, _)| is_local(view));
        let follower = Follower {
            selection: streams.routing().selection(&view.stream, &asked.filter).unwrap_or_default(),
            selects_from: u64::MAX,
            barriers: self.barriers(&asked.filter, streams),
            left_at: left.map(|(view, offsets)| (view.stream.clone(), offsets.end)).collect(),
            ..Follower::default()
        };
        self.make_follower(id, follower);
        for (view, next) in &parts[1..] {
            self.start_part(id, &view.stream, *next, streams);
        }
        let leader_part = self.part_in(id, &view.stream).filter(|_| !is_local(view));
        self.following.followers.entry(id).and_modify(|follower| follower.leader_part = leader_part);
        self.save_new(id)
    }
}
