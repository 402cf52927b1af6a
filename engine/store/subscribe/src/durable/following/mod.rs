//! Lets consumers follow their topics to other streams.
//!
//! A consumer's topics are those that match its filter and were stored in its streams when it was created. If they span
//! several streams, or once any of them move, it is a [`Follower`], with one *part* for each stream. A part is a
//! [`Consumer`] with its own position. The first part keeps the name, and stays in the positions file.
//!
//! ```text
//!   moves       detects moves at startup, and saves the followers
//!   history     gives new readers the records from before the moves
//!   serving     delivers the parts' records in the order of the moves
//!   replicated  hands consumers to the cluster's leader
//!   take_back   takes them back when their topics are no longer replicated
//!   logs        creates consumers for several streams, and gives a bridge in the engine's file one for each log
//!   leases      shares the replicated part of other such consumers among the nodes
//!   edits       adapts a bridge's consumer to its changed settings
//!   boundaries  records the offsets at which those settings have changed
//! ```
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a record that was logged before a move is delivered before any that was logged after it.

mod boundaries;
mod edits;
mod history;
mod leases;
mod logs;
mod moves;
mod replicated;
mod serving;
mod take_back;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use serde::{Deserialize, Serialize};

use self::boundaries::Timeline;
pub use self::boundaries::{BridgeEdit, BridgeSelection, Offsets};
use self::leases::Leases;
pub(super) use self::leases::leased_name;
pub(crate) use self::logs::{NO_TOPICS, STANDBY};
use self::moves::Layout;
pub use self::moves::SavedLayouts;
use self::replicated::Handoffs;
use super::consumer::{Consumer, listed};
use super::{DurableConsumers, Key, Listed, Saved};
use crate::reading::Streams;
use crate::request::{StartFrom, Subscribe};
use crate::routing::{MovedTopics, Selection, StreamTag};

const LOG_TARGET: &str = "eventstream::subscribe::durable::following";

/// The followers, and the history of the streams.
#[derive(Default)]
pub(super) struct Following {
    /// The followers, by the ID of their first part.
    followers: BTreeMap<u32, Follower>,
    /// The selections of each bridge, by its group.
    timelines: BTreeMap<String, Timeline>,
    /// The groups that the last reload has edited, each with its earlier timeline and its paused parts.
    undo: Vec<(String, Timeline, Vec<u32>)>,
    /// The followed streams. A stream's tag is its index plus one.
    tags: Vec<String>,
    /// The earlier layouts, oldest first.
    history: Vec<Layout>,
    layout: Layout,
    views: Vec<Arc<eventstream_storage::log::View>>,
    is_dirty: bool,
    handoffs: Handoffs,
    leases: Leases,
    /// The streams whose plain subscribers have been reported in the log.
    reported: BTreeSet<String>,
    /// The replicated names that have been reported because they lack this node's earlier records.
    reported_names: BTreeSet<String>,
}

/// A consumer whose topics have moved, or span several streams.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Follower {
    selection: Selection,
    /// The offset before which the first part ignores the selection, as a consumer without further parts does.
    #[serde(default)]
    selects_from: u64,
    /// The end offset of each stream at every move that still has unacknowledged records before it, oldest first.
    barriers: VecDeque<BTreeMap<String, u64>>,
    /// For each stream that no longer stores any of the topics, the offset at which they left it.
    left_at: BTreeMap<String, u64>,
    /// Whether the latest member requested only the first stream.
    is_pinned: bool,
    /// Whether the cluster's leader has stored the position in the replicated stream.
    is_adopted: bool,
    /// Whether the leader may still have that position, although the topics are no longer all replicated.
    #[serde(default)]
    awaits_take_back: bool,
    /// Whether a replicated consumer with the same name reads the replicated stream. See [`logs`].
    #[serde(default)]
    is_per_log: bool,
    /// Whether a bridge has changed the filter or the kind, so that a crash may have left others in the first part.
    #[serde(default)]
    is_edited: bool,
    /// The replicated stream, if its part needs one of the [`leases`].
    #[serde(skip)]
    leased_stream: Option<String>,
    /// The latest member's user, unless it is given the name. The leader leases only that user's position to this node.
    #[serde(skip)]
    required_owner: Option<String>,
    /// The UNIX time from which the name reads, if a member created it in this run.
    #[serde(skip)]
    start_ns: u64,
    /// The time until which this node may deliver that part, if it holds the lease.
    #[serde(skip)]
    leased_until: Nanos,
    /// The ID of the replicated part, if the leader serves it or this node lacks its lease.
    #[serde(skip)]
    leader_part: Option<u32>,
    #[serde(skip)]
    parts: Vec<u32>,
    /// The index of the part that is served first.
    #[serde(skip)]
    turn: usize,
}

impl Follower {
    /// Returns the parts that this node delivers.
    fn local_parts(&self) -> impl Iterator<Item = u32> {
        self.parts.iter().copied().filter(|id| Some(*id) != self.leader_part)
    }

