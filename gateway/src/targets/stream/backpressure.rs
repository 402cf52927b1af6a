//! Estimates how much of a connection's data the receiver has not read yet.
//!
//! A write that has to wait shows that the receiver's buffer is full. That buffer holds no more than what the
//! connection has accepted without waiting, so data has been read once that much has followed it.

use std::time::{Duration, Instant};

/// Duration from which a write counts as having waited for the receiver.
pub const WAIT_MIN: Duration = Duration::from_millis(100);
/// Upper bound on the estimate, which is too high for a receiver that was fast at first. It is the default limit of
/// `net.ipv4.tcp_rmem` before Linux 6.16.
const BUFFER_BYTES_MAX: usize = 6 << 20;
/// Number of waits in which a receiver empties its buffer. Linux reopens the window once a sixteenth is free.
const WAITS_PER_BUFFER: u32 = 16;
/// Maximum time that this adds to `settle_ms`. It is less than the time after which a target is reported as stalled.
const DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Backpressure {
    /// Number of bytes that were accepted since the last wait, or since all messages had settled.
    pub burst_bytes: usize,
    buffer_bytes: usize,
    drained_at: Option<Instant>,
}

impl Backpressure {
    /// Records a write that has taken `elapsed` by `now`.
    pub fn note_write(&mut self, bytes: usize, elapsed: Duration, now: Instant, settle_time: Duration) {
        if elapsed >= WAIT_MIN {
            // The buffer's capacity varies with the sizes of the packets, so the estimate has a margin of a quarter.
            let burst_bytes = std::mem::take(&mut self.burst_bytes) + bytes;
            self.buffer_bytes = (burst_bytes + burst_bytes / 4).clamp(self.buffer_bytes, BUFFER_BYTES_MAX);
            let drain_time = (WAITS_PER_BUFFER * elapsed).min(settle_time + DELAY_MAX.min(2 * settle_time));
            self.drained_at = self.drained_at.max(Some(now + drain_time));
        }
        self.burst_bytes = self.burst_bytes.saturating_add(bytes).min(BUFFER_BYTES_MAX);
    }

    /// Returns how many of the last transmitted bytes may be unread.
    pub fn unread_bytes(&self, now: Instant) -> usize {
        if Some(now) < self.drained_at { self.buffer_bytes } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_burst_is_unread_until_the_receiver_has_had_time_for_it() {
        let mut backpressure = Backpressure::default();
        let start = Instant::now();
        for (case, seconds, bytes, waited_s, unread_bytes) in [
            ("no wait", 0, 700, 0, 0),
            ("the first wait", 8, 100, 8, 1000),
            ("a smaller burst", 9, 100, 1, 1000),
            ("still reading", 23, 0, 0, 1000),
            ("three times `settle_ms` after the last wait", 24, 0, 0, 0),
            ("fast", 30, 1 << 30, 0, 0),
            ("slow again", 40, 100, 1, BUFFER_BYTES_MAX),
        ] {
            let now = start + Duration::from_secs(seconds);
            backpressure.note_write(bytes, Duration::from_secs(waited_s), now, Duration::from_secs(5));
            assert_eq!(backpressure.unread_bytes(now), unread_bytes, "{case}");
        }
    }
}
