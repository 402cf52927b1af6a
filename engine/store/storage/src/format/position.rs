//! The position of a record.

/// A position in a stream of the event log.
///
/// The offset alone is ambiguous, because the offsets of records truncated after a crash are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// The stream's epoch, which increases whenever the log is recovered after a crash.
    pub epoch: u32,
    /// Number of the record in its stream.
    pub offset: u64,
}
