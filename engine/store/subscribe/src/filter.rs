//! A subscription's `where` filter, and the time budget that keeps filters from starving other subscribers.
//!
//! All filters draw on one *pool*, which refills at half the rate of real time. While the pool has time to spare, any
//! filter may use it. Otherwise, a filter runs only within its connection's equal *share*, so expensive filters delay
//! only their own connection.
//!
//! - **Thread**: the delivery agent's runner. The locks are never contended; they only make the agent `Send`.
//! - **Overload**: a filter that is out of time pauses its log reader, and skips live events.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::lock;
use eventstream_record::PayloadFilter;
use eventstream_record::filter::watch::FieldWatch;
use eventstream_text::throttle::Throttle;
use rustix::time::{ClockId, clock_gettime};

const LOG_TARGET: &str = "eventstream::subscribe::filter";

/// Fraction of real time for all filters together.
const POOL_RATE: f64 = 0.5;
/// Capacity of the pool. It covers the live events that the workers can queue, for several ordinary filters.
const POOL_SECONDS: f64 = 0.05;
/// The part of the pool that only live events may use, because they cannot wait.
const LIVE_RESERVE_SECONDS: f64 = 0.045;
/// Pool debt at which all filters stop. An evaluation cannot be interrupted, so each share can be overdrawn once.
const DEBT_SECONDS_MAX: f64 = 0.25;
/// The part of the pool's rate and capacity that is divided into shares.
const SHARED_PART: f64 = 0.5;
/// How long a log reader pauses when its filter is out of time.
pub(crate) const PAUSE: Duration = Duration::from_millis(1);
/// Minimum interval between readings of the thread's CPU time, which take a system call.
const CPU_READ_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum ratio of real time to CPU time that a filter is charged. Beyond it, the whole process was stopped.
const SLOWDOWN_MAX: u32 = 10;

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// A token bucket of seconds.
#[derive(Debug)]
struct Bucket {
    seconds: f64,
    refilled_at: Instant,
}

impl Bucket {
    fn full() -> Self {
        Self { seconds: POOL_SECONDS, refilled_at: Instant::now() }
    }

    /// Refills a bucket that has `part` of the pool's rate and capacity. Returns its balance.
    fn refill(&mut self, now: Instant, part: f64) -> f64 {
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.refilled_at, now));
        self.seconds = (self.seconds + elapsed.as_secs_f64() * POOL_RATE * part).min(POOL_SECONDS * part);
        self.seconds
    }
}

#[derive(Debug)]
struct Pool {
    bucket: Bucket,
    has_paused_reader: bool,
    /// Shared by all filters, so that clients cannot flood the log.
    warning_log: Throttle<1>,
    /// The last reading of the thread's CPU time, and when it was taken.
    cpu: (Duration, Instant),
}

impl Pool {
    /// Returns the cost of an evaluation in seconds. It uses elapsed time, which is how long other subscribers wait.
    fn cost(&mut self, start: Instant, now: Instant) -> f64 {
        let mut cost = now - start;
        if now - self.cpu.1 >= CPU_READ_INTERVAL {
            let before = std::mem::replace(&mut self.cpu, (thread_cpu_time(), now)).0;
            cost = cost.min(self.cpu.0.saturating_sub(before) * SLOWDOWN_MAX);
        }
        cost.as_secs_f64()
    }
}

/// The time budget of all filters.
pub(crate) struct FilterBudget(Arc<Mutex<Pool>>);

impl FilterBudget {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Pool {
            bucket: Bucket::full(),
            has_paused_reader: false,
            warning_log: Throttle::default(),
            cpu: (Duration::ZERO, Instant::now()),
        })))
    }

    /// Creates the share for a connection. The other shares are smaller until it is dropped.
    pub fn share(&self) -> Arc<Share> {
        Arc::new(Share { pool: self.0.clone(), bucket: Mutex::new(Bucket::full()) })
    }

    /// Returns whether a log reader was paused since the last call.
    pub fn take_paused(&self) -> bool {
        std::mem::take(&mut lock(&self.0).has_paused_reader)
    }
}

/// One connection's share of the budget.
#[derive(Debug)]
pub struct Share {
    pool: Arc<Mutex<Pool>>,
    bucket: Mutex<Bucket>,
}

impl Share {
    /// Returns whether a filter may run. It must leave `reserve_seconds` in the pool, unless it uses its share.
    fn has_time(&self, reserve_seconds: f64) -> bool {
        let pool = &mut lock(&self.pool).bucket;
        if pool.seconds > reserve_seconds {
            return true;
        }
        let (now, share_count) = (Instant::now(), Arc::strong_count(&self.pool).saturating_sub(1).max(1));
        let balance = pool.refill(now, 1.0);
        balance > reserve_seconds
            || (balance > -DEBT_SECONDS_MAX && lock(&self.bucket).refill(now, SHARED_PART / share_count as f64) > 0.0)
    }

