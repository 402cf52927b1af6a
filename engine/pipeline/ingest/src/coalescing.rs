//! Wakeup coalescing for datagram sources, similar to a NIC's interrupt moderation.
//!
//! A wakeup costs far more than processing a datagram. While a socket or rx ring is busy, its backend therefore reads
//! it on a timer instead of waiting for readiness. Coalescing is enabled per source, so a quiet source is never delayed
//! by a busy one.
//!
//! - **Thread**: the ingest agent's thread.
//! - **Overload**: if a read does not empty the source, the next read follows immediately.
//! - **Invariant**: the delay is within the source's [`Allowance`], and too short for a burst at a typical peak rate to
//!   overflow the kernel's buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::frame::{Class, ClassOf, FrameView, ParsedFrame, Priority, Shape};
use eventstream_core::runtime::clock::Nanos;

use super::Intake;
use super::allowance::{Allowance, LogWait, WaitRule};

/// Maximum batch size to wait for on a socket, in datagrams. Larger batches save little, and do not fit in the L2 cache.
const SOCKET_BATCH_MAX: u64 = 256;
/// The same for an rx ring, whose packets are so cheap that wakeups matter more. With 256, a flood of small packets took
/// 8 % more CPU time.
const RING_BATCH_MAX: u64 = 1024;
/// If a batch takes this long to arrive, the caches are cold by then, so its size no longer limits the delay.
const COLD_NS: Nanos = 5_000_000;
/// Minimum time over which the arrival rate is measured.
const WINDOW_NS: Nanos = 4_000_000;
/// How long a source is expected to deliver more realtime events after it has delivered one.
const HOLD_NS: Nanos = 60_000_000_000;
/// Maximum number of class lookups per measurement window. At up to 128,000 events per second, every event is looked
/// up.
const SAMPLES_PER_WINDOW: usize = 512;
/// Socket buffer space that the kernel charges for a datagram of up to 1,500 bytes.
pub(super) const DATAGRAM_BUFFER_BYTES: usize = 2304;

/// Schedules the next read of one socket or rx ring.
///
/// The timeline of a busy source whose datagrams may spend the log's wait in the kernel:
///
/// ```text
///   read A                       read B                       read C
///     |--------- delay_ns ---------|--------- delay_ns ---------|
///     |  datagrams queue up in     |  a ring's events may stay  |
///     |  the kernel                |  in their worker           |
///                                  ^ next_read_ns, as set by A      ^ held_until_ns, as set by B
///                                  ^ next_log_due_ns, at the earliest
/// ```
///
/// 1. Each read adds to `window_count`. Once [`WINDOW_NS`] has passed since `window_start_ns`, that rate gives a new
///    `delay_ns`, and `samples_left` is refilled. The delay is zero if waiting does not pay, or before
///    `realtime_until_ns`.
/// 2. Read A empties the source, and sets `next_read_ns`. It also sets `next_log_due_ns`, the time by which the
///    datagrams that arrive from now on must reach the log writer.
/// 3. Read B takes those datagrams. Their deadline moves to `log_due_ns`, and their wait to `waited_ns`.
/// 4. [`after_burst`](Self::after_burst) passes both to the workers, so that the events do not wait a second time. A
///    ring instead keeps the events in their worker if read C comes before `held_until_ns`.
/// 5. If a whole delay passes without `has_arrivals`, coalescing stops.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    /// Maximum number of datagrams to wait for. The kernel can queue at least four times as many.
    batch_max: u64,
    /// Minimum time that a sudden burst needs to fill the kernel's queue.
    fill_ns: Nanos,
    /// The limit for a wait that a long sync interval allows. A socket keeps half of its buffer for a late read.
    long_wait_max_ns: Nanos,
    /// How long events may stay in their worker, if their traffic allows more than the buffer does. An input's socket can
    /// outlive a crash, so its datagrams wait there or not at all.
    pub(super) hold_max_ns: Nanos,
    /// The time by which the held events must reach the log writer.
    held_until_ns: Option<Nanos>,
    window_start_ns: Nanos,
    window_count: u64,
    samples_left: usize,
    /// The current delay between reads, or zero while wakeups are not coalesced.
    delay_ns: Nanos,
    next_read_ns: Nanos,
    /// Whether any datagram has arrived since the source was last empty.
    has_arrivals: bool,
    realtime_until_ns: Nanos,
    /// The time by which the datagrams that are waiting for the next read must reach the log writer.
    next_log_due_ns: Option<Nanos>,
    /// The same for the datagrams that have been read, until the workers are told.
    log_due_ns: Option<Nanos>,
    /// The longest time that they have waited.
    waited_ns: Nanos,
    pub allowance: Allowance,
}

