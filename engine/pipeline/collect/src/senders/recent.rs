//! One agent's private counts per sender, for the paths that cannot afford an atomic operation per datagram.
//!
//! - **Overload**: senders that map to the same entry evict each other, which passes their counts on at once.

use eventstream_core::memory::prefetch;
use eventstream_core::runtime::clock::Nanos;

/// The entries take 32 KiB.
const INDEX_BITS: u32 = 10;
const FLUSH_INTERVAL_NS: Nanos = 50_000_000;

/// A number of datagrams or events from one sender.
#[derive(Clone, Copy, Default)]
pub struct SenderRun {
    /// The address as a little-endian integer.
    pub address: u128,
    pub last_ns: Nanos,
    pub count: u32,
    /// The input's index in the input table.
    pub input: u32,
}

impl SenderRun {
    const UNUSED: Self = Self { address: 0, last_ns: 0, count: 0, input: u32::MAX };

    #[inline(always)]
    fn index(&self) -> usize {
        // Fibonacci hashing spreads consecutive addresses evenly.
        let host = ((self.address >> 96) as u32).swap_bytes();
        (host.wrapping_add(self.input << 12).wrapping_mul(0x9e37_79b9) >> (32 - INDEX_BITS)) as usize
    }
}

pub struct RecentSenders {
    runs: Box<[SenderRun; 1 << INDEX_BITS]>,
    /// The time of the next flush, or `None` if all entries are unused.
    due_ns: Option<Nanos>,
}

impl Default for RecentSenders {
    fn default() -> Self {
        Self { runs: Box::new([SenderRun::UNUSED; 1 << INDEX_BITS]), due_ns: None }
    }
}

impl RecentSenders {
    /// Counts datagrams or events. If that evicts another sender, it is passed to `publish`.
    #[inline(always)]
    pub fn count(&mut self, input: usize, address: u128, count: u32, now: Nanos, publish: impl FnOnce(SenderRun)) {
        let run = SenderRun { address, last_ns: now, count, input: input as u32 };
        if !self.extend(run) {
            std::hint::cold_path();
            self.insert(run, publish);
        }
    }

    /// Fetches the memory of a sender's entry for input 0.
    #[inline(always)]
    pub fn prefetch(&self, address: u128) {
        prefetch(&self.runs[SenderRun { address, ..SenderRun::default() }.index()]);
    }

    /// Adds `more` to its sender's entry. Returns `false` if there is none.
    #[inline(always)]
    pub fn extend(&mut self, more: SenderRun) -> bool {
        let run = &mut self.runs[more.index()];
        let is_known = run.address == more.address && run.input == more.input;
        if is_known {
            (run.count, run.last_ns) = (run.count + more.count, more.last_ns);
        }
        is_known
    }

    /// Makes an entry that lasts until the next flush. If that evicts another sender, it is passed to `publish`.
    #[inline(always)]
    pub fn insert(&mut self, run: SenderRun, publish: impl FnOnce(SenderRun)) {
        self.due_ns.get_or_insert(run.last_ns + FLUSH_INTERVAL_NS);
        let evicted = std::mem::replace(&mut self.runs[run.index()], run);
        if evicted.count > 0 {
            publish(evicted);
        }
    }

    /// Passes all counts to `publish`, if that is due at `now`, or if the clock has been set back.
    #[inline]
    pub fn flush(&mut self, now: Nanos, publish: impl FnMut(SenderRun)) {
        if self.due_ns.take_if(|due_ns| *due_ns <= now || *due_ns - now > 2 * FLUSH_INTERVAL_NS).is_some() {
            let used = self.runs.iter_mut().filter(|run| run.input != SenderRun::UNUSED.input);
            used.map(|run| std::mem::replace(run, SenderRun::UNUSED)).filter(|run| run.count > 0).for_each(publish);
        }
    }
}
