//! Reads the blocks and plain records of a search, and finds the matches.
//!
//! In a block, each step narrows down the rows, and only the lists and columns that a step needs are read.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use eventstream_record::columns::{PartSource, head_bytes};
use eventstream_record::{Matched, Matcher, Screened};
use memchr::memmem::Finder;

use super::{Query, Searched};
use crate::disk::DiskFile;
use crate::error::StorageError;
use crate::format::{BLOCK_HEADER_BYTES, BlockDecoder, BlockHeader, RecordView, Records};
use crate::log::compressed::Block;
use crate::log::pool::Worker;
use crate::log::reader::{Gap, Located, Reader};
use crate::log::view::View;

/// Size of the matches at which a job stops, and leaves its other tasks for later.
const MATCHES_BYTES_FULL: usize = 3 << 20;
/// Number of bytes that are read first. They contain the head of most blocks, and all of a small one.
const FIRST_READ_BYTES: usize = 4 << 10;

/// An open compressed segment.
pub(super) struct OpenFile {
    pub path: PathBuf,
    pub file: Box<dyn DiskFile>,
}

impl OpenFile {
    fn fill(&self, buffer: &mut [u8], position: u64) -> Option<()> {
        self.file.pread(buffer, position).ok().filter(|read| *read == buffer.len()).map(drop)
    }
}

pub(super) enum Task {
    /// Searches a block up to an offset.
    Compressed(Arc<OpenFile>, Box<Block>, u64),
    /// Searches offsets of a segment that is not compressed.
    Plain(Range<u64>),
    Skip(u64),
    Report(Gap),
    Fail(StorageError),
}

impl Task {
    /// Returns the number of records that the task reads.
    pub fn record_count(&self) -> u64 {
        match self {
            Self::Compressed(_, block, end) => end - block.header.first_offset,
            Self::Plain(offsets) => offsets.end - offsets.start,
            Self::Skip(_) | Self::Report(_) | Self::Fail(_) => 0,
        }
    }
}

/// Consecutive tasks, and the result of those that ran last.
#[derive(Default)]
pub(super) struct Job {
    pub tasks: VecDeque<Task>,
    pub matches: Matches,
    /// The gap or error at which the tasks stopped. There are no matches in that case.
    pub problem: Option<Result<Searched, StorageError>>,
    pub done_records: u64,
    pub scanned_records: u64,
}

/// Matches in the order of the query.
#[derive(Default)]
pub(super) struct Matches {
    /// The offset and the time of each.
    pub places: Vec<(u64, u64)>,
    /// Empty if the matcher has a summary.
    pub records: Records,
    pub matched: Matched,
}

pub(super) struct SearchWorker {
    view: Arc<View>,
    query: Arc<Query>,
    finder: Finder<'static>,
    pub matcher: Matcher,
    /// Records, blocks and segments outside of these offsets are skipped.
    pub offsets: Range<u64>,
    decoder: BlockDecoder,
    /// Reads the segments that are not compressed.
    reader: Reader,
}

impl Worker for SearchWorker {
    type Job = Job;

    fn fork(&self) -> Self {
        Self { matcher: self.matcher.clone(), ..Self::new(self.view.clone(), self.query.clone(), self.offsets.clone()) }
    }

    fn run(&mut self, job: &mut Job) {
        job.matches.places.clear();
        job.matches.records.clear();
        job.matches.matched.clear();
        (job.done_records, job.scanned_records) = (0, 0);
        while job.problem.is_none()
            && job.matches.records.bytes.len() + job.matches.matched.bytes() < MATCHES_BYTES_FULL
        {
            let is_first = job.scanned_records == 0 && job.matches.places.is_empty();
            let can_run = |task: &mut Task| is_first || !matches!(task, Task::Report(_) | Task::Fail(_));
            let Some(task) = job.tasks.pop_front_if(can_run) else { break };
            let first = job.matches.places.len();
            if let Err(error) = self.perform(task, job) {
                job.tasks.push_front(Task::Fail(error));
            }
            if self.query.newest_first {
                job.matches.places[first..].reverse();
                job.matches.records.ranges.get_mut(first..).unwrap_or_default().reverse();
            }
        }
    }
}

impl SearchWorker {
    pub fn new(view: Arc<View>, query: Arc<Query>, offsets: Range<u64>) -> Self {
        let finder = Finder::new(&query.text).into_owned();
        let reader = Reader::for_search(view.clone());
        Self { view, query, finder, matcher: Matcher::default(), offsets, decoder: BlockDecoder::default(), reader }
    }