    /// Returns the offset after the last record that may belong to a part.
    fn end(&self, part: &Consumer, streams: &Streams) -> u64 {
        let end = streams.named(&part.stream).map_or(0, |view| view.end_offset());
        self.left_at.get(&part.stream).map_or(end, |left_at| end.min(*left_at))
    }

    fn lag(&self, part: &Consumer, streams: &Streams) -> u64 {
        self.end(part, streams).saturating_sub(part.pending.position())
    }
}

/// Returns whether a gateway reads ahead of a part with this filter. Before a boundary, it covers the earlier ones too.
fn is_scan_of(part: &Consumer, asked: &Subscribe) -> bool {
    part.filter == asked.filter
        || (part.pending.position() < part.selections.boundary && asked.filter.covers(&part.filter))
}

impl DurableConsumers {
    /// Returns the IDs of a consumer's parts, starting with its own.
    pub(super) fn parts(&self, id: u32) -> Vec<u32> {
        self.following.followers.get(&id).map_or_else(|| vec![id], |follower| follower.parts.clone())
    }

    /// Like [`parts`](Self::parts), without the part that the cluster's leader serves.
    pub(super) fn local_parts(&self, id: u32) -> Vec<u32> {
        self.following.followers.get(&id).map_or_else(|| vec![id], |follower| follower.local_parts().collect())
    }

    pub(super) fn require_owner(&mut self, id: u32, user: Option<&str>) {
        self.following.followers.entry(id).and_modify(|follower| follower.required_owner = user.map(str::to_owned));
    }

    pub(super) fn is_per_log(&self, id: u32) -> bool {
        self.following.followers.get(&id).is_some_and(|follower| follower.is_per_log)
    }

    /// Returns the parts whose positions only this node has.
    pub(super) fn own_parts(&self, id: u32) -> Vec<u32> {
        let leased = self.leased_part(id).map(|(part, _)| part);
        self.local_parts(id).into_iter().filter(|part| Some(*part) != leased).collect()
    }

    /// Returns whether the cluster's leader may have a local consumer's position in the replicated stream.
    pub(super) fn has_position_on_leader(&self, id: u32, streams: &Streams) -> bool {
        let is_replicated = |name| streams.of_filter(&self.consumers[&id].filter).contains(&name);
        self.following.followers.get(&id).is_some_and(|follower| {
            follower.leased_stream.is_some()
                || follower.leader_part.is_some()
                || (follower.is_per_log && streams.replicated_name().is_some_and(is_replicated))
        })
    }

    /// Restores the order of a follower's parts after an operator has moved them. `replicated` is the leader's position.
    pub(super) fn restart_follower(&mut self, id: u32, replicated: Option<Saved>, streams: &Streams) {
        let barriers = self.barriers(&self.consumers[&id].filter, streams);
        let Some(follower) = self.following.followers.get_mut(&id) else { return };
        follower.barriers = barriers;
        self.following.is_dirty = true;
        replicated.into_iter().for_each(|position| self.set_leased_part(id, position, streams));
    }

    /// Returns the part that delivered `offset` to a member, and the record's offset in its stream.
    pub(super) fn locate(&self, id: u32, offset: u64) -> (u32, u64) {
        let (tag, untagged) = StreamTag::split_offset(offset);
        let mut parts = self.following.followers.get(&id).into_iter().flat_map(|follower| &follower.parts);
        parts.find(|part| self.consumers[part].tag() == tag).map_or((id, offset), |part| (*part, untagged))
    }

    /// Returns the parts that a new member reads. A request for the first stream is limited to that stream, for as long
    /// as it is configured.
    pub(super) fn parts_to_join(&mut self, id: u32, asked: &Subscribe, streams: &Streams) -> Vec<u32> {
        let Some(follower) = self.following.followers.get_mut(&id) else { return vec![id] };
        let Consumer { name, stream, .. } = &self.consumers[&id];
        let is_pinned = asked.stream.as_ref() == Some(stream) && streams.routing().has(stream);
        if is_pinned && !follower.is_pinned {
            tracing::warn!(
                target: LOG_TARGET,
                %name, %stream,
                "topics of a subscription have moved, but its client requests only their old stream; remove `stream` \
                 from the subscription to receive them"
            );
        }
        self.following.is_dirty |= std::mem::replace(&mut follower.is_pinned, is_pinned) != is_pinned;
        // A bridge finishes the streams that it read before its `stream` was edited.
        let mut periods = self.following.timelines.get(&**name).into_iter().flat_map(|timeline| &timeline.periods);
        let is_edited = periods.any(|period| period.selection.stream != asked.stream);
        let is_left = |part: &u32| is_edited && follower.left_at.contains_key(&self.consumers[part].stream);
        follower.local_parts().filter(|part| !is_pinned || *part == id || is_left(part)).collect()
    }

    /// Removes the further parts of a deleted consumer.
    pub(super) fn remove_follower(&mut self, id: u32) {
        if let Some(follower) = self.following.followers.remove(&id) {
            follower.parts.iter().for_each(|part| _ = self.consumers.remove(part));
            self.save_moves_soon();
        }
    }

