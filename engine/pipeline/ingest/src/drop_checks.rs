//! Decides when an ingest agent reads the kernel's drop counters, which costs a system call per socket.
//!
//! A queue overflows only when it is full. An agent that checks after reading each quarter of the queue's capacity has
//! therefore counted every overflow by the time it has caught up. A timer finds the other drops.

use eventstream_core::runtime::clock::Nanos;

const INTERVAL_NS: Nanos = 50_000_000;

pub(super) struct DropChecks {
    capacity: usize,
    /// The amount that has been read since the last check, in the unit of the capacity.
    pub read: usize,
    due_ns: Nanos,
}

impl DropChecks {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, read: 0, due_ns: 0 }
    }

    /// Makes the next check due at once.
    pub fn request(&mut self) {
        self.due_ns = 0;
    }

    /// Returns whether a check is due, and if so, schedules the next one.
    pub fn take_due(&mut self, now: Nanos) -> bool {
        let is_due = now >= self.due_ns || self.read > self.capacity / 4;
        if is_due {
            (self.read, self.due_ns) = (0, now + INTERVAL_NS);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_follows_a_quarter_of_the_capacity_or_the_interval() {
        let mut checks = DropChecks::new(400);
        let due = [(0, 0), (100, 1), (1, 2), (0, INTERVAL_NS), (0, INTERVAL_NS + 2)].map(|(read, now)| {
            checks.read += read;
            checks.take_due(now)
        });
        assert_eq!(due, [true, false, true, false, true]);
    }
}
