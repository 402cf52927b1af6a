//! The times of new records, and when those that arrived long before were appended.
//!
//! A record's time is when its event arrived. After a stall, that is long before a worker claimed its id, so the ids of
//! the deduplication window cannot be found by their times alone. While *late* records with ids are appended, the file
//! `late` therefore gets a mark every second, with the wall clock and the offset.
//!
//! - **Thread**: the log writer's. The startup thread reads the marks.
//! - **Faults**: the file is only a hint. Without it, a resent copy of a late event can be stored again after a crash.

use std::io;
use std::sync::Arc;

use eventstream_core::clock::{Nanos, UnixOffset, unix_now};

use super::event_log::EventLog;
use super::reader::{Item, Reader};
use super::view::View;
use crate::checked_line;
use crate::error::StorageError;

const FILE: &str = "late";
/// Resolution of the times. Equal times take almost no space in a block.
const STEP_NS: u64 = 1_000_000;
/// The age from which a record is late, and the interval between marks. An input waits for a tenth of that.
const LATE_NS: u64 = 1_000_000_000;
/// Interval at which the file is rewritten and synced. A sync for every mark would slow down an overloaded log.
const REWRITE_NS: u64 = 30_000_000_000;
/// Number of marks that a rewrite keeps, which cover over an hour of late records.
const MARKS_MAX: usize = 4096;

/// The wall clock, and the offset of the first record that was appended at that time.
type Mark = (u64, u64);

/// The time at which records are appended.
pub(crate) struct AppendClock {
    offset: UnixOffset,
    pub now_ns: u64,
}

impl AppendClock {
    pub fn new(offset: UnixOffset) -> Self {
        Self { offset, now_ns: unix_now() }
    }

    #[cfg(test)]
    pub fn at(now_ns: u64) -> Self {
        Self { offset: UnixOffset::new(eventstream_core::clock::Clock::manual(Arc::default())), now_ns }
    }

    pub fn update(&mut self) {
        self.offset.update();
        self.now_ns = unix_now();
    }

    /// Returns the stored time of an event. It is rounded up, so that a reader who starts at a time misses nothing that
    /// was sent after it, and it is never in the future.
    #[inline]
    pub(super) fn time_of(&self, received_ns: Nanos) -> u64 {
        self.offset.to_unix(received_ns).min(self.now_ns).next_multiple_of(STEP_NS).min(self.now_ns)
    }

    pub(super) fn is_late(&self, time_ns: u64) -> bool {
        self.now_ns - time_ns >= LATE_NS
    }
}

/// The wall clock at the last mark, and at the last rewrite.
#[derive(Default)]
pub(super) struct LateMarks {
    marked_ns: u64,
    rewritten_ns: u64,
}

impl EventLog {
    /// Records that the late records from `offset` on are appended now.
    #[cold]
    pub(super) fn mark_late(&mut self, offset: u64, clock: &AppendClock) {
        let (now_ns, marks) = (clock.now_ns, &mut self.late_marks);
        if now_ns.wrapping_sub(marks.marked_ns) < LATE_NS {
            return;
        }
        marks.marked_ns = now_ns;
        // A failing disk is reported by the write of the records.
        if now_ns.wrapping_sub(marks.rewritten_ns) < REWRITE_NS {
            let _ = self.view.append_mark((now_ns, offset));
        } else if self.view.rewrite_marks((now_ns, offset)).is_ok() {
            marks.rewritten_ns = now_ns;
        }
    }
}

impl View {
    fn marks(&self) -> Vec<Mark> {
        let bytes = std::fs::read(self.directory.join(FILE)).unwrap_or_default();
        bytes.split(|byte| *byte == b'\n').filter_map(checked_line::decode).collect()
    }

    fn append_mark(&self, mark: Mark) -> io::Result<()> {
        let file = self.disk.open(&self.directory.join(FILE))?;
        file.pwrite_all(checked_line::encode(&mark).as_bytes(), file.length()?)
    }

    fn rewrite_marks(&self, new: Mark) -> io::Result<()> {
        let marks = self.marks();
        let kept = marks[marks.len().saturating_sub(MARKS_MAX)..].iter().chain([&new]);
        self.disk.replace(&self.directory.join(FILE), kept.map(checked_line::encode).collect::<String>().as_bytes())
    }

    /// Returns a reader for the records that were appended since `time_ns`, and at most a second's worth before them.
    pub fn reader_of_appended(self: &Arc<Self>, time_ns: u64) -> Result<Reader, StorageError> {
        let time_ns = time_ns.saturating_sub(LATE_NS);
        let mut by_time = self.reader_since(time_ns);
        let recent = self.marks().into_iter().filter(|(marked_ns, _)| *marked_ns >= time_ns);
        let Some(late_offset) = recent.map(|(_, offset)| offset).min() else { return Ok(by_time) };
        let timely_offset = match by_time.read()? {
            Some(Item::Record(record)) => record.offset,
            Some(Item::Gap(gap)) => gap.from,
            None => self.end_offset(),
        };
        Ok(Reader::at(self.clone(), late_offset.min(timely_offset).max(self.earliest().offset)))
    }
}
