//! A cache of prebuilt frame headers for recent senders to input ports.
//!
//! Unless the input assigns ids, the headers for one sender's datagrams differ only in the length field. Copying a
//! cached header avoids formatting, validating and hashing the topic.

use super::{Head, Sources};
use crate::frame::{LENGTH_BYTES, ParsedFrame, Parser};
use crate::memory::Peer;

/// Maximum size of a cached header. This is enough for a topic of 57 bytes, such as `syslog/` and any address.
const HEAD_BYTES: usize = 64;
/// A header that starts at or after this position fits over the packet's own headers. Copying only that part avoids a
/// cache miss on the line before the packet.
const SHORT_START: usize = HEAD_BYTES - 40;
/// Number of entries, about 128 KiB in all. Senders that map to the same entry evict each other.
const ENTRIES: usize = 1024;

#[derive(Clone, Copy)]
struct Entry {
    address: u128,
    input: usize,
    /// The parsed form of the cached header, as a frame with an empty payload. Its offset is relative to `bytes`.
    frame: ParsedFrame,
    /// The header, aligned to the end.
    bytes: [u8; HEAD_BYTES],
}

pub(super) struct HeadCache {
    entries: Box<[Option<Entry>]>,
    /// Output of the parser, for one frame.
    frames: Vec<ParsedFrame>,
}

impl Default for HeadCache {
    fn default() -> Self {
        Self { entries: vec![None; ENTRIES].into(), frames: Vec::with_capacity(Parser::max_frames(HEAD_BYTES)) }
    }
}

/// The parameters for building a header on a cache miss.
pub(super) struct Template<'a> {
    pub input: usize,
    pub head: &'a Head,
    pub sources: &'a mut Sources,
    pub parser: &'a Parser,
}

impl HeadCache {
    pub fn clear(&mut self) {
        self.entries.fill(None);
    }

    /// Writes the header in front of a payload of `length` bytes, at the end of `headroom`. Returns the frame, with an
    /// offset relative to `headroom`, or `None` if the header is too long to cache.
    #[inline(always)]
    pub fn write(
        &mut self,
        from: Template<'_>,
        address: u128,
        headroom: &mut [u8],
        length: u32,
    ) -> Option<ParsedFrame> {
        let address = if from.head.has_source() { address } else { 0 };
        let index = (Sources::hash(address) + from.input) % ENTRIES;
        let is_cached = |entry: &Entry| entry.address == address && entry.input == from.input;
        if !self.entries[index].as_ref().is_some_and(is_cached) {
            self.entries[index] = Some(self.build(from, address)?);
        }
        let Entry { frame, bytes, .. } = self.entries[index].as_ref()?;
        let start = headroom.len().checked_sub(HEAD_BYTES)? as u32;
        let target: &mut [u8; HEAD_BYTES] = headroom.last_chunk_mut()?;
        if frame.offset as usize >= SHORT_START + LENGTH_BYTES {
            target[SHORT_START..].copy_from_slice(&bytes[SHORT_START..]);
        } else {
            *target = *bytes;
        }
        let length = frame.length + length;
        *target.get_mut(..frame.offset as usize)?.last_chunk_mut::<LENGTH_BYTES>()? = length.to_be_bytes();
        Some(ParsedFrame { offset: start + frame.offset, length, ..*frame })
    }

    #[inline(never)]
    fn build(&mut self, from: Template<'_>, address: u128) -> Option<Entry> {
        let peer = Peer { address: address.to_le_bytes(), port: 0 };
        let mut bytes = [0; HEAD_BYTES];
        let start = from.head.write(from.sources, &peer, &mut bytes, HEAD_BYTES, 0)?;
        from.parser.datagram(&bytes[start..], &mut self.frames).ok()?;
        let frame = self.frames.first().map(|frame| ParsedFrame { offset: start as u32 + frame.offset, ..*frame })?;
        Some(Entry { address, input: from.input, frame, bytes })
    }
}
