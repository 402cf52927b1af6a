//! The buffer of encoded records that are not yet durable.
//!
//! ```text
//!   chunk                chunk                  chunk
//!   ┌──────────────────┐ ┌────────────────────┐ ┌────────────────────┐
//!   │durable│ written, not durable    │ not written         │  free  │
//!   └───────┴──────────┘ └────────────┴───────┘ └─────────────┴──────┘
//!         start                    written
//! ```
//!
//! Records stay in the buffer until they are durable, so that they can be rewritten after a failed write or sync. The
//! most recently freed chunk is reused first, while it is still cached. Chunks that stay unused between two
//! [trims](Pending::trim) are deallocated. A worker's large batch becomes a chunk without being copied.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use eventstream_core::memory::Paging;

use super::super::format::Prefix;
use super::super::format::rows::record_count;
use super::index::RecordRange;

/// Size of a chunk, which is written with one system call. A larger record gets a larger chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Minimum size of a batch that becomes a chunk. A smaller one would leave most of its buffer unused until the sync.
const ADOPTED_BYTES_MIN: usize = 64 << 10;

/// Consecutive records, as parts of chunks.
pub(super) type Run = Vec<(Arc<Vec<u8>>, Range<usize>)>;

#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The encoders share them during a write.
    chunks: VecDeque<Arc<Vec<u8>>>,
    /// Empty chunks available for reuse.
    spare: Vec<Arc<Vec<u8>>>,
    /// Number of spare chunks, from the first, that have not been used since the last trim.
    unused_count: usize,
    /// Total number of bytes in all chunks.
    end: usize,
    /// Position of the first record that is not durable, relative to the start of the first chunk.
    start: usize,
    written: usize,
    bound: usize,
    /// The records from `start` onward, grouped into ranges with the same timestamp. A range never spans two chunks.
    ranges: VecDeque<RecordRange>,
    written_ranges: usize,
    is_prefaulted: bool,
}

/// The amount of data that was written but not yet durable at some point in time, such as the start of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unconfirmed {
    bytes: usize,
    ranges: usize,
}

impl Pending {
    pub fn new(bound: usize) -> Self {
        Self { bound, is_prefaulted: Paging::current() == Paging::Prefault, ..Self::default() }
    }

    pub fn enlarge(&mut self, bytes: usize) {
        self.bound += bytes;
    }

    /// Returns the number of bytes that can still be appended.
    pub fn free(&self) -> usize {
        self.bound - self.len()
    }

    /// Lets `fill` append to a chunk that has space for at least `first` bytes, the size of the first record. `place` is
    /// then called with the new bytes that remain, and returns the range of those that it has completed. The rest is
    /// dropped. Returns the size of the records, or `None` if the first one would exceed the buffer's limit.
    pub fn append(
        &mut self,
        first: usize,
        fill: impl FnOnce(&mut Vec<u8>),
        place: impl FnMut(&mut [u8]) -> Option<RecordRange>,
    ) -> Option<usize> {
        if first > self.free() {
            return None;
        }
        let is_new = self.chunks.back().is_none_or(|chunk| chunk.capacity() - chunk.len() < first);
        if is_new {
            self.open_chunk(first);
        }
        let mut shared = self.chunks.pop_back()?;
        let chunk = Arc::make_mut(&mut shared);
        let before = chunk.len();
        fill(chunk);
        let bytes = self.note_all(&mut chunk[before..], is_new, place);
        chunk.truncate(before + bytes);
        self.chunks.push_back(shared);
        Some(bytes)
    }

    /// Notes the ranges that `place` finds in `bytes`, and returns their size. `is_apart` is set for a new chunk.
    fn note_all(
        &mut self,
        bytes: &mut [u8],
        is_apart: bool,
        mut place: impl FnMut(&mut [u8]) -> Option<RecordRange>,
    ) -> usize {
        let mut at = 0;
        while let Some(range) = place(&mut bytes[at..]) {
            self.note(range, is_apart && at == 0);
            at += range.bytes;
        }
        self.end += at;
        at
    }

