//! A reader's steps through blocks, both in a compressed segment and between plain records.

use std::sync::Arc;

use super::ahead::ReadAhead;
use super::{Located, OpenSegment, ReadStep, Reader, gap};
use crate::error::StorageError;
use crate::format::{BLOCK_HEADER_BYTES, BlockHeader};
use crate::log::compressed::BlockTable;

impl Reader {
    /// Takes one step in a compressed segment, without skipping past the offset `end`.
    pub(super) fn step_in_table(&mut self, end: u64) -> Result<ReadStep, StorageError> {
        let Some(OpenSegment { segment, file, position, table, .. }) = &mut self.open else {
            return Ok(ReadStep::EndOfSegment);
        };
        let (segment, file, next_offset) = (segment.clone(), file.clone(), segment.next_offset());
        if self.offset >= next_offset {
            *position = u64::MAX;
            return Ok(ReadStep::EndOfSegment);
        }
        let path = self.view.directory.join(segment.file());
        if table.is_none() {
            *table = Some(BlockTable::read(&*file, segment.header.name.salt).map_err(StorageError::at(&path, "read"))?);
        }
        let block = match table.as_ref().and_then(|table| table.from(self.offset).first()) {
            Some(block) if block.header.first_offset <= self.offset => *block,
            later => {
                let until = later.map_or(next_offset, |block| block.header.first_offset.min(next_offset));
                return Ok(gap(&mut self.offset, until));
            }
        };
        let until = block.header.next_offset.min(next_offset);
        if self.skips(&block.header, until.min(end)) || self.enter_decoded(&block.header).is_some() {
            return Ok(ReadStep::Nothing);
        }
        let cursor = self.block.get_or_insert_default();
        block.read(&*file, &mut cursor.decoder.body).map_err(StorageError::at(&path, "read"))?;
        Ok(if cursor.decode(&block.header, self.offset) { ReadStep::Nothing } else { gap(&mut self.offset, until) })
    }

    /// Enters a block that another thread has decoded, once the reader has shown that it reads one block after another.
    fn enter_decoded(&mut self, header: &BlockHeader) -> Option<()> {
        let (OpenSegment { file, table, ahead, .. }, cursor) = (self.open.as_mut()?, self.block.as_mut()?);
        if ahead.is_none() && self.may_read_ahead {
            *ahead = ReadAhead::start(&self.view, file);
        }
        let wanted = table.as_ref()?.from(self.offset).iter().filter(|block| {
            block.header.contents.includes(self.needs)
                && self.filter.as_ref().is_none_or(|filter| block.header.topics.may_match(filter))
        });
        let records =
            ahead.as_mut()?.take(wanted, Arc::into_inner(std::mem::take(&mut cursor.records)).unwrap_or_default())?;
        cursor.enter(header, Arc::new(records));
        Some(())
    }

    /// Handles the block that a scan has found. The scan stays at the block until all its records have been passed, so
    /// that the block can be decoded again after the buffers have been freed.
    pub(super) fn step_to_block(&mut self, bytes: usize, next_offset: u64, end: u64) -> ReadStep {
        let Some(open) = &mut self.open else { return ReadStep::EndOfSegment };
        let (position, is_passed) = (open.position, next_offset <= self.offset);
        if is_passed || self.returns_blocks && open.offset == self.offset {
            (open.position, open.offset) = (position + bytes as u64, next_offset);
            self.offset = self.offset.max(next_offset);
            return if is_passed { ReadStep::Nothing } else { ReadStep::Item(Located::Block { position, bytes }) };
        }
        let is_newest = open.segment.index().is_none();
        let Some((header, _)) = self.peek_block(position, bytes) else { return gap(&mut self.offset, next_offset) };
        if self.skips(&header, next_offset.min(end)) {
            return ReadStep::Nothing;
        }
        let cursor = self.block.get_or_insert_default();
        if let Some(records) = is_newest.then(|| self.view.recent_blocks.find(&header)).flatten() {
            cursor.enter(&header, records);
            return ReadStep::Nothing;
        }
        self.window.peek(position, bytes)[BLOCK_HEADER_BYTES..][..header.body_bytes as usize]
            .clone_into(&mut cursor.decoder.body);
        if cursor.decode(&header, self.offset) { ReadStep::Nothing } else { gap(&mut self.offset, next_offset) }
    }

    /// Skips to the offset `until` if the header shows that the block has no wanted record. Returns whether it did.
    fn skips(&mut self, header: &BlockHeader, until: u64) -> bool {
        let is_unwanted = self.begins_in.as_ref().is_some_and(|times| header.latest_ns < *times.start())
            || self.filter.as_ref().is_some_and(|filter| !header.topics.may_match(filter))
            || !header.contents.includes(self.needs);
        if is_unwanted {
            self.skip_to(until, header.latest_ns);
        }
        is_unwanted
    }
}
