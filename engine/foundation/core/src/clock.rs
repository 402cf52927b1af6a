//! The data path's clock: CLOCK_MONOTONIC nanoseconds, derived from the CPU's time-stamp counter (TSC).
//!
//! `clock_gettime` takes about 20 ns through the vDSO, and much longer without it. Reading the TSC takes about 8 ns and
//! never enters the kernel. The TSC is calibrated at startup and anchored to CLOCK_MONOTONIC, so timestamps are
//! comparable with `bpf_ktime_get_ns`. A [`Pacer`] corrects later drift. If the CPU does not have an invariant TSC
//! (CPUID 8000_0007h EDX bit 8), the clock falls back to `clock_gettime` and reports that as its source.
//!
//! On arm64, the generic timer's virtual count takes the place of the TSC. Its rate is always constant.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// A CLOCK_MONOTONIC timestamp, in nanoseconds.
pub type Nanos = u64;

/// Duration of the TSC calibration at startup. With a read error under 100 ns, 20 ms limits the rate error to about 5
/// ppm, which is within the crystal's own tolerance.
const CALIBRATION: Duration = Duration::from_millis(20);

/// Maximum time that a comparison of two clocks may take. The measurement error is at most half of this time. The limit
/// is long enough for a system call, but too short for an interrupt.
const COMPARISON_MAX_NS: Nanos = 2_000;
/// Factor by which a clock comparison may be slower than the fastest one and still be valid. This matters if the
/// kernel's clock source is slow (hpet, acpi_pm or emulated).
const COMPARISON_SLACK: Nanos = 4;
/// Number of clock readings to take. The fastest reading is used.
const TRIES: usize = 5;

/// Threshold for reporting TSC drift. Drift is reported if it exceeds one part in this many.
const DRIFT_REPORT_RATIO: Nanos = 500;

/// A clock that can be cloned for each agent. Tests use [`Clock::manual`] to control time.
#[derive(Clone, Debug)]
pub struct Clock {
    source: Source,
    /// A clock comparison that takes longer than this is assumed to have been interrupted.
    comparison_max_ns: Nanos,
}

#[derive(Clone, Debug)]
enum Source {
    Counter { anchor_ticks: u64, anchor_ns: u64, ns_per_tick_q32: u64, correction: Arc<AtomicI64> },
    Kernel,
    Manual(Arc<AtomicU64>),
}

impl Clock {
    /// Calibrates the time-stamp counter, which takes 20 ms. Falls back to the kernel clock if the counter is not
    /// invariant.
    pub fn calibrated() -> Self {
        Self::calibrated_by(kernel_now)
    }

    fn calibrated_by(kernel: fn() -> Nanos) -> Self {
        let source = if counter_is_invariant() { calibrate(kernel) } else { Source::Kernel };
        let clock = Self { source, comparison_max_ns: COMPARISON_MAX_NS };
        let (_, fastest) = clock.best_comparison(kernel);
        Self { comparison_max_ns: COMPARISON_MAX_NS.max(COMPARISON_SLACK * fastest), ..clock }
    }

    /// Creates a clock for tests that returns the value stored in `time`.
    pub fn manual(time: Arc<AtomicU64>) -> Self {
        Self { source: Source::Manual(time), comparison_max_ns: COMPARISON_MAX_NS }
    }

    #[inline]
    pub fn now(&self) -> Nanos {
        match &self.source {
            Source::Counter { anchor_ticks, anchor_ns, ns_per_tick_q32, correction } => {
                // Another core's counter may be a few ticks behind the anchor, so saturate instead of wrapping.
                let ticks = read_counter().saturating_sub(*anchor_ticks);
                let ns = anchor_ns + ((u128::from(ticks) * u128::from(*ns_per_tick_q32)) >> 32) as u64;
                // Relaxed: the correction is a standalone value, and a slightly stale one is harmless.
                ns.wrapping_add_signed(correction.load(Ordering::Relaxed))
            }
            Source::Kernel => kernel_now(),
            Source::Manual(time) => time.load(Ordering::Relaxed),
        }
    }

    /// Returns the offset from this clock to the kernel's CLOCK_MONOTONIC. Calibration is only accurate to a few ppm,
    /// so apply this offset before comparing with kernel timestamps.
    ///
    /// Returns `None` if the thread was interrupted during the measurement, in which case the caller should keep its
    /// previous offset. Costs two counter reads and one `clock_gettime` call.
    pub fn to_kernel(&self) -> Option<i64> {
        self.to(kernel_now)
    }

    /// Returns the offset from this clock to UNIX time, in nanoseconds. See [`to_kernel`](Self::to_kernel).
    #[inline]
    pub fn to_unix(&self) -> Option<i64> {
        self.to(unix_now)
    }

