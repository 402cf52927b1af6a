//! Time for the data path: nanoseconds of CLOCK_MONOTONIC, read from the time-stamp counter.
//!
//! A `clock_gettime` costs some 20 ns through the vDSO and far more where the vDSO cannot serve it; reading
//! the counter costs about 8 ns and never enters the kernel. The counter is calibrated at start and
//! anchored to CLOCK_MONOTONIC, so values compare with the kernel's `bpf_ktime_get_ns`; a [`Pacer`] keeps it there. Where the processor does
//! not promise an invariant counter (CPUID 8000_0007h EDX bit 8), the clock says so and asks the kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// Nanoseconds of CLOCK_MONOTONIC.
pub type Nanos = u64;

/// How long the counter is compared with the kernel's clock at start. 20 ms with a reading error under 100 ns
/// bounds the rate error to about 5 ppm, below what the quartz itself promises.
const CALIBRATION: Duration = Duration::from_millis(20);

/// Half of it is how wrong a comparison of clocks can be. A system call is well below, an interrupt above.
const COMPARISON_MAX_NS: Nanos = 2_000;
/// With a slow kernel clock (hpet, acpi_pm, an emulated one), a comparison may take this many times as long as the fastest one.
const COMPARISON_SLACK: Nanos = 4;
/// Readings of which the fastest counts.
const TRIES: usize = 5;

/// A counter that is off by more than one part in this many is reported.
const OFF_PACE: Nanos = 500;

/// A clock that can be cloned to every agent. Tests step a [`Clock::manual`] one by hand.
#[derive(Clone, Debug)]
pub struct Clock {
    source: Source,
    /// A comparison with another clock that took longer was interrupted.
    comparison_max_ns: Nanos,
}

#[derive(Clone, Debug)]
enum Source {
    Counter { anchor_ticks: u64, anchor_ns: u64, ns_per_tick_q32: u64, correction: Arc<AtomicI64> },
    Kernel,
    Manual(Arc<AtomicU64>),
}

impl Clock {
    /// Calibrates the time-stamp counter; takes 20 ms. Falls back to the kernel's clock where the counter
    /// is not invariant.
    pub fn calibrated() -> Self {
        Self::calibrated_by(kernel_now)
    }

    fn calibrated_by(kernel: fn() -> Nanos) -> Self {
        let source = if counter_is_invariant() { calibrate(kernel) } else { Source::Kernel };
        let clock = Self { source, comparison_max_ns: COMPARISON_MAX_NS };
        let (_, fastest) = clock.compare_at_best(kernel);
        Self { comparison_max_ns: COMPARISON_MAX_NS.max(COMPARISON_SLACK * fastest), ..clock }
    }

    /// A clock that moves only when the test stores to `time`.
    pub fn manual(time: Arc<AtomicU64>) -> Self {
        Self { source: Source::Manual(time), comparison_max_ns: COMPARISON_MAX_NS }
    }

    #[inline]
    pub fn now(&self) -> Nanos {
        match &self.source {
            Source::Counter { anchor_ticks, anchor_ns, ns_per_tick_q32, correction } => {
                // Another core's counter may be a few ticks behind the anchor: saturate instead of wrapping.
                let ticks = read_counter().saturating_sub(*anchor_ticks);
                let ns = anchor_ns + ((u128::from(ticks) * u128::from(*ns_per_tick_q32)) >> 32) as u64;
                // Relaxed: one number, of which the last or the one before is as good.
                ns.wrapping_add_signed(correction.load(Ordering::Relaxed))
            }
            Source::Kernel => kernel_now(),
            Source::Manual(time) => time.load(Ordering::Relaxed),
        }
    }

    /// What to add to this clock for CLOCK_MONOTONIC as the kernel tells it: the counter's calibration is good to some ppm,
    /// and what is compared with the kernel's own times must not drift away from them. `None` when the thread was
    /// interrupted between the readings: what was known before is better. Two readings of the counter and a call.
    pub fn to_kernel(&self) -> Option<i64> {
        self.to(kernel_now)
    }

    /// What to add to this clock for nanoseconds since the UNIX epoch; as [`to_kernel`](Self::to_kernel).
    #[inline]
    pub fn to_unix(&self) -> Option<i64> {
        self.to(unix_now)
    }

    /// The same where nothing is known from before: the best of several comparisons, however long it took.
    pub fn to_unix_at_first(&self) -> i64 {
        self.compare_at_best(unix_now).0
    }

