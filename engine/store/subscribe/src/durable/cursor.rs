//! A name's place in one stream.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_names::calls::{Destination, Stamp};
use eventstream_names::lease::Lease;
use eventstream_names::pending::PendingDeliveries;
use eventstream_names::{SavedPosition, is_zero};
use eventstream_storage::TopicFilter;
use eventstream_storage::log::{Gap, Item, Position, Reader, Start, Truncated, View};
use serde::{Deserialize, Serialize};

use super::selecting::Selections;
use super::{truncated, unreadable};
use crate::frames::Refusal;
use crate::reader_budget;
use crate::reading::{Streams, last_match};
use crate::request::StartFrom;
use crate::routing::StreamTag;

/// Number of other topics' records that a cursor passes before that alone is saved. A crash makes it pass them again.
const PASSED_RECORDS_MAX: u64 = 1 << 18;

/// The keeper of a cursor's position.
pub(super) enum Home {
    Local,
    /// The cluster's leader. Without the lease, the cursor has only an old copy of the position.
    Leased(Box<Lease>),
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedCursor {
    pub stream: String,
    pub tag: u8,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub selects_from: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<u64>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub created_ns: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    pub position: SavedPosition,
}

pub(super) struct Cursor {
    pub stream: String,
    /// The stream's index, unless it no longer exists.
    pub stream_index: Option<usize>,
    pub tag: StreamTag,
    pub home: Home,
    pub pending: PendingDeliveries,
    /// The first offset from which only the name's topics are read, and not all that match its filter.
    pub selects_from: u64,
    /// The offset at which the topics have left a local stream, if they have.
    pub left_at: Option<u64>,
    /// The UNIX time at which a bridge with a journal has created the cursor, or 0.
    pub created_ns: u64,
    pub selections: Selections,
    /// The boundary of an edit that the current members do not know.
    pub paused_at: Option<u64>,
    /// Whether the name's topics and periods apply. They describe this node, so members of only leased cursors ignore them.
    pub follows_periods: bool,
    /// The offset before which the cursor may deliver in this cycle.
    pub end: u64,
    /// The reader for new records. `None` while the cursor has no members or uses a shared reader.
    pub reader: Option<Reader>,
    /// The ID of the shared reader that the cursor is attached to, if any.
    pub shared_reader: Option<u64>,
    /// The reader for redeliveries.
    pub again: Option<Reader>,
    pub reader_memory: reader_budget::Lease,
    /// The offsets that log recovery truncated, with their epoch, until a member has been notified.
    pub cut: Option<(u32, Gap)>,
    /// The rejection reasons of records that are waiting to be dead-lettered, keyed by offset.
    pub rejections: HashMap<u64, String>,
    /// Whether the position has changed since it was last passed to the disk or the leader, and its next offset then.
    pub is_dirty: bool,
    pub passed_on_next: u64,
    /// The time of the last claim at which the cursor had working members, or had changed.
    pub active_at: Nanos,
    /// The first unacknowledged offset of a local cursor: in the save that is under way, and on disk.
    pub saving_offset: u64,
    pub saved_offset: u64,
}

impl Cursor {
    /// Creates a cursor that starts at `next`.
    pub fn at(stream: &str, next: u64, by_topic: bool, streams: &Streams) -> Self {
        let epoch = streams.named(stream).map_or(0, |view| view.last_epoch());
        let position = SavedPosition::at(epoch, next);
        Self::restored(SavedCursor { stream: stream.to_owned(), position, ..SavedCursor::default() }, by_topic, streams)
    }

    /// If log recovery has removed the records at the position, the cursor resumes at the first valid one.
    pub fn restored(saved: SavedCursor, by_topic: bool, streams: &Streams) -> Self {
        let SavedCursor { stream, tag, selects_from, left_at, created_ns, stamp, position } = saved;
        let is_leased = streams.is_replicated(&stream) || stamp.is_some();
        let mut this = Self {
            stream_index: streams.find(&stream),
            tag: StreamTag(tag),
            home: if is_leased { Home::Leased(Box::new(Lease::new(stamp))) } else { Home::Local },
            pending: PendingDeliveries::restored(by_topic, &position),
            left_at: left_at.filter(|_| !is_leased),
            selections: Selections::default(),
            paused_at: None,
            follows_periods: !is_leased,
            end: 0,
            reader: None,
            shared_reader: None,
            again: None,
            reader_memory: reader_budget::Lease::default(),
            cut: None,
            rejections: HashMap::new(),
            is_dirty: false,
            active_at: 0,
            passed_on_next: position.next,
            saving_offset: position.first_open(),
            saved_offset: position.first_open(),
            stream,
            selects_from,
            created_ns,
        };
        // This node may not know yet how much of a replicated stream is committed.
        this.view(streams).filter(|_| !is_leased).into_iter().for_each(|view| this.enter_epoch(view));
        this
    }

    pub fn saved(&self) -> SavedCursor {
        let stamp = self.lease().and_then(|lease| lease.stamp);
        let position = self.pending.saved();
        SavedCursor {
            stream: self.stream.clone(),
            tag: self.tag.0,
            selects_from: self.selects_from,
            left_at: self.left_at,
            created_ns: self.created_ns,
            position: if stamp.is_some() { position.outline() } else { position },
            stamp,
        }
    }

