//! Files that let a node detect that the end of its log has been lost. Without them, a truncated segment looks like an
//! unfinished write.
//!
//! Older releases ignore these files.

use super::fields::{put_u64s, seal, unseal};

/// Name of the file that records the last synced position. It is overwritten after each log sync but is not synced
/// itself, because a stale or torn copy only weakens the check.
pub const SYNCED_FILE: &str = "synced";
/// Name of an empty marker file that is created when entries are lost and removed once the node has caught up. The node
/// does not vote while the file exists.
pub const CATCHING_UP_FILE: &str = "catching-up";

/// The position up to which the log has been synced. The `(segment, index)` pair never decreases, because replacing
/// entries starts a new segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Synced {
    /// The last segment's number, or the base number if the log has no segments.
    pub segment: u64,
    pub index: u64,
    pub next_offset: u64,
}

impl Synced {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_u64s(&mut bytes, [self.segment, self.index, self.next_offset]);
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes)?;
        Some(Self { segment: fields.u64()?, index: fields.u64()?, next_offset: fields.u64()? })
    }
}