impl Coalescer {
    /// Creates a coalescer for a kernel socket, which can receive about 500,000 datagrams per second.
    pub fn for_socket(buffer_bytes: usize) -> Self {
        let capacity = (buffer_bytes / DATAGRAM_BUFFER_BYTES) as u64;
        let fill_ns = capacity * 2_000;
        Self {
            batch_max: SOCKET_BATCH_MAX.min(capacity / 4),
            fill_ns,
            long_wait_max_ns: fill_ns / 2,
            ..Self::default()
        }
    }

    /// Creates a coalescer for an rx ring, which can receive about 4 million datagrams per second.
    pub fn for_ring(descriptors: u32) -> Self {
        let capacity = u64::from(descriptors);
        let fill_ns = capacity * 250;
        Self {
            batch_max: RING_BATCH_MAX.min(capacity / 4),
            fill_ns,
            long_wait_max_ns: fill_ns,
            hold_max_ns: eventstream_storage::LONG_LINGER_NS,
            ..Self::default()
        }
    }

    /// Returns whether the next read from the source should be delayed.
    #[inline]
    pub fn holds_back(&self, now: Nanos) -> bool {
        now < self.next_read_ns
    }

    /// Returns the time of the next read while wakeups are coalesced. The source does not need to be polled until then.
    #[inline]
    pub fn deadline(&self) -> Option<Nanos> {
        (self.delay_ns > 0).then_some(self.next_read_ns)
    }

    /// Stops coalescing, so that each datagram is read as soon as it arrives.
    pub fn stop(&mut self) {
        (self.delay_ns, self.next_read_ns) = (0, 0);
    }

    #[inline]
    pub fn before_read(&self, sampler: &mut RealtimeSampler) {
        sampler.samples_left = self.samples_left;
    }

    /// Records a read of `count` datagrams. `is_empty` indicates whether the read emptied the source.
    #[inline]
    pub fn after_read(&mut self, intake: &mut Intake, now: Nanos, count: usize, is_empty: bool) {
        if self.allowance.longest_ns > 0 {
            self.schedule(&mut intake.realtime, &intake.wait_rule, now, count, is_empty);
        }
    }

    #[inline]
    fn schedule(&mut self, sampler: &mut RealtimeSampler, rule: &WaitRule, now: Nanos, count: usize, is_empty: bool) {
        self.samples_left = std::mem::take(&mut sampler.samples_left);
        if std::mem::take(&mut sampler.has_found) {
            self.realtime_until_ns = now + HOLD_NS;
            self.stop();
        }
        let budget_ns = self.budget_ns();
        self.waited_ns = self.waited_ns.max(self.delay_ns);
        self.record(budget_ns, now, count as u64, is_empty);
        let uses_log_wait = self.allowance.is_from_log && self.next_read_ns > now + rule.coalesce_ns;
        let mut next = uses_log_wait.then_some(now + budget_ns);
        if next == Some(self.next_read_ns) {
            // Move toward a multiple of the delay, so that the sources of all shards share their syncs.
            self.next_read_ns -= (now % budget_ns).min(budget_ns / 2);
            next = Some(self.next_read_ns);
        }
        self.log_due_ns = self.log_due_ns.or(std::mem::replace(&mut self.next_log_due_ns, next));
    }

