//! Samples events so that operators can see which topics and senders make up the traffic.
//!
//! - **Thread**: the dispatcher thread.
//! - **Input**: every batch of events, before it is dispatched.
//! - **Output**: a ring to the control thread.
//! - **Overload**: samples are dropped while the ring is full, which temporarily reduces accuracy.
//! - **Invariant**: one in every [`interval`](Sampler::interval) events is sampled, regardless of its source, and
//!   represents that many events.

use eventstream_core::memory::{Event, Frames, Peer};
use eventstream_core::queue::spsc::{self, Peek};
use eventstream_core::runtime::clock::Nanos;

/// How often the sampling interval is recalculated from the recent event count.
const PERIOD_NS: Nanos = 100_000_000;
/// Target number of samples per period. At 1,000 samples per second, a topic with 10 % of the traffic is measured with
/// a relative error of 10 %.
const SAMPLES: u64 = 100;
/// Capacity of the sample ring. It holds several periods, because the control thread only polls it every
/// `control.evaluate_ms`.
const RING: usize = 1024;
/// Maximum number of topic bytes stored in a sample.
pub const SAMPLED_TOPIC_BYTES: usize = 64;

/// A sampled event. The `events` field is the number of events that the sample represents.
#[derive(Clone, Copy, Debug)]
pub struct TrafficSample {
    pub events: u64,
    pub peer: Peer,
    topic_length: u8,
    topic: [u8; SAMPLED_TOPIC_BYTES],
}

impl TrafficSample {
    /// Returns the topic, truncated if it is long.
    pub fn topic(&self) -> &[u8] {
        &self.topic[..usize::from(self.topic_length)]
    }
}

/// Samples the traffic of one dispatcher.
pub struct Sampler {
    ring: spsc::Producer<TrafficSample>,
    frames: Frames,
    /// Number of events per sample.
    interval: u64,
    /// Number of events to skip before the next sample.
    before_next: u64,
    /// Number of events seen in the current period. The next field counts the samples taken.
    passed: u64,
    taken: u64,
    period_ends: Nanos,
}

impl Sampler {
    /// Creates a sampler, and returns it together with the consumer that the control thread reads.
    pub fn new(frames: Frames) -> (Self, spsc::Consumer<TrafficSample>) {
        let (ring, samples) = spsc::ring(RING);
        (Self { ring, frames, interval: 1, before_next: 0, passed: 0, taken: 0, period_ends: 0 }, samples)
    }

    /// Counts a batch of events and takes any samples that are due.
    #[inline(always)]
    pub(super) fn look(&mut self, run: &Peek<'_, Event>) {
        let count = run.count_left();
        self.passed += count;
        if count <= self.before_next {
            self.before_next -= count;
        } else {
            self.sample(run);
        }
    }

    #[cold]
    fn sample(&mut self, run: &Peek<'_, Event>) {
        let mut at = self.before_next;
        while let Some(event) = run.ahead(at) {
            self.take(event);
            at += self.interval;
        }
        self.before_next = at - run.count_left();
        self.ring.publish();
    }

    fn take(&mut self, event: &Event) {
        self.taken += 1;
        // If traffic spikes within a period, increase the interval now instead of sampling every event. Even a million
        // events then fit in the ring.
        if self.taken >= 2 * SAMPLES && self.taken.is_multiple_of(SAMPLES / 2) {
            self.interval *= 2;
        }
        let name = self.frames.view(event).topic_bytes();
        let length = name.len().min(SAMPLED_TOPIC_BYTES);
        let mut topic = [0; SAMPLED_TOPIC_BYTES];
        topic[..length].copy_from_slice(&name[..length]);
        let peer = self.frames.peer(event).into();
        let events = self.interval * event.count();
        // If the ring is full, the control thread has fallen behind, so drop the sample.
        let _ = self.ring.push(TrafficSample { events, peer, topic_length: length as u8, topic });
    }

    pub(super) fn housekeeping(&mut self, now: Nanos) {
        if now >= self.period_ends {
            self.period_ends = now + PERIOD_NS;
            self.interval = (std::mem::take(&mut self.passed) / SAMPLES).max(1);
            self.before_next = self.before_next.min(self.interval - 1);
            self.taken = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::memory::{FramePool, PoolSpec, Region, Releaser, Route};

    use super::*;

    /// Generates events on two topics in a 9:1 ratio, and passes them through a ring as the dispatcher would.
    struct Traffic {
        pool: FramePool,
        releaser: Releaser,
        producer: spsc::Producer<Event>,
        consumer: spsc::Consumer<Event>,
        number: u64,
    }

    impl Traffic {
        fn new() -> (Self, Frames) {
            let pool = FramePool::new(0, Region::map(1 << 16).unwrap(), &PoolSpec { slot_bytes: 64, reliable: false });
            let frames = Frames::new(&[&pool]);
            let (producer, consumer) = spsc::ring(256);
            (Self { pool, releaser: Releaser::new(frames.clone()), producer, consumer, number: 0 }, frames)
        }

        fn pass(&mut self, sampler: &mut Sampler, count: usize) {
            for _ in 0..count {
                self.number += 1;
                let topic = if self.number.is_multiple_of(10) { b"b" } else { b"a" };
                let mut slot = self.pool.acquire().unwrap();
                // The flags byte, the topic length, and a one-byte topic.
                self.pool.bytes_mut(&mut slot)[..4].copy_from_slice(&[0, 0, 1, topic[0]]);
                let shape = eventstream_core::frame::Shape::from_header([0, 0, 1]);
                let peer = "10.0.0.9:7".parse::<std::net::SocketAddr>().unwrap().into();
                let event = self.pool.seal(slot, 1, 0, peer).make(0, 4, Route { shape, ..Route::default() });
                self.producer.push(event).unwrap();
            }
            self.producer.publish();
            let count = self.consumer.available(count);
            sampler.look(&self.consumer.peek(0..count));
            self.consumer.take_each(count, |event| self.releaser.release(event));
            self.releaser.flush();
            self.consumer.release();
        }
    }

    #[test]
    fn few_events_are_sampled_one_by_one() {
        let (mut traffic, frames) = Traffic::new();
        let (mut sampler, mut samples) = Sampler::new(frames);
        for run in [1, 3, 16] {
            traffic.pass(&mut sampler, run);
        }
        let count = samples.available(RING);
        let mut topics = Vec::new();
        samples.take_each(count, |sample| {
            assert_eq!((sample.events, sample.peer.socket_address().to_string()), (1, "10.0.0.9:7".to_owned()));
            topics.push(sample.topic()[0]);
        });
        assert_eq!(topics, *b"aaaaaaaaabaaaaaaaaab");
    }

    #[test]
    fn samples_of_a_flood_are_representative() {
        let (mut traffic, frames) = Traffic::new();
        let (mut sampler, mut samples) = Sampler::new(frames);
        let (mut sampled, mut of_b, mut number) = (0, 0, 0);
        for period in 0..20 {
            sampler.housekeeping(period * PERIOD_NS);
            (0..1000).for_each(|run| traffic.pass(&mut sampler, 1 + run % 63));
            let count = samples.available(RING);
            samples.take_each(count, |sample| {
                number += 1;
                sampled += sample.events;
                of_b += if sample.topic() == b"b" { sample.events } else { 0 };
            });
            samples.release();
        }
        assert!(number < 20 * 3 * SAMPLES, "{number} samples");
        let all = traffic.number;
        assert!(sampled.abs_diff(all) < all / 50, "{sampled} of {all}");
        assert!(of_b.abs_diff(all / 10) < all / 20, "{of_b} of {}", all / 10);
    }
}
