//! A connection's byte buffer. It releases its memory when it is empty.

use std::cell::RefCell;

use eventstream_core::memory::off_data_path;

use super::LINE_BYTES_MAX;
use crate::inputs::HEAD_BYTES_MAX;

const BUFFER_BYTES: usize = LINE_BYTES_MAX + 4 * HEAD_BYTES_MAX;
/// Number of free buffers that each thread keeps for reuse.
const SPARE_BUFFERS: usize = 64;

thread_local! {
    static SPARE: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug, Default)]
pub(super) struct Buffer {
    bytes: Option<Box<[u8]>>,
    start: usize,
    end: usize,
}

impl Buffer {
    pub(super) fn filled(&self) -> &[u8] {
        self.bytes.as_ref().map_or(&[], |bytes| &bytes[self.start..self.end])
    }

    /// Returns the free space after the filled bytes. Call [`Self::commit`] afterwards.
    pub(super) fn spare(&mut self) -> &mut [u8] {
        let bytes = self.bytes.get_or_insert_with(|| {
            let spare = SPARE.with_borrow_mut(Vec::pop);
            spare.unwrap_or_else(|| off_data_path(|| vec![0; BUFFER_BYTES].into()))
        });
        if self.start > 0 {
            bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut bytes[self.end..]
    }

    /// Marks the first `count` spare bytes as filled.
    pub(super) fn commit(&mut self, count: usize) {
        self.end += count;
        self.consume(0);
    }

    pub(super) fn consume(&mut self, count: usize) {
        self.start += count.min(self.end - self.start);
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            self.free();
        }
    }

    #[cfg(test)]
    pub(super) fn holds_memory(&self) -> bool {
        self.bytes.is_some()
    }

    fn free(&mut self) {
        let Some(bytes) = self.bytes.take() else { return };
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_BUFFERS {
                off_data_path(|| spare.push(bytes));
            } else {
                off_data_path(|| drop(bytes));
            }
        });
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.free();
    }
}
