//! Describes the names to operators. A position in a replicated stream is listed by its holder and by the leader.

use eventstream_core::frame::Class;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::BridgeReport;
use eventstream_names::registry::Record as Registered;
use eventstream_names::{Definition, NameKind};
use eventstream_storage::log::Position;

use super::cursor::Cursor;
use super::name::Name;
use super::{Names, Offsets};
use crate::filter::MeteredFilter;
use crate::reading::Streams;

/// A durable subscription or consumer group, as listed for operators.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Listed {
    pub kind: NameKind,
    pub name: String,
    /// The user that the name belongs to, unless the users file gives it to others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    pub filter: String,
    /// The text of the `where` filter.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub payload_filter: Option<String>,
    pub classes: Vec<String>,
    pub stream: String,
    pub by_topic: bool,
    /// The position of the first unacknowledged record.
    pub position: Position,
    /// Number of records from `position` to the end of the stream, whether or not they match the filter. It includes
    /// the streams that the topics have moved to. `None` if the stream no longer exists.
    pub lag: Option<u64>,
    pub members: usize,
    /// Number of records that were delivered but not yet acknowledged.
    pub in_flight: u64,
    /// Number of records that wait for a retry. The position does not pass them.
    #[serde(default)]
    pub delayed: u64,
    /// The time of the members' last response, by the engine's clock.
    #[serde(skip)]
    pub responded_at: Nanos,
    /// Number of members that have stalled and made no progress since. They receive no new records while other
    /// members are healthy.
    #[serde(default)]
    pub late_members: usize,
    /// The longest time for which a member has announced that it holds events.
    #[serde(default)]
    pub hold_ms: u64,
    /// The streams that some of the topics have moved to, but that the members do not read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread_streams: Vec<String>,
    /// The fields in `where` that no event has had.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unseen_fields: Vec<String>,
    /// The state of each member that is a bridge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bridges: Vec<BridgeReport>,
    /// The offset of the first unacknowledged record, in each stream that it still reads.
    #[serde(skip)]
    pub offsets: Offsets,
    /// Whether the latest member was a bridge. Unknown, and so `false`, for the replicated streams.
    #[serde(skip)]
    pub is_of_bridge: bool,
    /// Whether a separate gateway keeps requesting this name, which belongs to a bridge in the engine's file.
    #[serde(skip)]
    pub has_rival: bool,
    /// Number of records of a bridge's earlier filters that its user may not read: in all, and recently.
    #[serde(skip)]
    pub excluded: (u64, u64),
}

/// The state of one cursor.
struct Share<'a> {
    stream: &'a str,
    position: Position,
    lag: u64,
    in_flight: u64,
    delayed: u64,
    members: usize,
    /// Whether the cursor has records left, or may get more.
    is_open: bool,
}

impl<'a> Share<'a> {
    fn of_cursor(cursor: &'a Cursor, streams: &Streams) -> Self {
        let pending = &cursor.pending;
        Self {
            stream: &cursor.stream,
            position: Position { epoch: pending.epoch, offset: pending.position() },
            lag: cursor.lag(streams),
            in_flight: pending.members().in_flight(),
            delayed: pending.delayed_count() as u64,
            members: pending.members().len(),
            is_open: cursor.left_at.is_none() || cursor.lag(streams) > 0,
        }
    }

    fn of_registered(stream: &'a str, record: &Registered, is_held: bool, streams: &Streams) -> Self {
        let offset = record.first_open();
        Self {
            stream,
            position: Position { epoch: record.position.epoch, offset },
            lag: streams.named(stream).map_or(0, |view| view.end_offset().saturating_sub(offset)),
            in_flight: 0,
            delayed: record.position.open.values().filter(|run| run.retry_ms > 0).map(|run| run.count).sum(),
            members: is_held.into(),
            is_open: true,
        }
    }
}