    /// Returns an initial offset to UNIX time. Compares the clocks several times and uses the fastest measurement, even
    /// if every measurement was interrupted.
    pub fn to_unix_at_first(&self) -> i64 {
        self.best_comparison(unix_now).0
    }

    fn to(&self, other: impl Fn() -> u64) -> Option<i64> {
        let (difference, took) = self.compare(&other);
        (took <= self.comparison_max_ns).then_some(difference)
    }

    /// Returns the offset to another clock, and how long the measurement took.
    fn compare(&self, other: &impl Fn() -> u64) -> (i64, Nanos) {
        if let Source::Manual(_) = self.source {
            return (0, 0); // a manual clock stands in for every clock
        }
        let before = self.now();
        let there = other();
        let took = self.now().saturating_sub(before);
        (there.wrapping_sub(before + took / 2) as i64, took)
    }

    fn best_comparison(&self, other: impl Fn() -> u64) -> (i64, Nanos) {
        (0..TRIES).map(|_| self.compare(&other)).min_by_key(|(_, took)| *took).unwrap_or_default()
    }

    /// Returns the name of the clock source, as shown in the engine's report.
    pub fn source(&self) -> &'static str {
        match self.source {
            Source::Counter { .. } if cfg!(target_arch = "aarch64") => "cntvct",
            Source::Counter { .. } => "tsc",
            Source::Kernel => "clock_gettime",
            Source::Manual(_) => "manual",
        }
    }
}

/// Converts between a [`Clock`] and UNIX time. The offset follows the wall clock, but not the noise of measuring it, so
/// that the conversion keeps the order of times.
#[derive(Clone, Debug)]
pub struct UnixOffset {
    clock: Clock,
    offset_ns: i64,
}

impl UnixOffset {
    /// The difference from which a new measurement counts.
    const STEP_NS: u64 = 50_000;

    pub fn new(clock: Clock) -> Self {
        Self { offset_ns: clock.to_unix_at_first(), clock }
    }

    /// Compares the clocks again.
    #[inline]
    pub fn update(&mut self) {
        let measured = self.clock.to_unix().filter(|offset_ns| offset_ns.abs_diff(self.offset_ns) >= Self::STEP_NS);
        self.offset_ns = measured.unwrap_or(self.offset_ns);
    }

    #[inline]
    pub fn to_unix(&self, time: Nanos) -> u64 {
        time.saturating_add_signed(self.offset_ns)
    }

    #[inline]
    pub fn to_clock(&self, unix_ns: u64) -> Nanos {
        unix_ns.saturating_add_signed(-self.offset_ns)
    }
}

/// Reads CLOCK_MONOTONIC from the kernel.
pub fn kernel_now() -> Nanos {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns nanoseconds since the UNIX epoch, for timestamps that are used outside the process.
pub fn unix_now() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    let time_ns = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
    #[cfg(feature = "fault-injection")]
    let time_ns = crate::fault::set_wrong(time_ns);
    time_ns
}

/// Returns whether the wall clock is synchronized by a time service such as NTP, or `None` if `adjtimex` fails.
pub fn is_wall_clock_synchronized() -> Option<bool> {
    // SAFETY: `timex` contains only integers, so all zeros is a valid value. Zero `modes` makes the call read-only.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a live `timex`, which is the only memory that the kernel reads or writes.
    let result = unsafe { libc::adjtimex(&mut state) };
    (result >= 0).then_some(result != libc::TIME_ERROR && state.status & libc::STA_UNSYNC == 0)
}

/// Measures the TSC rate against the kernel clock.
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

/// Reads the TSC and the kernel clock as close together as possible. Takes the best of several attempts, because an
/// interrupt between the two reads would skew the calibration.
fn paired_reading(kernel: fn() -> Nanos) -> (u64, u64) {
    let readings = (0..TRIES).map(|_| {
        let before = read_counter();
        let ns = kernel();
        let took = read_counter().saturating_sub(before);
        (took, before + took / 2, ns)
    });
    let (_, ticks, ns) = readings.min().unwrap_or_default();
    (ticks, ns)
}

/// Corrects the drift of a clock and its clones relative to the kernel clock. A single thread polls it periodically.
///
/// Drift occurs when a slow read skews the calibration, or when a virtual machine migrates to a CPU with a different
/// TSC rate.
#[derive(Debug)]
pub struct Pacer {
    clock: Clock,
    to_kernel: i64,
    checked_ns: Nanos,
    has_reported: bool,
}

impl Pacer {
    pub fn new(clock: Clock) -> Self {
        let (to_kernel, _) = clock.best_comparison(kernel_now);
        Self { checked_ns: clock.now(), clock, to_kernel, has_reported: false }
    }

