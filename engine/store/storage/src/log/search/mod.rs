//! Searches a stream by time, topic and text, one block at a time.
//!
//! Segments and blocks that cannot match are skipped without being read.
//!
//! - **Threads**: any thread that may block on disk reads plans the work, and consumes the matches in order. A long
//!   search can start further threads, which read ahead.
//! - **Invariant**: every matching record that was readable when the search started is either returned, or inside a
//!   reported gap.

mod worker;

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use eventstream_record::{Matched, Matcher};

use self::worker::{Job, OpenFile, SearchWorker, Task};
use super::compressed::BlockTable;
use super::index::Entry;
use super::pool::{Pool, Worker as _};
use super::reader::Gap;
use super::view::{Segment, View};
use crate::error::StorageError;
use crate::format::{BlockHeader, Form, RecordView};
use crate::topics::TopicFilter;

/// Number of index entries that one step covers in a segment that is not compressed. This equals the size of one read.
const PLAIN_STEP_ENTRIES: usize = 4;
/// Number of records that a thread searches at a time. Passing them on then costs little, and they stay in the cache.
const JOB_RECORDS: u64 = 8192;
/// The same for an aggregate, with any number of threads, so that its sums are always rounded alike.
const SUM_RECORDS: u64 = 32 * JOB_RECORDS;
/// Number of records that a search reads before it starts threads, so that a short one does not read ahead.
const ALONE_RECORDS: u64 = 4 * JOB_RECORDS;

/// Selects the records that a [`Search`] returns. The default selects everything, oldest first.
#[derive(Clone, Debug)]
pub struct Query {
    /// Range of record times, in nanoseconds since the UNIX epoch.
    pub times: Range<u64>,
    /// A record's topic must match one of these filters. An empty list matches every topic.
    pub topics: Vec<TopicFilter>,
    /// Bytes that the payload must contain.
    pub text: Vec<u8>,
    /// Whether to return records in descending order of offsets.
    pub newest_first: bool,
}

impl Default for Query {
    fn default() -> Self {
        Self { times: 0..u64::MAX, topics: Vec::new(), text: Vec::new(), newest_first: false }
    }
}

impl Query {
    const fn overlaps(&self, earliest_ns: u64, latest_ns: u64) -> bool {
        earliest_ns < self.times.end && latest_ns >= self.times.start
    }

    fn any_filter(&self, accepts: impl Fn(&TopicFilter) -> bool) -> bool {
        self.topics.is_empty() || self.topics.iter().any(accepts)
    }

    fn may_match(&self, block: &BlockHeader) -> bool {
        self.overlaps(block.earliest_ns, block.latest_ns) && self.any_filter(|filter| block.topics.may_match(filter))
    }
}

/// The result of one step of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Searched {
    /// A block was searched. Its matches, if any, are available from [`Search::records`].
    Block,
    /// These offsets are corrupt or missing, and may have held matches.
    Corrupt(Gap),
    /// Retention deleted these offsets during the search.
    Expired(Gap),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchProgress {
    /// Number of records in the segments that may match. It is fixed when the search starts.
    pub total_records: u64,
    /// Number of records that have been searched or skipped.
    pub done_records: u64,
    /// Number of records in the blocks that had to be read.
    pub scanned_records: u64,
}

/// Work that has not been handed to a job.
enum Pending {
    /// The records of a segment up to an offset, which have not been divided into tasks yet.
    Segment(Arc<Segment>, u64),
    Task(Task),
}

impl Pending {
    /// Returns the offsets that the work reads or reports.
    fn offsets(&self) -> Range<u64> {
        match self {
            Self::Segment(segment, next_offset) => segment.base_offset()..*next_offset,
            Self::Task(Task::Compressed(_, block, end)) => block.header.first_offset..*end,
            Self::Task(Task::Plain(offsets)) => offsets.clone(),
            Self::Task(Task::Report(gap)) => gap.from..gap.until,
            Self::Task(Task::Skip(_) | Task::Fail(_)) => 0..0,
        }
    }
}

