//! Merges the searches of all streams by time. Within a stream, matches keep the order of their offsets.

use std::ops::Range;

use eventstream_record::Matcher;
use eventstream_storage::StorageError;
use eventstream_storage::log::{Query, Search, SearchProgress, Searched};

use super::catalog::Stream;
use super::paging::Page;

/// Maximum number of threads that read ahead for one search. Beyond that, its own thread limits the speed.
const THREADS_MAX: usize = 8;
/// Part of `search.memory_bytes` that allows one such thread. Its buffers take at most about half as much.
const THREAD_BYTES: usize = 16 << 20;

pub(super) struct Scan {
    cursors: Vec<Cursor>,
    newest_first: bool,
}

struct Cursor {
    search: Search,
    offsets: Range<u64>,
    /// Indexes of the remaining matches that have these offsets.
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
        page: Option<&Page>,
        memory_bytes: usize,
    ) -> Self {
        let searches = Vec::from_iter(streams.iter().map(|stream| stream.view.search(query.clone())));
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let thread_count = cpu_count.min(THREADS_MAX).min(memory_bytes / THREAD_BYTES);
        let total_count: u64 = searches.iter().map(|search| search.progress().total_records).sum();
        let cursor = |(stream, search): (usize, Search)| {
            let share = search.progress().total_records as f64 / total_count.max(1) as f64;
            let search = search.with_matcher(matcher.clone(), (share * thread_count as f64).round() as usize);
            let offsets = page.map_or(0..u64::MAX, |page| page.range(stream));
            Cursor { search: search.near(offsets.clone()), offsets, remaining: 0..0, is_done: false }
        };
        Self { cursors: searches.into_iter().enumerate().map(cursor).collect(), newest_first: query.newest_first }
    }

    /// Returns the next matches or reads a few blocks, so that the caller can stop at any time. Returns `None` at the end.
    pub(super) fn step(&mut self) -> Option<Step<'_>> {
        let needs_read = |cursor: &Cursor| cursor.remaining.is_empty() && !cursor.is_done;
        if let Some(stream) = self.cursors.iter().position(needs_read) {
            let cursor = &mut self.cursors[stream];
            let searched = cursor.search.advance();
            cursor.is_done = !matches!(searched, Ok(Some(_)));
            let index = |limit| cursor.search.places().partition_point(|place| (place.0 < limit) != self.newest_first);
            let (one, other) = (index(cursor.offsets.start), index(cursor.offsets.end));
            cursor.remaining = one.min(other)..one.max(other);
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