    /// Returns whether [`adopt`](Self::adopt) may take `records`, and is cheaper than a copy. Counting the capacity of
    /// the chunks keeps those that are partly empty from more than doubling the memory use.
    pub fn should_adopt(&self, records: &Vec<u8>) -> bool {
        let capacity = || self.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>() + records.capacity();
        records.len() >= ADOPTED_BYTES_MIN && capacity() <= self.bound
    }

    /// Appends all of `records` by exchanging it for an empty chunk of the same capacity. `place` works as in
    /// [`append`](Self::append), and must complete every record.
    pub fn adopt(&mut self, records: &mut Vec<u8>, place: impl FnMut(&mut [u8]) -> Option<RecordRange>) {
        let at = self.note_all(records, true, place);
        let capacity = records.capacity();
        let resident_bytes = if self.is_prefaulted { capacity } else { at };
        let mut chunk = self.take_spare(|spare| spare == capacity).unwrap_or_else(|| {
            // Take the page faults here instead of on the worker's thread.
            let mut chunk = Vec::with_capacity(capacity);
            chunk.resize(resident_bytes, 1);
            std::hint::black_box(&mut chunk).clear();
            Arc::new(chunk)
        });
        std::mem::swap(records, Arc::make_mut(&mut chunk));
        self.chunks.push_back(chunk);
    }

    #[cold]
    fn open_chunk(&mut self, bytes: usize) {
        let chunk = self.take_spare(|capacity| capacity >= bytes);
        self.chunks.push_back(chunk.unwrap_or_else(|| Arc::new(Vec::with_capacity(bytes.max(CHUNK_BYTES)))));
    }

    fn take_spare(&mut self, is_suitable: impl Fn(usize) -> bool) -> Option<Arc<Vec<u8>>> {
        let index = self.spare.iter().rposition(|chunk| is_suitable(chunk.capacity()))?;
        self.unused_count -= usize::from(index < self.unused_count);
        Some(self.spare.remove(index))
    }

    /// Frees the chunks that have not been used since the last call.
    pub fn trim(&mut self) {
        self.spare.drain(..self.unused_count);
        self.unused_count = self.spare.len();
    }

    fn note(&mut self, range: RecordRange, is_apart: bool) {
        let may_join = !is_apart && self.written_ranges < self.ranges.len();
        let joins =
            |last: &RecordRange| last.time_ns == range.time_ns && last.bytes + range.bytes <= RecordRange::BYTES_MAX;
        match self.ranges.back_mut().filter(|last| may_join && joins(last)) {
            Some(last) => {
                last.bytes += range.bytes;
                last.records += range.records;
            }
            None => self.ranges.push_back(range),
        }
    }

    /// Returns the unwritten records as slices, in write order.
    pub fn unwritten(&self) -> impl Iterator<Item = &[u8]> {
        let mut begin = 0;
        self.chunks.iter().filter_map(move |chunk| {
            let written = self.written.saturating_sub(begin).min(chunk.len());
            begin += chunk.len();
            Some(&chunk[written..]).filter(|part| !part.is_empty())
        })
    }

    /// Divides the unwritten records into runs of about `bytes`.
    pub fn unwritten_runs(&self, bytes: usize) -> Vec<Run> {
        let (mut runs, mut run, mut run_bytes, mut chunk, mut at) = (Vec::new(), Run::new(), 0, 0, self.written);
        for range in self.ranges.range(self.written_ranges..) {
            while at >= self.chunks[chunk].len() {
                (at, chunk) = (at - self.chunks[chunk].len(), chunk + 1);
            }
            if run_bytes >= bytes {
                runs.push(std::mem::take(&mut run));
                run_bytes = 0;
            }
            match run.last_mut().filter(|_| at > 0) {
                Some((_, part)) => part.end += range.bytes,
                None => run.push((self.chunks[chunk].clone(), at..at + range.bytes)),
            }
            (at, run_bytes) = (at + range.bytes, run_bytes + range.bytes);
        }
        runs.push(run);
        runs
    }

