//! The leader's record of every cursor in a replicated stream.
//!
//! ```text
//!   claims   registers cursors, and takes the holders' reports
//!   holder   decides which node holds a lease
//!   stored   turns records into the entries of the cluster's log, and back
//! ```
//!
//! A registry lasts for one term. It starts from the entries that all earlier leaders have committed.
//!
//! - **Input**: calls from all nodes, including the leader's own.
//! - **Output**: replies, and one batch of entries at a time.
//! - **Invariant**: a reply that confirms a creation, a move, a replay or a deletion is released only once its entries are
//!   committed. No report from a holder undoes any of these.

mod claims;
mod holder;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use eventstream_core::runtime::clock::Nanos;
use eventstream_protocol::TopicFilter;
use serde::{Deserialize, Serialize};

use self::holder::Holder;
use self::stored::{LogEntries, Written};
use crate::calls::{Call, Destination, Letter, Replay, Reply, Revision, Stamp};
use crate::lease::{CLAIM_NS, LEASE_NS, REPORT_NS, VALID_NS};
use crate::{BridgeSelection, Definition, NameKind, SAVE_AFTER_NS, SavedPosition, Span};

/// Number of replays that one call may have, and from which further ones must wait for the holder.
pub const REPLAYS_MAX: usize = 1024;
/// Number of spans that are kept after a bridge has passed them, for redeliveries and replayed dead letters.
pub const PASSED_SPANS_MAX: usize = 16;

/// The keys and values in the cluster's log. An empty value deletes its key.
pub type Entries = Vec<(String, Vec<u8>)>;

/// The leader's copy of the replicated streams.
pub trait ReplicatedStreams {
    fn end_offset(&self, stream: &str) -> u64;
    fn position_at(&self, stream: &str, place: Destination) -> Result<SavedPosition, String>;
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CursorKey {
    pub name: String,
    pub kind: NameKind,
    pub stream: String,
}

/// The part of a record that guards its position.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Terms {
    /// The number in the cursor's [`Stamp`].
    number: u64,
    /// Only a holder with this or a later revision can change the position.
    revision: Revision,
    /// The replays that the holder's position does not include yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replays: Vec<Replay>,
    /// A bridge's selections, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    spans: Vec<Span>,
}

pub struct Record {
    pub definition: Definition,
    pub owner: Option<String>,
    /// The UNIX time at which a bridge with a journal has created the cursor, or 0.
    pub created_ns: u64,
    /// Whether only the leader's node delivers the cursor.
    pub is_exclusive: bool,
    /// The position as its holder has last reported it.
    pub position: SavedPosition,
    terms: Terms,
    holder: Holder,
    /// Stands for the record in renewals. It changes with anything that a whole claim is checked against.
    ticket: u64,
    /// The offset at which a client's `start` has created the cursor, if that was in this term.
    started_at: Option<u64>,
    /// The batch that creates the record.
    first_batch: u64,
    /// The first unacknowledged offset that a majority has.
    saved_offset: u64,
    written: Written,
}

impl Record {
    pub fn spans(&self) -> &[Span] {
        &self.terms.spans
    }

    /// Returns whether a node other than `node` is known to hold the lease.
    pub fn is_held_elsewhere(&self, node: u64, now: Nanos) -> bool {
        self.holder.node(now).is_some_and(|holder| holder != node)
    }

    /// Returns the offset of the first unacknowledged record.
    pub fn first_open(&self) -> u64 {
        self.terms.replays.iter().map(|(_, offset)| *offset).fold(self.position.first_open(), u64::min)
    }

    fn position_with_replays(&self) -> SavedPosition {
        let mut position = self.position.clone();
        self.terms.replays.iter().for_each(|(_, offset)| position.reopen(*offset));
        position
    }

    /// Stops accepting the reports of all earlier holders.
    fn fence(&mut self, term: u64) {
        self.terms.replays.drain(..).for_each(|(_, offset)| self.position.reopen(offset));
        self.terms.revision = (term, self.terms.revision.1 + 1);
    }

    /// Returns whether the name reads a topic, or has before an edit.
    fn reads(&self, topic: &str) -> bool {
        let earlier = self.spans().iter().filter_map(|span| TopicFilter::parse(span.selection.filter.as_ref()?).ok());
        earlier.chain([self.definition.filter.clone()]).any(|filter| filter.matches(topic.as_bytes()))
    }
}

