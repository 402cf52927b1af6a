//! The request for a replay, and its progress.

use crate::format::LetterQueue;
use crate::letters::LetterFilter;

/// The progress of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReplayStatus {
    pub running: bool,
    /// Number of dead letters replayed.
    pub replayed: u64,
    pub processed: u64,
    /// Number of replayed events that were duplicates of events already processed.
    pub duplicate: u64,
    /// Number of replayed events that were dead-lettered again.
    pub dead_lettered: u64,
    /// Number of dead letters that stayed in the queue, either because they could not be replayed or because the
    /// replayed event was a duplicate.
    pub kept: u64,
    /// The part of `kept` that was refused, because `dlq.omit_payloads` had removed the payload.
    #[serde(default)]
    pub without_payload: u64,
    /// Number of dead letters returned to their consumer groups.
    #[serde(default)]
    pub returned: u64,
    /// The UNIX time at which the replay began, which identifies it. It is 0 if this run has had no replay.
    pub began_ns: u64,
    /// Whether a shutdown or a read error has kept the replay from reaching all matching dead letters.
    #[serde(default)]
    pub is_interrupted: bool,
}

/// An operator's request to replay dead letters.
pub struct ReplayOrder {
    pub queue: Option<LetterQueue>,
    pub filter: LetterFilter,
    /// Rate limit in dead letters per second, or `None` for no limit.
    pub per_s: Option<u64>,
}
