//! Describes the consumers to operators.

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::BridgeReport;
use eventstream_storage::log::Position;

use super::{DurableConsumers, NameKind, Offsets};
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
    /// Whether the latest member was a bridge. Unknown, and so `false`, for the replicated stream.
    #[serde(skip)]
    pub is_of_bridge: bool,
    /// Whether a separate gateway keeps requesting this name, which belongs to a bridge in the engine's file.
    #[serde(skip)]
    pub has_rival: bool,
    /// Number of replicated records that edits of a bridge's filter have excluded: in all, and recently.
    #[serde(skip)]
    pub excluded: (u64, u64),
}

impl Listed {
    /// Adds a bridge's consumer in the other log. The stream and position are those with the larger lag.
    fn absorb(&mut self, mut other: Self) {
        if (other.lag, other.members) > (self.lag, self.members) {
            std::mem::swap(self, &mut other);
        }
        self.lag = self.lag.map(|lag| lag + other.lag.unwrap_or(0));
        self.excluded = self.excluded.max(other.excluded);
        self.in_flight += other.in_flight;
        self.delayed += other.delayed;
        self.late_members = self.late_members.max(other.late_members);
        self.offsets.append(&mut other.offsets);
        self.bridges.append(&mut other.bridges);
    }
}

impl DurableConsumers {
    /// Lists all consumers, sorted by kind and name.
    pub fn list(&self, streams: &Streams) -> Vec<Listed> {
        let describe = |id: u32| Listed {
            bridges: self.bridges.range((id, (0, 0))..(id + 1, (0, 0))).map(|(_, it)| it.clone()).collect(),
            is_of_bridge: self.is_of_bridge(&self.consumers[&id]),
            has_rival: self.holders.has_rival(&self.consumers[&id].name),
            members: self.consumers[&id].pending.members().len().max(self.was_held(id).into()),
            ..self.list_one(id, streams)
        };
        let twins = Vec::from_iter(self.twins());
        let single = self.ids.values().filter(|id| twins.iter().all(|(local, shared)| ![local, shared].contains(id)));
        let mut all = Vec::from_iter(single.map(|id| describe(*id)));
        for (local, shared) in twins {
            let is_handed_off = self.is_handed_off(local, streams);
            let mut listed = describe(if is_handed_off { shared } else { local });
            if !is_handed_off && self.is_per_log(local) {
                listed.absorb(describe(shared));
            }
            all.push(listed);
        }
        all.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
        all
    }
}
