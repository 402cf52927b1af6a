//! A second frame pool for datagrams and decoded records that are too large for the intake's normal slots.
//!
//! - **Invariant**: the pools are swapped only within [`Intake::in_jumbo_pool`], so the code that parses and publishes
//!   datagrams only ever deals with one pool.

use eventstream_core::frame::Parser;
use eventstream_core::memory::FramePool;

use super::Intake;

pub(super) struct Jumbo {
    pool: FramePool,
    /// Whether the payloads that the intake is still splitting into events came from this pool.
    holds_split: bool,
}

impl Intake {
    /// Adds the pool for jumbo datagrams, and enlarges the buffers that must hold one.
    pub fn with_jumbo_pool(mut self, pool: FramePool) -> Self {
        let capacity = Parser::max_frames(pool.slot_bytes());
        self.frames.reserve(capacity);
        self.pending.reserve(capacity);
        self.scratch = vec![0; pool.slot_bytes()].into();
        self.jumbo = Some(Box::new(Jumbo { pool, holds_split: false }));
        self
    }

    /// Returns the intake's own pool and its jumbo pool.
    pub(crate) fn pools(&mut self) -> (&mut FramePool, Option<&mut FramePool>) {
        (&mut self.pool, self.jumbo.as_mut().map(|jumbo| &mut jumbo.pool))
    }

    /// Returns the size of a jumbo slot. Returns 0 if there is no jumbo pool, or if it is in use as the main pool.
    pub(super) fn jumbo_slot_bytes(&self) -> usize {
        self.jumbo.as_ref().map_or(0, |jumbo| jumbo.pool.slot_bytes())
    }

    /// Calls `ingest` with the jumbo pool in place of [`pool`](Self::pool). Returns `None` if there is no jumbo pool.
    pub(crate) fn in_jumbo_pool<T>(&mut self, ingest: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let mut jumbo = self.jumbo.take()?;
        std::mem::swap(&mut self.pool, &mut jumbo.pool);
        let result = ingest(self);
        std::mem::swap(&mut self.pool, &mut jumbo.pool);
        jumbo.holds_split = self.split.is_some();
        self.jumbo = Some(jumbo);
        Some(result)
    }

    /// Returns whether the intake has partly split a jumbo datagram into events, and must resume in the jumbo pool.
    pub(super) fn has_jumbo_split(&self) -> bool {
        self.jumbo.as_ref().is_some_and(|jumbo| jumbo.holds_split)
    }
}
