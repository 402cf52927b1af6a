//! Rate limits for log messages, so that a lasting fault or a remote host cannot flood the log.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// Allows one message every `INTERVAL_S` seconds. Threads can share it, and it does not allocate.
#[derive(Debug, Default)]
pub struct Throttle<const INTERVAL_S: u64> {
    next_ns: AtomicU64,
    suppressed_count: AtomicU64,
}

impl<const INTERVAL_S: u64> Throttle<INTERVAL_S> {
    /// Returns whether a message may be logged now, and if so starts the next interval.
    pub fn allows(&self) -> bool {
        self.allows_at(monotonic_ns())
    }

    /// Like [`allows`](Self::allows), on the caller's clock. A throttle must always be used with the same clock.
    pub fn allows_at(&self, now_ns: u64) -> bool {
        let advance = |next_ns| (now_ns >= next_ns).then(|| now_ns.saturating_add(INTERVAL_S * 1_000_000_000));
        self.next_ns.try_update(Relaxed, Relaxed, advance).is_ok()
    }

    /// If a message may be logged now, returns the number of messages suppressed since the previous one.
    pub fn allows_with_count(&self) -> Option<u64> {
        if self.allows() {
            return Some(self.suppressed_count.swap(0, Relaxed));
        }
        self.suppressed_count.fetch_add(1, Relaxed);
        None
    }
}

/// Allows one message a minute for each key, such as a sender, and at most ten keys a minute.
#[derive(Debug)]
pub struct KeyedThrottle<K>([(Option<K>, Throttle<60>); 10]);

impl<K> Default for KeyedThrottle<K> {
    fn default() -> Self {
        Self(Default::default())
    }
}

impl<K: PartialEq> KeyedThrottle<K> {
    /// Returns whether a message about `key` may be logged now.
    pub fn allows(&mut self, key: K) -> bool {
        self.allows_at(key, monotonic_ns())
    }

    fn allows_at(&mut self, key: K, now_ns: u64) -> bool {
        if let Some((_, throttle)) = self.0.iter().find(|(known, _)| known.as_ref() == Some(&key)) {
            return throttle.allows_at(now_ns);
        }
        let free = self.0.iter_mut().find(|(_, throttle)| throttle.allows_at(now_ns));
        free.map(|(known, _)| *known = Some(key)).is_some()
    }
}

fn monotonic_ns() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_NS: u64 = 60_000_000_000;

    #[test]
    fn suppressed_messages_are_reported_once() {
        let throttle = Throttle::<3600>::default();
        for reported in [0, 2, 2] {
            assert_eq!([(); 3].map(|()| throttle.allows_with_count()), [Some(reported), None, None]);
            throttle.next_ns.store(0, Relaxed);
        }
    }

    #[test]
    fn ten_keys_are_logged_once_a_minute() {
        let mut throttle = KeyedThrottle::default();
        assert_eq!((0..40).filter(|number| throttle.allows_at(number / 2, 0)).count(), 10);
        assert_eq!([3, 15].map(|key| throttle.allows_at(key, MINUTE_NS - 1)), [false; 2]);
        assert_eq!([3, 15, 3, 15].map(|key| throttle.allows_at(key, MINUTE_NS)), [true, true, false, false]);
    }
}
