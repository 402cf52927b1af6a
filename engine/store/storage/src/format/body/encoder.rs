//! Collects records with consecutive offsets, and compresses them as a block.

use std::io;

use eventstream_core::frame::{LENGTH_BYTES, Shape};
use eventstream_record::columns::{ColumnWriter, put_number};
use foldhash::HashMap;
use zstd::bulk::Compressor;

use super::{BLOCK_RECORD_BYTES, Lists};
use crate::format::block::BlockHeader;
use crate::format::record::{CLASS_AT, RECORD_ALIGN, RECORD_BYTES_MIN, RecordView};

/// Total size of the payloads outside of the columns at which a block is full. Larger blocks gain little on such text.
const PAYLOAD_BYTES_FULL: usize = 256 << 10;
const ZSTD_LEVEL: i32 = 1;

/// After an error, an encoder must not be used again.
pub(crate) struct BlockEncoder {
    zstd: Compressor<'static>,
    lists: Lists,
    columns: ColumnWriter,
    header: Option<BlockHeader>,
    keys: HashMap<Vec<u8>, u64>,
    /// The template of the previous record, and its key.
    template: (Vec<u8>, u64),
    record_bytes: usize,
    last_time_ns: u64,
    last_sent_ns: u64,
}

impl BlockEncoder {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            zstd: Compressor::new(ZSTD_LEVEL)?,
            lists: Lists::default(),
            columns: ColumnWriter::new()?,
            header: None,
            keys: HashMap::default(),
            template: (Vec::new(), 0),
            record_bytes: 0,
            last_time_ns: 0,
            last_sent_ns: 0,
        })
    }

    /// Adds an encoded record to a block that is not full. Returns `None`, and adds nothing, if the record does not
    /// contain a well-formed frame.
    pub fn push(&mut self, bytes: &[u8]) -> Option<()> {
        let record = RecordView::parse(bytes)?;
        let (frame_header, event) = (record.frame.get(LENGTH_BYTES..)?.first_chunk()?, record.event());
        let (topic, payload) = (event.topic_bytes(), event.payload());
        if LENGTH_BYTES + Shape::from_header(*frame_header).payload_start() > record.frame.len() {
            return None;
        }
        let (first_offset, epoch, time_ns) = (record.offset, record.epoch, record.time_ns);
        let header = self.header.get_or_insert_with(|| BlockHeader {
            first_offset,
            epoch,
            first_time_ns: time_ns,
            earliest_ns: time_ns,
            ..BlockHeader::default()
        });
        header.next_offset = record.offset + 1;
        (header.earliest_ns, header.latest_ns) = (header.earliest_ns.min(time_ns), header.latest_ns.max(time_ns));
        header.contents.add(record.frame, record.reference.is_some());

        let Lists { templates, keys, lengths, times, extras, payloads } = &mut self.lists;
        let (codes, (template, key)) = (&bytes[CLASS_AT..RECORD_BYTES_MIN], &mut self.template);
        if template.strip_prefix(codes).and_then(|rest| rest.strip_prefix(frame_header)) != Some(topic) {
            template.clear();
            [codes, frame_header, topic].into_iter().for_each(|part| template.extend_from_slice(part));
            *key = self.keys.get(template).copied().unwrap_or_else(|| {
                let key = self.keys.len() as u64;
                self.keys.insert(template.clone(), key);
                templates.extend_from_slice(template);
                header.topics.add(topic);
                key
            });
        }
        put_number(keys, *key);
        put_difference(times, &mut self.last_time_ns, time_ns);
        let optional = &bytes[RECORD_BYTES_MIN..bytes.len() - record.frame.len().next_multiple_of(RECORD_ALIGN)];
        if !optional.is_empty() {
            put_number(extras, optional.len() as u64);
            extras.extend_from_slice(optional);
        }
        if let Some(id) = event.id() {
            extras.extend_from_slice(&id);
        }
        if let Some(sent_ns) = event.sent_time_ns() {
            put_difference(extras, &mut self.last_sent_ns, sent_ns);
        }
        if !self.columns.push(payload) {
            put_number(lengths, payload.len() as u64);
            payloads.extend_from_slice(payload);
        }
        self.record_bytes += bytes.len();
        Some(())
    }

    pub fn is_full(&self) -> bool {
        self.lists.payloads.len() >= PAYLOAD_BYTES_FULL || self.record_bytes >= BLOCK_RECORD_BYTES
    }

    /// Appends the body of the block to `out`, returns its header, and starts a new block. Returns `None` if there are
    /// no records.
    pub fn finish(&mut self, out: &mut Vec<u8>) -> io::Result<Option<BlockHeader>> {
        let Some(header) = self.header.take() else { return Ok(None) };
        let start = out.len();
        for list in self.lists.all() {
            out.extend_from_slice(&self.zstd.compress(list)?);
            list.clear();
        }
        self.columns.finish(out)?;
        out.resize(start + (out.len() - start).next_multiple_of(RECORD_ALIGN), 0);
        self.keys.clear();
        self.template.0.clear();
        (self.record_bytes, self.last_time_ns, self.last_sent_ns) = (0, 0, 0);
        Ok(Some(header.with_body(&out[start..])))
    }
}

fn put_difference(list: &mut Vec<u8>, last: &mut u64, value: u64) {
    let difference = value.wrapping_sub(std::mem::replace(last, value)) as i64;
    put_number(list, (difference << 1 ^ difference >> 63) as u64);
}
