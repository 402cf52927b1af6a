//! Tests the path from a dead letter sender to a healthy, a failing and a full disk.

use DeadLetterReason::{LinkFull, Rejected};
use eventstream_core::acks::{Ack, AckLink, AckStatus, AcksWanted};
use eventstream_core::counters::{DeadLetterReason, LostReason};
use eventstream_core::dedup::{Claim, DedupConfig, Delivery, IdKey, Settled};
use eventstream_core::frame::{Class, FLAG_ACK, FrameHeader, Priority, encode};
use eventstream_core::memory::{Event, FramePool, Peer, PoolSpec, Region, Route};
use eventstream_core::runtime::waker::Waker;
use rustix::io::Errno;
use tempfile::TempDir;

use super::super::disk::FaultyDisk;
use super::super::format::LetterQueue;
use super::*;
use eventstream_core::dead_letter::{DeadLetterSender, Sent, ShedBudget};
use eventstream_core::letter_options::LetterOptions;
use eventstream_core::log_options::Fsync;

const SLOTS: usize = 4096;
const SLOT_BYTES: usize = 2048;

struct Fixture {
    scratch: TempDir,
    disk: FaultyDisk,
    bytes: u64,
    buffer_bytes: usize,
    fsync: Fsync,
}

impl Fixture {
    fn new() -> Self {
        let scratch = TempDir::new().unwrap();
        let disk = FaultyDisk::new(&scratch.path().join("journal")).unwrap();
        Self { scratch, disk, bytes: 16 << 20, buffer_bytes: 64 << 10, fsync: Fsync::Always }
    }

    fn open(&self, queue: LetterQueue) -> Letters {
        let (bytes, buffer_bytes) = (self.bytes, self.buffer_bytes);
        let options = LetterOptions { fsync: self.fsync, bytes, buffer_bytes, frame_bytes: 2000, after_crash: false };
        let directory = self.scratch.path().join(queue.as_str());
        Letters::open(Arc::new(self.disk.clone()), &directory, queue, &options).unwrap().0
    }

    fn start(&self, claims: Option<Arc<DedupTable>>) -> Stage {
        let region = Region::map(SLOTS * SLOT_BYTES).unwrap();
        let pool = FramePool::new(0, region, &PoolSpec { slot_bytes: SLOT_BYTES, reliable: false });
        let frames = Frames::new(&[&pool]);
        let (producer, consumer) = spsc::ring(64);
        let refusing = Refusing::default();
        let (ring, told) = spsc::ring(64);
        let agent = LetterAgent::new(LetterAgentSpec {
            links: vec![consumer],
            consumers: None,
            failed: self.open(LetterQueue::Failed),
            shed: self.open(LetterQueue::Shed),
            frames: frames.clone(),
            refusing: refusing.clone(),
            claims,
            acks: AckSender::new(vec![AckLink { ring, waker: None }], AcksWanted::default()),
            frame_bytes: 2000,
            replay: None,
            replays: Replays::default(),
            state: StateCell::new(State::Running),
            commands: None,
        });
        let sender = DeadLetterSender::new(producer, ShedBudget::new(u64::MAX >> 1), None).to_disk(refusing);
        let (releaser, counters) = (Releaser::new(frames), Counters::default());
        Stage { pool, releaser, sender, agent, told, asks: false, counters, now: 1 }
    }
}

/// A sender and the agent, stepped manually.
struct Stage {
    pool: FramePool,
    releaser: Releaser,
    sender: DeadLetterSender,
    agent: LetterAgent,
    told: spsc::Consumer<Ack>,
    /// Whether new events request an ack.
    asks: bool,
    counters: Counters,
    now: Nanos,
}

impl Stage {
    fn event(&mut self, id: u64, payload_bytes: usize) -> Event {
        let mut frame = Vec::new();
        let id = Some(u128::from(id).to_be_bytes());
        let flags = if self.asks { FLAG_ACK } else { 0 };
        let header = FrameHeader { id, flags, ..FrameHeader::new(Priority::Low) };
        encode(&mut frame, &header, b"t", &vec![1; payload_bytes]);
        let shape = eventstream_core::frame::Shape::from_header(*frame[LENGTH_BYTES..].first_chunk().unwrap());
        self.pool.reclaim();
        let mut slot = self.pool.acquire().expect("the frame pool is exhausted");
        self.pool.bytes_mut(&mut slot)[..frame.len()].copy_from_slice(&frame);
        let mut maker = self.pool.seal(slot, 1, self.now, Peer::NONE);
        let length = (frame.len() - LENGTH_BYTES) as u32;
        maker.make(LENGTH_BYTES as u32, length, Route { shape, connection: 7, ..Route::default() })
    }

    fn send(&mut self, id: u64, payload_bytes: usize, reason: DeadLetterReason) -> Result<(), LostReason> {
        self.send_claimed(id, payload_bytes, reason, None)
    }

