//! Segment headers and segment file names.

use std::fmt;

use super::fields::{Fields, put_u32, put_u64, seal, unseal};
use super::{ALIGN, Tip};

/// Size of the segment header, which is also the position of the first entry.
pub const HEADER_BYTES: usize = 128;
const _: () = assert!(HEADER_BYTES.is_multiple_of(ALIGN));

const MAGIC: [u8; 8] = *b"esc-seg\n";
const VERSION: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub name: SegmentName,
    pub epoch: u32,
    /// The log's tip before the segment's first entry.
    pub before: Tip,
}

/// Uniquely identifies a segment on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentName {
    /// Sequence number, incremented for each new segment and each received snapshot.
    pub number: u64,
    /// Index of the segment's first entry. Entries at or after this index in earlier segments are superseded.
    pub base_index: u64,
    pub salt: u32,
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:020}-{:08x}.segment", self.number, self.base_index, self.salt)
    }
}

impl SegmentName {
    pub fn of_file(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".segment")?.splitn(3, '-');
        let (number, base, salt) = (parts.next()?, parts.next()?, parts.next()?);
        let this = Self {
            number: number.parse().ok()?,
            base_index: base.parse().ok()?,
            salt: u32::from_str_radix(salt, 16).ok()?,
        };
        // Accept only the canonical spelling, so that each segment has exactly one name.
        (this.to_string() == name).then_some(this)
    }
}

impl SegmentHeader {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        put_u32(&mut bytes, VERSION);
        put_u32(&mut bytes, self.epoch);
        put_u64(&mut bytes, self.name.number);
        put_u64(&mut bytes, self.name.base_index);
        put_u32(&mut bytes, self.name.salt);
        self.before.encode(&mut bytes);
        bytes.resize(HEADER_BYTES - 4, 0);
        seal(bytes)
    }

    /// Decodes a header. Returns `None` if it is truncated, corrupt or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes.first_chunk::<HEADER_BYTES>()?)?;
        if fields.bytes(MAGIC.len())? != MAGIC || fields.u32()? != VERSION {
            return None;
        }
        let epoch = fields.u32()?;
        let name = SegmentName { number: fields.u64()?, base_index: fields.u64()?, salt: fields.u32()? };
        let before = Tip::decode(&mut fields)?;
        Some(Self { name, epoch, before })
    }

    /// Returns the format version if the header is intact but its version is unsupported.
    pub(crate) fn other_version(bytes: &[u8]) -> Option<u32> {
        let Fields(sealed) = unseal(bytes.first_chunk::<HEADER_BYTES>()?)?;
        let version = Fields(sealed.strip_prefix(&MAGIC)?).u32()?;
        (version != VERSION).then_some(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        let name = SegmentName { number: 7, base_index: 41, salt: 0xab };
        SegmentHeader { name, epoch: 3, before: Tip { index: 40, term: 2, time_ns: 5, next_offset: 90, running: 6 } }
    }

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let mut bytes = header().encode();
        assert_eq!((bytes.len(), SegmentHeader::decode(&bytes)), (HEADER_BYTES, Some(header())));
        for bit in 0..HEADER_BYTES * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn unsupported_version_is_not_reported_as_corruption() {
        let bytes = header().encode();
        assert_eq!(SegmentHeader::other_version(&bytes), None);
        let mut later = bytes[..HEADER_BYTES - 4].to_vec();
        later[11] = 4;
        assert_eq!(SegmentHeader::other_version(&seal(later.clone())), Some(4));
        assert_eq!(SegmentHeader::other_version(&[later, vec![0; 4]].concat()), None);
    }

    #[test]
    fn segment_file_name_round_trips() {
        let name = header().name;
        assert_eq!(name.to_string(), "00000000000000000007-00000000000000000041-000000ab.segment");
        assert_eq!(SegmentName::of_file(&name.to_string()), Some(name));
        for other in ["7-41-ab.segment", "vote", "x-y-z.segment"] {
            assert_eq!(SegmentName::of_file(other), None, "{other}");
        }
    }
}
