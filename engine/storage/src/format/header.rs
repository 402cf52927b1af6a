//! The segment header, and the segment file name, which repeats the header's key fields.

use std::fmt;

/// Size of the segment header, which is also the position of the first record.
pub const HEADER_BYTES: usize = 128;
pub const STREAM_NAME_BYTES_MAX: usize = 79;

const MAGIC: [u8; 8] = *b"esc-seg\n";
const VERSION: u32 = 2;
const COMPRESSED_VERSION: u32 = 3;
const CHECKED_BYTES: usize = HEADER_BYTES - 4;
const _: () = assert!(8 + 4 + 4 + 8 + 8 + 8 + 4 + 1 + STREAM_NAME_BYTES_MAX + 4 == HEADER_BYTES);
// Records are aligned only if the first one is.
const _: () = assert!(HEADER_BYTES.is_multiple_of(super::RECORD_ALIGN));

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub name: SegmentName,
    pub epoch: u32,
    pub created_ns: u64,
    pub stream: String,
}

/// Uniquely identifies a segment within its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentName {
    /// Sequence number of the segment in its stream. Segments that were created but never used also take a number.
    pub number: u64,
    /// Offset of the segment's first record. Records at or after this offset in earlier segments are superseded.
    pub base_offset: u64,
    pub salt: u32,
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:020}-{:08x}", self.number, self.base_offset, self.salt)
    }
}

impl SegmentName {
    pub const SEGMENT: &'static str = ".segment";
    pub const INDEX: &'static str = ".index";

    pub fn segment_file(&self) -> String {
        format!("{self}{}", Self::SEGMENT)
    }

    pub fn index_file(&self) -> String {
        format!("{self}{}", Self::INDEX)
    }

    /// Parses a file name that has the suffix `ending`.
    pub fn of_file(name: &str, ending: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(ending)?.splitn(3, '-');
        let (number, base, salt) = (parts.next()?, parts.next()?, parts.next()?);
        let this = Self {
            number: number.parse().ok()?,
            base_offset: base.parse().ok()?,
            salt: u32::from_str_radix(salt, 16).ok()?,
        };
        // Accept only the canonical spelling, so that each segment has exactly one name.
        (this.to_string() == name.strip_suffix(ending)?).then_some(this)
    }
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        self.encode_as(VERSION)
    }

    pub(crate) fn encode_compressed(&self) -> [u8; HEADER_BYTES] {
        self.encode_as(COMPRESSED_VERSION)
    }

    fn encode_as(&self, version: u32) -> [u8; HEADER_BYTES] {
        let SegmentName { number, base_offset, salt } = self.name;
        let stream = &self.stream.as_bytes()[..self.stream.len().min(STREAM_NAME_BYTES_MAX)];
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&version.to_be_bytes());
        bytes.extend_from_slice(&self.epoch.to_be_bytes());
        for word in [number, base_offset, self.created_ns] {
            bytes.extend_from_slice(&word.to_be_bytes());
        }
        bytes.extend_from_slice(&salt.to_be_bytes());
        bytes.push(stream.len() as u8);
        bytes.extend_from_slice(stream);
        bytes.resize(CHECKED_BYTES, 0);
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_be_bytes());
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&bytes);
        header
    }

    /// Decodes the header of a plain segment. Returns `None` if it is truncated, corrupt or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_as(bytes, VERSION)
    }

    pub(crate) fn decode_compressed(bytes: &[u8]) -> Option<Self> {
        Self::decode_as(bytes, COMPRESSED_VERSION)
    }

    fn decode_as(bytes: &[u8], expected_version: u32) -> Option<Self> {
        let (checked, checksum) = bytes.first_chunk::<HEADER_BYTES>()?.split_at_checked(CHECKED_BYTES)?;
        if u32::from_be_bytes(checksum.try_into().ok()?) != crc32c::crc32c(checked) {
            return None;
        }
        let (magic, rest) = checked.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (base_offset, rest) = rest.split_first_chunk()?;
        let (created_ns, rest) = rest.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let (stream_bytes, rest) = rest.split_first()?;
        if *magic != MAGIC || u32::from_be_bytes(*version) != expected_version {
            return None;
        }
        Some(Self {
            name: SegmentName {
                number: u64::from_be_bytes(*number),
                base_offset: u64::from_be_bytes(*base_offset),
                salt: u32::from_be_bytes(*salt),
            },
            epoch: u32::from_be_bytes(*epoch),
            created_ns: u64::from_be_bytes(*created_ns),
            stream: std::str::from_utf8(rest.get(..usize::from(*stream_bytes))?).ok()?.to_owned(),
        })
    }

    /// Returns whether `bytes` holds an intact header of any format other than the plain one.
    pub fn is_of_another_version(bytes: &[u8]) -> bool {
        bytes.starts_with(&MAGIC)
            && bytes.get(8..12).is_some_and(|version| version != VERSION.to_be_bytes())
            && bytes
                .first_chunk::<HEADER_BYTES>()
                .is_some_and(|bytes| crc32c::crc32c(&bytes[..CHECKED_BYTES]).to_be_bytes() == bytes[CHECKED_BYTES..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let name = SegmentName { number: 7, base_offset: 1 << 40, salt: 0xab };
        let header = SegmentHeader { name, epoch: 3, created_ns: 5, stream: "a".repeat(STREAM_NAME_BYTES_MAX) };
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Some(header));
        for bit in 0..HEADER_BYTES * 8 {
            let mut wrong = bytes;
            wrong[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&wrong), None, "bit {bit}");
        }
        assert_eq!(SegmentHeader::decode(&bytes[..HEADER_BYTES - 1]), None);
    }

    #[test]
    fn unsupported_version_is_not_reported_as_corruption() {
        let name = SegmentName { number: 1, base_offset: 0, salt: 0 };
        let mut bytes = SegmentHeader { name, epoch: 0, created_ns: 0, stream: String::new() }.encode();
        assert!(!SegmentHeader::is_of_another_version(&bytes));
        bytes[11] = VERSION as u8 + 1;
        assert!(!SegmentHeader::is_of_another_version(&bytes));
        let checksum = crc32c::crc32c(&bytes[..CHECKED_BYTES]).to_be_bytes();
        bytes[CHECKED_BYTES..].copy_from_slice(&checksum);
        assert!(SegmentHeader::is_of_another_version(&bytes) && SegmentHeader::decode(&bytes).is_none());
    }

    #[test]
    fn segment_file_name_round_trips() {
        let name = SegmentName { number: 12, base_offset: 345, salt: 0x6f };
        assert_eq!(name.segment_file(), "00000000000000000012-00000000000000000345-0000006f.segment");
        assert_eq!(SegmentName::of_file(&name.segment_file(), SegmentName::SEGMENT), Some(name));
        for other in ["12-345-6f.segment", "lock", "x-y-z.segment", &name.index_file()] {
            assert_eq!(SegmentName::of_file(other, SegmentName::SEGMENT), None, "{other}");
        }
    }
}
