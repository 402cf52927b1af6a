//! The state of the bridges, which their gateways report.

use serde::{Deserialize, Serialize};

/// The state of one bridge. Its text comes from a client, so escape it wherever it is shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BridgeReport {
    /// Name of the bridge.
    pub name: String,
    /// `running`, or `failing` while the target accepts no events. A bridge in the engine's file that is not connected
    /// is `starting`, `down`, `waiting` for its `group`, or on `standby` for a cluster's leader. It is `partial` if it
    /// omits some streams.
    pub state: String,
    /// Events that the target has confirmed since the gateway started.
    pub delivered: u64,
    /// Events that the gateway's `where` or file rules have left out.
    pub skipped: u64,
    /// Events that the target has rejected, which are dead letters.
    pub rejected: u64,
    /// Upper bound on the events that retention deleted before the bridge read them. It includes other topics.
    pub missed: u64,
    /// Missed events that were found in the last hour, even if the gateway has restarted since.
    pub recently_missed: u64,
    /// Events of whose payload the shape has left nothing, since the gateway started.
    pub emptied: u64,
    /// Emptied events of the last hour.
    pub recently_emptied: u64,
    /// Undelivered events that edits of `filter` have excluded since the engine started, even if an edit was undone.
    pub excluded: u64,
    /// Events that the edits of the last hour have excluded.
    pub recently_excluded: u64,
    /// The groups whose positions a bridge in the engine's file uses, or may continue once it stops `waiting`.
    #[serde(skip)]
    pub groups: Vec<String>,
    /// Whether the gateway merges rows, because the target keeps only one value for each series and time.
    pub merges_rows: bool,
    /// Whether it has read unreplicated events, of only one node.
    pub has_local_events: bool,
    /// Whether another gateway may send values for the same series and time.
    pub may_overwrite: bool,
    /// Whether a separate gateway keeps requesting the group of this bridge in the engine's file.
    pub has_rival: bool,
    /// The most recent error, even if the bridge has recovered.
    pub last_error: Option<String>,
    /// The fields in its conditions that no event has had.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unseen_fields: Vec<String>,
}