    fn to(&self, other: impl Fn() -> u64) -> Option<i64> {
        let (difference, took) = self.compare(&other);
        (took <= self.comparison_max_ns).then_some(difference)
    }

    /// The difference to another clock, and how long it took to find.
    fn compare(&self, other: &impl Fn() -> u64) -> (i64, Nanos) {
        if let Source::Manual(_) = self.source {
            return (0, 0); // tests know one time
        }
        let before = self.now();
        let there = other();
        let took = self.now().saturating_sub(before);
        (there.wrapping_sub(before + took / 2) as i64, took)
    }

    fn compare_at_best(&self, other: impl Fn() -> u64) -> (i64, Nanos) {
        let mut best = self.compare(&other);
        for _ in 1..TRIES {
            let next = self.compare(&other);
            best = if next.1 < best.1 { next } else { best };
        }
        best
    }

    /// What the clock reads, for the report.
    pub fn source(&self) -> &'static str {
        match self.source {
            Source::Counter { .. } => "tsc",
            Source::Kernel => "clock_gettime",
            Source::Manual(_) => "manual",
        }
    }
}

/// CLOCK_MONOTONIC as the kernel tells it.
pub fn kernel_now() -> Nanos {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Nanoseconds since the UNIX epoch, for what leaves the process.
pub fn unix_now() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    let time_ns = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
    #[cfg(feature = "fault-injection")]
    let time_ns = crate::fault::set_wrong(time_ns);
    time_ns
}

/// Whether the kernel knows of a time service, such as NTP, that keeps the wall clock right. `None` where it may not be asked.
pub fn is_wall_clock_synchronized() -> Option<bool> {
    // SAFETY: the structure holds only integers, for which zero is valid; here it asks for no change.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel reads and writes one structure in a live place.
    let result = unsafe { libc::adjtimex(&mut state) };
    (result >= 0).then_some(result != libc::TIME_ERROR && state.status & libc::STA_UNSYNC == 0)
}

/// Compares the counter with the kernel's clock for a while.
fn calibrate(kernel: fn() -> Nanos) -> Source {
    let (start_ticks, start_ns) = paired_reading(kernel);
    std::thread::sleep(CALIBRATION);
    let (end_ticks, end_ns) = paired_reading(kernel);
    let ticks = end_ticks.saturating_sub(start_ticks);
    if ticks == 0 {
        return Source::Kernel;
    }
    let ns_per_tick_q32 = ((u128::from(end_ns - start_ns) << 32) / u128::from(ticks)) as u64;
    Source::Counter { anchor_ticks: end_ticks, anchor_ns: end_ns, ns_per_tick_q32, correction: Arc::default() }
}

/// Counter and kernel clock read as close together as some tries allow: an interrupt between the two would
/// tilt the whole calibration.
fn paired_reading(kernel: fn() -> Nanos) -> (u64, u64) {
    let mut best = (u64::MAX, 0, 0);
    for _ in 0..TRIES {
        let before = read_counter();
        let ns = kernel();
        let took = read_counter().saturating_sub(before);
        if took < best.0 {
            best = (took, before + took / 2, ns);
        }
    }
    (best.1, best.2)
}

/// Keeps a clock and all its clones at the kernel's pace: a slow reading at the start tilts the calibration, and a virtual machine may
/// move to a processor whose counter runs at another rate. Looked at now and then by one thread.
#[derive(Debug)]
pub struct Pacer {
    clock: Clock,
    to_kernel: i64,
    looked: Nanos,
    has_said: bool,
}

impl Pacer {
    pub fn new(clock: Clock) -> Self {
        let (to_kernel, _) = clock.compare_at_best(kernel_now);
        Self { looked: clock.now(), clock, to_kernel, has_said: false }
    }

