//! Prevents a reader of the replicated stream from skipping corrupt records that can be repaired from another node.
//!
//! The read fails instead, and the caller retries it like any other disk error.

use eventstream_replica::maintenance::RepairTicket;

use super::scan::Step;
use super::view::Segment;

pub(super) enum RepairWait {
    None,
    /// The reader reports corruption immediately.
    Never,
    /// A repair was requested for this offset.
    Requested(u64, RepairTicket),
    /// The repair could not restore this offset. The reader skips it if the next read also fails.
    Exhausted(u64),
}

impl RepairWait {
    /// Returns whether a reader that has hit corruption at `offset` must retry later instead of skipping it.
    #[cold]
    pub fn waits(&mut self, segment: &Segment, step: Step, offset: u64) -> bool {
        let Some(maintenance) = segment.entries.as_ref().and_then(|entries| entries.maintenance.as_ref()) else {
            return false;
        };
        let number = segment.header.name.number;
        let intact = if let Step::Corruption { next_offset, .. } = step { next_offset } else { segment.next_offset() };
        if intact <= offset || maintenance.is_lost(number, offset) {
            return false;
        }
        let verdict = match self {
            Self::Never => return false,
            Self::Exhausted(at) if *at == offset => return false,
            Self::Requested(at, ticket) if *at == offset => ticket.get().copied(),
            _ => Some(false),
        };
        match verdict {
            None => {}
            Some(true) => *self = Self::Exhausted(offset),
            Some(false) => *self = Self::Requested(offset, maintenance.suspect(number)),
        }
        true
    }
}
