//! Notices a flow exporter whose times stay off by the same amount, so that its flows count at the wrong times.

use eventstream_record::time::SECOND_NS;

/// The largest offset that is not reported.
const TOLERANCE_SECONDS: u32 = 10;
/// An offset is steady if it varies by at most the first time during the second.
const JITTER_SECONDS: u32 = 3;
const STEADY_NS: i64 = 30 * SECOND_NS;
/// Time without a datagram after which the offset is no longer reported.
const SILENCE_NS: i64 = 600 * SECOND_NS;

#[derive(Clone, Debug, Default)]
pub(super) struct Skew {
    seconds: i32,
    /// The arrivals of the first and the last sample with about this offset.
    since_ns: i64,
    last_ns: i64,
}

fn is_large(seconds: i32) -> bool {
    seconds.unsigned_abs() > TOLERANCE_SECONDS
}

impl Skew {
    pub(super) fn observe(&mut self, seconds: i32, arrival_ns: i64) {
        // A reported offset stays reported while it changes, as when a backlog drains.
        if is_large(seconds) && self.steady_seconds(arrival_ns).is_some() {
            self.seconds = seconds;
        } else if !is_large(seconds) || !is_large(self.seconds) || seconds.abs_diff(self.seconds) > JITTER_SECONDS {
            self.seconds = seconds;
            self.since_ns = arrival_ns;
        }
        self.last_ns = arrival_ns;
    }

    /// Returns the offset, if it is to be reported.
    pub(super) fn steady_seconds(&self, now_ns: i64) -> Option<i32> {
        (self.last_ns - self.since_ns >= STEADY_NS && now_ns - self.last_ns < SILENCE_NS).then_some(self.seconds)
    }
}
