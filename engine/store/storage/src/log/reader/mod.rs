//! Reads a stream from its start, an offset or a time, with an optional topic filter, skipping corrupt records.
//!
//! - **Thread**: any thread that may block on disk reads. A reader keeps its position, and continues from there when
//!   more records are written.
//! - **Invariant**: every returned record has been verified. Offsets only increase, and every skipped offset is either
//!   reported in a gap or excluded by the filter.

mod ahead;
mod blocks;

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use eventstream_core::clock::unix_now;

use super::compressed::{BlockCursor, BlockTable};
use super::index::{Index, Wanted};
use super::scan::{Scan, Step, Window};
use super::view::{Position, Segment, View};
use crate::disk::DiskFile;
use crate::error::StorageError;
use crate::format::{BlockHeader, Contents, Form, HEADER_BYTES, RecordView};
use crate::topics::TopicFilter;

/// Maximum amount by which a record's timestamp may be in the future and still be trusted. This allows for the clock
/// having been set back.
pub(super) const CLOCK_STEP_NS: u64 = 3_600_000_000_000;

/// The position at which a reader starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Start at the oldest retained record.
    Earliest,
    /// Start at the next record to be written.
    Latest,
    /// Start at this position, or at the first retained record after it.
    At(Position),
    /// Start at the first record at or after this time, in nanoseconds since the UNIX epoch. Records with timestamps
    /// far in the future are ignored when seeking.
    Time(u64),
}

/// The error returned for a position that does not exist: it is past the end of the log, or past the end of its epoch
/// because recovery truncated the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Truncated {
    pub first_valid: Position,
}

/// A range of offsets, `from..until`, that cannot be read because the records are corrupt or have been deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub from: u64,
    pub until: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'r> {
    Record(RecordView<'r>),
    Gap(Gap),
}

pub struct Reader {
    view: Arc<View>,
    filter: Option<TopicFilter>,
    open: Option<OpenSegment>,
    window: Window,
    /// The last block that was decoded.
    block: Option<Box<BlockCursor>>,
    /// Whether the record that was last located is in `block` instead of the window.
    is_in_block: bool,
    /// Whether the blocks of a segment that is not compressed are returned instead of their records.
    returns_blocks: bool,
    /// Cleared once the buffers have been freed, which shows that memory is short.
    may_read_ahead: bool,
    /// The next offset to return or to report in a gap.
    offset: u64,
    /// Records are skipped until one has a timestamp in this range.
    begins_in: Option<RangeInclusive<u64>>,
    /// Whether a read fails at corruption that another node may repair, so that the caller retries it.
    awaits_repairs: bool,
    /// Segments and blocks that lack these fields are skipped.
    needs: Contents,
}

struct OpenSegment {
    segment: Arc<Segment>,
    file: Arc<dyn DiskFile>,
    _registration: Arc<()>,
    position: u64,
    /// Offset of the record or block at `position`. It is below the reader's offset while scanning forward from an index entry.
    offset: u64,
    /// If the file is compressed, `position` is 0, or `u64::MAX` at the end.
    form: Form,
    /// The table of a compressed file, once it has been read.
    table: Option<BlockTable>,
    ahead: Option<Box<ahead::ReadAhead>>,
}

/// The result of one read step within a segment.
enum ReadStep {
    Item(Located),
    Nothing,
    EndOfSegment,
}

/// A gap, or the location of a record or block in the reader's buffers.
#[derive(Clone, Copy)]
pub(crate) enum Located {
    Record { position: u64, bytes: usize },
    Block { position: u64, bytes: usize },
    Gap(Gap),
}

impl View {
    /// Creates a reader that starts at `start`.
    pub fn reader(self: &Arc<Self>, start: Start, filter: Option<TopicFilter>) -> Result<Reader, Truncated> {
        let at = |offset| Reader::at(self.clone(), offset);
        let reader = match start {
            Start::Earliest => at(self.earliest().offset),
            Start::Latest => at(self.end_offset()),
            Start::At(position) => at(self.check(position)?),
            Start::Time(time_ns) => self.reader_at_time(time_ns, unix_now().saturating_add(CLOCK_STEP_NS)),
        };
        Ok(Reader { filter, ..reader })
    }

    /// Creates a reader that starts at the first record at or after `time_ns`. Records with future timestamps are not
    /// ignored, because the clock may have been set back.
    pub fn reader_since(self: &Arc<Self>, time_ns: u64) -> Reader {
        self.reader_at_time(time_ns, u64::MAX)
    }

