//! A cache of prebuilt frame headers for recent senders to input ports.
//!
//! Unless the input has ids or a key, the headers for one sender's datagrams differ only in the length field. Copying a
//! cached header avoids formatting, validating and hashing the topic.

use std::sync::Arc;

use eventstream_config::InputFormat;
use eventstream_core::frame::{LENGTH_BYTES, ParsedFrame, Parser, Shape};
use eventstream_core::memory::Peer;

use super::{Head, InputCounts, InputTable, Sources};

/// Maximum size of a cached header. This is enough for a topic of 57 bytes, such as `syslog/` and any address.
const HEAD_BYTES: usize = 64;
/// Size of the part of a header that shares a cache line with its key. It holds `syslog/` and any IPv4 address.
const TAIL_BYTES: usize = 32;
const FRONT_BYTES: usize = HEAD_BYTES - TAIL_BYTES;
/// A header that starts at or after this position fits over the packet's own headers. Copying only that part avoids a
/// cache miss on the line before the packet.
const SHORT_START: usize = HEAD_BYTES - 40;
/// Number of entries, 96 KiB in all. Senders that map to the same entry evict each other.
const ENTRIES: usize = 1024;

#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Entry {
    address: u128,
    /// The input's port, or 0 if the entry is unused.
    port: u16,
    /// Position of the header in the [`HEAD_BYTES`] before the payload.
    start: u8,
    shape: Shape,
    topic_hash: u32,
    tail: [u8; TAIL_BYTES],
}

/// An input that turns each unicast datagram into one event, and has neither ids nor a key.
struct PlainInput {
    port: u16,
    /// The input's index in the table.
    index: usize,
    has_source: bool,
    head: Arc<Head>,
    /// Number of headers written since the last [`HeadCache::move_counts`].
    written_count: u64,
}

pub(super) struct HeadCache {
    inputs: Vec<PlainInput>,
    headers: Box<Headers>,
}

struct Headers {
    entries: [Entry; ENTRIES],
    /// The bytes before each entry's tail.
    fronts: [[u8; FRONT_BYTES]; ENTRIES],
    /// Output of the parser, for one frame.
    frames: Vec<ParsedFrame>,
}

impl Default for HeadCache {
    fn default() -> Self {
        let frames = Vec::with_capacity(Parser::max_frames(HEAD_BYTES));
        let headers = Headers { entries: [Entry::default(); ENTRIES], fronts: [[0; FRONT_BYTES]; ENTRIES], frames };
        Self { inputs: Vec::new(), headers: Box::new(headers) }
    }
}

impl HeadCache {
    /// Empties the cache, and selects the inputs of `table` whose headers it can hold.
    pub fn reset(&mut self, table: &InputTable) {
        self.headers.entries.fill(Entry::default());
        let inputs = table.entries.iter().enumerate().filter_map(|(index, entry)| {
            let (port, head) = (entry.input.udp_port.filter(|port| *port != 0)?, entry.head.clone());
            let is_plain = entry.decoder.is_none() && entry.copies.is_none() && !head.reads_payload();
            (table.index_of(port) == Some((index, InputFormat::Datagram)) && is_plain).then(|| PlainInput {
                port,
                index,
                has_source: head.has_source(),
                head,
                written_count: 0,
            })
        });
        self.inputs = inputs.collect();
    }

    /// Adds a parsed datagram and an event to `counts`, which is indexed by input, for each header written.
    pub fn move_counts(&mut self, counts: &mut [InputCounts]) {
        for input in &mut self.inputs {
            let (counts, written_count) = (&mut counts[input.index], std::mem::take(&mut input.written_count));
            counts.datagrams += written_count;
            counts.parsed += written_count;
            counts.events += written_count;
        }
    }

    /// Writes the header in front of a payload of `length` bytes, at the end of `headroom`. Returns the frame, with an
    /// offset relative to `headroom`, and the input's index. Returns `None` if the header cannot be cached.
    #[inline(always)]
    pub fn write(
        &mut self,
        (port, address): (u16, u128),
        headroom: &mut [u8],
        length: u32,
        sources: &mut Sources,
        parser: &Parser,
    ) -> Option<(ParsedFrame, usize)> {
        let input = self.inputs.iter_mut().find(|input| input.port == port)?;
        let address = if input.has_source { address } else { 0 };
        let (headers, index) = (&mut *self.headers, (Sources::hash(address) + input.index) % ENTRIES);
        if headers.entries[index].address != address || headers.entries[index].port != port {
            headers.build(index, input, address, sources, parser)?;
        }
        let entry = &headers.entries[index];
        let (before, target) = headroom.split_last_chunk_mut::<HEAD_BYTES>()?;
        let start = usize::from(entry.start);
        target[FRONT_BYTES..].copy_from_slice(&entry.tail);
        if start < FRONT_BYTES {
            target[SHORT_START..FRONT_BYTES].copy_from_slice(&headers.fronts[index][SHORT_START..]);
            if start < SHORT_START {
                target[..SHORT_START].copy_from_slice(&headers.fronts[index][..SHORT_START]);
            }
        }
        let body_at = start + LENGTH_BYTES;
        let length = length + (HEAD_BYTES - body_at) as u32;
        parser.check_length(length).ok()?;
        target.get_mut(start..body_at)?.copy_from_slice(&length.to_be_bytes());
        input.written_count += 1;
        let offset = (before.len() + body_at) as u32;
        Some((ParsedFrame { offset, length, shape: entry.shape, topic_hash: entry.topic_hash }, input.index))
    }
}

impl Headers {
    /// Replaces the entry at `index`. Returns `None` if the header is too long.
    #[cold]
    #[inline(never)]
    fn build(
        &mut self,
        index: usize,
        input: &PlainInput,
        address: u128,
        sources: &mut Sources,
        parser: &Parser,
    ) -> Option<()> {
        let peer = Peer { address: address.to_le_bytes(), port: 0 };
        let mut bytes = [0; HEAD_BYTES];
        let start = input.head.write(sources, &peer, &mut bytes, HEAD_BYTES, 0)?;
        parser.datagram(&bytes[start..], &mut self.frames).ok()?;
        let ParsedFrame { shape, topic_hash, .. } = *self.frames.first()?;
        self.fronts[index] = *bytes.first_chunk()?;
        let tail = *bytes.last_chunk()?;
        self.entries[index] = Entry { address, port: input.port, start: start as u8, shape, topic_hash, tail };
        Some(())
    }
}
