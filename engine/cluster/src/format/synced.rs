//! The files that let a node notice that its log has lost its end. A shortened segment alone looks like a write that never finished.
//!
//! Releases that do not know these files ignore them.

use super::fields::{put_u64, seal, unseal};

/// Overwritten after each sync of the log, and not synced itself: an older or a torn copy only proves less.
pub const SYNCED_FILE: &str = "synced";
/// An empty file that exists from the loss of entries until the node has caught up. The node does not vote meanwhile.
pub const CATCHING_UP_FILE: &str = "catching-up";

/// How far the log has been durable. Segment and index together never decrease: entries that replace others begin a new segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Synced {
    /// The number of the last segment, or of the base if there is no segment.
    pub segment: u64,
    pub index: u64,
    pub next_offset: u64,
}

impl Synced {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        [self.segment, self.index, self.next_offset].into_iter().for_each(|number| put_u64(&mut bytes, number));
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes)?;
        Some(Self { segment: fields.u64()?, index: fields.u64()?, next_offset: fields.u64()? })
    }
}
