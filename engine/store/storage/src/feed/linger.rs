//! Delays the handover of a batch that no client waits for, so that the log writer wakes up once per sync instead of
//! once per event.
//!
//! - **Thread**: the worker's.
//! - **Invariant**: the writer deducts the delay from its sync interval, so lingering does not postpone a sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use eventstream_core::clock::Nanos;

use super::{BATCH_BYTES_MIN, LogProducer};

/// The longest time that a batch lingers. Fewer wakeups of the writer and larger blocks save a third of the cost of frames,
/// but a crash loses these events.
pub const LONG_LINGER_NS: Nanos = 25_000_000;
/// Batch size above which a batch is handed over without delay.
const LINGER_BYTES: usize = BATCH_BYTES_MIN / 4 * 3;
/// Interval at which a worker polls the log writer for results when batches are allowed to linger. The last batch's
/// wait in the kernel is added, so that under a steady load the next read wakes the worker first.
const OUTCOME_POLL_NS: Nanos = 20_000_000;

/// Lets a source adjust the lingering of the workers on its thread to the time that its events wait in the kernel.
#[derive(Clone, Debug, Default)]
pub struct LingerDeadline {
    due_ns: Arc<AtomicU64>,
    waited_ns: Arc<AtomicU64>,
}

impl LingerDeadline {
    /// Makes all events that the workers have handled by `now` due at `deadline` or earlier.
    pub fn set(&self, now: Nanos, deadline: Nanos) {
        // Relaxed: only one thread uses the value.
        let earlier = Some(self.due_ns.load(Ordering::Relaxed)).filter(|earlier| *earlier >= now);
        self.due_ns.store(deadline.max(now).min(earlier.unwrap_or(Nanos::MAX)), Ordering::Relaxed);
    }

    /// Lets the writer deduct a wait in the kernel from its sync interval, even if it exceeds that of a batch.
    pub fn note_wait(&self, waited_ns: Nanos) {
        self.waited_ns.fetch_max(waited_ns, Ordering::Relaxed);
    }
}

/// The lingering of one worker's batches.
#[derive(Default)]
pub(super) struct Linger {
    length_ns: Nanos,
    /// The length while `follower_count` is zero, if that is longer.
    long_ns: Nanos,
    follower_count: Arc<AtomicUsize>,
    state: State,
    /// Time since which any worker's batch has been lingering, or zero. Relaxed, because it publishes no other data.
    start: Arc<AtomicU64>,
    deadline: LingerDeadline,
    /// The time that the last batch's events waited in the kernel.
    kernel_wait_ns: Nanos,
}

/// The handover state of the current batch.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    NotStarted,
    Since(Nanos),
    /// The batch is handed over as soon as possible.
    Over,
}

impl Linger {
    /// Records that the current batch has been handed over.
    pub(super) fn reset(&mut self) {
        self.state = State::NotStarted;
    }

    /// Returns the time since which batches have been lingering, which is `now` for the first.
    fn join(&self, now: Nanos) -> Nanos {
        self.start.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed).err().unwrap_or(now)
    }

    fn due_ns(&self, since: Nanos) -> Nanos {
        let deadline = self.deadline.due_ns.load(Ordering::Relaxed);
        // Relaxed: seeing a subscriber late delays only one batch.
        let long_ns = if self.follower_count.load(Ordering::Relaxed) == 0 { self.long_ns } else { 0 };
        let latest = since + self.length_ns.max(long_ns);
        if deadline >= since { deadline.min(latest) } else { latest }
    }
}

impl LogProducer {
    /// Lets [`publish_when_due`](Self::publish_when_due) hold a batch back for `linger_ns`.
    pub fn with_linger(mut self, linger_ns: Nanos) -> Self {
        self.linger.length_ns = linger_ns;
        self
    }

    /// Extends that to `long_ns` while no subscriber follows the log.
    pub fn with_long_linger(mut self, long_ns: Nanos, follower_count: Arc<AtomicUsize>) -> Self {
        (self.linger.long_ns, self.linger.follower_count) = (long_ns, follower_count);
        self
    }

    /// Makes the batches of all workers with the same `linger_start` due together. Otherwise an event could be logged
    /// before one that another worker handled earlier.
    pub fn with_linger_start(mut self, linger_start: Arc<AtomicU64>) -> Self {
        self.linger.start = linger_start;
        self
    }

    /// Lets the holders of `deadline` make a batch due early.
    pub fn with_linger_deadline(mut self, deadline: LingerDeadline) -> Self {
        self.linger.deadline = deadline;
        self
    }