    /// Moves the position into the stream's last epoch, and back if recovery has truncated the stream.
    pub fn enter_epoch(&mut self, view: &Arc<View>) {
        let (epoch, next) = (self.pending.epoch, self.pending.next());
        if let Err(Truncated { first_valid }) = view.reader(Start::At(Position { epoch, offset: next }), None) {
            self.cut = Some((epoch, Gap { from: first_valid.offset, until: next.max(first_valid.offset) }));
            let mut position = self.pending.saved();
            position.truncate(first_valid.offset);
            position.next = first_valid.offset;
            self.restart(&position);
        }
        self.is_dirty |= !self.is_local();
        self.pending.epoch = view.last_epoch();
    }

    /// Continues at another position. The cursor must not be attached to a shared reader.
    pub fn restart(&mut self, position: &SavedPosition) {
        self.pending.restart(position);
        self.close_readers();
        self.rejections.clear();
        self.is_dirty = true;
        self.saving_offset = self.saving_offset.min(position.first_open());
        self.saved_offset = self.saved_offset.min(position.first_open());
    }

    pub fn close_readers(&mut self) {
        self.reader = None;
        self.again = None;
    }

    pub fn view<'s>(&self, streams: &'s Streams) -> Option<&'s Arc<View>> {
        streams.view(self.stream_index?)
    }

    pub fn lease(&self) -> Option<&Lease> {
        match &self.home {
            Home::Local => None,
            Home::Leased(lease) => Some(lease),
        }
    }

    pub fn lease_mut(&mut self) -> Option<&mut Lease> {
        match &mut self.home {
            Home::Local => None,
            Home::Leased(lease) => Some(lease),
        }
    }

    pub fn is_local(&self) -> bool {
        self.lease().is_none()
    }

    /// Returns whether the cursor is leased, and its stream still exists.
    pub fn is_replicated(&self) -> bool {
        !self.is_local() && self.stream_index.is_some()
    }

    /// Returns whether this reads the local stream in which the name was created.
    pub fn is_first(&self) -> bool {
        self.is_local() && self.tag == StreamTag(0)
    }

    /// Returns whether this node has the true position.
    pub fn is_held(&self) -> bool {
        self.lease().is_none_or(Lease::is_held)
    }

    pub fn has_members(&self) -> bool {
        !self.pending.members().is_empty()
    }

    /// Returns the offset after the last record that may belong to the cursor.
    pub fn stream_end(&self, streams: &Streams) -> u64 {
        self.view(streams).map_or(0, |view| view.end_offset()).min(self.left_at.unwrap_or(u64::MAX))
    }

    pub fn lag(&self, streams: &Streams) -> u64 {
        self.stream_end(streams).saturating_sub(self.pending.position())
    }

    /// Returns whether the position is worth saving. If it has only passed other topics' records, it is once they are
    /// many, or once retention has deleted some, which would look like a gap after a crash.
    pub fn has_changed(&self, streams: &Streams) -> bool {
        let has_expired = || self.view(streams).is_some_and(|view| view.earliest().offset > self.passed_on_next);
        let passed_count = self.pending.next().saturating_sub(self.passed_on_next);
        self.is_dirty || passed_count >= PASSED_RECORDS_MAX || (passed_count > 0 && has_expired())
    }

    /// Records that the position was passed to the disk or the leader.
    pub fn mark_passed_on(&mut self) {
        self.is_dirty = false;
        self.passed_on_next = self.pending.next();
    }

    pub fn is_before_boundary(&self) -> bool {
        self.pending.next() < self.selections.boundary
    }

    /// Opens the reader of new records, unless the cursor has one. That fails until this node's copy of a replicated
    /// stream has reached the position.
    pub fn open_reader(&mut self, view: &Arc<View>, filter: &TopicFilter) {
        if self.reader.is_none() && self.shared_reader.is_none() {
            let filter = (!self.is_before_boundary()).then(|| filter.clone());
            self.reader = view.reader(Start::At(view.position(self.pending.next())), filter).ok();
        }
    }
}

/// Returns the offset at which a new cursor starts.
pub(super) fn start(
    from: &StartFrom,
    filter: &TopicFilter,
    classes: [bool; 3],
    view: &Arc<View>,
) -> Result<u64, Refusal> {
    match from {
        StartFrom::Live => offset_at(view, Destination::End),
        StartFrom::Earliest => offset_at(view, Destination::Earliest),
        StartFrom::Time(time_ns) => offset_at(view, Destination::TimeNs(*time_ns)),
        StartFrom::Latest => {
            let last = last_match(view, filter, classes).map_err(unreadable)?;
            Ok(last.map_or_else(|| view.end_offset(), |position| position.offset))
        }
        StartFrom::At { position, .. } => Ok(view.reader(Start::At(*position), None).map_err(truncated)?.offset()),
    }
}

fn offset_at(view: &Arc<View>, destination: Destination) -> Result<u64, Refusal> {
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

pub(super) fn position_at(view: &Arc<View>, destination: Destination) -> Result<SavedPosition, String> {
    offset_at(view, destination).map(|next| SavedPosition::at(view.last_epoch(), next)).map_err(|it| it.message)
}
