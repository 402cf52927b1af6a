//! Send scheduling, either open-loop at a fixed rate or as fast as possible.
//!
//! Runs on the sending thread. At a fixed rate, datagram `i` is due `i` intervals after the start, regardless of
//! earlier delays. A delayed sender catches up, and [`Schedule::behind`] reports any datagrams still unsent when the
//! run stops. [`Batch::time_ns`] is the scheduled time, unless the schedule has [actual
//! times](Schedule::with_actual_times).

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use eventstream_core::clock::unix_now;

use crate::stop;

/// Waits shorter than this spin instead of sleeping, because a sleep overshoots by tens of microseconds or more.
const SPIN: Duration = Duration::from_micros(100);
/// Maximum sleep time, so that signals are handled promptly.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// Grace period after a fixed-rate run, so that one late wakeup does not drop the last datagrams.
const CATCH_UP: Duration = Duration::from_millis(100);
/// Maximum rate, in datagrams per second. Up to this rate, the schedule's arithmetic stays exact for hours.
pub const RATE_MAX: f64 = 1e9;

/// The send rate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    Max,
    DatagramsPerS(f64),
    /// Sends all due datagrams once per tick and sleeps in between, leaving the CPU free.
    InTicks {
        datagrams_per_s: f64,
        tick: Duration,
    },
}

/// A batch of datagrams that are due now.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Batch {
    /// Number of datagrams. Always at least 1.
    pub count: usize,
    first_ns: f64,
    interval_ns: f64,
    start_unix_ns: u64,
}

impl Batch {
    /// Returns the scheduled send time of datagram `index`, in nanoseconds since the Unix epoch. Without a rate limit,
    /// or with actual times, this is the time when the batch was issued.
    #[inline]
    pub fn time_ns(&self, index: usize) -> u64 {
        self.start_unix_ns + (self.first_ns + index as f64 * self.interval_ns) as u64
    }
}

/// Issues batches until the duration elapses, the count is reached or a signal arrives.
#[derive(Debug)]
pub struct Schedule {
    started: Instant,
    start_unix_ns: u64,
    end: Duration,
    /// Interval between datagrams. Zero means no rate limit.
    interval_ns: f64,
    /// If set, datagrams become due only at multiples of this interval.
    tick: Option<Duration>,
    limit: u64,
    issued: u64,
    /// Total duration, set when the run stops.
    took: Option<Duration>,
    /// Time of the next progress line, or `None` if progress output is disabled.
    next_progress: Option<Duration>,
    has_actual_times: bool,
}