    /// Like [`publish`](Self::publish), but delays a batch unless it is large or a client is waiting for an outcome.
    #[inline]
    pub fn publish_when_due(&mut self, now: Nanos) {
        let linger = &mut self.linger;
        if linger.length_ns == 0 || self.current.bytes.is_empty() {
            return self.publish();
        }
        let is_awaited = self.progress.awaited_count() > self.progress.settled();
        let is_urgent = is_awaited || self.current.bytes.len() >= LINGER_BYTES || self.spare.is_none();
        let since = match linger.state {
            State::Since(since) => since,
            State::NotStarted if !is_urgent => linger.join(now),
            State::NotStarted | State::Over => now,
        };
        let due = linger.due_ns(since);
        if !is_urgent && linger.state != State::Over && now < due {
            linger.state = State::Since(since);
            return;
        }
        if matches!(linger.state, State::Since(_)) || now >= due {
            let _ = linger.start.compare_exchange(since, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        linger.kernel_wait_ns = linger.deadline.waited_ns.swap(0, Ordering::Relaxed);
        let waited_ns = linger.kernel_wait_ns + now.saturating_sub(since);
        self.current.lingered_ns =
            self.current.lingered_ns.max(waited_ns).max((now + linger.length_ns).saturating_sub(due));
        // Relaxed: publishing the batch orders this store before the writer's check for that batch. The flag is clear if
        // the writer has no empty batch to return, because the worker must then retry as soon as it has one.
        self.polls.store(!is_urgent && self.empty.available(1) > 0, Ordering::Relaxed);
        linger.state = State::Over;
        self.publish();
    }

    /// Returns the time by which the worker must call [`publish_when_due`](Self::publish_when_due) and
    /// [`take_settled`](Self::take_settled) again, even if it is not woken.
    pub fn due_ns(&self, now: Nanos) -> Option<Nanos> {
        match self.linger.state {
            State::Since(since) => Some(self.linger.due_ns(since)),
            _ => (self.linger.length_ns > 0 && self.outstanding > 0)
                .then_some(now + self.linger.kernel_wait_ns + OUTCOME_POLL_NS),
        }
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;
    use eventstream_core::user::UserTag;

    use super::super::feed;
    use super::super::tests::taken;
    use super::*;

    /// Short, so that the tests' times are easy to add.
    const LINGER_NS: Nanos = 5;
    /// A frame with the topic `t` and no payload.
    const FRAME: &[u8] = b"\0\0\x01t";

    #[test]
    fn a_subscriber_ends_the_long_linger() {
        let (followers, (producer, _inlet)) = (Arc::new(AtomicUsize::new(0)), feed(Class::Batch, 100, None, None));
        let mut producer = producer.with_linger(LINGER_NS).with_long_linger(25, followers.clone());
        producer.append(FRAME, UserTag::NONE, Nanos::MAX, None);
        producer.publish_when_due(10);
        assert_eq!(producer.due_ns(10), Some(35));
        followers.store(1, Ordering::Relaxed);
        assert_eq!(producer.due_ns(11), Some(10 + LINGER_NS));
    }

    #[test]
    fn the_time_that_events_waited_in_the_kernel_counts_as_lingering() {
        let (deadline, (producer, mut inlet)) = (LingerDeadline::default(), feed(Class::Batch, 100, None, None));
        let mut producer = producer.with_linger(LINGER_NS).with_linger_deadline(deadline.clone());
        producer.append(FRAME, UserTag::NONE, Nanos::MAX, None);
        // At time 10, two sources read events that are due at 12 and 14. Without a deadline, they would be due at 15.
        [12, 14].into_iter().for_each(|due| deadline.set(10, due));
        producer.publish_when_due(10);
        assert_eq!(producer.due_ns(10), Some(12), "the second source must not postpone the first one's deadline");
        producer.publish_when_due(12);
        let lingered_ns = inlet.full.take().map(|batch| batch.lingered_ns);
        assert_eq!(lingered_ns, Some(LINGER_NS), "3 ns in the kernel, and 2 ns in the worker");

        producer.append(FRAME, UserTag::NONE, Nanos::MAX, None);
        producer.publish_when_due(13);
        assert_eq!(producer.due_ns(13), Some(13 + LINGER_NS), "a past deadline does not apply to the next batch");
    }

    #[test]
    fn the_batches_of_all_workers_are_due_together() {
        let start = Arc::<AtomicU64>::default();
        let mut workers = [Class::Batch, Class::Transactional]
            .map(|class| feed(class, 100, None, None).0.with_linger(LINGER_NS).with_linger_start(start.clone()));
        for (case, worker, now, due) in [
            ("the first event starts the wait", 0, 10, 10 + LINGER_NS),
            ("another worker joins that wait", 1, 13, 10 + LINGER_NS),
            ("the batch is handed over, and its outcome is polled", 0, 15, 15 + OUTCOME_POLL_NS),
            ("the next event starts a new wait", 0, 17, 17 + LINGER_NS),
        ] {
            workers[worker].append(FRAME, UserTag::NONE, Nanos::MAX, None);
            workers[worker].publish_when_due(now);
            assert_eq!(workers[worker].due_ns(now), Some(due), "{case}");
        }
    }

    #[test]
    fn a_small_batch_lingers_until_it_is_due_or_awaited() {
        let (producer, mut inlet) = feed(Class::Batch, 100, None, None);
        let mut producer = producer.with_linger(LINGER_NS);
        for now in [10, 14] {
            producer.append(FRAME, UserTag::NONE, Nanos::MAX, None);
            producer.publish_when_due(now);
        }
        assert_eq!((taken(&mut inlet).len(), producer.due_ns(14)), (0, Some(15)));
        producer.publish_when_due(15);
        assert_eq!((taken(&mut inlet).len(), producer.due_ns(15)), (2, Some(15 + OUTCOME_POLL_NS)));
        assert!(inlet.polls.load(Ordering::Relaxed));

        producer.append(FRAME, UserTag::NONE, Nanos::MAX, None);
        producer.await_appended();
        producer.publish_when_due(16);
        assert_eq!(taken(&mut inlet).len(), 1);
        assert!(!inlet.polls.load(Ordering::Relaxed));
    }
}
