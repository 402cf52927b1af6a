//! The format of a log entry in a segment: a header followed by the payload.

use bytes::Bytes;

use super::fields::{Fields, put_u32, put_u64};
use super::{ALIGN, Tip};

pub const HEAD_BYTES: usize = 4 + 4 + 4 + 4 + Tip::BYTES + 1 + 3 + 8 + 8;
const _: () = assert!(HEAD_BYTES.is_multiple_of(ALIGN));

/// An entry as raft replicates it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub index: u64,
    pub term: u64,
    pub changes_members: bool,
    pub data: Bytes,
    /// The encoded [`Stamp`].
    pub context: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A leader's first entry, a membership change that raft rejected, or a [receipt](super::Receipt). Only a receipt
    /// has a payload.
    #[default]
    Empty = 0,
    /// Plain records of the main stream. Leaders write these until all members have been upgraded from 0.6.0.
    Events = 1,
    Members = 2,
    /// The read position of a durable subscription.
    Position = 3,
    /// [Runs](super::Run) of events in any streams, and their ids.
    Runs = 4,
}

impl Kind {
    fn from_code(code: u8) -> Option<Self> {
        [Self::Empty, Self::Events, Self::Members, Self::Position, Self::Runs].get(usize::from(code)).copied()
    }

    pub const fn has_events(self) -> bool {
        matches!(self, Self::Events | Self::Runs)
    }
}

/// Metadata that the leader attaches to an entry. It is carried in the raft entry's context field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    pub kind: Kind,
    pub events: u32,
    pub time_ns: u64,
}

impl Stamp {
    const BYTES: usize = 1 + 4 + 8;

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(Self::BYTES);
        bytes.push(self.kind as u8);
        put_u32(&mut bytes, self.events);
        put_u64(&mut bytes, self.time_ns);
        bytes
    }

    /// Decodes the metadata of `entry`. Entries created by raft itself have no context and get the defaults.
    pub fn of(entry: &Entry) -> Self {
        let mut fields = Fields(&entry.context);
        let mut decode = || {
            let kind = Kind::from_code(fields.u8()?)?;
            Some(Self { kind, events: fields.u32()?, time_ns: fields.u64()? })
        };
        let stamp = decode().unwrap_or_default();
        if entry.changes_members { Self { kind: Kind::Members, ..stamp } } else { stamp }
    }
}

/// Returns the original payload checksum of a [lost](Head::is_lost) entry. The checksum is stored in the entry's
/// context field.
pub fn lost_checksum(entry: &Entry) -> Option<u32> {
    Fields(entry.context.get(Stamp::BYTES..)?).u32()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub payload_bytes: u32,
    pub payload_checksum: u32,
    pub events: u32,
    /// The log's tip after this entry.
    pub tip: Tip,
    pub kind: Kind,
    /// Whether the payload is corrupt on every node, and therefore does not match its checksum. The entry keeps its
    /// index and offsets, and is replicated unchanged. Readers use the per-record checksums to detect which events are
    /// corrupt.
    pub is_lost: bool,
    /// The commit index at the time the entry was written.
    pub commit: u64,
    /// The last index that was durable on this disk before this entry was written.
    pub synced: u64,
}

impl Head {
    pub fn encode(&self, out: &mut Vec<u8>, salt: u32) {
        let start = out.len();
        for number in [0, self.payload_bytes, self.payload_checksum, self.events] {
            put_u32(out, number);
        }
        self.tip.encode(out);
        out.extend_from_slice(&[self.kind as u8, u8::from(self.is_lost), 0, 0]);
        put_u64(out, self.commit);
        put_u64(out, self.synced);
        let checksum = crc32c::crc32c_append(salt, &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&checksum.to_be_bytes());
    }

    /// Decodes an entry header. Returns `None` if it is truncated or corrupt.
    pub fn decode(bytes: &[u8], salt: u32) -> Option<Self> {
        let bytes = bytes.first_chunk::<HEAD_BYTES>()?;
        let mut fields = Fields(bytes);
        if fields.u32()? != crc32c::crc32c_append(salt, fields.0) {
            return None;
        }
        let (payload_bytes, payload_checksum, events) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let tip = Tip::decode(&mut fields)?;
        let kind = Kind::from_code(fields.u8()?)?;
        let is_lost = fields.u8()? != 0;
        fields.bytes(2)?;
        let (commit, synced) = (fields.u64()?, fields.u64()?);
        Some(Self { payload_bytes, payload_checksum, events, tip, kind, is_lost, commit, synced })
    }

    /// Returns the size of the whole entry, in bytes.
    pub fn entry_bytes(&self) -> usize {
        entry_bytes(self.payload_bytes as usize)
    }

