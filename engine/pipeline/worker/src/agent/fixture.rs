//! A standalone worker for tests.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use eventstream_core::acks::{AckSender, AckStatus};
use eventstream_core::dead_letter::{DeadLetter, DeadLetterSender, ShedBudget};
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, FramePool, Frames, PoolSpec, Region};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::{State, StateCell};

use super::{Worker, WorkerSpec};
use crate::{Output, Windows};

pub fn pool(index: u8, slots: usize) -> FramePool {
    FramePool::new(index, Region::map(slots * 64).unwrap(), &PoolSpec { slot_bytes: 64, reliable: false })
}

/// Creates a batch worker with a counting handler and a clock that reads `time`. Also returns the producer for its ring
/// and the consumer of its dead letters.
pub fn worker(
    frames: Frames,
    windows: Option<Windows>,
    time: Arc<AtomicU64>,
) -> (Worker, spsc::Producer<Event>, spsc::Consumer<DeadLetter>) {
    let (ring, consumer) = spsc::ring(16);
    let (letters, kept) = spsc::ring(16);
    let worker = Worker::new(WorkerSpec {
        name: "batch-0".into(),
        class: Class::Batch,
        rings: vec![consumer],
        frames,
        dead_letters: DeadLetterSender::new(letters, ShedBudget::new(0), None),
        acks: AckSender::none(),
        claimer: None,
        retries: None,
        windows,
        output: Output::live(None),
        done: AckStatus::PROCESSED,
        clock: Clock::manual(time),
        state: StateCell::new(State::Running),
    });
    (worker, ring, kept)
}