    /// Makes up for what the clock has gained or lost since the last look. Returns how much that was in a second, in ns, the first time
    /// that it is no matter of calibration.
    pub fn look(&mut self) -> Option<i64> {
        let Source::Counter { correction, .. } = &self.clock.source else { return None };
        let to_kernel = self.clock.to_kernel()?;
        let kernel = self.clock.now().wrapping_add_signed(to_kernel);
        let lost = to_kernel - self.to_kernel;
        if lost.unsigned_abs() <= self.clock.comparison_max_ns {
            return None; // no more than a comparison is good for: it is seen when it has added up
        }
        let elapsed = kernel.saturating_sub(std::mem::replace(&mut self.looked, kernel)).max(1);
        if lost.unsigned_abs() > elapsed / 2 {
            // No rate, but a jump: the machine has slept. What waits for a time of this clock must not wait longer for it.
            self.to_kernel = to_kernel;
            return None;
        }
        correction.fetch_add(lost, Ordering::Relaxed);
        let is_news = lost.unsigned_abs() > elapsed / OFF_PACE && !std::mem::replace(&mut self.has_said, true);
        is_news.then(|| (i128::from(lost) * 1_000_000_000 / i128::from(elapsed)) as i64)
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn read_counter() -> u64 {
    // SAFETY: RDTSC exists on every x86-64 processor; only CR4.TSD could forbid it, which Linux sets for no
    // process that did not ask for it with PR_SET_TSC, and this one does not.
    unsafe { core::arch::x86_64::_rdtsc() }
}

#[cfg(target_arch = "x86_64")]
fn counter_is_invariant() -> bool {
    use core::arch::x86_64::__cpuid;
    __cpuid(0x8000_0000).eax >= 0x8000_0007 && __cpuid(0x8000_0007).edx & (1 << 8) != 0
}

#[cfg(not(target_arch = "x86_64"))]
fn read_counter() -> u64 {
    kernel_now()
}

#[cfg(not(target_arch = "x86_64"))]
fn counter_is_invariant() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_follows_the_kernels_clock() {
        let clock = Clock::calibrated();
        for _ in 0..3 {
            let before = kernel_now();
            let ours = clock.now();
            let after = kernel_now();
            // Generous: the claim is "same clock", not a bound on calibration error.
            assert!(ours + 1_000_000 > before && ours < after + 1_000_000, "{before} {ours} {after}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn the_way_to_another_clock_is_found() {
        let clock = Clock::calibrated();
        let found = |to: fn(&Clock) -> Option<i64>| (0..1000).find_map(|_| to(&clock)).expect("once undisturbed");
        let (to_kernel, to_unix) = (found(Clock::to_kernel), found(Clock::to_unix));
        assert!(to_kernel.abs() < 1_000_000, "{to_kernel}");
        let (before, now, after) = (unix_now(), clock.now().wrapping_add_signed(to_unix), unix_now());
        assert!(now + 1_000_000 > before && now < after + 1_000_000, "{before} {now} {after}");
        assert_eq!(Clock::manual(Arc::default()).to_unix(), Some(0));
    }

    /// A kernel's clock whose every reading takes 20 us.
    fn slowly(read: fn() -> u64) -> u64 {
        let wait = || {
            let began = std::time::Instant::now();
            while began.elapsed() < Duration::from_micros(10) {}
        };
        wait();
        let time = read();
        wait();
        time
    }

    #[test]
    fn a_slow_clock_source_is_compared_with_all_the_same() {
        let clock = Clock::calibrated_by(|| slowly(kernel_now));
        let to_unix = (0..1000).find_map(|_| clock.to(|| slowly(unix_now))).expect("once undisturbed");
        for to_unix in [to_unix, clock.to_unix_at_first()] {
            let (before, now, after) = (unix_now(), clock.now().wrapping_add_signed(to_unix), unix_now());
            assert!(now + 10_000_000 > before && now < after + 10_000_000, "{before} {now} {after}");
        }
    }

    #[test]
    fn a_counter_at_another_rate_is_kept_at_the_kernels_pace() {
        let clock = Clock::calibrated();
        let Source::Counter { anchor_ticks, anchor_ns, ns_per_tick_q32, correction } = clock.source else {
            return; // nothing to correct
        };
        let ns_per_tick_q32 = ns_per_tick_q32 / 4 * 5;
        let source = Source::Counter { anchor_ticks, anchor_ns, ns_per_tick_q32, correction };
        let clock = Clock { source, ..clock };
        let mut pacer = Pacer::new(clock.clone());
        let (kernel, ours) = (kernel_now(), clock.now());
        for _ in 0..20 {
            std::thread::sleep(Duration::from_millis(5));
            pacer.look();
        }
        // Without the pacer it would have gained 25 ms or more. An interruption between the readings looks like a gain: once is enough.
        let gained = (0..1000).map(|_| {
            pacer.look();
            (clock.now() - ours).abs_diff(kernel_now() - kernel)
        });
        let gained = gained.min().unwrap();
        assert!(gained < 1_000_000, "{gained}");
    }

    #[test]
    fn manual_clock_moves_by_hand() {
        let time = Arc::new(AtomicU64::new(7));
        let clock = Clock::manual(time.clone());
        assert_eq!(clock.now(), 7);
        time.store(9, Ordering::Relaxed);
        assert_eq!(clock.now(), 9);
    }
}
