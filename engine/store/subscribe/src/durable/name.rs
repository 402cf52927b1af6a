//! The record of one durable subscription or consumer group.
//!
//! A name's topics are those that match its filter and were stored in its streams when it was created. If some move to
//! another stream, or a bridge's selection changes, a new *period* begins.
//!
//! - **Invariant**: a record of one period is delivered before any of the next.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_names::pending::{Key, Load};
use eventstream_names::{Definition, NameKind};
use eventstream_storage::runs::Runs;
use serde::{Deserialize, Serialize};

use super::Offsets;
use super::cursor::{Cursor, SavedCursor};
use super::member::{Member, Scope};
use crate::filter::MeteredFilter;
use crate::reading::Streams;
use crate::routing::Selection;

/// The part of a name that is saved, besides its cursors.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub kind: NameKind,
    pub name: String,
    /// The user that the name [belongs to](super::owners).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    pub definition: Definition,
    /// The name's topics. `None` while they are all of its only stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topics: Option<Selection>,
    /// The end of each earlier period that still has unacknowledged records, oldest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub periods: VecDeque<Offsets>,
    /// Whether the latest member has requested only the first stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
    /// Whether a bridge reads the replicated streams and the others with separate members. Every node can then run it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_per_log: bool,
}

impl Record {
    pub fn new(kind: NameKind, name: String, owner: Option<String>, definition: Definition) -> Self {
        let periods = VecDeque::new();
        Self { kind, name, owner, definition, topics: None, periods, is_pinned: false, is_per_log: false }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedName {
    pub record: Record,
    pub cursors: Vec<SavedCursor>,
}

/// A subscription that is waiting to become a member. A name has one at a time.
pub(super) struct Joiner {
    pub key: Key,
    pub scope: Scope,
    pub required_owner: Option<String>,
    /// Whether the name exists only if this join succeeds.
    pub creates_name: bool,
    /// Whether the name is new on this node, and the leader has not accepted it yet.
    pub is_tentative: bool,
}

pub(super) struct Name {
    pub record: Record,
    pub cursors: Vec<Cursor>,
    pub members: Vec<Member>,
    pub joiner: Option<Joiner>,
    /// The compiled `where` filter, which the first member supplies. `None` while there are no members.
    pub compiled_filter: Option<MeteredFilter>,
    /// Whether the record has changed since the last save.
    pub is_dirty: bool,
    /// Whether the name is on the schedule's awake list, and the time at which the schedule wakes it.
    pub is_awake: bool,
    pub alarm: Option<Nanos>,
    /// The index of the cursor that is served first.
    pub turn: usize,
    /// The cursor whose seats know their members' load in the other cursors.
    pub focus: Option<usize>,
    /// Number of periods that were delivered when this cycle began.
    pub delivered_periods: usize,
}

impl Name {
    pub fn new(record: Record) -> Self {
        Self {
            record,
            cursors: Vec::new(),
            members: Vec::new(),
            joiner: None,
            compiled_filter: None,
            is_dirty: true,
            is_awake: false,
            alarm: None,
            turn: 0,
            focus: None,
            delivered_periods: 0,
        }
    }

    pub fn restored(SavedName { record, cursors }: SavedName, streams: &Streams) -> Self {
        let by_topic = record.definition.by_topic;
        let cursors = cursors.into_iter().map(|saved| Cursor::restored(saved, by_topic, streams)).collect();
        Self { cursors, ..Self::new(record) }
    }

    pub fn saved(&self) -> SavedName {
        SavedName { record: self.record.clone(), cursors: self.cursors.iter().map(Cursor::saved).collect() }
    }

    /// Returns the cursor of the local stream in which the name was created.
    pub fn first(&self) -> Option<&Cursor> {
        self.cursors.iter().find(|cursor| cursor.is_first())
    }

    /// Returns whether this node stores the name. Otherwise, it has it only for as long as it has members or a lease.
    pub fn is_stored(&self) -> bool {
        self.first().is_some()
    }

    pub fn is_in_use(&self) -> bool {
        !self.members.is_empty() || self.joiner.is_some()
    }

    pub fn cursor_in(&self, stream: &str) -> Option<usize> {
        self.cursors.iter().position(|cursor| cursor.stream == stream)
    }

    pub fn local_cursors(&self) -> impl Iterator<Item = &Cursor> {
        self.cursors.iter().filter(|cursor| cursor.is_local())
    }

    pub fn replicated_cursors(&self) -> impl Iterator<Item = &Cursor> {
        self.cursors.iter().filter(|cursor| cursor.is_replicated())
    }

    /// Returns the cursor in the replicated stream that the name has had the longest.
    pub fn first_replicated(&self) -> Option<&Cursor> {
        self.replicated_cursors().min_by_key(|cursor| Scope::Replicated.tag(cursor).0)
    }

    /// Returns whether the name has several streams, and only replicated ones.
    pub fn spans_replicated_streams(&self) -> bool {
        !self.is_stored() && self.replicated_cursors().count() > 1
    }

    pub fn cursors_in(&self, scope: Scope) -> impl Iterator<Item = &Cursor> {
        self.cursors.iter().filter(move |cursor| scope.covers(cursor))
    }

    /// Fixes the name's topics, unless they already are. The first cursor reads only those from `selects_from`.
    pub fn follow(&mut self, topics: Selection, selects_from: u64) {
        if self.record.topics.is_none() {
            self.record.topics = Some(topics);
            self.cursors.iter_mut().filter(|it| it.is_first()).for_each(|first| first.selects_from = selects_from);
        }
    }

    /// Returns whether this node's own streams have records that the name has not finished.
    pub fn has_backlog(&self, streams: &Streams) -> bool {
        self.local_cursors().any(|cursor| cursor.lag(streams) > 0)
    }

    /// Returns whether all of the name's new events are replicated.
    pub fn is_replicated(&self, streams: &Streams) -> bool {
        (self.record.is_per_log || self.replicated_cursors().next().is_some())
            && streams.of_filter(&self.record.definition.filter).iter().all(|stream| streams.is_replicated(stream))
    }

    /// Returns the UNIX time at which an operator last moved any of the cursors in `scope`, or 0.
    pub fn moved_ns(&self, scope: Scope) -> u64 {
        self.cursors_in(scope).map(|cursor| cursor.pending.moved_ns).max().unwrap_or(0)
    }

    /// Returns the name under which the log's runs know this one.
    pub fn runs_key(&self) -> String {
        format!("{} {}", self.record.kind.as_str(), self.record.name)
    }

    /// Returns whether the latest member of a local cursor has requested the runs, as gateways do.
    pub fn is_of_bridge(&self, runs: Option<&Arc<Runs>>) -> bool {
        runs.is_some_and(|runs| self.local_cursors().any(|cursor| runs.are_used_by(&cursor.stream, &self.runs_key())))
    }

    pub fn add_member(&mut self, member: Member) {
        let follows_periods = member.scope != Scope::Replicated || self.spans_replicated_streams();
        for cursor in self.cursors.iter_mut().filter(|cursor| member.scope.covers(cursor)) {
            cursor.follows_periods = follows_periods;
            cursor.pending.join(member.seat(self.members.len()));
        }
        self.members.push(member);
    }

    /// Removes a member, whose unacknowledged records are redelivered. If it `is_at_fault`, the oldest uses up an
    /// attempt. No cursor may be attached to a shared reader.
    pub fn remove_member(&mut self, key: Key, is_at_fault: bool) {
        let Some(slot) = self.members.iter().position(|member| member.key == key) else { return };
        let holding =
            self.cursors.iter_mut().filter_map(|cursor| Some((cursor.pending.members().oldest_turn(key)?, cursor)));
        if let Some((_, cursor)) = holding.min_by_key(|(turn, _)| *turn).filter(|_| is_at_fault) {
            cursor.pending.blame(key);
        }
        let scope = self.members.remove(slot).scope;
        for cursor in &mut self.cursors {
            cursor.is_dirty |= scope.covers(cursor);
            cursor.pending.remove_member(key);
            cursor.pending.members_mut().iter_mut().filter(|seat| seat.slot > slot).for_each(|seat| seat.slot -= 1);
            if !cursor.has_members() {
                cursor.close_readers();
                cursor.paused_at = None;
            }
        }
        self.compiled_filter.take_if(|_| self.members.is_empty());
    }

    /// Queues the notice of a cursor's move for its members, and takes back their records from the other cursors.
    pub fn announce_move(&mut self, index: usize) {
        for member in self.members.iter_mut().filter(|member| member.scope.covers(&self.cursors[index])) {
            member.is_moved = true;
        }
        for cursor in &mut self.cursors {
            if self.members.iter().any(|member| member.is_moved && member.scope.covers(cursor)) {
                cursor.pending.recall();
            }
        }
    }

    /// Prepares a cursor for deliveries. A member's `max_in_flight` and its socket are shared by all its seats.
    pub fn focus_on(&mut self, index: usize) {
        if self.focus.replace(index) == Some(index) {
            return;
        }
        self.members.iter_mut().for_each(|member| member.elsewhere = Load::default());
        for (_, other) in self.cursors.iter().enumerate().filter(|(other, _)| *other != index) {
            other.pending.loads(other.end).for_each(|(slot, load)| self.members[slot].elsewhere.include(load));
        }
        for seat in self.cursors[index].pending.members_mut() {
            seat.set_elsewhere(self.members[seat.slot].elsewhere);
            seat.is_open = self.members[seat.slot].is_open;
        }
    }

    /// Returns the number of periods whose end the `offset` of every cursor has reached.
    fn periods_passed(&self, streams: &Streams, offset: fn(&Cursor) -> u64) -> usize {
        let cursors = || self.cursors.iter().filter(|cursor| cursor.follows_periods && cursor.is_held());
        let end = |cursor: &Cursor, ends: &Offsets| cursor.stream_end(streams).min(end_of(cursor, ends));
        self.record
            .periods
            .iter()
            .take_while(|ends| cursors().all(|cursor| offset(cursor) >= end(cursor, ends)))
            .count()
    }

    /// Returns the number of periods that no longer hold up the records of later ones.
    pub fn count_delivered_periods(&self, streams: &Streams) -> usize {
        match self.record.definition.by_topic {
            // A topic may have only one record in flight.
            true => self.periods_passed(streams, |it| if it.has_members() { it.pending.position() } else { u64::MAX }),
            false => self
                .periods_passed(streams, |it| if it.has_members() { it.pending.first_undelivered() } else { u64::MAX }),
        }
    }

    /// Drops the periods that are acknowledged, and sets the offset before which each cursor may deliver.
    pub fn limit_cursors(&mut self, streams: &Streams, now: Nanos) {
        let acknowledged = self.periods_passed(streams, |cursor| cursor.pending.position());
        self.is_dirty |= self.record.periods.drain(..acknowledged).len() > 0;
        self.delivered_periods = self.count_delivered_periods(streams);
        for cursor in &mut self.cursors {
            let period = self.record.periods.get(self.delivered_periods).filter(|_| cursor.follows_periods);
            let may_deliver = cursor.has_members() && cursor.lease().is_none_or(|lease| lease.may_deliver(now));
            let limits = [cursor.left_at, period.map(|ends| end_of(cursor, ends)), (!may_deliver).then_some(0)];
            cursor.end = limits.into_iter().flatten().min().unwrap_or(u64::MAX);
        }
    }
}

fn end_of(cursor: &Cursor, ends: &Offsets) -> u64 {
    ends.get(&cursor.stream).copied().unwrap_or(0)
}
