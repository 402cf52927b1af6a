//! The state of one durable subscription or consumer group, and the functions that create, restore, save and list it.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_storage::TopicFilter;
use eventstream_storage::log::{Gap, Item, Position, Reader, Start, Truncated, View};

use super::joining::Joining;
use super::pending::PendingDeliveries;
use super::seeking::Destination;
use super::selecting::Selections;
use super::store::{NameKind, Saved, encode_with};
use super::{Listed, truncated, unreadable};
use crate::filter::MeteredFilter;
use crate::frames::Refusal;
use crate::reader_budget::Lease;
use crate::reading::{Streams, last_match};
use crate::request::{StartFrom, Subscribe};
use crate::routing::{MovedTopics, StreamTag};

pub(super) const MS_NS: Nanos = 1_000_000;

/// A durable subscription or a consumer group.
pub(super) struct Consumer {
    pub kind: NameKind,
    pub name: Arc<str>,
    /// The user that the consumer [belongs to](super::owners).
    pub owner: Option<String>,
    pub filter: TopicFilter,
    /// The text of the `where` filter.
    pub payload_filter: Option<String>,
    /// The compiled `where` filter, which the first member supplies. `None` while there are no members.
    pub compiled_filter: Option<MeteredFilter>,
    pub classes: [bool; 3],
    pub stream: String,
    pub by_topic: bool,
    /// Whether the position is stored in the cluster's log instead of on this host.
    pub is_shared: bool,
    /// The most recently seen epoch of the stream.
    pub epoch: u32,
    pub pending: PendingDeliveries,
    /// The reader for new records. `None` while the consumer has no members or uses a shared reader.
    pub reader: Option<Reader>,
    /// The ID of the shared reader that the consumer is attached to, if any.
    pub shared_reader: Option<u64>,
    /// Whether the consumer is on the schedule's awake list.
    pub is_awake: bool,
    /// The time at which the schedule wakes the consumer.
    pub alarm: Option<Nanos>,
    /// The reader for redeliveries.
    pub again: Option<Reader>,
    /// The memory of both readers.
    pub lease: Lease,
    /// The offsets that log recovery truncated, with the epoch that they belonged to. Cleared once a member has been
    /// notified.
    pub cut: Option<(u32, Gap)>,
    /// The rejection reasons of records that are waiting to be dead-lettered, keyed by offset.
    pub rejections: HashMap<u64, String>,
    /// The consumer's encoded line in the positions file.
    pub line: Vec<u8>,
    pub is_dirty: bool,
    /// Set if the consumer is one part of a [follower](super::following).
    pub moved: Option<MovedTopics>,
    /// The offset at which the consumer started, if a member created it in this run.
    pub created_at: Option<u64>,
    /// The UNIX time at which a bridge with a journal created the consumer, or 0. For a leased position, the time from
    /// which its name reads. It is stored like the owner.
    pub created_ns: u64,
    pub selections: Selections,
    /// The boundary of an edit that the current members do not know.
    pub paused_at: Option<u64>,
    /// The UNIX time at which an operator last [moved](super::seeking) the consumer, or 0.
    pub moved_ns: u64,
}

impl Consumer {
    pub fn is_before_boundary(&self) -> bool {
        self.pending.next() < self.selections.boundary
    }

    /// Returns a reader of the new records.
    pub fn open_reader(&self, view: &Arc<View>) -> Result<Reader, Truncated> {
        let filter = (!self.is_before_boundary()).then(|| self.filter.clone());
        view.reader(Start::At(view.position(self.pending.next())), filter)
    }

    /// Returns the time of the consumer's next timeout or retry.
    pub fn next_alarm(&self, now: Nanos) -> Option<Nanos> {
        let retry = self.pending.next_retry_ms().map(|until_ms| now + (until_ms * MS_NS).saturating_sub(unix_now()));
        retry.into_iter().chain(self.pending.next_due()).min()
    }