    /// Deducts the time that the datagrams waited from the log's wait. Call this once they have all been ingested, so
    /// that they share a sync.
    #[inline]
    pub fn after_burst(&mut self, rule: &WaitRule, now: Nanos) {
        let Some(due_ns) = self.log_due_ns.take() else { return };
        let waited_ns = std::mem::take(&mut self.waited_ns);
        let hold_ns = self.hold_max_ns.min(self.allowance.longest_ns - self.budget_ns());
        let until_ns = self.held_until_ns.take().unwrap_or(due_ns + hold_ns);
        // The last read within the limit hands the events over, which saves a wakeup.
        if hold_ns > 0 && self.deadline().is_some_and(|next_ns| next_ns <= until_ns) {
            self.held_until_ns = Some(until_ns);
            rule.note_wait(waited_ns);
        } else {
            rule.deduct(now, due_ns.min(until_ns), waited_ns);
        }
    }

    /// Returns the time for which a datagram may be held back, in the source and then in a worker.
    #[inline]
    fn budget_ns(&self) -> Nanos {
        self.allowance.longest_ns.min(self.long_wait_max_ns).max(self.allowance.short_ns)
    }

    fn record(&mut self, budget_ns: Nanos, now: Nanos, count: u64, is_empty: bool) {
        self.window_count += count;
        self.has_arrivals |= count > 0;
        let elapsed_ns = now.saturating_sub(self.window_start_ns);
        if elapsed_ns >= WINDOW_NS {
            let gap_ns = elapsed_ns / std::mem::take(&mut self.window_count).max(1);
            let batch_ns = Some(gap_ns.saturating_mul(self.batch_max)).filter(|batch_ns| *batch_ns < COLD_NS);
            let delay_ns = budget_ns.min(self.fill_ns).min(batch_ns.unwrap_or(Nanos::MAX));
            // One slow window may only be a hiccup of a flood, so a delay at most doubles.
            let delay_ns = if self.delay_ns > 0 { delay_ns.min(2 * self.delay_ns) } else { delay_ns };
            let pays = WaitRule::pays(delay_ns, gap_ns) && now >= self.realtime_until_ns;
            self.delay_ns = if pays { delay_ns } else { 0 };
            (self.window_start_ns, self.samples_left) = (now, SAMPLES_PER_WINDOW);
        }
        if is_empty && !std::mem::take(&mut self.has_arrivals) && self.next_read_ns > 0 {
            // A whole delay has passed without a datagram. Averaged over the silence that follows, the end of this burst
            // would look like a low rate, and the next burst would start with the longest wait.
            self.window_start_ns = now;
            self.window_count = 0;
            self.stop();
        }
        self.next_read_ns = if is_empty && self.delay_ns > 0 { now + self.delay_ns } else { 0 };
    }
}

/// Samples the classes of incoming events to detect sources that deliver realtime events.
#[derive(Default)]
pub(super) struct RealtimeSampler {
    class_of: Option<ClassOf>,
    /// Whether any configured topic is realtime, if that is known.
    has_realtime_topics: Option<Arc<AtomicBool>>,
    /// Whether the engine stores the events of unlisted topics.
    is_stored: bool,
    samples_left: usize,
    has_found: bool,
}

impl RealtimeSampler {
    /// Performs a dummy class lookup at startup, because the first lookup on each thread allocates memory.
    pub fn start(&self) {
        self.class_of.iter().for_each(|class_of| _ = class_of(0, Shape::default(), b""));
    }

    #[inline]
    fn has_topics(&self) -> bool {
        // Relaxed: seeing a reload late only misses a few samples.
        self.has_realtime_topics.as_ref().is_none_or(|has_any| has_any.load(Ordering::Relaxed))
    }

    #[inline]
    pub fn is_sampling(&self) -> bool {
        self.samples_left > 0
    }

    /// Returns the class of an unlisted topic's event.
    #[inline]
    pub fn class_by(&self, priority: Priority) -> Class {
        if self.is_stored { priority.stored_class() } else { priority.class() }
    }

    /// Returns the class of a frame, whose offset is relative to `bytes`.
    pub fn class_of(&self, bytes: &[u8], frame: &ParsedFrame) -> Option<Class> {
        let body = bytes.get(frame.offset as usize..(frame.offset + frame.length) as usize)?;
        let topic = FrameView::new(body, frame.shape).topic_bytes();
        self.class_of.as_ref().map(|class_of| class_of(frame.topic_hash, frame.shape, topic))
    }