    /// Creates a reader that ignores timestamps after `latest_ns` when seeking by time.
    fn reader_at_time(self: &Arc<Self>, time_ns: u64, latest_ns: u64) -> Reader {
        // Starting at a record dated in the future would return all the older records that follow it.
        let times = time_ns..=if time_ns <= latest_ns { latest_ns } else { u64::MAX };
        let outline = self.outline();
        let segments = &outline.segments;
        let is_older = |(at, segment): (usize, &Arc<Segment>)| {
            let Some(index) = segment.index() else { return false };
            // If a future timestamp masks the segment's real end time, use the next segment's creation time
            // instead.
            let next = segments.get(at + 1).map(|next| next.header.created_ns);
            let is_hidden = index.last_time_ns > *times.end() && next.is_some_and(|next| next <= time_ns);
            index.records == 0 || index.last_time_ns < time_ns || is_hidden
        };
        let first = (outline.count_before(time_ns)..segments.len()).find(|at| !is_older((*at, &segments[*at])));
        let offset = first.map_or_else(|| self.end_offset(), |first| segments[first].base_offset());
        Reader { begins_in: Some(times), ..Reader::at(self.clone(), offset) }
    }

    /// Validates `position` and returns its offset. Fails if the position is beyond the end of its epoch or the end of
    /// the log.
    fn check(&self, position: Position) -> Result<u64, Truncated> {
        let Position { epoch, offset } = position;
        if epoch > self.last_epoch() {
            return Err(Truncated { first_valid: self.end() });
        }
        let end = self.end_of_epoch(epoch).unwrap_or_else(|| self.end());
        if offset > end.offset { Err(Truncated { first_valid: end }) } else { Ok(offset) }
    }
}

impl Reader {
    pub(crate) fn at(view: Arc<View>, offset: u64) -> Self {
        let (window, needs) = (Window::default(), Contents::default());
        let (block, is_in_block, returns_blocks) = (None, false, false);
        Self {
            view,
            filter: None,
            open: None,
            window,
            block,
            is_in_block,
            returns_blocks,
            may_read_ahead: true,
            offset,
            begins_in: None,
            awaits_repairs: true,
            needs,
        }
    }

    /// Creates a reader that reports corruption without waiting for a repair.
    pub(super) fn without_repairs(view: Arc<View>, offset: u64) -> Self {
        Self { awaits_repairs: false, may_read_ahead: false, ..Self::at(view, offset) }
    }

    /// Like [`without_repairs`](Self::without_repairs), and leaves blocks to its caller.
    pub(super) fn for_search(view: Arc<View>) -> Self {
        Self { awaits_repairs: false, returns_blocks: true, ..Self::at(view, 0) }
    }

    pub(super) fn seek(&mut self, offset: u64) {
        if offset != self.offset {
            (self.offset, self.open) = (offset, None);
        }
    }

    /// Lets the reader skip segments and blocks in which no record has the fields in `needs`.
    pub fn needing(self, needs: Contents) -> Self {
        Self { needs, ..self }
    }

    /// Removes the reader's filters, keeping its position.
    pub fn without_filter(self) -> Self {
        Self { filter: None, begins_in: None, ..self }
    }

    /// Creates another reader of the same stream, starting at `offset`. If that is this reader's offset, the new reader
    /// does not need to seek.
    pub fn fork(&self, offset: u64, filter: TopicFilter) -> Self {
        let open = self.open.as_ref().filter(|open| offset == self.offset && open.form != Form::Compressed);
        // Share the file, because its name may now refer to a compressed segment.
        let open = open.map(|open| OpenSegment {
            segment: open.segment.clone(),
            file: open.file.clone(),
            _registration: open.segment.readers.clone(),
            table: None,
            ahead: None,
            ..*open
        });
        Self { filter: Some(filter), open, ..Self::at(self.view.clone(), offset) }
    }

    /// Returns the approximate size of the reader's buffers.
    pub fn buffer_bytes(&self) -> usize {
        let table = self.open.as_ref().and_then(|open| open.table.as_ref());
        let table_bytes = table.map_or(0, |table| size_of_val(&table.blocks[..]));
        let block_count = 1 + self.open.as_ref().and_then(|open| open.ahead.as_ref()).map_or(0, |it| it.block_count());
        self.window.buffer_bytes()
            + table_bytes
            + block_count * self.block.as_ref().map_or(0, |block| block.buffer_bytes())
    }

    /// Frees the buffers. The segment stays open, so the reader can finish it even if retention deletes it.
    pub fn free_buffers(&mut self) {
        (self.window, self.block, self.may_read_ahead) = Default::default();
        self.open.iter_mut().for_each(|open| (open.table, open.ahead) = (None, None));
    }