    fn send_claimed(
        &mut self,
        id: u64,
        payload_bytes: usize,
        reason: DeadLetterReason,
        token: Option<ClaimToken>,
    ) -> Result<(), LostReason> {
        let event = self.event(id, payload_bytes);
        let Self { sender, counters, releaser, now, .. } = self;
        let sent = sender.send(event, (Class::Transactional, reason, token), *now, counters, releaser);
        sender.publish();
        releaser.flush();
        match sent {
            Sent::Later => Ok(()),
            Sent::Kept(_) => panic!("the event should complete only once it is on disk"),
            Sent::Lost(reason, _) => Err(reason),
        }
    }

    /// Returns the id and status of each ack since the last call.
    fn told(&mut self) -> Vec<(u64, AckStatus)> {
        let next = || self.told.take().map(|ack| (u128::from_be_bytes(ack.id) as u64, ack.told));
        let told = std::iter::from_fn(next).collect();
        self.told.release();
        told
    }

    fn step(&mut self) {
        self.now += 1_000_000_000;
        self.agent.duty_cycle(&Cycle { now: self.now, busy: true, is_urgent: false });
        self.agent.housekeeping(self.now);
    }

    fn count(&self, counter: Counter) -> u64 {
        self.agent.counters().block().get(counter)
    }

    fn held(&self) -> (u64, u64) {
        let read = |gauge: &std::sync::atomic::AtomicU64| gauge.load(Ordering::Acquire);
        (read(&self.agent.gauges.held_failed), read(&self.agent.gauges.held_shed))
    }

    /// Asserts that the dead letter counts balance and that no frame has leaked.
    fn assert_balanced(&mut self) {
        let held = self.held();
        let out = [Counter::DEAD_LETTERS_EVICTED, Counter::DEAD_LETTERS_REPLAYED, Counter::DEAD_LETTERS_PURGED];
        let out: u64 = out.map(|counter| self.count(counter)).iter().sum();
        let at_start = self.agent.gauges.held_at_start.load(Ordering::Acquire);
        assert_eq!(at_start + self.count(Counter::DEAD_LETTERS_RECEIVED), out + held.0 + held.1);
        self.pool.reclaim();
        assert_eq!(self.pool.free(), SLOTS);
    }
}

fn claims() -> Arc<DedupTable> {
    DedupTable::new(DedupConfig::unlimited(u64::MAX >> 8))
}

fn key(id: u64) -> IdKey {
    IdKey::global(u128::from(id).to_be_bytes())
}

fn claim(table: &DedupTable, id: u64) -> ClaimToken {
    match table.claim(key(id), Delivery::Other, 1) {
        Claim::Won(token) => token,
        met => panic!("{id}: {met:?}"),
    }
}

/// Returns `None` while the claim is pending.
fn state(table: &DedupTable, id: u64) -> Option<Settled> {
    table.watch(&key(id))
}

#[test]
fn both_queues_survive_a_restart() {
    let fixture = Fixture::new();
    let mut stage = fixture.start(None);
    for id in 0..30 {
        stage.send(id, 100, if id % 3 == 0 { LinkFull } else { Rejected }).unwrap();
    }
    stage.step();
    assert_eq!((stage.held(), stage.count(Counter::DEAD_LETTERS_RECEIVED)), ((20, 10), 30));
    stage.assert_balanced();
    stage.agent.close();
    drop(stage);
    let mut stage = fixture.start(None);
    assert_eq!(stage.held(), (20, 10));
    let mut reader = stage.agent.spec.shed.letters().reader().unwrap();
    let letter = reader.read().unwrap().unwrap();
    assert_eq!((letter.event().id(), letter.event().topic()), (Some([0; 16]), "t"));
    // The event arrived at 1 ns of engine time, one second before the agent received its dead letter.
    assert!(letter.time_ns - letter.arrival_ns.unwrap() >= 1_000_000_000);
    stage.step();
    stage.assert_balanced();
}

#[test]
fn failing_disk_buffers_dead_letters_up_to_a_limit() {
    let fixture = Fixture::new();
    let mut stage = fixture.start(None);
    fixture.disk.faults().fail_writes(Some(Errno::IO));
    let (mut kept, mut lost) = (0, 0);
    for id in 0..300 {
        match stage.send(id, 1000, Rejected) {
            Ok(()) => kept += 1,
            Err(reason) => {
                assert_eq!(reason, LostReason::DeadLetterDisk);
                lost += 1;
            }
        }
        stage.step();
    }
    assert!((30..50).contains(&kept) && kept + lost == 300, "{kept} {lost}");
    assert_eq!(stage.counters.get(Counter::lost(LostReason::DeadLetterDisk)), lost);
    // Workers are not blocked while the disk is failing.
    assert_eq!((stage.sender.fits(100, 0), stage.sender.has_room()), (100, true));
    stage.assert_balanced();
    fixture.disk.faults().fail_writes(None);
    stage.step();
    assert_eq!(stage.held(), (kept, 0));
    assert_eq!(stage.send(1000, 1000, Rejected), Ok(()));
    stage.step();
    stage.agent.close();
    drop(stage);
    assert_eq!(fixture.start(None).held(), (kept + 1, 0));
}