    /// Returns the timestamp of the first unwritten record.
    pub fn unwritten_time_ns(&self) -> Option<u64> {
        self.ranges.get(self.written_ranges).map(|range| range.time_ns)
    }

    pub fn unwritten_bytes(&self) -> usize {
        self.end - self.written
    }

    pub fn has_unwritten(&self) -> bool {
        self.written < self.end
    }

    /// Returns whether any written records are not yet durable.
    pub fn has_unconfirmed(&self) -> bool {
        self.start < self.written
    }

    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Marks the next `bytes` bytes as written, and calls `each` with every record range that they contain. `bytes`
    /// must end at a record boundary.
    pub fn wrote(&mut self, mut bytes: usize, mut each: impl FnMut(&RecordRange)) {
        while bytes > 0 {
            self.split_next_range(bytes);
            let Some(range) = self.ranges.get(self.written_ranges) else { return };
            each(range);
            self.written += range.bytes;
            self.written_ranges += 1;
            bytes = bytes.saturating_sub(range.bytes);
        }
    }

    /// Splits the next unwritten record range if it is longer than `bytes`. `bytes` must end at a record boundary.
    fn split_next_range(&mut self, bytes: usize) {
        let Some(mut first) = self.ranges.get(self.written_ranges).copied().filter(|range| range.bytes > bytes) else {
            return;
        };
        let mut records = self.unwritten().next().and_then(|part| part.get(..bytes)).unwrap_or_default();
        (first.bytes, first.records) = (bytes, 0);
        while let Some(prefix) = Prefix::parse(records) {
            first.records += records.get(..prefix.bytes).map_or(1, record_count) as u32;
            records = records.get(prefix.bytes..).unwrap_or_default();
        }
        let rest = &mut self.ranges[self.written_ranges];
        rest.bytes -= first.bytes;
        rest.records -= first.records;
        self.ranges.insert(self.written_ranges, first);
    }

    /// Returns the extent of all records that are written but not yet durable.
    pub fn unconfirmed(&self) -> Unconfirmed {
        Unconfirmed { bytes: self.written - self.start, ranges: self.written_ranges }
    }

    /// Removes records that have become durable: those that were [unconfirmed](Self::unconfirmed) when the sync began.
    pub fn confirm(&mut self, confirmed: Unconfirmed) {
        self.start += confirmed.bytes;
        self.ranges.drain(..confirmed.ranges);
        self.written_ranges -= confirmed.ranges;
        while self.chunks.front().is_some_and(|chunk| chunk.len() <= self.start) {
            self.close_chunk();
        }
    }

    fn close_chunk(&mut self) {
        let Some(mut chunk) = self.chunks.pop_front() else { return };
        self.end -= chunk.len();
        self.start -= chunk.len();
        self.written -= chunk.len();
        if let Some(bytes) = Arc::get_mut(&mut chunk) {
            bytes.clear();
            self.spare.push(chunk);
        }
    }

    /// Discards all records that are not durable.
    pub fn discard(&mut self) {
        (self.start, self.written) = (self.end, self.end);
        self.ranges.clear();
        self.written_ranges = 0;
        self.confirm(Unconfirmed { bytes: 0, ranges: 0 });
    }