/// A search in progress. To cancel it, drop it.
pub struct Search {
    view: Arc<View>,
    query: Arc<Query>,
    /// The next item is the last one.
    pending: Vec<Pending>,
    progress: SearchProgress,
    pool: Pool<SearchWorker>,
    /// Number of threads that have yet to be started.
    thread_count: usize,
    /// The job whose matches are current.
    current: Job,
    step_back_ns: u64,
}

impl View {
    /// Starts a search of the records that are readable now.
    pub fn search(self: &Arc<Self>, query: Query) -> Search {
        self.search_within(query, 0..u64::MAX)
    }

    /// Like [`search`](Self::search), for only these offsets.
    pub fn search_within(self: &Arc<Self>, query: Query, offsets: Range<u64>) -> Search {
        let (mut tasks, mut total_records) = (Vec::new(), 0);
        let (mut newest_ns, mut step_back_ns) = (0, 0);
        let (end_offset, outline) = (self.end_offset().min(offsets.end), self.outline());
        let segments = &outline.segments;
        let skipped_count = segments
            .partition_point(|segment| segment.base_offset() <= offsets.start)
            .saturating_sub(1)
            .max(outline.count_before(query.times.start));
        // The end of the previous segment, and the latest time in it.
        let mut previous = self
            .start_offset()
            .filter(|_| skipped_count == 0)
            .map(|start| (start, self.last_deleted_ns().unwrap_or(0)));
        for (position, segment) in segments.iter().enumerate().skip(skipped_count) {
            let (base, next_offset) = (segment.base_offset(), segment.next_offset().min(end_offset));
            let (earliest_ns, latest_ns) = segment.index().map_or((0, u64::MAX), |index| index.time_bounds());
            if let Some((from, from_ns)) = previous.filter(|(from, _)| *from < base)
                && query.overlaps(segment.header.created_ns.min(from_ns), segment.header.created_ns.max(from_ns))
            {
                total_records += base - from;
                tasks.push(Pending::Task(Task::Report(Gap { from, until: base })));
            }
            let has_topic = segment.index().is_none_or(|index| {
                !index.quarantined.is_empty() || query.any_filter(|filter| index.topics.may_match(filter))
            });
            // The index lacks the times of corrupt records. At the ends of a segment, its neighbors limit them.
            let from_ns = if is_corrupt(segment, base) { previous.map_or(0, |(_, from_ns)| from_ns) } else { u64::MAX };
            let next_ns = segments.get(position + 1).map_or(u64::MAX, |next| next.header.created_ns);
            let until_ns = if is_corrupt(segment, next_offset.saturating_sub(1)) { next_ns } else { 0 };
            if base < next_offset && has_topic && query.overlaps(earliest_ns.min(from_ns), latest_ns.max(until_ns)) {
                total_records += next_offset - base;
                tasks.push(Pending::Segment(segment.clone(), next_offset));
                if segment.index().is_none() || earliest_ns > 0 && latest_ns < u64::MAX {
                    let (first_ns, earliest_ns) = segment.first_and_earliest_ns();
                    let before_ns = first_ns.max(newest_ns).min(query.times.end);
                    step_back_ns = before_ns.saturating_sub(earliest_ns.max(query.times.start)).max(step_back_ns);
                    newest_ns = newest_ns.max(segment.index().map_or(0, |index| index.last_time_ns));
                }
            }
            previous = Some((segment.next_offset(), latest_ns));
            if base >= offsets.end {
                break;
            }
        }
        if let Some((from, from_ns)) = previous.filter(|(from, _)| *from < end_offset && self.start_offset().is_some())
            && query.overlaps(from_ns, u64::MAX)
        {
            total_records += end_offset - from;
            tasks.push(Pending::Task(Task::Report(Gap { from, until: end_offset })));
        }
        let query = Arc::new(query);
        let mut search = Search {
            view: self.clone(),
            pool: Pool::new(SearchWorker::new(self.clone(), query.clone(), offsets)),
            query,
            pending: Vec::new(),
            progress: SearchProgress { total_records, ..SearchProgress::default() },
            thread_count: 0,
            current: Job::default(),
            step_back_ns,
        };
        search.schedule(tasks);
        search
    }
}

