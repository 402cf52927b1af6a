//! Writes a node's copy of a replicated stream. Its offsets, epochs and times come with the events.
//!
//! The events are already durable in the raft log. Readers therefore see them once they are written, and a sync is
//! needed only before that log is cut.
//!
//! - **Invariant**: after a crash or a failure, the stream continues at an offset up to which it is intact and synced.
//!   The raft log supplies the rest again, so an offset never refers to two events.

use eventstream_core::clock::Nanos;
use eventstream_replica::Step;
use eventstream_replica::format::Run;

use super::append::Refused;
use super::event_log::{Confirmed, EventLog};
use super::runs::{Part, parts};
use super::survey::Survey;
use super::syncer::sync;
use crate::error::StorageError;
use crate::format::{BLOCK_MAGIC, BlockHeader, HEADER_BYTES, RecordView, encoded_bytes};
use crate::topics::TopicSet;

impl Survey {
    /// Ends a copy at its last record, or at the first hole that a power failure may have left.
    pub(crate) fn end_copy(&mut self) {
        let last = self.segments.last_mut().filter(|last| !last.has_index_file && !last.index.is_compressed);
        if let Some(index) = last.map(|last| &mut last.index)
            && let Some(hole) = std::mem::take(&mut index.quarantined).first()
        {
            (index.end, index.next_offset) = (hole.position, hole.from);
            index.records = hole.from - index.header.name.base_offset;
            index.entries.retain(|entry| entry.offset < hole.from);
            self.findings.quarantined.retain(|corrupt| corrupt.range.from < hole.from);
        }
        let last = self.segments.last().map(|last| (last.index.header.epoch, last.index.next_offset));
        (self.bounds.epoch, self.bounds.end) = last.unwrap_or((0, self.bounds.start));
        self.findings.missing.retain(|missing| missing.from < self.bounds.end);
    }
}

impl EventLog {
    /// Performs a step. Records stay in memory until the next [`write`](Self::write). After an error, the stream
    /// continues at [`next_offset`](Self::next_offset), which may have decreased.
    pub(crate) fn copy(&mut self, step: &Step, now: Nanos) -> Result<(), StorageError> {
        let failures = self.counts.failures;
        let copied = self.prepare_copy(now).and_then(|()| match step {
            Step::Append(run) => self.append_run(run, now),
            Step::Skip { until, is_expired, .. } => self.skip_to(*until, *is_expired, now),
        });
        if copied.is_err() && self.counts.failures == failures {
            self.abandon_segment(now);
        }
        copied
    }

    /// Returns the time of the next attempt after a failure.
    pub(crate) const fn retry_at(&self) -> Option<Nanos> {
        if self.failures > 0 { Some(self.retry_at) } else { None }
    }

    /// Completes a recovery. A segment is dated by its first record, so the one that this has created stays empty.
    pub(super) fn prepare_copy(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.pending_epoch.is_some() {
            self.write(now)?;
        }
        if self.active.as_ref().is_some_and(|active| active.index.records == 0) { self.roll() } else { Ok(()) }
    }

    fn append_run(&mut self, run: &Run, now: Nanos) -> Result<(), StorageError> {
        if run.epoch > self.view.last_epoch() {
            self.write(now)?;
            self.roll()?;
            self.view.publish_epoch(run.epoch);
            self.begin_segment(None)?;
            self.roll()?;
        }
        for part in parts(run) {
            let offsets = part.offsets();
            self.skip_to(offsets.start, false, now)?;
            match part {
                _ if offsets.end <= self.next_offset => {}
                Part::Block(header, bytes) if offsets.start == self.next_offset => {
                    self.copy_block(header, bytes, now)?
                }
                part => part.try_for_each(|record| self.copy_record(&record, now))?,
            }
        }
        self.skip_to(run.offsets.end, false, now)
    }

