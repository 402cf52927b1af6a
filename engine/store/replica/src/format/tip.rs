//! The tip: a summary of the log up to and including one entry.

use super::entry::Stamp;
use super::fields::{Fields, put_u32, put_u64};

/// The state of the log after an entry. Nodes with equal tips have identical logs up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tip {
    pub index: u64,
    pub term: u64,
    /// The log's logical time, in nanoseconds. Only the leader's clock advances it, and it never decreases.
    pub time_ns: u64,
    /// Number of events in all streams so far. In a log without runs, it is the offset of the next event.
    pub next_offset: u64,
    /// Checksum of all entries up to this one.
    pub running: u32,
}

impl Tip {
    pub const BYTES: usize = 36;

    /// Returns the tip after one more entry. Entries created by raft itself have no timestamp and inherit the previous
    /// entry's.
    pub fn after(&self, index: u64, term: u64, stamp: &Stamp, payload_checksum: u32) -> Self {
        let mut tip = Self {
            index,
            term,
            time_ns: self.time_ns.max(stamp.time_ns),
            next_offset: self.next_offset + u64::from(stamp.events),
            running: payload_checksum,
        };
        let mut fields = Vec::with_capacity(Self::BYTES + 1);
        tip.encode(&mut fields);
        fields.push(stamp.kind as u8);
        tip.running = crc32c::crc32c_append(self.running, &fields);
        tip
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.index, self.term, self.time_ns, self.next_offset] {
            put_u64(out, number);
        }
        put_u32(out, self.running);
    }

    pub fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let [index, term, time_ns, next_offset] = [fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?];
        Some(Self { index, term, time_ns, next_offset, running: fields.u32()? })
    }
}