    /// Marks written records that are not durable as unwritten, so that they are written again.
    pub fn rewind(&mut self) {
        (self.written, self.written_ranges) = (self.start, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::format::{self, Record};
    use super::super::super::testing::frame;
    use super::*;
    use eventstream_core::frame::Class;
    use proptest::prelude::*;

    /// Returns an encoded record with a payload of `size` bytes.
    fn record(number: u64, size: usize) -> Vec<u8> {
        let (frame, mut bytes) = (frame("t", &vec![0; size]), Vec::new());
        format::encode(&mut bytes, &Record::event(number, Class::Batch, &frame), number, 1, 0);
        bytes
    }

    /// Returns a function that places all bytes as one record.
    fn one_record(time_ns: u64) -> impl FnMut(&mut [u8]) -> Option<RecordRange> {
        move |rest| (!rest.is_empty()).then_some(RecordRange { bytes: rest.len(), records: 1, time_ns })
    }

    fn total(records: &[Vec<u8>]) -> (usize, u32) {
        (records.iter().map(Vec::len).sum(), records.len() as u32)
    }

    #[test]
    fn a_trim_keeps_only_the_chunks_that_were_used_since_the_last() {
        let mut pending = Pending::new(3 * CHUNK_BYTES);
        for used_count in [3, 1, 2, 0] {
            (0..used_count).for_each(|_| pending.open_chunk(1));
            pending.discard();
            pending.trim();
            assert_eq!(pending.spare.len(), used_count);
        }
    }

    #[test]
    fn a_large_batch_is_adopted_without_a_copy() {
        let (mut pending, mut batch) = (Pending::new(4 * CHUNK_BYTES), record(0, ADOPTED_BYTES_MIN));
        let (address, capacity) = (batch.as_ptr(), batch.capacity());
        assert!(pending.should_adopt(&batch) && !pending.should_adopt(&record(0, 100)));
        pending.adopt(&mut batch, one_record(0));
        assert_eq!(pending.unwritten().next().map(<[u8]>::as_ptr), Some(address));
        assert_eq!((batch.len(), batch.capacity()), (0, capacity));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Compares the buffer with a model of two vectors: written and unwritten records.
        #[test]
        fn keeps_unsynced_records_in_order(steps in prop::collection::vec((0..5u8, 1..5usize, 0..CHUNK_BYTES / 3), 0..60)) {
            const BOUND: usize = 4 * CHUNK_BYTES;
            let mut pending = Pending::new(BOUND);
            let (mut unconfirmed, mut unwritten) = (Vec::new(), Vec::<Vec<u8>>::new());
            // The extent and record count of the sync in progress.
            let mut syncing = None;
            for (number, (step, count, size)) in steps.into_iter().enumerate() {
                match step {
                    0 | 1 => for _ in 0..count {
                        let record = record(number as u64, size);
                        match pending.append(record.len(), |chunk| chunk.extend(&record), one_record(number as u64 / 2)) {
                            Some(_) => unwritten.push(record),
                            None => {
                                let held = total(&unconfirmed).0 + total(&unwritten).0;
                                prop_assert!(held + record.len() > BOUND);
                            }
                        }
                    },
                    2 => {
                        let written: Vec<_> = unwritten.drain(..count.min(unwritten.len())).collect();
                        let mut told = (0, 0);
                        let mut bytes = total(&written).0;
                        while bytes > 0 {
                            let now = pending.unwritten().next().unwrap().len().min(bytes);
                            pending.wrote(now, |range| told = (told.0 + range.bytes, told.1 + range.records));
                            bytes -= now;
                        }
                        prop_assert_eq!(told, total(&written));
                        unconfirmed.extend(written);
                    }
                    3 => match syncing.take() {
                        Some((begun, records)) => {
                            pending.confirm(begun);
                            unconfirmed.drain(..records);
                        }
                        None => syncing = Some((pending.unconfirmed(), unconfirmed.len())),
                    },
                    _ => {
                        syncing = None;
                        pending.rewind();
                        unwritten = [std::mem::take(&mut unconfirmed), unwritten].concat();
                    }
                }
                let expected = unwritten.concat();
                prop_assert_eq!(pending.unwritten().collect::<Vec<_>>().concat(), expected.clone());
                prop_assert_eq!(pending.len(), total(&unconfirmed).0 + expected.len());
                prop_assert_eq!(pending.has_unconfirmed(), !unconfirmed.is_empty());
                let of_ranges = pending.ranges.iter().fold((0, 0), |sum, range| (sum.0 + range.bytes, sum.1 + range.records));
                let all = [unconfirmed.as_slice(), &unwritten].concat();
                prop_assert_eq!(of_ranges, total(&all));
            }
            let most = BOUND / CHUNK_BYTES + 2;
            prop_assert!(pending.chunks.len() + pending.spare.len() <= most);
        }
    }
}
