//! Merges the searches of all streams by time. Within a stream, records keep the order of their offsets.

use crate::storage::StorageError;
use crate::storage::format::RecordView;
use crate::storage::log::{Query, Search, SearchProgress, Searched};

use super::catalog::Stream;

pub(super) struct Scan {
    cursors: Vec<Cursor>,
    newest_first: bool,
}

struct Cursor {
    search: Search,
    /// Index of the next record in the current block.
    index: usize,
    /// Time of that record, or `None` if the block has no more.
    next_ns: Option<u64>,
    is_done: bool,
}

pub(super) enum Step<'a> {
    /// The next record, from the stream with this index.
    Record(usize, RecordView<'a>),
    /// The stream with this index has read from the disk. After an error, the rest of that stream is skipped.
    Read(usize, Result<Option<Searched>, StorageError>),
}

impl Scan {
    pub(super) fn new(streams: &[Stream], query: &Query) -> Self {
        let cursor = |stream: &Stream| Cursor {
            search: stream.view.search(query.clone()),
            index: 0,
            next_ns: None,
            is_done: false,
        };
        Self { cursors: streams.iter().map(cursor).collect(), newest_first: query.newest_first }
    }

    /// Returns the next record or reads one block, so that the caller can stop at any time. Returns `None` at the end.
    pub(super) fn step(&mut self) -> Option<Step<'_>> {
        if let Some(stream) = self.cursors.iter().position(|cursor| cursor.next_ns.is_none() && !cursor.is_done) {
            let cursor = &mut self.cursors[stream];
            let searched = cursor.search.advance();
            cursor.is_done = !matches!(searched, Ok(Some(_)));
            cursor.seek(0);
            return Some(Step::Read(stream, searched));
        }
        let ready = self.cursors.iter_mut().enumerate().filter(|(_, cursor)| !cursor.is_done);
        let (stream, cursor) = match self.newest_first {
            true => ready.max_by_key(|(_, cursor)| cursor.next_ns),
            false => ready.min_by_key(|(_, cursor)| cursor.next_ns),
        }?;
        let index = cursor.index;
        cursor.seek(index + 1);
        cursor.search.record(index).map(|record| Step::Record(stream, record))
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

impl Cursor {
    fn seek(&mut self, index: usize) {
        self.index = index;
        self.next_ns = self.search.record(index).map(|record| record.time_ns);
    }
}
