//! Merges the searches of all streams by time. Within a stream, matches keep the order of their offsets.

use std::ops::Range;

use eventstream_record::Matcher;
use eventstream_storage::StorageError;
use eventstream_storage::log::{Query, Search, SearchProgress, Searched};

use super::catalog::Stream;

/// Maximum number of threads that read ahead for one search. Beyond that, its own thread limits the speed.
const THREADS_MAX: usize = 8;
/// Part of `search.memory_bytes` that allows one such thread. Its buffers take about as much at most.
const THREAD_BYTES: usize = 16 << 20;

pub(super) struct Scan {
    cursors: Vec<Cursor>,
    newest_first: bool,
    /// Whether the matches are sums, which are consumed as they are read.
    is_aggregate: bool,
}

struct Cursor {
    search: Search,
    /// The time of the last match that has been read.
    time_ns: u64,
    /// Indexes of the remaining matches.
    remaining: Range<usize>,
    is_done: bool,
}

pub(super) enum Step<'a> {
    /// The next matches, from the stream with this index.
    Matches(usize, &'a Search, Range<usize>),
    /// The stream with this index has read from the disk. After an error, the rest of that stream is skipped.
    Read(usize, &'a Search, Result<Option<Searched>, StorageError>),
}

impl Scan {
    pub(super) fn new(
        streams: &[Stream],
        query: &Query,
        matcher: &Matcher,
        offsets: &[Range<u64>],
        memory_bytes: usize,
    ) -> Self {
        let searches = Vec::from_iter(
            streams
                .iter()
                .zip(offsets)
                .map(|(stream, offsets)| stream.view.search_within(query.clone(), offsets.clone())),
        );
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let thread_count = cpu_count.min(THREADS_MAX).min(memory_bytes / THREAD_BYTES);
        let total_count: u64 = searches.iter().map(|search| search.progress().total_records).sum();
        let cursor = |search: Search| {
            let share = search.progress().total_records as f64 / total_count.max(1) as f64;
            let search = search.with_matcher(matcher.clone(), (share * thread_count as f64).round() as usize);
            Cursor { search, time_ns: 0, remaining: 0..0, is_done: false }
        };
        Self {
            cursors: searches.into_iter().map(cursor).collect(),
            is_aggregate: matcher.has_summary(),
            newest_first: query.newest_first,
        }
    }

    /// Returns the next matches or reads a few blocks, so that the caller can stop at any time. Returns `None` at the end.
    pub(super) fn step(&mut self) -> Option<Step<'_>> {
        let needs_read = |cursor: &Cursor| cursor.remaining.is_empty() && !cursor.is_done;
        let waiting = (0..self.cursors.len()).filter(|stream| needs_read(&self.cursors[*stream]));
        if let Some(stream) = waiting.min_by_key(|stream| self.cursors[*stream].time_ns) {
            let cursor = &mut self.cursors[stream];
            let searched = cursor.search.advance();
            cursor.is_done = !matches!(searched, Ok(Some(_)));
            cursor.time_ns = cursor.search.places().last().map_or(cursor.time_ns, |(_, time_ns)| *time_ns);
            cursor.remaining = 0..if self.is_aggregate { 0 } else { cursor.search.record_count() };
            return Some(Step::Read(stream, &cursor.search, searched));
        }
        // Inverting the bits reverses the order, also of streams whose matches have the same time.
        let mask = if self.newest_first { u64::MAX } else { 0 };
        let rank = |stream: usize, time_ns: u64| (time_ns ^ mask, stream as u64 ^ mask);
        let ready = self.cursors.iter().enumerate().filter(|(_, cursor)| !cursor.is_done);
        let ranks =
            ready.map(|(stream, cursor)| (rank(stream, cursor.search.places()[cursor.remaining.start].1), stream));
        let (_, stream) = ranks.clone().min()?;
        let limit = ranks.filter(|(_, other)| *other != stream).min();
        let cursor = &mut self.cursors[stream];
        let places = &cursor.search.places()[cursor.remaining.clone()];
        let count = limit.and_then(|(limit, _)| places.iter().position(|(_, time_ns)| rank(stream, *time_ns) > limit));
        let matches = cursor.remaining.start..cursor.remaining.start + count.unwrap_or(places.len());
        cursor.remaining.start = matches.end;
        Some(Step::Matches(stream, &cursor.search, matches))
    }

    /// Returns the time that all unfinished streams have reached.
    pub(super) fn time_ns(&self) -> u64 {
        self.cursors.iter().filter(|cursor| !cursor.is_done).map(|cursor| cursor.time_ns).min().unwrap_or(0)
    }

    pub(super) fn step_back_ns(&self) -> u64 {
        self.cursors.iter().map(|cursor| cursor.search.step_back_ns()).max().unwrap_or(0)
    }

    pub(super) fn progress(&self) -> SearchProgress {
        let mut sum = SearchProgress::default();
        for progress in self.cursors.iter().map(|cursor| cursor.search.progress()) {
            sum.total_records += progress.total_records;
            sum.done_records += progress.done_records;
            sum.scanned_records += progress.scanned_records;
        }
        sum
    }
}
