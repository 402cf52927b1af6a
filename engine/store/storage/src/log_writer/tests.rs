//! Tests the path from a worker's feed to the disk.

use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use eventstream_core::frame::{Class, LENGTH_BYTES};
use eventstream_core::runtime::waker::Waker;
use eventstream_core::user::UserTag;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tempfile::TempDir;

use super::*;
use crate::directory::Owner;
use crate::disk::{Disk, FaultyDisk};
use crate::feed::{LogProducer, feed};
use crate::log::{Item, Start};
use crate::testing::frame;
use eventstream_core::log_options::{LogOptions, StreamSpecs};

const LINGER_NS: Nanos = 5_000_000;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Number of records in a batch that is large enough to be adopted and synced in the background.
const LARGE: u64 = 700;

/// A worker's feed and a log writer, both stepped by the test.
struct Fixture {
    producer: LogProducer,
    writer: LogWriter,
    waker: Waker,
    disk: FaultyDisk,
    now: Nanos,
    appended: u64,
    settled: u64,
    _scratch: TempDir,
}

/// Returns a payload that identifies its record. Sizes vary, and some exceed an index range.
fn payload(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(if number % 500 == 499 { 5000 } else { 30 + number as usize % 13 })
}

impl Fixture {
    fn new(options: LogOptions) -> Self {
        let scratch = TempDir::new().unwrap();
        let disk = FaultyDisk::new(&scratch.path().join("journal")).unwrap();
        let directory = DataDirectory::lock_or_make(&scratch.path().join("data"), Owner::this("test", "")).unwrap();
        let (specs, waker) = (StreamSpecs { named: Vec::new(), default: options }, Waker::new().unwrap());
        let (mut streams, _) =
            Streams::open(&(Arc::new(disk.clone()) as Arc<dyn Disk>), &directory, specs, false).unwrap();
        streams.logs_mut()[0].sync_beside(Some(waker.clone())).unwrap();
        let (producer, consumer) = feed(Class::Batch, 64 << 10, None, None);
        let writer = LogWriter::new(LogWriterSpec {
            streams,
            directory: Arc::new(directory),
            inlets: vec![consumer],
            replays: Replays::default(),
            state: StateCell::new(State::Running),
            clock: Clock::manual(Arc::default()),
        });
        let producer = producer.with_linger(LINGER_NS);
        Self { producer, writer, waker, disk, now: 1, appended: 0, settled: 0, _scratch: scratch }
    }

    /// Lets a batch of `count` records linger, and hands it to the writer.
    fn send(&mut self, count: u64, is_awaited: bool) {
        for number in self.appended..self.appended + count {
            let frame = frame("t", &payload(number));
            assert_eq!(self.producer.fits([frame.len() as u32].into_iter()), 1);
            self.producer.append(&frame[LENGTH_BYTES..], UserTag::NONE, Nanos::MAX, None);
        }
        self.appended += count;
        self.producer.publish_when_due(self.now);
        self.now += LINGER_NS;
        if is_awaited {
            self.producer.await_appended();
        }
        self.producer.publish_when_due(self.now);
        self.step();
    }

    fn step(&mut self) {
        self.writer.duty_cycle(&Cycle { now: self.now, busy: false, is_urgent: false });
        while let Some(settled) = self.producer.take_settled() {
            self.settled += u64::from(settled.count);
        }
        self.producer.release();
    }

    fn settle(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while self.settled < self.appended {
            assert!(Instant::now() < deadline, "{} of {} records are durable", self.settled, self.appended);
            self.now += LINGER_NS;
            self.step();
        }
    }

    fn is_woken_within(&self, timeout: Duration) -> bool {
        let (descriptor, timeout) = (self.waker.descriptor(), Timespec::try_from(timeout).unwrap());
        poll(&mut [PollFd::new(&descriptor.as_fd(), PollFlags::IN)], Some(&timeout)).unwrap() == 1
    }

    fn assert_reads_from(&self, first: u64) {
        let log = &self.writer.streams.logs()[0];
        let start = Start::At(crate::log::Position { epoch: log.epoch(), offset: first });
        let mut reader = log.view().reader(start, None).unwrap();
        for number in first..self.appended {
            let Some(Item::Record(record)) = reader.read().unwrap() else { panic!("record {number} is missing") };
            assert_eq!((record.offset, record.event().payload()), (number, &*payload(number)));
        }
        assert_eq!(reader.read().unwrap(), None);
    }
}

#[test]
fn adopted_and_copied_batches_survive_segment_rolls_and_failed_syncs() {
    // The first buffer is too small to adopt a batch, and the second runs out of capacity while the disk fails.
    for (buffer_bytes, compresses) in [(1 << 19, false), (3 << 20, false), (32 << 20, false), (3 << 20, true)] {
        let mut fixture = Fixture::new(LogOptions { segment_bytes: 1 << 20, buffer_bytes, ..LogOptions::new("test") });
        if compresses {
            fixture.writer.streams.logs_mut()[0].compress_floods();
        }
        for round in 0..4 {
            fixture.disk.faults().fail_syncs(round);
            [LARGE, 3, LARGE].into_iter().for_each(|count| fixture.send(count, false));
            fixture.settle();
        }
        [0, 499, 3001].into_iter().for_each(|first| fixture.assert_reads_from(first));
    }
}

#[test]
fn a_sync_that_nothing_waits_for_is_polled_instead_of_signaled() {
    let mut fixture = Fixture::new(LogOptions::new("test"));
    fixture.disk.faults().slow(Duration::from_millis(200));
    fixture.waker.park();
    fixture.send(LARGE, false);
    assert_eq!(fixture.writer.blocking(), Blocking::Until(fixture.now + SYNC_POLL_NS));
    assert!(!fixture.is_woken_within(Duration::from_millis(500)));
    fixture.settle();
}

#[test]
fn a_sync_is_signaled_once_a_client_waits_or_the_poll_is_over() {
    let causes: [fn(&mut Fixture); 2] = [|fixture| fixture.send(1, true), |fixture| fixture.now += SYNC_POLL_NS];
    for cause in causes {
        let mut fixture = Fixture::new(LogOptions::new("test"));
        fixture.disk.faults().slow(Duration::from_millis(200));
        fixture.waker.park();
        fixture.send(LARGE, false);
        cause(&mut fixture);
        fixture.step();
        assert!(fixture.settled > 0 || fixture.is_woken_within(TIMEOUT));
    }
}
