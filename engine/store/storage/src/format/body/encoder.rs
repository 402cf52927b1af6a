//! Collects records or smaller blocks with consecutive offsets, and encodes them as one block.

use std::io;

use eventstream_core::frame::{FLAG_ROW, LENGTH_BYTES, Shape};
use eventstream_record::columns::{ColumnWriter, Cursor, Digest, Packing, TypedSet, put_number};
use eventstream_record::scan::runs;

use super::templates::Templates;
use super::{BLOCK_RECORDS_FULL, BlockDecoder, ENVELOPE_BYTES_FULL, Extras, Lists, whole};
use crate::format::block::BlockHeader;
use crate::format::record::{CLASS_AT, RECORD_ALIGN, RECORD_BYTES_MIN, RecordView};
use crate::format::rows::{FramePrinter, has_row};

/// Total size of the payloads outside of the columns at which a block is full. Larger blocks gain little on such text.
const PAYLOAD_BYTES_FULL: usize = 256 << 10;
/// Size from which a block without columns is compressed at once, because merging it would gain little.
const FINAL_BYTES_MIN: usize = 64 << 10;

/// After an error, an encoder must not be used again.
pub(crate) struct BlockEncoder {
    columns: ColumnWriter,
    envelopes: Envelopes,
    templates: Templates,
    header: Option<BlockHeader>,
    printer: FramePrinter,
}

/// Everything about the records that is not in the columns.
#[derive(Default)]
struct Envelopes {
    lists: Lists,
    /// A bound on the size of the records without their payloads in columns.
    bytes: usize,
    last_time_ns: u64,
    /// Number of records that have had that time in a row.
    run_length: u64,
    last_sent_ns: u64,
    /// The lists that replace `lists.payloads`, if that is divided into frames.
    frames: Vec<Vec<u8>>,
}

impl Envelopes {
    /// Adds one or more records that have no extras, and whose payloads are in the columns.
    #[inline(always)]
    fn push_run(&mut self, template: (u64, usize), time_ns: u64, count: usize) {
        self.push_keys(template, count);
        self.push_times(time_ns, count);
    }

    #[inline(always)]
    fn push_keys(&mut self, (key, template_bytes): (u64, usize), count: usize) {
        if key < 0x80 {
            self.lists.keys.extend(std::iter::repeat_n(key as u8, count));
        } else {
            (0..count).for_each(|_| put_number(&mut self.lists.keys, key));
        }
        self.bytes += count * (RECORD_BYTES_MIN + size_of::<u64>() + RECORD_ALIGN + template_bytes);
    }

    #[inline(always)]
    fn push_times(&mut self, time_ns: u64, count: usize) {
        let lists = &mut self.lists;
        if time_ns != self.last_time_ns || self.run_length == 0 {
            if self.run_length > 0 {
                put_number(&mut lists.times, std::mem::take(&mut self.run_length));
            }
            put_difference(&mut lists.times, &mut self.last_time_ns, time_ns);
        }
        self.run_length += count as u64;
    }

    #[inline(always)]
    fn push(&mut self, template: (u64, usize), time_ns: u64, extras: Extras<'_>, whole: Option<&[u8]>) {
        self.push_run(template, time_ns, 1);
        let lists = &mut self.lists;
        if !extras.optional.is_empty() {
            put_number(&mut lists.extras, extras.optional.len() as u64);
            lists.extras.extend_from_slice(extras.optional);
        }
        if !extras.id.is_empty() {
            lists.extras.extend_from_slice(extras.id);
        }
        if let Some(sent_ns) = extras.sent_ns {
            put_difference(&mut lists.extras, &mut self.last_sent_ns, sent_ns);
        }
        if let Some(payload) = whole {
            put_number(&mut lists.lengths, payload.len() as u64);
            lists.payloads.extend_from_slice(payload);
        }
        self.bytes += extras.optional.len() + extras.id.len() + whole.map_or(0, <[u8]>::len);
    }
}