#[test]
fn full_disk_accepts_dead_letters_until_the_reserve_is_used() {
    let fixture = Fixture { bytes: 1 << 20, ..Fixture::new() };
    let mut stage = fixture.start(None);
    stage.send(0, 1000, Rejected).unwrap();
    stage.step();
    fixture.disk.faults().fill(true);
    let mut kept = 0;
    for id in 0..1000 {
        kept += u64::from(stage.send(id, 1000, Rejected).is_ok());
        stage.step();
    }
    // Expect two 128 KiB segments plus half of the buffer.
    assert!((220..300).contains(&kept), "{kept}");
    stage.assert_balanced();
    fixture.disk.faults().fill(false);
    stage.step();
    assert_eq!(stage.send(0, 1000, Rejected), Ok(()));
    stage.step();
    stage.assert_balanced();
    assert_eq!(stage.held(), (kept + 2, 0));
}

#[test]
fn eviction_releases_claims() {
    let fixture = Fixture { bytes: 1 << 20, ..Fixture::new() };
    let table = claims();
    let mut stage = fixture.start(Some(table.clone()));
    for id in 0..2000 {
        let token = claim(&table, id);
        // Shed events must not evict claimed dead letters or release their claims.
        stage.send_claimed(id, 1000, Rejected, Some(token)).unwrap();
        stage.send(id, 1000, LinkFull).unwrap();
        stage.step();
    }
    stage.assert_balanced();
    let (held, _) = stage.held();
    assert!(held < 1000, "{held}");
    for id in 0..2000 {
        let expected = Some(if id >= 2000 - held { Settled::DeadLettered } else { Settled::Released });
        assert_eq!(state(&table, id), expected, "{id} of the last {held}");
    }
}

#[test]
fn full_link_applies_backpressure() {
    let fixture = Fixture::new();
    let mut stage = fixture.start(None);
    assert_eq!((stage.sender.fits(100, 7), stage.sender.due_ns()), (64, None));
    for id in 0..64 {
        stage.send(id, 10, Rejected).unwrap();
    }
    assert_eq!(stage.sender.fits(100, 7), 0);
    assert!(stage.sender.due_ns().is_some_and(|due| due > 7));
    assert_eq!(stage.send(64, 10, Rejected), Err(LostReason::DeadLetterLinkFull));
    stage.step();
    assert_eq!((stage.sender.fits(100, 7), stage.sender.due_ns()), (64, None));
    stage.assert_balanced();
}

/// A client stops resending once its event is acked or its claim is settled. Neither may happen before the dead letter
/// is durable.
#[test]
fn event_completes_once_its_dead_letter_is_durable() {
    let fixture = Fixture::new();
    let table = claims();
    let mut stage = fixture.start(Some(table.clone()));
    let rejected = AckStatus::dead_lettered(Rejected);
    fixture.disk.faults().fail_syncs(2);
    stage.asks = true;
    stage.send_claimed(1, 10, Rejected, Some(claim(&table, 1))).unwrap();
    stage.send(2, 10, LinkFull).unwrap();
    stage.asks = false;
    stage.send_claimed(3, 10, Rejected, Some(claim(&table, 3))).unwrap();
    stage.step();
    // The syncs of both queues have failed.
    assert_eq!(stage.told(), []);
    assert_eq!([1, 3].map(|id| state(&table, id)), [None; 2]);
    stage.step();
    assert_eq!(stage.told(), [(1, rejected), (2, AckStatus::dead_lettered(LinkFull))]);
    assert_eq!([1, 3].map(|id| state(&table, id)), [Some(Settled::DeadLettered); 2]);
    // A dead letter that is too large for a segment counts as evicted.
    stage.asks = true;
    let token = claim(&table, 4);
    let small = Fixture { buffer_bytes: 1000, ..Fixture::new() };
    stage.agent.spec.failed = small.open(LetterQueue::Failed);
    stage.send_claimed(4, 1000, Rejected, Some(token)).unwrap();
    stage.step();
    assert_eq!((stage.told(), state(&table, 4)), (vec![(4, rejected)], Some(Settled::Forgotten)));
    stage.assert_balanced();
}

#[test]
fn a_command_first_syncs_the_dead_letters_that_are_waiting() {
    let fixture = Fixture { fsync: Fsync::Every(3_600_000_000_000), ..Fixture::new() };
    let mut stage = fixture.start(None);
    let (control, commands) = control::letter_control(Waker::new().unwrap());
    stage.agent.spec.commands = Some(commands);
    stage.send(1, 10, DeadLetterReason::Rejected).unwrap();
    stage.step();
    assert_eq!(stage.agent.spec.failed.log().durable_offset(), 0);
    let operator = std::thread::spawn(move || control.held().is_ok());
    while stage.agent.run_command() == 0 && !operator.is_finished() {
        std::thread::yield_now();
    }
    assert!(operator.join().unwrap());
    assert_eq!(stage.agent.spec.failed.log().durable_offset(), 1);
}