    /// Returns the next offset to be read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next record or gap. Returns `None` at the current end of the log.
    pub fn read(&mut self) -> Result<Option<Item<'_>>, StorageError> {
        self.read_before(u64::MAX)
    }

    /// Like [`read`](Self::read), but also returns `None` on reaching the offset `end`. The reader stops there even if
    /// the filter matched nothing.
    #[inline(always)]
    pub fn read_before(&mut self, end: u64) -> Result<Option<Item<'_>>, StorageError> {
        let found = self.find_before(end)?;
        Ok(found.and_then(|located| self.item(located)))
    }

    /// Returns the item that [`find`](Self::find) last located.
    #[inline(always)]
    pub(crate) fn item(&self, located: Located) -> Option<Item<'_>> {
        match located {
            Located::Gap(gap) => Some(Item::Gap(gap)),
            Located::Record { position, bytes } => RecordView::parse(self.peek(position, bytes)).map(Item::Record),
            Located::Block { .. } => None,
        }
    }

    /// Returns the bytes of the record that was last located.
    #[inline(always)]
    pub(super) fn peek(&self, position: u64, bytes: usize) -> &[u8] {
        match self.block.as_ref().filter(|_| self.is_in_block) {
            Some(block) => &block.records.bytes[position as usize..][..bytes],
            None => self.window.peek(position, bytes),
        }
    }

    /// Returns the header and the body of the block that was last located.
    pub(super) fn peek_block(&self, position: u64, bytes: usize) -> Option<(BlockHeader, &[u8])> {
        BlockHeader::split(self.window.peek(position, bytes), self.open.as_ref()?.segment.header.name.salt)
    }

    pub(crate) fn find(&mut self) -> Result<Option<Located>, StorageError> {
        self.find_before(u64::MAX)
    }

    pub(super) fn find_before(&mut self, end: u64) -> Result<Option<Located>, StorageError> {
        while self.offset < end {
            let decoded = self.block.as_mut().and_then(|block| block.locate(self.offset));
            self.is_in_block = decoded.is_some();
            let found = match (&self.open, decoded) {
                (None, _) => self.open_segment()?,
                (Some(open), Some(range)) if self.offset < open.segment.next_offset() => {
                    self.step_to_record(range.start as u64, range.len())
                }
                (Some(OpenSegment { form: Form::Compressed, .. }), _) => self.step_in_table(end)?,
                (Some(_), _) => self.step(end)?,
            };
            match found {
                ReadStep::Item(Located::Gap(gap)) => return self.pass_gap(gap).map(Some),
                ReadStep::Item(located) => return Ok(Some(located)),
                ReadStep::Nothing => {}
                ReadStep::EndOfSegment if !self.leave_segment() => return Ok(None),
                ReadStep::EndOfSegment => {}
            }
        }
        Ok(None)
    }

    /// Returns the gap, or goes back to its start and fails if another node may have its events.
    #[cold]
    fn pass_gap(&mut self, gap: Gap) -> Result<Located, StorageError> {
        if !self.awaits_repairs || !self.view.awaits_repair(gap.from) {
            return Ok(Located::Gap(gap));
        }
        (self.offset, self.open, self.block) = (gap.from, None, None);
        let why = format!("the event at offset {} is corrupt and is being repaired from another node", gap.from);
        Err(StorageError::invalid(&self.view.directory, "read", why))
    }

    /// Opens the segment that contains the next offset. Returns a gap if the segment starts after that offset, or
    /// `EndOfSegment` if there is no segment.
    fn open_segment(&mut self) -> Result<ReadStep, StorageError> {
        let segments = self.view.segments();
        // Of several segments with the same base offset, only the last has records.
        let start = segments.partition_point(|segment| segment.base_offset() <= self.offset).saturating_sub(1);
        let Some(segment) =
            segments[start..].iter().find(|segment| segment.next_offset() > self.offset).or(segments.last())
        else {
            return Ok(ReadStep::EndOfSegment);
        };
        if segment.base_offset() > self.offset {
            return Ok(gap(&mut self.offset, segment.base_offset()));
        }
        if let Some(index) = segment.index().filter(|index| !index.contents.includes(self.needs)) {
            if self.offset >= index.next_offset {
                return Ok(ReadStep::EndOfSegment);
            }
            self.skip_to(index.next_offset, index.last_time_ns);
            return Ok(ReadStep::Nothing);
        }
        let path = self.view.directory.join(segment.file());
        let file: Arc<dyn DiskFile> = match self.view.disk.open_to_read(&path) {
            Ok(file) => file.into(),
            // The segment was deleted after the list was loaded, so retry with the new list.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.view.has(segment) => {
                return self.open_segment();
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let until = segment.next_offset();
                return Ok(if self.offset < until { gap(&mut self.offset, until) } else { ReadStep::EndOfSegment });
            }
            Err(error) => return Err(StorageError::new(&path, "open", error)),
        };
        let form = segment.form_in(&*file).map_err(StorageError::at(&path, "read"))?;
        let _registration = segment.readers.clone();
        let segment = self.view.with_index(segment);
        let (position, offset) = match &self.begins_in {
            _ if form == Form::Compressed => (0, self.offset),
            Some(times) if self.offset == segment.base_offset() => segment.before(Wanted::Time(*times.start())),
            _ => segment.before(Wanted::Offset(self.offset)),
        };
        self.window.clear();
        self.block = None;
        self.offset = self.offset.max(offset);
        self.open =
            Some(OpenSegment { segment, file, _registration, position, offset, form, table: None, ahead: None });
        Ok(ReadStep::Nothing)
    }

    /// Skips the records before `offset`. `latest_ns` is their latest timestamp.
    fn skip_to(&mut self, offset: u64, latest_ns: u64) {
        self.offset = offset;
        self.begins_in.take_if(|times| times.contains(&latest_ns));
    }

    /// Moves past the current segment if there is a later one, and returns whether there is.
    fn leave_segment(&mut self) -> bool {
        let Some(open) = &self.open else { return false };
        let segments = self.view.segments();
        let is_last = segments.last().is_none_or(|last| last.header.name.number <= open.segment.header.name.number);
        if is_last {
            return false;
        }
        // Check the end again: records may have been added between the last read and the closing of the segment.
        if open.position >= open.segment.end() {
            self.offset = self.offset.max(open.segment.next_offset());
            self.open = None;
        }
        true
    }

    fn step(&mut self, end_offset: u64) -> Result<ReadStep, StorageError> {
        let Some(open) = &mut self.open else { return Ok(ReadStep::EndOfSegment) };
        let end = open.segment.end();
        let name = open.segment.header.name;
        if open.position == HEADER_BYTES as u64 && self.filter.is_some() {
            // Never skip a segment that has corruption, because the gap must be reported.
            let skips = |index: &Arc<Index>| {
                index.quarantined.is_empty()
                    && self.filter.as_ref().is_some_and(|filter| !index.topics.may_match(filter))
            };
            if open.segment.index().is_some_and(skips) {
                (open.position, open.offset) = (end, open.segment.next_offset());
                self.offset = self.offset.max(open.offset);
                return Ok(ReadStep::EndOfSegment);
            }
        }
        let path = || self.view.directory.join(open.segment.file());
        let epoch = Some(open.segment.header.epoch);
        let has_blocks = open.form == Form::Mixed;
        let mut scan = Scan { file: &*open.file, salt: name.salt, epoch, end, limit_offset: u64::MAX, has_blocks };
        let stepped = scan.step(&mut self.window, open.position, open.offset);
        match stepped.map_err(|error| StorageError::new(&path(), "read", error))? {
            Step::End => Ok(ReadStep::EndOfSegment),
            Step::Corruption { bytes, next_offset } => {
                open.position += bytes;
                open.offset = next_offset;
                Ok(gap(&mut self.offset, next_offset))
            }
            Step::Tail { .. } => {
                open.position = end;
                open.offset = open.segment.next_offset();
                Ok(gap(&mut self.offset, open.offset))
            }
            Step::Record { bytes, .. } => {
                let position = open.position;
                open.position += bytes as u64;
                open.offset += 1;
                self.is_in_block = false;
                Ok(if open.offset <= self.offset { ReadStep::Nothing } else { self.step_to_record(position, bytes) })
            }
            Step::Block { bytes, next_offset } => Ok(self.step_to_block(bytes, next_offset, end_offset)),
        }
    }

    #[inline(always)]
    fn step_to_record(&mut self, position: u64, bytes: usize) -> ReadStep {
        if self.wants(position, bytes) {
            ReadStep::Item(Located::Record { position, bytes })
        } else {
            ReadStep::Nothing
        }
    }

    /// Advances past the record, and returns whether it matches the reader's filters.
    fn wants(&mut self, position: u64, bytes: usize) -> bool {
        self.offset += 1;
        if self.filter.is_none() && self.begins_in.is_none() {
            return true;
        }
        let Some(record) = RecordView::parse(self.peek(position, bytes)) else { return false };
        if self.begins_in.as_ref().is_some_and(|times| !times.contains(&record.time_ns)) {
            return false;
        }
        let matches = self.filter.as_ref().is_none_or(|filter| filter.matches(record.event().topic_bytes()));
        self.begins_in = None;
        matches
    }
}

/// Advances `offset` to `until`, and returns the skipped offsets as a gap if there are any.
fn gap(offset: &mut u64, until: u64) -> ReadStep {
    let from = *offset;
    *offset = from.max(until);
    if from < until { ReadStep::Item(Located::Gap(Gap { from, until })) } else { ReadStep::Nothing }
}