impl Search {
    /// Selects only the records that `matcher` accepts, on up to `thread_count` threads. If it has a summary, the matches
    /// are in [`matched`](Self::matched) instead of the records, and must be wanted oldest first.
    pub fn with_matcher(mut self, matcher: Matcher, thread_count: usize) -> Self {
        (self.pool.local.matcher, self.thread_count) = (matcher, thread_count);
        self
    }

    /// Searches the next blocks, until they have a few MiB of matches at most. Returns `None` at the end.
    pub fn advance(&mut self) -> Result<Option<Searched>, StorageError> {
        if self.current.tasks.is_empty() {
            let spare = std::mem::take(&mut self.current);
            self.submit(spare);
            let Some(job) = self.pool.take() else { return Ok(None) };
            self.current = job;
        } else {
            self.pool.local.run(&mut self.current);
        }
        self.progress.done_records += self.current.done_records;
        self.progress.scanned_records += self.current.scanned_records;
        self.current.problem.take().unwrap_or(Ok(Searched::Block)).map(Some)
    }

    /// Returns the number of current matches.
    pub fn record_count(&self) -> usize {
        self.current.matches.places.len()
    }

    /// Returns one of the current matches, counted in the query's order.
    #[inline]
    pub fn record(&self, index: usize) -> Option<RecordView<'_>> {
        self.current.matches.records.get(index)
    }

    /// Returns the current matches, in the query's order.
    pub fn records(&self) -> impl Iterator<Item = RecordView<'_>> {
        (0..self.record_count()).filter_map(|index| self.record(index))
    }

    /// Returns the offset and the time of each current match. With a summary, a block has only its first and its last.
    pub fn places(&self) -> &[(u64, u64)] {
        &self.current.matches.places
    }

    /// Returns the matcher's result for the current matches.
    pub const fn matched(&self) -> &Matched {
        &self.current.matches.matched
    }

    /// Returns how far the times of the searched segments step back. It can grow when the search reaches a compressed
    /// segment, before any of its matches are returned.
    pub const fn step_back_ns(&self) -> u64 {
        self.step_back_ns
    }

    pub const fn progress(&self) -> SearchProgress {
        self.progress
    }

    /// Schedules work, given oldest first, ahead of all other work.
    fn schedule(&mut self, mut work: Vec<Pending>) {
        if !self.query.newest_first {
            work.reverse();
        }
        self.pending.append(&mut work);
    }

    /// Fills the pool with jobs. The first one reuses the buffers of `job`.
    fn submit(&mut self, mut job: Job) {
        if self.progress.scanned_records >= ALONE_RECORDS {
            self.pool.start_threads("search", std::mem::take(&mut self.thread_count));
        }
        let wanted_count = match self.pool.thread_count() {
            _ if self.pool.local.matcher.merges_matches() => SUM_RECORDS,
            0 if !self.pool.local.matcher.has_summary() => 1,
            _ => JOB_RECORDS,
        };
        while !self.pool.is_full() && !self.pending.is_empty() {
            let mut count = 0;
            while let Some(next) = self.pending.pop_if(|_| count < wanted_count) {
                let offsets = next.offsets();
                let wanted = &self.pool.local.offsets;
                match next {
                    _ if !offsets.is_empty() && (offsets.end <= wanted.start || wanted.end <= offsets.start) => {
                        job.tasks.push_back(Task::Skip(offsets.end - offsets.start));
                    }
                    Pending::Task(task) => {
                        count += task.record_count();
                        job.tasks.push_back(task);
                    }
                    Pending::Segment(segment, next_offset) => {
                        let tasks = self.plan(&segment, next_offset).unwrap_or_else(|error| vec![Task::Fail(error)]);
                        self.schedule(tasks.into_iter().map(Pending::Task).collect());
                        // Planning reads from the disk, so let the caller cancel.
                        break;
                    }
                }
            }
            self.pool.submit(std::mem::take(&mut job));
        }
    }

    /// Returns the tasks for a segment, oldest first.
    fn plan(&mut self, segment: &Arc<Segment>, next_offset: u64) -> Result<Vec<Task>, StorageError> {
        let (path, mut offset) = (self.view.directory.join(segment.file()), segment.base_offset());
        let file = match self.view.disk.open_to_read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(vec![Task::Report(Gap { from: offset, until: next_offset })]);
            }
            opened => opened.map_err(StorageError::at(&path, "open"))?,
        };
        if segment.form_in(&*file).map_err(StorageError::at(&path, "read"))? != Form::Compressed {
            return Ok(plain_tasks(&self.view.with_index(segment), next_offset, &self.query));
        }
        let table = BlockTable::read(&*file, segment.header.name.salt).map_err(StorageError::at(&path, "read"))?;
        let (open, mut tasks) = (Arc::new(OpenFile { path, file }), Vec::new());
        let mut newest_ns: u64 = 0;
        for block in table.blocks.into_iter().take_while(|block| block.header.first_offset < next_offset) {
            if offset < block.header.first_offset {
                tasks.push(Task::Report(Gap { from: offset, until: block.header.first_offset }));
            }
            // The segment may have grown, and been compressed, since the search started.
            offset = block.header.next_offset.min(next_offset);
            if !self.query.may_match(&block.header) {
                tasks.push(Task::Skip(offset - block.header.first_offset));
                continue;
            }
            // The trailer has only the bounds of the whole segment.
            let step_ns = newest_ns.saturating_sub(block.header.earliest_ns.max(self.query.times.start));
            self.step_back_ns = self.step_back_ns.max(step_ns);
            newest_ns = newest_ns.max(block.header.latest_ns.min(self.query.times.end));
            tasks.push(Task::Compressed(open.clone(), Box::new(block), offset));
        }
        if offset < next_offset {
            tasks.push(Task::Report(Gap { from: offset, until: next_offset }));
        }
        Ok(tasks)
    }
}

