//! Returns the memory of the backlog's unused slots to the kernel.

use eventstream_core::memory::FramePool;
use eventstream_core::runtime::clock::Nanos;

/// Time for which a slot must stay unused. A level that swings would otherwise fault the same pages in repeatedly.
const UNUSED_NS: Nanos = 1_000_000_000;
/// Maximum number of slots per tick. Each takes a system call of some 10 µs.
const SLOTS_PER_TICK: usize = 8;

/// Positions in the pool's free list. The list is a stack, so the slots at its bottom have been unused longest.
pub(super) struct Pages {
    /// The slots below this position use no memory.
    returned: usize,
    /// The slots below this position have been unused for long enough.
    unused: usize,
    /// The lowest height of the list since `since_ns`.
    lowest: usize,
    since_ns: Nanos,
}

impl Pages {
    pub fn new(pool: &FramePool) -> Self {
        Self { returned: pool.free(), unused: pool.free(), lowest: pool.free(), since_ns: 0 }
    }

    /// Records the height of the free list. Call this whenever a slot may have been acquired.
    #[inline]
    pub fn note(&mut self, pool: &FramePool) {
        let free = pool.free();
        (self.returned, self.unused, self.lowest) =
            (self.returned.min(free), self.unused.min(free), self.lowest.min(free));
    }

    /// Returns whether the next tick has memory to return.
    pub fn is_due(&self) -> bool {
        self.returned < self.unused
    }

    pub fn tick(&mut self, pool: &mut FramePool, now: Nanos) {
        if now >= self.since_ns + UNUSED_NS {
            (self.unused, self.lowest, self.since_ns) = (self.lowest, pool.free(), now);
        }
        let end = self.unused.min(self.returned + SLOTS_PER_TICK).max(self.returned);
        pool.discard_free(std::mem::replace(&mut self.returned, end)..end);
    }
}