    /// Builds a raft entry from this header and its payload.
    pub fn to_entry(self, payload: &[u8]) -> Entry {
        let stamp = Stamp { kind: self.kind, events: self.events, time_ns: self.tip.time_ns };
        // Set the context even if there are no events, because the timestamp is part of the running checksum.
        let mut context = stamp.encode();
        if self.is_lost {
            put_u32(&mut context, self.payload_checksum);
        }
        let (Tip { index, term, .. }, changes_members) = (self.tip, self.kind == Kind::Members);
        Entry { index, term, changes_members, data: payload.to_vec().into(), context: context.into() }
    }
}

pub const fn entry_bytes(payload_bytes: usize) -> usize {
    HEAD_BYTES + payload_bytes.next_multiple_of(ALIGN)
}

/// Appends an entry to `out` in the segment format, and returns the new tip.
pub(crate) fn encode_entry(
    out: &mut Vec<u8>,
    entry: &Entry,
    before: &Tip,
    (commit, synced): (u64, u64),
    salt: u32,
) -> Tip {
    let stamp = Stamp::of(entry);
    let original_checksum = lost_checksum(entry);
    let payload_checksum = original_checksum.unwrap_or_else(|| crc32c::crc32c(&entry.data));
    let tip = before.after(entry.index, entry.term, &stamp, payload_checksum);
    let payload_bytes = entry.data.len() as u32;
    let (Stamp { kind, events, .. }, is_lost) = (stamp, original_checksum.is_some());
    let head = Head { payload_bytes, payload_checksum, events, tip, kind, is_lost, commit, synced };
    let start = out.len();
    head.encode(out, salt);
    out.extend_from_slice(&entry.data);
    out.resize(start + head.entry_bytes(), 0);
    tip
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> Entry {
        let context = Stamp { kind: Kind::Events, events: 2, time_ns: 70 }.encode().into();
        Entry { index: 8, term: 3, changes_members: false, data: "thirteen byte".into(), context }
    }

    #[test]
    fn entry_round_trips_and_detects_bit_flips() {
        let before = Tip { index: 7, term: 3, time_ns: 50, next_offset: 100, running: 9 };
        let mut bytes = Vec::new();
        let tip = encode_entry(&mut bytes, &entry(), &before, (6, 5), 77);
        assert_eq!((tip.index, tip.term, tip.time_ns, tip.next_offset), (8, 3, 70, 102));
        let head = Head::decode(&bytes, 77).unwrap();
        assert_eq!((head.tip, head.commit, head.synced, head.entry_bytes()), (tip, 6, 5, bytes.len()));
        let payload = &bytes[HEAD_BYTES..HEAD_BYTES + head.payload_bytes as usize];
        assert_eq!(head.to_entry(payload), entry());
        assert_eq!(Head::decode(&bytes, 78), None);
        for bit in 0..HEAD_BYTES * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Head::decode(&bytes, 77), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn an_entry_without_events_keeps_its_time_when_it_is_read_back() {
        let probe = Entry { context: Stamp { time_ns: 70, ..Stamp::default() }.encode().into(), ..Entry::default() };
        let mut bytes = Vec::new();
        let tip = encode_entry(&mut bytes, &probe, &Tip::default(), (0, 0), 1);
        let read = Head::decode(&bytes, 1).unwrap().to_entry(&[]);
        assert_eq!(encode_entry(&mut Vec::new(), &read, &Tip::default(), (0, 0), 2), tip);
    }

    #[test]
    fn running_checksum_covers_all_earlier_entries() {
        let tip_after = |first: &[u8], time_ns| {
            let mut tip = Tip::default();
            for (index, data) in [first, b"same", b"same"].into_iter().enumerate() {
                let stamp = Stamp { kind: Kind::Events, events: 1, time_ns };
                tip = tip.after(index as u64 + 1, 1, &stamp, crc32c::crc32c(data));
            }
            tip
        };
        assert_eq!(tip_after(b"a", 1), tip_after(b"a", 1));
        assert_ne!(tip_after(b"a", 1).running, tip_after(b"b", 1).running);
        assert_ne!(tip_after(b"a", 1).running, tip_after(b"a", 2).running);
    }

    #[test]
    fn log_time_never_decreases() {
        let before = Tip { time_ns: 50, ..Tip::default() };
        assert_eq!(before.after(1, 1, &Stamp::default(), 0).time_ns, 50);
        assert_eq!(before.after(1, 1, &Stamp { time_ns: 20, ..Stamp::default() }, 0).time_ns, 50);
    }
}