    fn copy_record(&mut self, record: &RecordView<'_>, now: Nanos) -> Result<(), StorageError> {
        let (offset, record) = (record.offset, record.to_record());
        while offset == self.next_offset {
            match self.append(&record) {
                Ok(_) => {}
                Err(Refused::Full) => self.write(now)?,
                // The leader has a higher limit for frames than this node.
                Err(Refused::TooLarge) => {
                    let bytes = HEADER_BYTES + encoded_bytes(&record);
                    self.options.segment_bytes = self.options.segment_bytes.max(bytes as u64);
                    self.options.buffer_bytes += bytes;
                    self.enlarge_buffer(bytes);
                }
            }
        }
        Ok(())
    }

    fn copy_block(&mut self, header: BlockHeader, bytes: &[u8], now: Nanos) -> Result<(), StorageError> {
        self.write(now)?;
        if self.active.as_ref().is_some_and(|it| it.index.end + header.block_bytes() > self.options.segment_bytes) {
            self.roll()?;
        }
        if self.active.is_none() {
            self.begin_segment(Some(header.first_time_ns))?;
        }
        let Some(active) = &mut self.active else { return Ok(()) };
        let block = [&header.encode(BLOCK_MAGIC, self.salt), bytes].concat();
        active.append(&block, &self.files.directory)?;
        active.index.add_block(&header, block.len());
        // Only the block's own header summarizes its topics.
        active.index.topics = TopicSet::default();
        self.contents.0 |= header.contents.0;
        self.next_offset = header.next_offset;
        self.counts.records_appended += header.record_count();
        self.counts.bytes_written += block.len() as u64;
        self.note_write(block.len(), now)
    }

    /// Leaves a gap before `offset`, unless the stream has reached it. Expired events take all earlier ones with them.
    fn skip_to(&mut self, offset: u64, is_expired: bool, now: Nanos) -> Result<(), StorageError> {
        let from = self.next_offset;
        if offset <= from {
            return Ok(());
        }
        self.write(now)?;
        self.roll()?;
        (self.next_offset, self.written_offset) = (offset, offset);
        self.begin_segment(None).inspect_err(|_| (self.next_offset, self.written_offset) = (from, from))?;
        self.roll()?;
        if is_expired {
            self.bounds.update(|bounds| bounds.start = offset);
            self.files.mark_start(offset);
            self.view.publish_start(&self.bounds.current);
            self.remove_oldest(|_| true, |_| {})?;
        } else {
            self.view.note_unreadable(std::iter::once(from..offset));
        }
        self.view.publish_end(offset);
        Ok(())
    }

    /// Syncs the written records of a copy. It fails for good if the segment's file has been deleted or truncated.
    pub(crate) fn sync_copy(&mut self) -> Result<(), StorageError> {
        let presence = self.check_presence();
        let Some(active) = &mut self.active else { return Ok(()) };
        let path = self.files.path(&active.index.header.name);
        if active.segment.is_abandoned() {
            return Err(StorageError::invalid(&path, "sync", "an earlier sync has failed"));
        }
        let mut synced = presence;
        if synced.is_ok() && active.synced.end < active.index.end {
            self.counts.syncs += 1;
            synced = sync(&*active.file, &self.sync_took_ns).map_err(StorageError::at(&path, "sync"));
        }
        match synced {
            Ok(()) => active.synced = Confirmed::of(&active.index),
            Err(_) => active.segment.mark_abandoned(),
        }
        synced
    }

    /// Returns the offset up to which a copy has written its records, and that up to which it has synced them.
    pub(crate) fn copied_offsets(&self) -> (u64, u64) {
        (self.written_offset, self.active.as_ref().map_or(self.written_offset, |active| active.synced.next_offset))
    }

    /// Discards the records of a copy that cannot be made durable.
    pub(super) fn rewind_copy(&mut self) {
        let _ = self.sync_copy();
        (_, self.written_offset) = self.copied_offsets();
        self.next_offset = self.written_offset;
        self.pending.discard();
        self.active.iter_mut().for_each(|active| active.confirmed = active.synced);
    }

    /// Continues a new copy after another log's last segment.
    pub(crate) fn continue_after(&mut self, earlier: &Survey) {
        (self.next_offset, self.written_offset) = (earlier.bounds.end, earlier.bounds.end);
        self.next_number = earlier.bounds.number + 1;
        self.view.publish_epoch(earlier.bounds.epoch.max(1));
    }
}