    pub fn tag(&self) -> StreamTag {
        self.moved.as_ref().map_or(StreamTag(0), |moved| moved.tag)
    }

    /// Returns whether this part reads all topics in `stream` that match its filter.
    pub fn reads_all_of(&self, stream: &str, streams: &Streams) -> bool {
        let stored = streams.routing().selection(stream, &self.filter).filter(|_| self.stream == stream);
        stored.zip(self.moved.as_ref()).is_some_and(|(stored, moved)| moved.selection.covers(&stored, &self.filter))
    }

    /// Returns whether this reads the stream in which the consumer was created.
    pub fn is_first_part(&self) -> bool {
        self.tag() == StreamTag(0)
    }
}

/// Returns the offset at which a new consumer starts.
pub(super) fn start(asked: &Subscribe, classes: [bool; 3], view: &Arc<View>) -> Result<u64, Refusal> {
    match &asked.from {
        StartFrom::Live => offset_at(view, Destination::End),
        StartFrom::Earliest => offset_at(view, Destination::Earliest),
        StartFrom::Time(time_ns) => offset_at(view, Destination::TimeNs(*time_ns)),
        StartFrom::Latest => {
            let last = last_match(view, &asked.filter, classes).map_err(unreadable)?;
            Ok(last.map_or_else(|| view.end_offset(), |position| position.offset))
        }
        StartFrom::At { position, .. } => Ok(view.reader(Start::At(*position), None).map_err(truncated)?.offset()),
    }
}

pub(super) fn offset_at(view: &Arc<View>, destination: Destination) -> Result<u64, Refusal> {
    match destination {
        Destination::Earliest => Ok(view.earliest().offset),
        Destination::End => Ok(view.end_offset()),
        Destination::TimeNs(time_ns) => {
            let mut reader = view.reader(Start::Time(time_ns), None).map_err(truncated)?;
            let first = reader.read_before(view.end_offset()).map_err(unreadable)?;
            Ok(match first {
                Some(Item::Record(record)) => record.offset,
                Some(Item::Gap(gap)) => gap.from,
                None => reader.offset(),
            })
        }
    }
}

/// Creates a new consumer that starts at offset `next`.
pub(super) fn made(kind: NameKind, joining: &Joining<'_>, view: &View, next: u64) -> Consumer {
    let Joining { asked, options, classes, streams, user, .. } = joining;
    Consumer {
        kind,
        name: options.name.as_str().into(),
        owner: user.map(|user| user.name().to_owned()),
        filter: asked.filter.clone(),
        payload_filter: asked.payload_filter.as_deref().map(str::to_owned),
        compiled_filter: None,
        classes: *classes,
        stream: view.stream.clone(),
        by_topic: options.by_topic,
        is_shared: streams.is_replicated(&view.stream),
        epoch: view.last_epoch(),
        pending: PendingDeliveries::new(options.by_topic, next, []),
        reader: None,
        shared_reader: None,
        is_awake: false,
        alarm: None,
        again: None,
        lease: Lease::default(),
        cut: None,
        rejections: HashMap::new(),
        line: Vec::new(),
        moved: None,
        created_at: Some(next),
        created_ns: if joining.has_journal() { unix_now() } else { 0 },
        moved_ns: 0,
        selections: Selections::default(),
        paused_at: None,
        is_dirty: true,
    }
}