    fn perform(&mut self, task: Task, job: &mut Job) -> Result<(), StorageError> {
        match task {
            Task::Skip(count) => job.done_records += count,
            Task::Fail(error) => job.problem = Some(Err(error)),
            Task::Report(gap) => {
                job.done_records += gap.until - gap.from;
                let has_expired = self.view.has_expired(gap.from);
                job.problem = Some(Ok(if has_expired { Searched::Expired(gap) } else { Searched::Corrupt(gap) }));
            }
            Task::Compressed(open, block, end) => {
                let read_filter = |at, page: &mut [u8]| open.fill(page, block.filter_position() + at as u64);
                let Some(screened) = self.matcher.screen(&block.filter(&read_filter)) else {
                    job.done_records += end - block.header.first_offset;
                    return Ok(());
                };
                let opened = self.open_block(&open, &block);
                if opened.and_then(|()| self.search_block(&block.header, end, screened, job)).is_none() {
                    // This tells an error of the disk from corruption.
                    block.read(&*open.file, &mut self.decoder.body).map_err(StorageError::at(&open.path, "read"))?;
                    job.tasks.push_front(Task::Report(Gap { from: block.header.first_offset, until: end }));
                }
            }
            Task::Plain(offsets) => return self.search_plain(offsets, job),
        }
        Ok(())
    }

    /// Opens a block in the decoder. If its format allows that, only its head is read.
    fn open_block(&mut self, open: &Arc<OpenFile>, block: &Block) -> Option<()> {
        let (start, body_bytes, body) =
            (block.position + BLOCK_HEADER_BYTES as u64, block.header.body_bytes as usize, &mut self.decoder.body);
        body.resize(body_bytes.min(FIRST_READ_BYTES), 0);
        open.fill(body, start)?;
        let (read_bytes, wanted_bytes) =
            (body.len(), head_bytes(body).map_or(body_bytes, |bytes| bytes.min(body_bytes)));
        if read_bytes < wanted_bytes {
            body.resize(wanted_bytes, 0);
            open.fill(&mut body[read_bytes..], start + read_bytes as u64)?;
        }
        if body.len() == body_bytes {
            return self.decoder.open(&block.header);
        }
        // A weak reference does not keep the space of a deleted segment in use.
        let open = Arc::downgrade(open);
        let source: PartSource = Box::new(move |at, part| open.upgrade()?.fill(part, start + at as u64));
        self.decoder.open_verified(&block.header, Some(source))
    }

    fn search_plain(&mut self, offsets: Range<u64>, job: &mut Job) -> Result<(), StorageError> {
        let (first_match, first_done) = (job.matches.places.len(), job.done_records);
        self.reader.seek(offsets.start);
        let gap = loop {
            match self.reader.find_before(offsets.end) {
                Ok(Some(Located::Record { position, bytes })) => {
                    self.search_record(position, bytes, &mut job.matches);
                    (job.done_records, job.scanned_records) = (job.done_records + 1, job.scanned_records + 1);
                }
                Ok(Some(Located::Block { position, bytes })) => {
                    let Some((header, body)) = self.reader.peek_block(position, bytes) else { continue };
                    let end = header.next_offset.min(offsets.end);
                    body.clone_into(&mut self.decoder.body);
                    if !self.query.may_match(&header) {
                        job.done_records += end - header.first_offset;
                    } else if self.decoder.open_verified(&header, None).is_none()
                        || self.search_block(&header, end, Screened::default(), job).is_none()
                    {
                        break Gap { from: header.first_offset, until: end };
                    }
                }
                Ok(Some(Located::Gap(gap))) => break Gap { until: gap.until.min(offsets.end), ..gap },
                Ok(None) if self.reader.offset() >= offsets.end => return Ok(()),
                Err(error) if error.error.kind() != ErrorKind::NotFound => return Err(error),
                Ok(None) | Err(_) => break Gap { from: self.reader.offset(), until: offsets.end },
            }
        };
        let mut rest = vec![Task::Plain(gap.until..offsets.end), Task::Report(gap)];
        if self.query.newest_first {
            // The records before the gap must be returned last, so they are searched again.
            job.matches.truncate(first_match);
            job.scanned_records = job.scanned_records.saturating_sub(job.done_records - first_done);
            job.done_records = first_done;
            rest.push(Task::Plain(offsets.start..gap.from));
            rest.reverse();
        }
        rest.into_iter().for_each(|task| job.tasks.push_front(task));
        Ok(())
    }

