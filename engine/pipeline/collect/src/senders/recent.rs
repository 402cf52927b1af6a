//! One agent's private counts per sender, for the paths that cannot afford an atomic operation per datagram.
//!
//! - **Overload**: senders that map to the same entry evict each other, which passes their counts on at once.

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
    /// Zero if the entry is unused.
    pub count: u32,
    /// The input's index in the input table.
    pub input: u32,
}

pub struct RecentSenders {
    runs: Box<[SenderRun; 1 << INDEX_BITS]>,
    /// The time of the next flush, or `None` if all entries are unused.
    due_ns: Option<Nanos>,
}

impl Default for RecentSenders {
    fn default() -> Self {
        Self { runs: Box::new([SenderRun::default(); 1 << INDEX_BITS]), due_ns: None }
    }
}

impl RecentSenders {
    /// Counts datagrams or events. If that evicts another sender, it is passed to `publish`.
    #[inline(always)]
    pub fn count(&mut self, input: usize, address: u128, count: u32, now: Nanos, publish: impl FnOnce(SenderRun)) {
        // Fibonacci hashing spreads consecutive addresses evenly.
        let (host, input) = (((address >> 96) as u32).swap_bytes(), input as u32);
        let index = host.wrapping_add(input << 12).wrapping_mul(0x9e37_79b9) >> (32 - INDEX_BITS);
        let run = &mut self.runs[index as usize];
        if run.address == address && run.input == input && run.count > 0 {
            (run.count, run.last_ns) = (run.count + count, now);
        } else {
            std::hint::cold_path();
            let evicted = std::mem::replace(run, SenderRun { address, last_ns: now, count, input });
            self.due_ns.get_or_insert(now + FLUSH_INTERVAL_NS);
            if evicted.count > 0 {
                publish(evicted);
            }
        }
    }

    /// Passes all counts to `publish`, if that is due at `now`.
    #[inline]
    pub fn flush(&mut self, now: Nanos, publish: impl FnMut(SenderRun)) {
        if self.due_ns.take_if(|due_ns| *due_ns <= now).is_some() {
            self.runs.iter_mut().filter(|run| run.count > 0).map(std::mem::take).for_each(publish);
        }
    }
}