/// Restores a consumer from its saved state. If the saved filter is invalid, returns the consumer's name as the error.
pub(super) fn restored(saved: Saved, streams: &Streams) -> Result<Consumer, String> {
    let Ok(filter) = TopicFilter::parse(&saved.filter) else { return Err(saved.name) };
    let Saved { kind, name, payload_filter, classes, stream, by_topic, mut epoch, mut next, mut undone, .. } = saved;
    let mut cut = None;
    if let Some(view) = streams.named(&stream) {
        if let Err(Truncated { first_valid }) = view.reader(Start::At(Position { epoch, offset: next }), None) {
            cut = Some((epoch, Gap { from: first_valid.offset, until: next.max(first_valid.offset) }));
            next = first_valid.offset;
            undone.retain(|(offset, _)| *offset < next);
        }
        epoch = view.last_epoch();
    }
    let mut pending = PendingDeliveries::new(by_topic, next, undone);
    pending.restore(&saved.delayed, &saved.suspects);
    Ok(Consumer {
        kind,
        name: name.into(),
        owner: None,
        filter,
        payload_filter,
        compiled_filter: None,
        classes,
        stream,
        by_topic,
        is_shared: false,
        epoch,
        pending,
        reader: None,
        shared_reader: None,
        is_awake: false,
        alarm: None,
        again: None,
        lease: Lease::default(),
        cut,
        rejections: HashMap::new(),
        line: Vec::new(),
        moved: None,
        created_at: None,
        created_ns: 0,
        moved_ns: saved.moved_ns,
        selections: Selections::default(),
        paused_at: None,
        is_dirty: true,
    })
}

pub(super) fn saved(consumer: &Consumer) -> Saved {
    saved_with(consumer, consumer.pending.undone().collect())
}

/// Updates a consumer's line in the positions file.
pub(super) fn encode_line(consumer: &mut Consumer) {
    let saved = saved_with(consumer, Vec::new());
    let Consumer { line, pending, .. } = consumer;
    line.clear();
    encode_with(line, &saved, pending.undone());
    line.shrink_to(4 * line.len());
}

fn saved_with(consumer: &Consumer, undone: Vec<(u64, u8)>) -> Saved {
    Saved {
        kind: consumer.kind,
        name: consumer.name.to_string(),
        filter: consumer.filter.to_string(),
        payload_filter: consumer.payload_filter.clone(),
        classes: consumer.classes,
        stream: consumer.stream.clone(),
        by_topic: consumer.by_topic,
        epoch: consumer.epoch,
        next: consumer.pending.next(),
        moved_ns: consumer.moved_ns,
        delayed: consumer.pending.delays().collect(),
        suspects: consumer.pending.all_suspects().collect(),
        undone,
    }
}

/// Describes a consumer for operators. `next` is the offset that it reads next.
pub(super) fn listed(consumer: &Consumer, next: u64, streams: &Streams) -> Listed {
    let offset = Some(consumer.pending.position()).filter(|open| *open < consumer.pending.next()).unwrap_or(next);
    let classes = eventstream_core::frame::Class::ALL.into_iter().filter(|class| consumer.classes[*class as usize]);
    Listed {
        kind: consumer.kind,
        name: consumer.name.to_string(),
        owner: consumer.owner.clone(),
        filter: consumer.filter.to_string(),
        payload_filter: consumer.payload_filter.clone(),
        classes: classes.map(|class| class.to_string()).collect(),
        stream: consumer.stream.clone(),
        by_topic: consumer.by_topic,
        position: Position { epoch: consumer.epoch, offset },
        lag: streams.named(&consumer.stream).map(|view| view.end_offset().saturating_sub(offset)),
        members: consumer.pending.members().len(),
        in_flight: consumer.pending.in_flight(),
        delayed: consumer.pending.delays().len() as u64,
        responded_at: consumer.pending.responded_at(),
        late_members: consumer.pending.late_members(),
        hold_ms: consumer.pending.members().iter().map(|member| member.hold_ms).max().unwrap_or(0),
        unread_streams: Vec::new(),
        unseen_fields: consumer.compiled_filter.as_ref().map(MeteredFilter::unseen_fields).unwrap_or_default(),
        bridges: Vec::new(),
        offsets: [(consumer.stream.clone(), offset)].into(),
        is_of_bridge: false,
        has_rival: false,
        excluded: consumer.selections.excluded(),
    }
}
