//! The segment header, and the segment file name, which repeats the header's key fields.

use std::fmt;

use eventstream_replica::format::{Fields, put_u32, put_u64s, seal, unseal};

/// Size of the segment header, which is also the position of the first record.
pub const HEADER_BYTES: usize = 128;
pub(crate) const STREAM_NAME_BYTES_MAX: usize = 79;

const MAGIC: [u8; 8] = *b"esc-seg\n";
const VERSION: u32 = 2;
/// The compressed form without columns, which is only read.
const TEXT_BLOCKS_VERSION: u32 = 3;
/// The first format with columns. Its blocks have no parts or filters, and those of format 5 have no frames.
const WHOLE_BLOCKS_VERSION: u32 = 4;
/// The format in which segments with blocks are written.
const FRAMES_VERSION: u32 = 6;
/// The format of the segments whose records may have a user.
const USERS_VERSION: u32 = 7;
/// From version 4 on, this bit in the length of the stream's name marks the compressed form.
const COMPRESSED_BIT: u8 = 0x80;
const CHECKED_BYTES: usize = HEADER_BYTES - 4;
const _: () = assert!(8 + 4 + 4 + 8 + 8 + 8 + 4 + 1 + STREAM_NAME_BYTES_MAX + 4 == HEADER_BYTES);
// Records are aligned only if the first one is.
const _: () = assert!(HEADER_BYTES.is_multiple_of(super::RECORD_ALIGN));

/// The contents of a segment file after its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Records.
    Plain,
    /// Records and blocks. Like a plain segment, it is appended to, and gets an index file.
    Mixed,
    /// Blocks, their table, and a trailer.
    Compressed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentHeader {
    pub name: SegmentName,
    pub epoch: u32,
    pub created_ns: u64,
    pub stream: String,
}

/// Uniquely identifies a segment within its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
    pub(crate) const SEGMENT: &'static str = ".segment";
    pub const INDEX: &'static str = ".index";

    pub(crate) fn segment_file(&self) -> String {
        format!("{self}{}", Self::SEGMENT)
    }

    pub(crate) fn index_file(&self) -> String {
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
        let is_canonical = |part: &str, length| {
            part.len() == length && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        (is_canonical(number, 20) && is_canonical(base, 20) && is_canonical(salt, 8)).then_some(this)
    }
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        self.encode_as(Form::Plain, false)
    }

    /// Encodes the header with the oldest version that has the features. A plain segment with users counts as mixed.
    pub(crate) fn encode_as(&self, form: Form, allows_users: bool) -> [u8; HEADER_BYTES] {
        let version = match form {
            _ if allows_users => USERS_VERSION,
            Form::Plain => VERSION,
            Form::Mixed | Form::Compressed => FRAMES_VERSION,
        };
        let SegmentName { number, base_offset, salt } = self.name;
        let stream = &self.stream.as_bytes()[..self.stream.len().min(STREAM_NAME_BYTES_MAX)];
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        put_u32(&mut bytes, version);
        put_u32(&mut bytes, self.epoch);
        put_u64s(&mut bytes, [number, base_offset, self.created_ns]);
        put_u32(&mut bytes, salt);
        bytes.push(stream.len() as u8 | if form == Form::Compressed { COMPRESSED_BIT } else { 0 });
        bytes.extend_from_slice(stream);
        bytes.resize(CHECKED_BYTES, 0);
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&seal(bytes));
        header
    }

    /// Decodes the header of a plain segment. Returns `None` if it is truncated, corrupt or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_any(bytes).filter(|(_, form)| *form == Form::Plain).map(|(header, _)| header)
    }

    /// Decodes the header of a segment in any known form.
    pub(crate) fn decode_any(bytes: &[u8]) -> Option<(Self, Form)> {
        let mut fields = checked_fields(bytes)?;
        let version = fields.u32()?;
        let epoch = fields.u32()?;
        let [number, base_offset, created_ns] = fields.u64s()?;
        let name = SegmentName { number, base_offset, salt: fields.u32()? };
        let stream_bytes = fields.u8()?;
        let form = match (version, stream_bytes & COMPRESSED_BIT) {
            (VERSION, 0) => Form::Plain,
            (WHOLE_BLOCKS_VERSION..=USERS_VERSION, 0) => Form::Mixed,
            (WHOLE_BLOCKS_VERSION..=USERS_VERSION, COMPRESSED_BIT) | (TEXT_BLOCKS_VERSION, 0) => Form::Compressed,
            _ => return None,
        };
        let stream = str::from_utf8(fields.bytes(usize::from(stream_bytes & !COMPRESSED_BIT))?).ok()?.to_owned();
        Some((Self { name, epoch, created_ns, stream }, form))
    }

    /// Returns whether `bytes` holds the intact header of a segment whose records may have a user.
    pub(crate) fn allows_users(bytes: &[u8]) -> bool {
        checked_fields(bytes).is_some_and(|mut fields| fields.u32() == Some(USERS_VERSION))
    }

    /// Returns whether `bytes` holds an intact header of any format other than the plain one.
    pub(crate) fn is_of_another_version(bytes: &[u8]) -> bool {
        checked_fields(bytes).is_some_and(|mut fields| fields.u32() != Some(VERSION))
    }
}

/// Returns the fields after the magic, if `bytes` starts with an intact header.
fn checked_fields(bytes: &[u8]) -> Option<Fields<'_>> {
    unseal(bytes.get(..HEADER_BYTES)?)?.0.strip_prefix(&MAGIC).map(Fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let name = SegmentName { number: 7, base_offset: 1 << 40, salt: 0xab };
        let header = SegmentHeader { name, epoch: 3, created_ns: 5, stream: "a".repeat(STREAM_NAME_BYTES_MAX) };
        let bytes = header.encode();
        for form in [Form::Plain, Form::Mixed, Form::Compressed] {
            assert_eq!(SegmentHeader::decode_any(&header.encode_as(form, false)), Some((header.clone(), form)));
            assert!(!SegmentHeader::allows_users(&header.encode_as(form, false)));
            let with_users = header.encode_as(form, true);
            let form = if form == Form::Plain { Form::Mixed } else { form };
            assert_eq!(SegmentHeader::decode_any(&with_users), Some((header.clone(), form)));
            assert!(SegmentHeader::allows_users(&with_users));
        }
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