/// The circumstances in which a node has become the leader.
#[derive(Clone)]
pub struct Tenure {
    /// The id of the cluster's log.
    pub log: u64,
    pub term: u64,
    /// A random number, from which the registry counts its stamps, tickets and replays.
    pub seed: u64,
    /// The stream whose exclusive cursors are stored under their plain names.
    pub first_stream: String,
}

/// `Caller` identifies the sender of a call.
pub struct Registry<Caller> {
    tenure: Tenure,
    records: BTreeMap<CursorKey, Record>,
    tickets: HashMap<u64, CursorKey>,
    /// The last request of each node. An earlier one that arrives late would undo its reports.
    sequences: HashMap<u64, u64>,
    last_number: u64,
    log: LogEntries,
    dirty: BTreeSet<CursorKey>,
    save_at: Option<Nanos>,
    /// The entries of the batch that is being saved, and the first unacknowledged offset of each of its records.
    batch: Option<(Entries, Vec<(CursorKey, u64)>)>,
    is_saving: bool,
    committed_batches: u64,
    /// The batch that has the last deletion.
    deletion_batch: u64,
    /// The replies that wait, each for a batch.
    replies: Vec<(u64, Caller, Result<Reply, String>)>,
    ticked_at: Nanos,
    /// The time until which calls are refused after a pause, in which this node may have been deposed.
    doubts_until: Nanos,
}

impl<Caller> Registry<Caller> {
    pub fn load(tenure: Tenure, entries: Entries, now: Nanos) -> Self {
        let (log, records) = LogEntries::load(entries, now);
        let mut this = Self {
            last_number: tenure.seed >> 16,
            tenure,
            records: BTreeMap::new(),
            tickets: HashMap::new(),
            sequences: HashMap::new(),
            log,
            dirty: BTreeSet::new(),
            save_at: None,
            batch: None,
            is_saving: false,
            committed_batches: 0,
            deletion_batch: 0,
            replies: Vec::new(),
            ticked_at: now,
            doubts_until: 0,
        };
        records.into_iter().for_each(|(key, record)| this.insert(key, record));
        this
    }

    pub fn term(&self) -> u64 {
        self.tenure.term
    }

    /// Returns the value of a key in the cluster's log.
    pub fn entry(&self, key: &str) -> Option<&[u8]> {
        self.log.get(key)
    }

    pub fn records(&self) -> impl Iterator<Item = (&CursorKey, &Record)> {
        self.records.iter()
    }

    /// Returns the cursors of a name, for both kinds.
    pub fn records_of(&self, name: &str) -> impl Iterator<Item = (&CursorKey, &Record)> {
        let first = CursorKey { name: name.to_owned(), kind: NameKind::Durable, stream: String::new() };
        self.records.range(first..).take_while(move |(key, _)| key.name == name)
    }

    pub fn find(&self, kind: NameKind, name: &str, stream: &str) -> Option<&Record> {
        self.records.get(&CursorKey { name: name.to_owned(), kind, stream: stream.to_owned() })
    }

    pub const fn stamp(&self, record: &Record) -> Stamp {
        Stamp { log: self.tenure.log, number: record.terms.number }
    }