fn is_corrupt(segment: &Segment, offset: u64) -> bool {
    segment.index().is_some_and(|index| index.quarantined.iter().any(|lost| (lost.from..lost.until).contains(&offset)))
}

/// Divides a segment that is not compressed into steps, and skips those that its index places outside the time range.
fn plain_tasks(segment: &Segment, next_offset: u64, query: &Query) -> Vec<Task> {
    let (entries, step_back_ns) = segment.index_entries();
    let starts = entries.iter().step_by(PLAIN_STEP_ENTRIES).skip(1).take_while(|entry| entry.offset < next_offset);
    let end = Entry { offset: next_offset, position: 0, time_before_ns: u64::MAX };
    let (mut offset, mut earliest_ns) = (segment.base_offset(), 0);
    let task = |next: &Entry| {
        // Corrupt records at the end of a step are older than the records after them.
        let mut later = entries[entries.partition_point(|entry| entry.offset < next.offset)..].iter();
        let known = later.find(|entry| !is_corrupt(segment, entry.offset.saturating_sub(1)));
        let until_ns = known.map_or(u64::MAX, |entry| entry.time_before_ns);
        let is_wanted = query.overlaps(earliest_ns, until_ns);
        let offsets = offset..next.offset;
        // The replicated stream's entries have no times.
        let latest_ns = if next.time_before_ns == u64::MAX { 0 } else { next.time_before_ns };
        (offset, earliest_ns) = (next.offset, latest_ns.saturating_sub(step_back_ns));
        if is_wanted { Task::Plain(offsets) } else { Task::Skip(offsets.end - offsets.start) }
    };
    starts.chain([&end]).map(task).collect()
}
