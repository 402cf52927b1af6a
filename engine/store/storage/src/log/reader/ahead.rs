//! Decodes the next blocks of a compressed segment on other threads, for a reader that is far behind.
//!
//! - **Threads**: `decode`. They exit when the reader leaves the segment or frees its buffers.
//! - **Overload**: only two readers of a stream have such threads at a time. The others decode their blocks themselves,
//!   as does every reader after a fault, which it then reports.

use std::sync::Arc;

use crate::disk::DiskFile;
use crate::format::{BlockDecoder, Records};
use crate::log::compressed::Block;
use crate::log::pool::{Pool, Worker};
use crate::log::view::View;

const READERS_MAX: usize = 2;
/// With more, the reader's own thread limits the speed.
const THREADS_MAX: usize = 4;

struct Decoder(Arc<dyn DiskFile>, BlockDecoder);

impl Worker for Decoder {
    type Job = (Block, Option<Records>);

    fn fork(&self) -> Self {
        Self(self.0.clone(), BlockDecoder::default())
    }

    fn run(&mut self, (block, records): &mut Self::Job) {
        let Self(file, decoder) = self;
        records.take_if(|records| {
            block.read(&**file, &mut decoder.body).is_err() || decoder.decode(&block.header, records).is_none()
        });
    }
}

pub(super) struct ReadAhead {
    pool: Pool<Decoder>,
    /// The offset after the last submitted block.
    next_offset: u64,
    _registration: Arc<()>,
}

impl ReadAhead {
    /// Returns `None` if the stream has no threads to spare.
    pub fn start(view: &View, file: &Arc<dyn DiskFile>) -> Option<Box<Self>> {
        let (count, cpus) =
            view.pool.get().filter(|(count, _)| *count > 1 && Arc::strong_count(&view.readers_ahead) <= READERS_MAX)?;
        let mut pool = Pool::new(Decoder(file.clone(), BlockDecoder::default()));
        pool.start_threads_on("decode", THREADS_MAX.min(*count), cpus);
        Some(Box::new(Self { pool, next_offset: 0, _registration: view.readers_ahead.clone() }))
    }

    /// Returns the approximate number of decoded blocks in memory.
    pub fn block_count(&self) -> usize {
        2 * self.pool.thread_count()
    }

    /// Returns the records of the first of the `wanted` blocks, and starts on the next ones.
    pub fn take<'b>(&mut self, wanted: impl Iterator<Item = &'b Block>, mut spare: Records) -> Option<Records> {
        let mut wanted = wanted.peekable();
        let position = wanted.peek()?.position;
        while !self.pool.is_full()
            && let Some(block) = wanted.find(|block| block.header.first_offset >= self.next_offset)
        {
            self.next_offset = block.header.next_offset;
            self.pool.submit((*block, Some(std::mem::take(&mut spare))));
        }
        std::iter::from_fn(|| self.pool.take()).find(|(block, _)| block.position == position)?.1
    }
}