impl Listed {
    /// The stream and the position are those of the cursor that is next in line, or else of the first.
    fn new(kind: NameKind, name: &str, definition: &Definition, shares: &[Share<'_>]) -> Option<Self> {
        let open = || shares.iter().filter(|share| share.is_open);
        let next = open().min_by_key(|share| (share.in_flight == 0, share.lag == 0)).or(shares.first())?;
        let classes = Class::ALL.into_iter().filter(|class| definition.classes[*class as usize]);
        Some(Self {
            kind,
            name: name.to_owned(),
            owner: None,
            filter: definition.filter.to_string(),
            payload_filter: definition.payload_filter.clone(),
            classes: classes.map(|class| class.to_string()).collect(),
            stream: next.stream.to_owned(),
            by_topic: definition.by_topic,
            position: next.position,
            lag: Some(shares.iter().map(|share| share.lag).sum()),
            members: shares.iter().map(|share| share.members).max()?,
            in_flight: shares.iter().map(|share| share.in_flight).sum(),
            delayed: shares.iter().map(|share| share.delayed).sum(),
            responded_at: 0,
            late_members: 0,
            hold_ms: 0,
            unread_streams: Vec::new(),
            unseen_fields: Vec::new(),
            bridges: Vec::new(),
            offsets: open().map(|share| (share.stream.to_owned(), share.position.offset)).collect(),
            is_of_bridge: false,
            has_rival: false,
            excluded: (0, 0),
        })
    }
}

impl Names {
    /// Lists all names, sorted by kind and name.
    pub(super) fn list(&mut self, streams: &Streams, now: Nanos) -> Vec<Listed> {
        self.table.note_positions();
        let mut all =
            Vec::from_iter(self.table.names.values().filter_map(|name| self.describe_name(name, streams, now)));
        for (key, record) in self.registry().into_iter().flat_map(|registry| registry.records()) {
            let name = self.table.get(key.kind, &key.name);
            if name.is_some_and(|name| name.record.is_per_log || name.cursor_in(&key.stream).is_some()) {
                continue;
            }
            let share = self.registered_share(&key.stream, record, streams, now);
            let Some(mut listed) = Listed::new(key.kind, &key.name, &record.definition, &[share]) else { continue };
            listed.owner.clone_from(&record.owner);
            listed.has_rival = self.holders.has_rival(&key.name, now);
            if record.is_exclusive && !self.holders.is_reserved(&key.name) {
                // No member has come for the topics that are no longer replicated.
                for (stream, start) in self.layouts.successors(&record.definition.filter, &key.stream, streams) {
                    let unread = streams.named(&stream).map_or(0, |view| view.end_offset().saturating_sub(start));
                    listed.lag = listed.lag.map(|lag| lag + unread);
                    listed.unread_streams.push(stream);
                }
            }
            all.push(listed);
        }
        all.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
        all
    }

    fn registered_share<'a>(&self, stream: &'a str, record: &Registered, streams: &Streams, now: Nanos) -> Share<'a> {
        let is_held = self.cluster.as_ref().is_some_and(|cluster| record.is_held_elsewhere(cluster.node, now));
        Share::of_registered(stream, record, is_held, streams)
    }

    fn describe_name(&self, name: &Name, streams: &Streams, now: Nanos) -> Option<Listed> {
        let record = &name.record;
        if !name.is_stored() && self.registry().is_none()
            || name.joiner.as_ref().is_some_and(|it| it.is_tentative && name.is_stored())
        {
            return None;
        }
        let mut shares = Vec::from_iter(name.local_cursors().map(|cursor| Share::of_cursor(cursor, streams)));
        for stream in streams.replicated_names() {
            let cursor = name.cursor_in(stream).map(|index| &name.cursors[index]);
            let registered = self.registry().and_then(|registry| registry.find(record.kind, &record.name, stream));
            let is_unregistered =
                |cursor: &Cursor| cursor.lease().is_some_and(|it| it.stamp.is_none()) && !record.is_per_log;
            match (cursor, registered) {
                (Some(cursor), _) if cursor.is_held() => shares.push(Share::of_cursor(cursor, streams)),
                (_, Some(registered)) if cursor.is_some() || record.is_per_log => {
                    let share = self.registered_share(stream, registered, streams, now);
                    let members = share.members.max(cursor.map_or(0, |cursor| cursor.pending.members().len()));
                    shares.push(Share { members, ..share });
                }
                (Some(cursor), None) if record.is_pinned && is_unregistered(cursor) => {
                    shares.push(Share::of_cursor(cursor, streams))
                }
                _ => {}
            }
        }
        let listed = Listed::new(record.kind, &record.name, &record.definition, &shares)?;
        let has_stream = record.topics.is_some() || name.cursors.iter().any(|cursor| cursor.stream_index.is_some());
        let first = name.first().map(|first| &*first.stream);
        let unread = shares.iter().filter(|share| record.is_pinned && share.is_open && Some(share.stream) != first);
        let pendings = || name.cursors.iter().map(|cursor| &cursor.pending);
        let excluded = name.cursors.iter().map(|cursor| cursor.selections.excluded());
        Some(Listed {
            owner: record.owner.clone(),
            lag: listed.lag.filter(|_| has_stream),
            responded_at: pendings().map(|pending| pending.members().responded_at()).max()?,
            late_members: pendings().map(|pending| pending.members().late_count()).max()?,
            hold_ms: name.members.iter().map(|member| member.options.hold_ms).max().unwrap_or(0),
            unread_streams: unread.map(|share| share.stream.to_owned()).collect(),
            unseen_fields: name.compiled_filter.as_ref().map(MeteredFilter::unseen_fields).unwrap_or_default(),
            bridges: name.members.iter().filter_map(|member| member.report.clone()).collect(),
            is_of_bridge: name.is_of_bridge(self.runs.as_ref()),
            has_rival: self.holders.has_rival(&record.name, now),
            excluded: excluded.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1)),
            ..listed
        })
    }
}