    /// Samples `frames`, whose offsets are relative to `bytes`.
    #[inline(never)]
    pub fn sample(&mut self, bytes: &[u8], frames: &[ParsedFrame]) {
        let sampled = &frames[..frames.len().min(self.samples_left)];
        let has_topics = self.has_topics();
        let mut candidates =
            sampled.iter().filter(|frame| has_topics || self.class_by(frame.shape.priority()) == Class::Realtime);
        let has_realtime = candidates.any(|frame| self.class_of(bytes, frame) == Some(Class::Realtime));
        self.has_found |= has_realtime;
        self.samples_left = if self.has_found { 0 } else { self.samples_left - sampled.len() };
    }
}

impl Intake {
    /// Allows the agent's sources to delay a read by up to `budget_ns`.
    pub fn with_coalescing(mut self, budget_ns: Nanos, class_of: ClassOf, log: Option<LogWait>) -> Self {
        self.realtime = RealtimeSampler { class_of: Some(class_of), ..RealtimeSampler::default() };
        self.wait_rule = WaitRule { coalesce_ns: budget_ns, log };
        self
    }

    /// Returns whether an event with this priority can be realtime.
    pub fn may_be_realtime(&self, priority: Priority) -> bool {
        self.realtime.class_by(priority) == Class::Realtime || self.realtime.has_topics()
    }