    /// Returns whether the cursor that had `stamp` is not `record`. A stamp from another log says nothing.
    pub fn is_deleted(&self, stamp: Stamp, record: Option<&Record>) -> bool {
        [0, self.tenure.log].contains(&stamp.log) && record.is_none_or(|record| record.terms.number != stamp.number)
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn insert(&mut self, key: CursorKey, mut record: Record) {
        record.ticket = self.next_number();
        self.tickets.insert(record.ticket, key.clone());
        self.records.insert(key, record);
    }

    fn remove(&mut self, key: &CursorKey) -> Option<Record> {
        self.records.remove(key).inspect(|record| _ = self.tickets.remove(&record.ticket))
    }

    /// Schedules a record's save for `time` at the latest.
    fn touch(&mut self, key: &CursorKey, time: Nanos) {
        self.dirty.insert(key.clone());
        self.save_at = Some(self.save_at.map_or(time, |at| at.min(time)));
    }

    /// Starts a save as soon as possible. Returns the number of the batch that will have all changes so far.
    fn hurry(&mut self) -> u64 {
        self.save_at = Some(0);
        self.committed_batches + 1 + u64::from(self.batch.is_some())
    }

    /// Notices a pause of this node, in which it has missed the renewals. Call this often.
    pub fn tick(&mut self, now: Nanos) {
        if now > std::mem::replace(&mut self.ticked_at, now) + VALID_NS {
            self.doubts_until = now + CLAIM_NS;
            self.records.values_mut().for_each(|record| record.holder.extend(now + LEASE_NS));
        }
    }

    /// Handles a call. Its reply comes from [`take_replies`](Self::take_replies).
    pub fn handle(&mut self, caller: Caller, call: Call, streams: &dyn ReplicatedStreams, now: Nanos) {
        self.tick(now);
        let result = match call {
            _ if now < self.doubts_until => Err("the leader has just resumed after a pause".to_owned()),
            Call::Claims(claims) => self.answer_claims(claims, streams, now),
            Call::Owners(name) => {
                let owners = self.records_of(&name).filter_map(|(key, it)| Some((key.kind, it.owner.clone()?)));
                Ok((0, Reply::Owners(owners.collect())))
            }
            Call::Start { start_of: (kind, name) } => {
                let record = name.split_once('@').and_then(|(name, stream)| self.find(kind, name, stream));
                // This is the earliest time.
                Ok((0, Reply::Start(record.map(|_| 1))))
            }
            Call::Move { kind, name, to, moved_ns } => {
                self.move_to(kind, &name, to, moved_ns, streams).map(|moved| (self.hurry(), Reply::Moved(moved)))
            }
            Call::Delete { kind, name } => self.delete(kind, &name, now).map(|it| (self.hurry(), Reply::Deleted(it))),
            Call::Replay(letters) if letters.iter().any(|letter| self.refuses_replays(&letter.name, now)) => {
                Err("the node that delivers the name takes no dead letters; it is busy, or runs another version".into())
            }
            Call::Replay(letters) => {
                let outcomes = letters.iter().map(|letter| self.replay(letter, now)).collect();
                Ok((self.hurry(), Reply::Replayed(outcomes)))
            }
        };
        let batch = result.as_ref().map_or(0, |(batch, _)| *batch);
        self.replies.push((batch, caller, result.map(|(_, reply)| reply)));
    }

    /// Returns the cursors of the name that an operator means.
    fn choose(&self, kind: Option<NameKind>, name: &str) -> Result<Vec<CursorKey>, String> {
        let kind = NameKind::choose(kind, name, |kind| self.records_of(name).any(|(key, _)| key.kind == kind))?;
        Ok(self.records_of(name).map(|(key, _)| key.clone()).filter(|key| Some(key.kind) == kind).collect())
    }

    fn move_to(
        &mut self,
        kind: Option<NameKind>,
        name: &str,
        to: Destination,
        moved_ns: u64,
        streams: &dyn ReplicatedStreams,
    ) -> Result<Option<(NameKind, u64)>, String> {
        let keys = self.choose(kind, name)?;
        let positions = keys.iter().map(|key| streams.position_at(&key.stream, to)).collect::<Result<Vec<_>, _>>()?;
        let moved_ns = keys.iter().map(|key| self.records[key].position.moved_ns + 1).fold(moved_ns, u64::max);
        for (key, position) in keys.iter().zip(positions) {
            self.reposition(key, SavedPosition { moved_ns, ..position });
        }
        Ok(keys.first().map(|key| (key.kind, moved_ns)))
    }

    fn reposition(&mut self, key: &CursorKey, position: SavedPosition) {
        let Some(record) = self.records.get_mut(key) else { return };
        record.fence(self.tenure.term);
        record.saved_offset = record.saved_offset.min(position.next);
        record.position = position;
        record.started_at = None;
        self.touch(key, 0);
    }

    fn delete(&mut self, kind: Option<NameKind>, name: &str, now: Nanos) -> Result<Option<NameKind>, String> {
        let keys = self.choose(kind, name)?;
        if keys.iter().any(|key| self.records[key].holder.is_in_use(now)) {
            return Err(format!("{name} is in use on a node of the cluster; disconnect its clients first"));
        }
        for key in &keys {
            self.remove(key).into_iter().for_each(|record| self.log.discard(record.written));
            self.deletion_batch = self.hurry();
        }
        Ok(keys.first().map(|key| key.kind))
    }

    fn refuses_replays(&self, name: &str, now: Nanos) -> bool {
        let mut held = self.records_of(name).filter(|(_, record)| record.holder.is_held(now));
        held.any(|(_, record)| !record.holder.takes_replays || record.terms.replays.len() >= REPLAYS_MAX)
    }

    /// Returns whether the name will receive the record.
    fn replay(&mut self, letter: &Letter, now: Nanos) -> bool {
        let keys = letter.kind.then_other().map(|kind| CursorKey {
            name: letter.name.clone(),
            kind,
            stream: letter.stream.clone(),
        });
        let Some(key) = keys.iter().find(|key| self.records.contains_key(key)) else { return false };
        let number = self.next_number();
        let Some(record) = self.records.get_mut(key).filter(|record| record.reads(&letter.topic)) else { return false };
        record.terms.replays.push((number, letter.offset));
        if !record.holder.is_held(now) {
            record.fence(self.tenure.term);
            record.holder = Holder::free();
        }
        self.touch(key, 0);
        true
    }

    /// Gives a bridge's cursor a new kind and definition.
    pub fn redefine(&mut self, key: &CursorKey, kind: NameKind, definition: &Definition) -> CursorKey {
        let new_key = CursorKey { kind, ..key.clone() };
        let differs = |record: &Record| key.kind != kind || record.definition != *definition;
        if self.records.get(key).is_some_and(differs)
            && let Some(record) = self.remove(key)
        {
            self.insert(new_key.clone(), Record { definition: definition.clone(), ..record });
            self.touch(&new_key, 0);
        }
        new_key
    }

    /// Records a bridge's selection. If that is new, it applies from `overlap.start`, and the previous one up to
    /// `overlap.end`. Call this before [`redefine`](Self::redefine).
    pub fn select(&mut self, key: &CursorKey, mut selection: BridgeSelection, overlap: std::ops::Range<u64>) {
        let Some(record) = self.records.get_mut(key) else { return };
        let Definition { filter, payload_filter, .. } = record.definition.clone();
        let spans = &mut record.terms.spans;
        let before = spans.clone();
        if spans.is_empty() {
            let selection =
                BridgeSelection { filter: Some(filter.to_string()), stream: None, condition: payload_filter };
            spans.push(Span { selection, from: 0, until: None });
        }
        for span in spans.iter_mut().filter(|span| span.selection.condition.is_none()) {
            span.selection.condition.clone_from(&selection.condition);
        }
        selection.condition = selection.condition.or_else(|| spans.last()?.selection.condition.clone());
        if let Some(last) = spans.last_mut().filter(|last| last.selection != selection) {
            let from = overlap.start.max(last.from);
            last.until = Some(overlap.end.max(from));
            let first_open = record.position.first_open();
            let passed = spans.iter().take_while(|span| span.until.is_some_and(|until| until <= first_open)).count();
            spans.drain(..passed.saturating_sub(PASSED_SPANS_MAX));
            spans.push(Span { selection, from, until: None });
        }
        if *spans != before {
            self.touch(key, 0);
        }
    }

    /// Returns the entries to append, if a save is due. Report the result to [`saved`](Self::saved).
    pub fn take_batch(&mut self, now: Nanos) -> Option<Entries> {
        if self.is_saving || self.save_at.take_if(|at| *at <= now).is_none() {
            return None;
        }
        if self.batch.is_some() {
            // A failed batch is repeated as it is, because the next one builds on it.
            self.save_at = Some(now);
        } else {
            let mut offsets = Vec::new();
            for key in std::mem::take(&mut self.dirty) {
                let Some(record) = self.records.get_mut(&key) else { continue };
                offsets.push((key.clone(), self.log.write(&key, record, &self.tenure.first_stream)));
            }
            self.batch = Some((self.log.take_changed(), offsets));
        }
        let entries = self.batch.as_ref().map(|(entries, _)| entries.clone()).filter(|entries| !entries.is_empty());
        self.is_saving = true;
        if entries.is_none() {
            self.saved(true, now);
        }
        entries
    }

    /// Records whether all entries of the last batch are committed.
    pub fn saved(&mut self, is_committed: bool, now: Nanos) {
        self.is_saving = false;
        let Some((_, offsets)) = self.batch.take_if(|_| is_committed) else {
            self.save_at = Some(now + REPORT_NS);
            return;
        };
        self.committed_batches += 1;
        for (key, offset) in offsets {
            self.records.entry(key).and_modify(|record| record.saved_offset = offset.min(record.position.first_open()));
        }
    }

    /// Returns the time of the next save.
    pub fn due(&self) -> Option<Nanos> {
        self.save_at.filter(|_| !self.is_saving)
    }

    pub fn take_replies(&mut self) -> Vec<(Caller, Result<Reply, String>)> {
        let ready = self.replies.extract_if(.., |(batch, ..)| *batch <= self.committed_batches);
        ready.map(|(_, caller, reply)| (caller, reply)).collect()
    }

    fn save_later(&mut self, key: &CursorKey, now: Nanos) {
        // The holder has taken some of the time to report.
        self.touch(key, now + SAVE_AFTER_NS - REPORT_NS);
    }
}