    /// Corrects the drift accumulated since the previous call.
    ///
    /// If the drift is too large to be a calibration error, returns its rate in nanoseconds per second. This is
    /// reported only once.
    pub fn look(&mut self) -> Option<i64> {
        let Source::Counter { correction, .. } = &self.clock.source else { return None };
        let to_kernel = self.clock.to_kernel()?;
        let kernel = self.clock.now().wrapping_add_signed(to_kernel);
        let lost = to_kernel - self.to_kernel;
        if lost.unsigned_abs() <= self.clock.comparison_max_ns {
            return None; // within measurement error, so let the drift accumulate
        }
        let elapsed = kernel.saturating_sub(std::mem::replace(&mut self.checked_ns, kernel)).max(1);
        if lost.unsigned_abs() > elapsed / 2 {
            // This is a jump rather than drift: the machine was suspended. Leave the clock alone so that pending
            // deadlines are not delayed.
            self.to_kernel = to_kernel;
            return None;
        }
        correction.fetch_add(lost, Ordering::Relaxed);
        let should_report =
            lost.unsigned_abs() > elapsed / DRIFT_REPORT_RATIO && !std::mem::replace(&mut self.has_reported, true);
        should_report.then(|| (i128::from(lost) * 1_000_000_000 / i128::from(elapsed)) as i64)
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn read_counter() -> u64 {
    // SAFETY: every x86-64 CPU supports RDTSC. Only CR4.TSD can disable it, and Linux sets that flag only for processes
    // that request it with PR_SET_TSC, which this process never does.
    unsafe { core::arch::x86_64::_rdtsc() }
}

#[cfg(target_arch = "x86_64")]
fn counter_is_invariant() -> bool {
    use core::arch::x86_64::__cpuid;
    __cpuid(0x8000_0000).eax >= 0x8000_0007 && __cpuid(0x8000_0007).edx & (1 << 8) != 0
}

#[cfg(target_arch = "aarch64")]
#[inline]
fn read_counter() -> u64 {
    let ticks;
    // SAFETY: Linux lets every process read CNTVCT_EL0, and emulates the read on CPUs whose counter has errata. Without
    // the barrier, the CPU may read the counter early, and a later reading could be the smaller one.
    unsafe { std::arch::asm!("isb", "mrs {}, cntvct_el0", out(reg) ticks, options(nomem, nostack, preserves_flags)) };
    ticks
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn read_counter() -> u64 {
    kernel_now()
}

#[cfg(not(target_arch = "x86_64"))]
fn counter_is_invariant() -> bool {
    cfg!(target_arch = "aarch64")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_follows_the_kernels_clock() {
        let clock = Clock::calibrated();
        assert_eq!(clock.source() == "cntvct", cfg!(target_arch = "aarch64"));
        for _ in 0..3 {
            let before = kernel_now();
            let ours = clock.now();
            let after = kernel_now();
            // The tolerance is wide because this checks that the clocks match, not the calibration accuracy.
            assert!(ours + 1_000_000 > before && ours < after + 1_000_000, "{before} {ours} {after}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn offsets_to_other_clocks_are_accurate() {
        let clock = Clock::calibrated();
        let found = |to: fn(&Clock) -> Option<i64>| {
            (0..1000).find_map(|_| to(&clock)).expect("at least one comparison is not interrupted")
        };
        let (to_kernel, to_unix) = (found(Clock::to_kernel), found(Clock::to_unix));
        assert!(to_kernel.abs() < 1_000_000, "{to_kernel}");
        let (before, now, after) = (unix_now(), clock.now().wrapping_add_signed(to_unix), unix_now());
        assert!(now + 1_000_000 > before && now < after + 1_000_000, "{before} {now} {after}");
        assert_eq!(Clock::manual(Arc::default()).to_unix(), Some(0));
    }

    /// Simulates a slow clock source that takes 20 us per read.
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
    fn comparison_works_with_a_slow_clock_source() {
        let clock = Clock::calibrated_by(|| slowly(kernel_now));
        let to_unix =
            (0..1000).find_map(|_| clock.to(|| slowly(unix_now))).expect("at least one comparison is not interrupted");
        for to_unix in [to_unix, clock.to_unix_at_first()] {
            let (before, now, after) = (unix_now(), clock.now().wrapping_add_signed(to_unix), unix_now());
            assert!(now + 10_000_000 > before && now < after + 10_000_000, "{before} {now} {after}");
        }
    }

    #[test]
    fn pacer_corrects_counter_drift() {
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
        // Without the pacer, the clock would have gained at least 25 ms. An interrupt between the reads looks like
        // drift, so take the minimum.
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