    fn search_record(&mut self, position: u64, bytes: usize, matches: &mut Matches) {
        let Self { query, finder, matcher, reader, .. } = self;
        let bytes = reader.peek(position, bytes);
        let Some(record) = RecordView::parse(bytes) else { return };
        let (topic, payload) = (record.event().topic_bytes(), record.event().payload());
        if query.times.contains(&record.time_ns)
            && self.offsets.contains(&record.offset)
            && finder.find(payload).is_some()
            && query.any_filter(|filter| filter.matches(topic))
            && matcher.has_text(payload)
            && matcher.accept(topic, payload, signed(record.time_ns), &mut matches.matched)
        {
            matches.places.push((record.offset, record.time_ns));
            if !matcher.has_summary() {
                matches.records.push(bytes);
            }
        }
    }

    /// Adds the matches before the offset `end` of the block in the decoder. Returns `None` if it is corrupt.
    fn search_block(&mut self, header: &BlockHeader, end: u64, screened: Screened, job: &mut Job) -> Option<()> {
        let (count, first_match) = (end - header.first_offset, job.matches.places.len());
        let found =
            self.candidates(header, count).and_then(|rows| self.collect(header, rows, screened, &mut job.matches));
        match found {
            Some(()) => {
                (job.done_records, job.scanned_records) = (job.done_records + count, job.scanned_records + count)
            }
            None => job.matches.truncate(first_match),
        }
        found
    }

    /// Returns those of the first `count` rows that have the topic, the time and the text of the query.
    fn candidates(&mut self, header: &BlockHeader, count: u64) -> Option<Vec<u32>> {
        let Self { query, finder, matcher, decoder, .. } = self;
        let topics = Vec::from_iter(decoder.topics().map(|topic| query.any_filter(|filter| filter.matches(topic))));
        // With frames, only those of the wanted topics are read.
        let reads_all = !decoder.has_frames() || !topics.contains(&false);
        let is_searchable = !query.text.is_empty() && !decoder.columns.has_columns() && reads_all;
        if !topics.contains(&true) || is_searchable && finder.find(decoder.whole_payloads()?).is_none() {
            return Some(Vec::new());
        }
        let [first, end] = [self.offsets.start, self.offsets.end]
            .map(|offset| offset.saturating_sub(header.first_offset).min(count) as u32);
        let mut rows = Vec::from_iter(first..end);
        if topics.contains(&false) {
            decoder.load_keys()?;
            rows.retain(|row| topics[decoder.key(*row)]);
        }
        if let Some(excluded) = matcher.excluded_topics(&decoder.columns, decoder.topics()) {
            decoder.load_keys()?;
            rows.retain(|row| !excluded[decoder.key(*row)] || !decoder.columns.is_split(*row));
        }
        if ![header.earliest_ns, header.latest_ns].iter().all(|ns| query.times.contains(ns)) {
            decoder.load_rows()?;
            rows.retain(|row| query.times.contains(&decoder.row(*row).1));
        }
        if !query.text.is_empty() && !matcher.filters_by_text() {
            decoder.load_payloads(&rows)?;
            rows.retain(|row| finder.find(decoder.payload(*row)).is_some());
        }
        Some(rows)
    }

    /// Adds those of `rows` that the matcher accepts.
    fn collect(
        &mut self,
        header: &BlockHeader,
        mut rows: Vec<u32>,
        screened: Screened,
        matches: &mut Matches,
    ) -> Option<()> {
        let Self { matcher, decoder, .. } = self;
        if rows.is_empty() {
            return Some(());
        }
        matcher.select(&mut decoder.columns, &mut rows, screened, &mut matches.matched)?;
        let Some(ends) = matcher.ends(&rows) else { return Some(()) };
        decoder.offer(matcher, &mut rows, &mut matches.matched)?;
        let placed = if matcher.has_summary() { &ends[..] } else { &rows };
        matches.places.extend(placed.iter().map(|row| (header.first_offset + u64::from(*row), decoder.row(*row).1)));
        if matcher.has_summary() || rows.is_empty() { Some(()) } else { decoder.append(&rows, &mut matches.records) }
    }
}

impl Matches {
    /// Keeps the first `count` matches. Those of a summary are never removed, because nothing fails after they are added.
    fn truncate(&mut self, count: usize) {
        self.places.truncate(count);
        self.records.ranges.truncate(count);
    }
}

fn signed(time_ns: u64) -> i64 {
    i64::try_from(time_ns).unwrap_or(i64::MAX)
}