impl BlockEncoder {
    pub fn new() -> io::Result<Self> {
        let (envelopes, templates, header, printer) = Default::default();
        Ok(Self { columns: ColumnWriter::new()?, envelopes, templates, header, printer })
    }

    /// Adds an encoded record to a block that is not full. Returns `None`, and adds nothing, if the record does not
    /// contain a well-formed frame. Only records that come from a worker can have rows or sets.
    pub fn push(&mut self, bytes: &[u8], may_have_row: bool) -> Option<()> {
        let record = RecordView::parse(bytes)?;
        let (body, event) = (record.frame.get(LENGTH_BYTES..)?, record.event());
        let [mut head, high, low] = *body.first_chunk()?;
        (Shape::new(head, u16::from_be_bytes([high, low])).payload_start() <= body.len()).then_some(())?;
        let mut whole = Some(event.payload());
        let mut count = 1;
        if may_have_row && has_row(bytes) {
            head &= !FLAG_ROW;
            let set = TypedSet::parse(event.payload());
            count = set.map_or(1, |set| set.row_count());
            let pushed = match set {
                Some(set) => self.columns.push_set(set),
                None => self.columns.push_row(event.payload()),
            };
            if pushed.is_none() {
                return self.push_printed(bytes, count);
            }
            whole = None;
        }
        let whole = whole.filter(|payload| !self.columns.push(payload));

        let (first_offset, epoch, time_ns) = (record.offset, record.epoch, record.time_ns);
        let header = self.header.get_or_insert_with(|| BlockHeader {
            first_offset,
            epoch,
            first_time_ns: time_ns,
            earliest_ns: time_ns,
            ..BlockHeader::default()
        });
        header.next_offset = record.offset + count as u64;
        (header.earliest_ns, header.latest_ns) = (header.earliest_ns.min(time_ns), header.latest_ns.max(time_ns));
        let [class, kind, reason, flags] = *bytes[CLASS_AT..].first_chunk()?;
        let fixed = [class, kind, reason, flags, head, high, low];
        let template = self.templates.key(fixed, event.topic_bytes(), &mut self.envelopes.lists.templates);
        header.contents.add(record.frame, record.reference.is_some());
        let (optional, id) =
            (&bytes[RECORD_BYTES_MIN..bytes.len() - record.frame.len().next_multiple_of(RECORD_ALIGN)], event.id());
        let extras = Extras { optional, id: id.as_ref().map_or(&[], |id| id), sent_ns: event.sent_time_ns() };
        self.envelopes.push(template, time_ns, extras, whole);
        if count > 1 {
            self.envelopes.push_run(template, time_ns, count - 1);
        }
        Some(())
    }

    /// Adds the `count` events of a record that the columns have refused.
    #[cold]
    fn push_printed(&mut self, record: &[u8], count: usize) -> Option<()> {
        let mut printed = Vec::new();
        (0..count).try_for_each(|index| {
            printed.clear();
            self.printer.push_record(record, index, &mut printed);
            self.push(&printed, false)
        })
    }

    /// Adds the records of a [loaded](BlockDecoder::load_lists) block to this one and to `digest`, without printing them.
    /// Returns `false`, and adds nothing, if they do not fit. Returns `None` if the block is malformed.
    pub fn append(&mut self, source: &mut BlockDecoder, digest: &mut Digest) -> Option<bool> {
        let header = self.header.map_or(source.header, |header| header.followed_by(&source.header));
        let row_count = source.row_count();
        let has_space = self.header.is_none() || !self.is_full() && header.record_count() <= BLOCK_RECORDS_FULL * 3 / 2;
        if !has_space || !self.columns.append(&mut source.columns, row_count, digest)? {
            return Some(false);
        }
        source.add_lists_to_digest(digest);
        self.header = Some(header);
        let list = &mut self.envelopes.lists.templates;
        let templates = source.templates().filter_map(<[u8]>::split_first_chunk);
        let keys = Vec::from_iter(templates.map(|(fixed, topic)| self.templates.key(*fixed, topic, list)));
        if source.has_only_columns() {
            match keys[..] {
                [key] => self.envelopes.push_keys(key, row_count),
                _ => runs(&source.keys).for_each(|(key, count)| self.envelopes.push_keys(keys[key as usize], count)),
            }
            runs(&source.times_ns).for_each(|(time_ns, count)| self.envelopes.push_times(time_ns, count));
            return Some(true);
        }
        for (row, extras) in (0..).zip(source.extras()) {
            let ((key, time_ns), whole) =
                (source.row(row), (!source.columns.is_split(row)).then(|| source.payload(row)));
            self.envelopes.push(keys[key], time_ns, extras, whole);
        }
        Some(true)
    }