impl Schedule {
    /// Starts the schedule. `limit` is the maximum number of datagrams, or `u64::MAX` for no limit.
    pub fn start(rate: Rate, seconds: f64, limit: u64, shows_progress: bool) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let end = Duration::from_secs_f64(seconds);
        let paced = |rate: f64| (1e9 / rate, end + CATCH_UP, limit.min((seconds * rate).ceil() as u64));
        let ((interval_ns, end, limit), tick) = match rate {
            Rate::Max => ((0.0, end, limit), None),
            Rate::DatagramsPerS(rate) => (paced(rate), None),
            Rate::InTicks { datagrams_per_s, tick } => (paced(datagrams_per_s), Some(tick)),
        };
        Self {
            started: Instant::now(),
            start_unix_ns: since_epoch.as_nanos() as u64,
            end,
            interval_ns,
            tick,
            limit,
            issued: 0,
            took: None,
            next_progress: shows_progress.then_some(Duration::from_secs(1)),
            has_actual_times: false,
        }
    }

    /// Gives each batch the time at which it is issued, so that a sender's delay does not count as a receiver's latency.
    pub fn with_actual_times(self, has_actual_times: bool) -> Self {
        Self { has_actual_times, ..self }
    }

    /// Waits until a datagram is due and returns a batch of up to `most` datagrams. Returns `None` when the run is
    /// over.
    #[inline]
    pub fn next(&mut self, most: usize) -> Option<Batch> {
        loop {
            if self.issued >= self.limit || stop::is_requested() {
                return None;
            }
            let elapsed = self.started.elapsed();
            if elapsed >= self.end {
                return None;
            }
            self.show_progress(elapsed);
            let due = self.due(elapsed) - self.issued;
            if due > 0 {
                let count = due.min(most as u64).max(1);
                return Some(self.issue(elapsed, count));
            }
            self.wait(elapsed);
        }
    }

    /// Returns the time since the start, or the total duration after [`Schedule::stop`].
    pub fn elapsed(&self) -> Duration {
        self.took.unwrap_or_else(|| self.started.elapsed())
    }

    /// Returns the maximum number of datagrams in this run.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Records the datagram count and duration of a run performed by an external sender.
    pub fn sent_elsewhere(&mut self, datagrams: u64, took: Duration) {
        (self.issued, self.took) = (datagrams, Some(took));
    }

    /// Stops the clock, so that cleanup time does not affect the reported rates.
    pub fn stop(&mut self) {
        self.took = Some(self.elapsed());
    }

    /// Returns the time remaining in the run.
    pub fn remaining(&self) -> Duration {
        self.end.saturating_sub(self.started.elapsed())
    }

    /// Returns whether the duration has elapsed, the count has been reached or a signal has arrived.
    pub fn is_over(&self) -> bool {
        self.issued >= self.limit || stop::is_requested() || self.started.elapsed() >= self.end
    }

    /// Returns the number of datagrams that were due but never issued because the sender could not keep up.
    pub fn behind(&self) -> u64 {
        if self.interval_ns == 0.0 {
            return 0;
        }
        self.due(self.elapsed()).saturating_sub(self.issued)
    }

    /// Returns whether a fixed-rate sender can still wait: fewer than `limit` datagrams are overdue, and there is time
    /// left to send them.
    pub fn can_defer(&self, limit: u64) -> bool {
        self.interval_ns > 0.0 && self.behind() < limit && self.remaining() > CATCH_UP / 2 && !stop::is_requested()
    }

    /// Returns the total number of datagrams due by `elapsed`, including those already issued.
    #[inline]
    fn due(&self, elapsed: Duration) -> u64 {
        if self.interval_ns == 0.0 {
            return self.limit;
        }
        let elapsed_ns = elapsed.as_nanos() as u64;
        let at_ns = self.tick.map_or(elapsed_ns, |tick| elapsed_ns - elapsed_ns % tick.as_nanos() as u64);
        // Add one because the first datagram is due at time zero.
        let due = (at_ns as f64 / self.interval_ns) as u64 + 1;
        due.min(self.limit)
    }

    #[inline]
    fn issue(&mut self, elapsed: Duration, count: u64) -> Batch {
        let first_ns =
            if self.interval_ns == 0.0 { elapsed.as_nanos() as f64 } else { self.issued as f64 * self.interval_ns };
        self.issued += count;
        if self.has_actual_times {
            return Batch { count: count as usize, first_ns: 0.0, interval_ns: 0.0, start_unix_ns: unix_now() };
        }
        Batch { count: count as usize, first_ns, interval_ns: self.interval_ns, start_unix_ns: self.start_unix_ns }
    }

    fn wait(&self, elapsed: Duration) {
        let next_ns = (self.issued as f64 * self.interval_ns) as u64;
        let until = |at_ns| Duration::from_nanos(at_ns).min(self.end).saturating_sub(elapsed);
        let until_next = until(next_ns);
        if let Some(tick) = self.tick {
            let tick_ns = tick.as_nanos() as u64;
            std::thread::sleep(until(next_ns.next_multiple_of(tick_ns)).min(SLEEP_MAX));
        } else if until_next > SPIN {
            std::thread::sleep((until_next - SPIN).min(SLEEP_MAX));
        } else {
            std::hint::spin_loop();
        }
    }

    #[inline]
    fn show_progress(&mut self, elapsed: Duration) {
        if self.next_progress.is_some_and(|at| elapsed >= at) {
            self.print_progress(elapsed);
        }
    }

    #[cold]
    fn print_progress(&mut self, elapsed: Duration) {
        let rate = self.issued as f64 / elapsed.as_secs_f64();
        eprintln!("{:.0} s: {} datagrams, {rate:.0} per second", elapsed.as_secs_f64(), self.issued);
        self.next_progress = Some(Duration::from_secs(elapsed.as_secs() + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paced_run_hands_out_exactly_its_rate() {
        let mut schedule = Schedule::start(Rate::DatagramsPerS(50_000.0), 0.1, u64::MAX, false);
        let (mut total, mut last) = (0, 0);
        while let Some(batch) = schedule.next(64) {
            assert!((1..=64).contains(&batch.count));
            assert!(batch.time_ns(0) > last, "scheduled times should increase");
            last = batch.time_ns(batch.count - 1);
            total += batch.count as u64;
        }
        assert_eq!((total, schedule.behind()), (5_000, 0));
    }

    #[test]
    fn each_tick_issues_the_due_datagrams() {
        let tick = Duration::from_millis(10);
        let rate = Rate::InTicks { datagrams_per_s: 1_000.0, tick };
        let mut schedule = Schedule::start(rate, 0.1, u64::MAX, false);
        let (mut total, mut batches) = (0, 0);
        while let Some(batch) = schedule.next(1_000) {
            let due = schedule.elapsed();
            assert!(total + batch.count as u64 <= due.as_millis() as u64 + 1, "no datagram should be issued early");
            total += batch.count as u64;
            batches += 1;
        }
        assert_eq!((total, schedule.behind()), (100, 0));
        assert!(batches <= 11, "expected at most 11 batches in ten ticks, got {batches}");
    }

    #[test]
    fn a_late_sender_gets_everything_that_was_due() {
        let mut schedule = Schedule::start(Rate::DatagramsPerS(10_000.0), 10.0, 100, false);
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(schedule.next(1_000).unwrap().count, 100, "200 were due, the limit is 100");
        assert_eq!(schedule.next(1_000), None);
        assert!(schedule.is_over());
    }

    #[test]
    fn actual_times_exclude_the_senders_delay() {
        let mut schedule = Schedule::start(Rate::DatagramsPerS(1e6), 10.0, 100, false).with_actual_times(true);
        std::thread::sleep(Duration::from_millis(2));
        let before_ns = unix_now();
        assert!(schedule.next(1).unwrap().time_ns(0) >= before_ns);
    }

    #[test]
    fn an_unpaced_run_is_bounded_by_count_and_time() {
        let mut schedule = Schedule::start(Rate::Max, 10.0, 100, false);
        assert_eq!(schedule.next(64).unwrap().count, 64);
        assert_eq!(schedule.next(64).unwrap().count, 36);
        assert_eq!((schedule.next(64), schedule.behind()), (None, 0));
        let mut schedule = Schedule::start(Rate::Max, 0.02, u64::MAX, false);
        while schedule.next(64).is_some() {}
        assert!(schedule.elapsed() >= Duration::from_millis(20));
    }
}