    /// Saves most class lookups while no configured topic is realtime. Call this after [`Self::with_coalescing`].
    /// If the engine `is_stored`, no other topic is realtime either.
    pub fn with_realtime_topics(mut self, has_any: Arc<AtomicBool>, is_stored: bool) -> Self {
        (self.realtime.has_realtime_topics, self.realtime.is_stored) = (Some(has_any), is_stored);
        self
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::user::UserTag;

    use super::*;
    use crate::allowance::Traffic;
    use crate::allowance::tests::recipe_rule;

    const BUDGET_NS: Nanos = 1_000_000;

    /// Simulates 100 ms of evenly spaced datagrams. Returns the largest read in the second half.
    fn largest_read(coalescer: &mut Coalescer, gap_ns: Nanos) -> u64 {
        let (mut waiting, mut largest) = (0, 0);
        for now in (0..100_000_000).step_by(gap_ns as usize) {
            waiting += 1;
            if !coalescer.holds_back(now) {
                largest = if now < 50_000_000 { 0 } else { largest.max(waiting) };
                coalescer.record(BUDGET_NS, now, std::mem::take(&mut waiting), true);
            }
        }
        largest
    }

    #[test]
    fn wakeups_are_coalesced_only_if_several_datagrams_are_expected() {
        let largest =
            [1_000_000, 400_000, 100_000, 10_000].map(|gap| largest_read(&mut Coalescer::for_ring(4096), gap));
        assert_eq!(largest, [1, 1, 10, 100]);
    }

    #[test]
    fn the_delay_shrinks_at_high_rates_and_for_small_buffers() {
        assert_eq!(largest_read(&mut Coalescer::for_ring(8192), 500), RING_BATCH_MAX);
        assert_eq!(largest_read(&mut Coalescer::for_socket(16 << 20), 1_000), SOCKET_BATCH_MAX);
        assert_eq!(largest_read(&mut Coalescer::for_socket(100 * DATAGRAM_BUFFER_BYTES), 10_000), 20);
        assert_eq!(largest_read(&mut Coalescer::for_ring(64), 10_000), 1);
    }

    #[test]
    fn a_flood_after_a_pause_does_not_start_with_a_wait() {
        let mut coalescer = Coalescer::for_socket(16 << 20);
        // A million datagrams per second for one window and most of the next, and then an empty read.
        for (now_us, count) in [(4_000, 4_000), (7_000, 3_000), (7_500, 0)] {
            coalescer.record(7_000_000, now_us * 1_000, count, true);
        }
        coalescer.record(7_000_000, 200_000_000, 1, true);
        assert_eq!(coalescer.deadline(), None);
    }

    #[test]
    fn one_slow_window_in_a_flood_only_doubles_the_delay() {
        let mut coalescer = Coalescer::for_socket(16 << 20);
        let delays = [(1, 4_000), (2, 100)].map(|(window, count)| {
            coalescer.record(7_000_000, window * WINDOW_NS, count, true);
            coalescer.delay_ns
        });
        assert_eq!(delays, [256_000, 512_000], "a full batch at a million datagrams per second, and twice that");
    }

    #[test]
    fn the_buffer_limits_the_long_wait() {
        let allowance = recipe_rule(false).allowance(Traffic::Input);
        let sockets = [4, 8, 64, 128].map(|mib| Coalescer::for_socket(2 * (mib << 20)));
        assert_eq!(sockets.map(|socket| Coalescer { allowance, ..socket }.budget_ns() / 1_000_000), [6, 7, 58, 100]);
        assert_eq!(Coalescer { allowance, ..Coalescer::for_ring(32_768) }.budget_ns(), 8_192_000);
    }

    #[test]
    fn a_logged_input_is_read_once_per_sync_and_its_events_are_then_due_at_once() {
        let rule = recipe_rule(false);
        let LogWait { linger_ns, deadline, .. } = rule.log.as_ref().unwrap();
        let mut sampler = RealtimeSampler::default();
        let mut coalescer = Coalescer { allowance: rule.allowance(Traffic::Input), ..Coalescer::for_socket(12 << 20) };
        coalescer.schedule(&mut sampler, &rule, WINDOW_NS, 40, true);
        coalescer.after_burst(&rule, WINDOW_NS);
        let now = coalescer.deadline().unwrap();
        assert_eq!(now, 7_000_000, "half of the 6 ms, on the way to a multiple of them");

        let (producer, mut inlet) = eventstream_storage::feed(Class::Batch, 100, None, None);
        let mut producer = producer.with_linger(*linger_ns).with_linger_deadline(deadline.clone());
        coalescer.schedule(&mut sampler, &rule, now, 60, true);
        assert_eq!(coalescer.deadline(), Some(12_000_000));
        producer.append(b"\0\0\x01t", UserTag::NONE, Nanos::MAX, None);
        producer.publish_when_due(now);
        assert!(inlet.full.take().is_none(), "the rest of the burst must share the batch");
        coalescer.after_burst(&rule, now);
        producer.publish_when_due(now);
        assert!(inlet.full.take().is_some());
    }

    #[test]
    fn a_ring_wakes_the_log_once_for_several_reads() {
        let rule = recipe_rule(false);
        let LogWait { linger_ns, deadline, .. } = rule.log.as_ref().unwrap();
        let (producer, mut inlet) = eventstream_storage::feed(Class::Batch, 100, None, None);
        let producer = producer.with_linger(*linger_ns).with_linger_deadline(deadline.clone());
        let mut producer = producer.with_long_linger(eventstream_storage::LONG_LINGER_NS, Default::default());
        let mut coalescer = Coalescer { allowance: rule.allowance(Traffic::Input), ..Coalescer::for_ring(32_768) };
        let budget_ns = coalescer.budget_ns();
        coalescer.schedule(&mut RealtimeSampler::default(), &rule, budget_ns, 40, true);
        let handed_over = [(); 5].map(|()| {
            let now = coalescer.deadline().unwrap();
            coalescer.schedule(&mut RealtimeSampler::default(), &rule, now, 40, true);
            coalescer.after_burst(&rule, now);
            producer.append(b"\0\0\x01t", UserTag::NONE, Nanos::MAX, None);
            producer.publish_when_due(now);
            inlet.full.take().is_some()
        });
        assert_eq!(handed_over, [false, false, false, true, false]);
    }

    #[test]
    fn a_source_of_realtime_events_is_not_delayed() {
        let mut coalescer = Coalescer { realtime_until_ns: HOLD_NS, ..Coalescer::for_ring(4096) };
        assert_eq!(largest_read(&mut coalescer, 10_000), 1);
    }

    #[test]
    fn a_source_that_falls_silent_is_watched_again() {
        let mut coalescer = Coalescer::for_ring(4096);
        largest_read(&mut coalescer, 10_000);
        let deadline = coalescer.deadline().unwrap();
        coalescer.record(BUDGET_NS, deadline, 0, true);
        assert_eq!(coalescer.deadline(), None);
    }
}