    /// Returns the [filter keys](crate::topics::filter_keys) of the block's topics.
    pub fn filter_keys(&self) -> &[u64] {
        &self.templates.filter_keys
    }

    pub fn is_full(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.record_count() >= BLOCK_RECORDS_FULL)
            || self.envelopes.lists.payloads.len() >= PAYLOAD_BYTES_FULL
            || self.envelopes.bytes >= ENVELOPE_BYTES_FULL
            || self.columns.is_full()
    }

    /// Returns whether [`finish`](Self::finish) compresses the block with any packing.
    pub fn is_final(&self) -> bool {
        !self.columns.has_columns() && self.envelopes.bytes >= FINAL_BYTES_MIN
    }

    /// Makes [`finish`](Self::finish) divide large texts into frames. No record may be added before that.
    pub fn use_frames(&mut self) {
        let Envelopes { lists, frames, .. } = &mut self.envelopes;
        let topics = &self.templates.topics;
        let keys = || {
            let mut cursor = Cursor::new(&lists.keys);
            Vec::from_iter(std::iter::from_fn(|| cursor.number()))
        };
        self.columns.use_frames(keys);
        if whole::suits_frames(&lists.payloads, topics.len()) {
            let keys = keys();
            let keys = Vec::from_iter(self.columns.whole_rows().map(|row| keys[row]));
            let mut order = Vec::from_iter(topics.iter().map(|at| &lists.templates[at.clone()]).zip(0..));
            order.sort_unstable();
            let order = Vec::from_iter(order.into_iter().map(|(_, key)| key));
            if let Some(divided) = whole::divide(lists, &keys, &order) {
                *frames = divided;
                lists.payloads.clear();
            }
        }
    }

    /// Appends the body of the block to `out`, returns its header, and starts a new block. Returns `None` if there are
    /// no records.
    pub fn finish(&mut self, packing: Packing, out: &mut Vec<u8>) -> io::Result<Option<BlockHeader>> {
        let Some(mut header) = self.header.take() else { return Ok(None) };
        header.topics.add_keys(self.filter_keys().iter().copied());
        header.is_opaque = self.is_final() && !whole::is_text(&self.envelopes.lists.payloads);
        let packing = if self.is_final() { Packing::Compressed } else { packing };
        let start = out.len();
        let Envelopes { mut lists, run_length, frames, .. } = std::mem::take(&mut self.envelopes);
        put_number(&mut lists.times, run_length);
        if self.templates.topics.len() == 1 {
            lists.keys.clear();
        }
        let all = lists.all().map(|list| &list[..]).into_iter().chain(frames.iter().map(Vec::as_slice));
        self.columns.finish(&Vec::from_iter(all), packing, out)?;
        out.resize(start + (out.len() - start).next_multiple_of(RECORD_ALIGN), 0);
        lists.all().into_iter().for_each(Vec::clear);
        self.envelopes.lists = lists;
        self.templates.finish();
        Ok(Some(header.with_body(&out[start..])))
    }
}

fn put_difference(list: &mut Vec<u8>, last: &mut u64, value: u64) {
    let difference = value.wrapping_sub(std::mem::replace(last, value)) as i64;
    put_number(list, (difference << 1 ^ difference >> 63) as u64);
}