    /// Clears the boundaries of a deleted consumer, unless they belong to a bridge with the same name.
    pub(super) fn remove_boundaries(&mut self, name: &str) {
        let is_in_use = self.local_id(name).is_some_and(|id| self.is_of_bridge(&self.consumers[&id]));
        if !is_in_use && self.following.timelines.remove(name).is_some() {
            self.save_moves_soon();
        }
    }

    fn member_keys(&self, id: u32) -> Vec<Key> {
        self.consumers[&id].pending.members().iter().map(|member| member.key).collect()
    }

    /// Describes a consumer with all its parts. The stream and position are those of the part that is next in line.
    pub(super) fn list_one(&self, id: u32, streams: &Streams) -> Listed {
        let list = |part: &Consumer| listed(part, self.shared_readers.next_of(part), streams);
        let mut all = list(&self.consumers[&id]);
        let Some(follower) = self.following.followers.get(&id) else {
            for (stream, start) in self.unreplicated_starts(&self.consumers[&id], streams) {
                let unread = streams.named(&stream).map_or(0, |view| view.end_offset().saturating_sub(start));
                all.lag = all.lag.map(|lag| lag + unread);
                all.unread_streams.push(stream);
            }
            return all;
        };
        let is_listed = |part: &&u32| {
            let is_listed_by_leader = follower.is_per_log || follower.leased_stream.is_some();
            Some(**part) != follower.leader_part || !(is_listed_by_leader || self.is_handed_off(id, streams))
        };
        let parts: Vec<_> = follower.parts.iter().filter(is_listed).map(|part| &self.consumers[part]).collect();
        let is_open =
            |part: &&&Consumer| !follower.left_at.contains_key(&part.stream) || follower.lag(part, streams) > 0;
        let urgency = |part: &&&Consumer| (part.pending.in_flight() == 0, follower.lag(part, streams) == 0);
        if let Some(next) = parts.iter().filter(is_open).min_by_key(urgency).map(|part| list(part)) {
            (all.stream, all.position) = (next.stream, next.position);
        }
        all.offsets = parts.iter().filter(is_open).flat_map(|part| list(part).offsets).collect();
        all.lag = Some(parts.iter().map(|part| follower.lag(part, streams)).sum());
        all.in_flight = parts.iter().map(|part| part.pending.in_flight()).sum();
        all.delayed = parts.iter().map(|part| part.pending.delays().len() as u64).sum();
        all.late_members = parts.iter().map(|part| part.pending.late_members()).max().unwrap_or(0);
        if follower.is_pinned {
            all.unread_streams = parts[1..].iter().filter(is_open).map(|part| part.stream.clone()).collect();
        }
        all
    }

    /// If a plain subscription starts at a tagged position of a follower, returns the stream that it refers to.
    pub(crate) fn followed_stream(&self, asked: &Subscribe) -> Option<(&str, MovedTopics)> {
        let StartFrom::At { stream, position } = &asked.from else { return None };
        self.following.followers.keys().find_map(|id| {
            let (first, part) = (&self.consumers[id], &self.consumers[&self.locate(*id, position.offset).0]);
            let is_match = first.stream == **stream && is_scan_of(part, asked) && !part.is_first_part();
            Some((&*part.stream, part.moved.clone().filter(|_| is_match)?))
        })
    }

    /// Returns whether a plain subscription to `stream` misses topics that have moved. Logs that once per stream.
    pub(crate) fn report_if_moved(&mut self, asked: &Subscribe, stream: &str, streams: &Streams) -> bool {
        // A gateway reads ahead of its own consumer, which does follow.
        let is_reading_ahead = || {
            self.ids.values().any(|id| {
                let is_busy = || self.parts(*id).iter().any(|part| self.consumers[part].pending.in_flight() > 0);
                self.consumers[id].stream == stream && is_scan_of(&self.consumers[id], asked) && is_busy()
            })
        };
        let history = &self.following.history;
        let selections = history.iter().filter_map(|layout| layout.routing.selection(stream, &asked.filter));
        let mut targets = selections.flat_map(|selection| streams.routing().streams_of(&asked.filter, &selection));
        let Some(moved_to) = targets.find(|target| *target != stream).filter(|_| !is_reading_ahead()) else {
            return false;
        };
        if self.following.reported.insert(stream.to_owned()) {
            tracing::warn!(
                target: LOG_TARGET,
                filter = %asked.filter, stream, moved_to,
                "a subscription reads only one stream, but topics of its filter have moved to another; subscribe \
                 without a stream or start position, or use a durable subscription"
            );
        }
        true
    }

    /// Returns whether `stream` was added after a client last read `known` at `offset`.
    pub(crate) fn is_added_since(&self, stream: &str, known: &str, offset: u64) -> bool {
        let mut without = self.following.history.iter().filter(|layout| !layout.routing.has(stream));
        without.any(|layout| layout.moved_at.get(known).is_some_and(|end| offset <= *end))
    }
}