    fn charge(&self, seconds: f64, reserve_seconds: f64, now: Instant) {
        let pool = &mut lock(&self.pool).bucket;
        if pool.seconds <= reserve_seconds {
            lock(&self.bucket).seconds -= seconds;
        }
        pool.seconds -= seconds;
        pool.refill(now, 1.0);
    }
}

/// The events that a filter did not pass on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Withheld {
    /// Number of events that did not match.
    pub filtered: u64,
    /// Number of live events that were not evaluated, because the filter was out of time.
    pub skipped: u64,
}

/// A compiled filter whose run time is charged to a [`Share`].
#[derive(Clone, Debug)]
pub struct MeteredFilter {
    filter: PayloadFilter,
    watch: FieldWatch,
    share: Arc<Share>,
    paused_until: Option<Instant>,
    /// The counts that the caller has not taken yet.
    pub withheld: Withheld,
}

impl MeteredFilter {
    pub fn new(filter: PayloadFilter, share: Arc<Share>) -> Self {
        Self { watch: FieldWatch::new(&filter), filter, share, paused_until: None, withheld: Withheld::default() }
    }

    /// Returns whether to deliver a live event.
    pub(crate) fn passes_live(&mut self, payload: &[u8]) -> bool {
        let has_time = self.share.has_time(0.0);
        self.withheld.skipped += u64::from(!has_time);
        has_time && self.evaluate(payload, 0.0)
    }

    /// Returns whether there is time for another logged event. If not, the agent tries again after [`PAUSE`].
    pub fn may_read(&mut self) -> bool {
        if self.paused_until.is_none_or(|until| until <= Instant::now()) {
            self.paused_until = (!self.share.has_time(LIVE_RESERVE_SECONDS)).then(|| Instant::now() + PAUSE);
        }
        if self.is_paused() {
            lock(&self.share.pool).has_paused_reader = true;
        }
        !self.is_paused()
    }

    /// Returns the fields that no event has had.
    pub fn unseen_fields(&self) -> Vec<String> {
        self.watch.overdue(Instant::now())
    }

    pub fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// Returns whether to deliver a logged event. Call [`may_read`](Self::may_read) before reading it.
    pub(crate) fn passes_logged(&mut self, payload: &[u8]) -> bool {
        self.evaluate(payload, LIVE_RESERVE_SECONDS)
    }

    fn evaluate(&mut self, payload: &[u8], reserve_seconds: f64) -> bool {
        let start = Instant::now();
        let is_match = self.filter.matches_watched(payload, &mut self.watch, start);
        let now = Instant::now();
        let seconds = lock(&self.share.pool).cost(start, now);
        self.share.charge(seconds, reserve_seconds, now);
        self.withheld.filtered += u64::from(!is_match);
        if self.filter.has_warnings() {
            self.warn();
        }
        is_match
    }

    #[cold]
    fn warn(&self) {
        if lock(&self.share.pool).warning_log.allows() {
            off_data_path(|| {
                let warnings = self.filter.take_warnings().join(". Also, ");
                tracing::warn!(target: LOG_TARGET, "in the `where` of a subscription or bridge, {warnings}");
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_evaluation_costs_its_real_time_unless_the_process_was_stopped() {
        let (budget, work) = (FilterBudget::new(), 2 * CPU_READ_INTERVAL);
        let (start, cpu) = (Instant::now(), thread_cpu_time());
        while thread_cpu_time() < cpu + work {}
        let (mut pool, end) = (lock(&budget.0), start + work);
        assert_eq!(pool.cost(start, end), work.as_secs_f64());
        assert!(pool.cost(end, end + Duration::from_secs(3600)) < 60.0);
    }

    #[test]
    fn a_filter_that_is_out_of_time_does_not_stop_other_connections() {
        let budget = FilterBudget::new();
        let [mut costly, mut cheap] =
            [(); 2].map(|()| MeteredFilter::new(PayloadFilter::new("a").unwrap(), budget.share()));
        // Suppress the next refill, so that the test does not depend on its own speed.
        let later = Instant::now() + Duration::from_secs(3600);
        let set_pool = |seconds| lock(&budget.0).bucket = Bucket { seconds, refilled_at: later };
        set_pool(0.0);
        costly.share.charge(3600.0, 0.0, Instant::now());

        set_pool(-0.1);
        assert!(!costly.passes_live(br#"{"a":1}"#));
        set_pool(-0.1);
        assert!(!costly.may_read() && budget.take_paused());
        set_pool(-0.1);
        assert!(cheap.passes_live(br#"{"a":1}"#) && !cheap.passes_live(b"a") && cheap.may_read());
        assert!(!budget.take_paused());
        set_pool(-3600.0);
        assert!(!cheap.passes_live(br#"{"a":1}"#));
        set_pool(POOL_SECONDS);
        assert!(costly.passes_live(br#"{"a":1}"#));
        assert_eq!(costly.withheld, Withheld { filtered: 0, skipped: 1 });
        assert_eq!(cheap.withheld, Withheld { filtered: 1, skipped: 1 });
    }
}
