//! Tests for on-disk dead letters: restarts, filters, purging, and replays with repeated failures and crashes.
//! `DEAD_LETTERS` sets the number of dead letters.

mod commands;
mod cuts;
mod kills;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::{Shutdown, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use eventstream_control::engine::{Control, Engine};
use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
use eventstream_core::letter_options::LetterOptions;
use eventstream_core::log_options::Fsync;
use eventstream_core::runtime::State;
use eventstream_metrics::{DeadLetterReason, Report};
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::{LetterQueue, Reference};
use eventstream_storage::letters::{HeldLetters, Letter, LetterFilter, Letters};
use eventstream_storage::log::{Item, Start, Survey, Trust};
use eventstream_storage::topics::TopicFilter;
use eventstream_storage::{ReplayOrder, ReplayStatus};
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::{connect, wait_for};
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::handler::FnHandler;
use eventstream_tests::local;
use eventstream_tests::publisher::{DEAD_LETTERED, DURABLE};
use eventstream_worker::Outcome;
use tempfile::TempDir;

fn letters(usually: u64) -> u64 {
    std::env::var("DEAD_LETTERS").map_or(usually, |count| count.parse().expect("a number"))
}

/// Starts an in-process engine that rejects the IDs for which `fails` returns true.
fn start(dir: &Path, fails: fn(u64) -> bool) -> Engine {
    start_with(dir, fails, "fsync: every")
}

fn start_with(dir: &Path, fails: fn(u64) -> bool, policy: &str) -> Engine {
    // Use a long window, so that no ID expires even on a slow machine.
    let dedup = "dedup: {window_ms: 3600000}\n";
    let config = local::config(&format!("{dedup}storage: {{directory: {}, {policy}}}\n", dir.display()));
    let handlers = move |_: Class, _: usize| {
        FnHandler::new(move |event, _| {
            let number = u64::from_be_bytes(*event.payload().first_chunk().expect("a number"));
            if fails(number) { Outcome::Reject("requested by the test") } else { Outcome::Done }
        })
    };
    Engine::builder().config(config).handlers(handlers).start().unwrap()
}

const fn all(_: u64) -> bool {
    true
}

const fn none(_: u64) -> bool {
    false
}

const fn every_fifth(number: u64) -> bool {
    number.is_multiple_of(5)
}

/// Publishes numbered transactional events, deriving each topic from the number.
fn publish(engine: &Engine, numbers: std::ops::Range<u64>) {
    let mut stream = connect(engine.control().ports().tcp.unwrap());
    let mut bytes = Vec::new();
    for number in numbers {
        let header = FrameHeader { id: Some(u128::from(number).to_be_bytes()), ..FrameHeader::new(Priority::Medium) };
        encode(&mut bytes, &header, format!("t/{}", number % 3).as_bytes(), &number.to_be_bytes());
    }
    stream.write_all(&bytes).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    bytes.clear();
    assert_eq!(std::io::Read::read_to_end(&mut stream, &mut bytes).unwrap(), 0);
}

fn end(engine: Engine) -> Report {
    let report = engine.drain();
    assert!(report.ledger.balanced, "{:#?}", report.ledger);
    report
}

/// Rejects `count` events and leaves them in the dead letter queue.
fn fill(dir: &Path, count: u64) {
    let engine = start(dir, all);
    publish(&engine, 0..count);
    let report = end(engine);
    assert_eq!((report.ledger.dlq.received, report.ledger.dlq.held), (count, count));
}

fn order(filter: LetterFilter) -> ReplayOrder {
    ReplayOrder { queue: None, filter, per_s: None }
}

fn replay(control: &Control, filter: LetterFilter) -> ReplayStatus {
    let dead_letters = control.dead_letters().unwrap();
    dead_letters.replay(order(filter)).unwrap();
    wait_for(control, "the replay to finish", |_| !dead_letters.replay_status().unwrap().running);
    dead_letters.replay_status().unwrap()
}

fn of_topic(topic: &str) -> LetterFilter {
    LetterFilter { topic: Some(TopicFilter::parse(topic).unwrap()), ..LetterFilter::default() }
}

fn number(id: Option<[u8; 16]>) -> u64 {
    u128::from_be_bytes(id.expect("every event has an ID")) as u64
}

/// The contents of an offline data directory, possibly after a crash.
#[derive(Default)]
struct OnDisk {
    /// Number of copies of each ID in the log and in the dead letter queue.
    found: BTreeMap<u64, (u32, u32)>,
    /// Number of dead letters that are still on disk although they were already replayed into the log or the other
    /// queue. The engine removes them at its next start, so `found` omits them.
    ended: u64,
}

impl OnDisk {
    fn of(dir: &Path) -> Self {
        let mut this = Self::default();
        let mut ended: BTreeSet<Reference> = BTreeSet::new();
        let directory = dir.join("log/default");
        let survey = Survey::of(&RealDisk, &directory, "default", Trust::Indexes).unwrap();
        let (view, _) = survey.into_view(Arc::new(RealDisk), directory, "default");
        let mut reader = Arc::new(view).reader(Start::Earliest, None).unwrap();
        while let Some(item) = reader.read().unwrap() {
            let Item::Record(record) = item else { panic!("{item:?}") };
            this.found.entry(number(record.event().id())).or_default().0 += 1;
            ended.extend(record.reference);
        }
        let mut letters = Vec::new();
        for queue in LetterQueue::ALL {
            let directory = dir.join("dlq").join(queue.as_str());
            let held = HeldLetters::of(Arc::new(RealDisk), &directory, queue).unwrap().0;
            let mut reader = held.reader().unwrap();
            while let Some(letter) = reader.read().unwrap() {
                let place = Reference { queue, epoch: letter.epoch, offset: letter.offset };
                letters.push((place, number(letter.event().id())));
                ended.extend(letter.reference.filter(|was| was.queue != queue));
            }
        }
        for (place, number) in letters {
            if ended.contains(&place) {
                this.ended += 1;
            } else {
                this.found.entry(number).or_default().1 += 1;
            }
        }
        this
    }

    fn is_logged(&self, number: u64) -> bool {
        self.found.get(&number).is_some_and(|(log, _)| *log > 0)
    }

    fn logged(&self) -> u64 {
        self.found.values().map(|(log, _)| u64::from(*log)).sum()
    }

    fn held(&self) -> u64 {
        self.found.values().map(|(_, queue)| u64::from(*queue)).sum()
    }
}

fn assert_each_once(dir: &Path, count: u64, in_queue: impl Fn(u64) -> bool) {
    let on_disk = OnDisk::of(dir);
    assert_eq!((on_disk.found.len() as u64, on_disk.ended), (count, 0));
    for (number, places) in on_disk.found {
        assert_eq!(places, if in_queue(number) { (0, 1) } else { (1, 0) }, "{number}");
    }
}

#[test]
fn dead_letters_survive_a_restart_and_are_purged_by_filter() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 300);
    let engine = start(dir.path(), none);
    let control = engine.control();
    let dead_letters = control.dead_letters().unwrap();
    let held = |filter: &LetterFilter| -> u64 {
        dead_letters.stats(None, filter).unwrap().iter().map(|held| held.letters).sum()
    };
    assert_eq!((held(&LetterFilter::default()), held(&of_topic("t/1")), held(&of_topic("x/#"))), (300, 100, 0));
    // The IDs are restored, so a resend is a duplicate until its dead letter is purged.
    publish(&engine, 0..300);
    wait_for(&control, "duplicates", |control| control.ledger().events.duplicate == 300);
    assert_eq!(dead_letters.purge(None, &of_topic("t/1")), Ok(100));
    assert_eq!((held(&LetterFilter::default()), held(&of_topic("t/1"))), (200, 0));
    publish(&engine, 0..300);
    wait_for(&control, "the rest", |control| control.ledger().events.processed.transactional == 100);
    let report = end(engine);
    let dlq = &report.ledger.dlq;
    assert_eq!((dlq.held_at_start, dlq.purged, dlq.held, dlq.received), (300, 100, 200, 0));
    assert_eq!(report.ledger.events.duplicate, 500);
    assert_each_once(dir.path(), 300, |number| number % 3 != 1);
}

#[test]
fn a_replayed_dead_letter_is_processed_once_or_queued_again() {
    let dir = TempDir::new().unwrap();
    let count = letters(3_000);
    fill(dir.path(), count);
    let engine = start(dir.path(), every_fifth);
    let control = engine.control();
    let of_one = replay(&control, of_topic("t/0"));
    let (all, failing) = (count.div_ceil(3), count.div_ceil(15));
    assert_eq!((of_one.replayed, of_one.processed, of_one.dead_lettered), (all, all - failing, failing));
    // Resends are duplicates whether or not the original was processed.
    publish(&engine, 0..count);
    wait_for(&control, "duplicates", |control| control.ledger().events.duplicate == count);
    let of_all = replay(&control, LetterFilter::default());
    let failing_all = count.div_ceil(5);
    assert_eq!(of_all.replayed, count - all + failing);
    assert_eq!((of_all.dead_lettered, of_all.duplicate, of_all.kept), (failing_all, 0, 0));
    let report = end(engine);
    let (events, dlq) = (&report.ledger.events, &report.ledger.dlq);
    assert_eq!(events.replayed, of_one.replayed + of_all.replayed);
    assert_eq!((dlq.held_at_start, dlq.held, dlq.evicted), (count, failing_all, 0));
    assert_eq!(dlq.replayed, events.replayed);
    assert_each_once(dir.path(), count, every_fifth);
}

#[test]
fn a_replay_obeys_its_rate_limit_and_stops_on_drain() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 1000);
    let engine = start(dir.path(), none);
    let control = engine.control();
    let dead_letters = control.dead_letters().unwrap();
    let started = Instant::now();
    dead_letters.replay(ReplayOrder { per_s: Some(200), ..order(LetterFilter::default()) }).unwrap();
    let second = dead_letters.replay(order(LetterFilter::default()));
    assert!(second.is_err_and(|why| why.contains("in progress")));
    wait_for(&control, "the first replayed events", |_| dead_letters.replay_status().unwrap().processed >= 50);
    let status = dead_letters.replay_status().unwrap();
    let allowed = 200.0 * started.elapsed().as_secs_f64() + 10.0;
    assert!(status.running && status.replayed as f64 <= allowed, "{status:?}, {allowed}");
    let report = end(engine);
    let dlq = &report.ledger.dlq;
    assert!(dlq.replayed >= 50 && dlq.held == 1000 - dlq.replayed, "{dlq:?}");
    assert_eq!(report.ledger.events.processed.transactional, dlq.replayed);
    let found = OnDisk::of(dir.path()).found;
    assert!(found.values().all(|(log, queue)| log + queue == 1) && found.len() == 1000);
}

/// Whether `while_failing` currently rejects events.
static FAILING: AtomicBool = AtomicBool::new(false);

fn while_failing(_: u64) -> bool {
    FAILING.load(Ordering::SeqCst)
}

fn acked(engine: &Engine, number: u64) -> (u8, u8) {
    let mut stream = connect(engine.control().ports().tcp.unwrap());
    let payload = number.to_be_bytes();
    stream.write_all(&frame_with_ack(Priority::Low, Some(number), &kills::topic(number), &payload)).unwrap();
    let acks = Reader::new(&stream).read(1).acks;
    (acks[0].status, acks[0].reason)
}

/// This is a single test because `FAILING` is global.
#[test]
fn a_shed_dead_letter_does_not_claim_its_id() {
    let dir = TempDir::new().unwrap();
    let engine = start(dir.path(), while_failing);
    let control = engine.control();
    let dead_letters = control.dead_letters().unwrap();
    // Wait for the dead letters to be durable, since only then can they be read and replayed.
    let wait_for_held = |expected: &[(&str, u64)]| {
        wait_for(&control, "dead letters", |_| {
            let held = dead_letters.stats(None, &LetterFilter::default()).unwrap();
            held.iter().map(|held| (held.queue, held.letters)).eq(expected.iter().copied())
        });
    };
    let replay_of = |queue| {
        dead_letters.replay(ReplayOrder { queue, ..order(LetterFilter::default()) }).unwrap();
        wait_for(&control, "the replay to finish", |_| !dead_letters.replay_status().unwrap().running);
        let ReplayStatus { processed, duplicate, dead_lettered, kept, .. } = dead_letters.replay_status().unwrap();
        (processed, duplicate, dead_lettered, kept)
    };
    FAILING.store(true, Ordering::SeqCst);
    kills::shed(&engine, &[1]);
    assert_eq!(acked(&engine, 1), (4, 1), "a shed event can be resent and then fail");
    wait_for_held(&[("failed", 1), ("shed", 1)]);
    FAILING.store(false, Ordering::SeqCst);
    assert_eq!(replay_of(Some(LetterQueue::Shed)), (0, 0, 0, 1), "the other dead letter holds the claim");
    assert_eq!(replay_of(None), (1, 1, 0, 0));
    wait_for_held(&[]);
    // An event that fails twice and is then shed releases its claim.
    FAILING.store(true, Ordering::SeqCst);
    assert_eq!((acked(&engine, 2), acked(&engine, 3)), ((4, 1), (4, 1)));
    wait_for_held(&[("failed", 2)]);
    assert_eq!(replay_of(None), (0, 0, 2, 0));
    wait_for_held(&[("failed", 2)]);
    control.set_state(State::Dropping).unwrap();
    assert_eq!(replay_of(None), (0, 0, 2, 0));
    wait_for_held(&[("shed", 2)]);
    control.set_state(State::Running).unwrap();
    FAILING.store(false, Ordering::SeqCst);
    assert_eq!(acked(&engine, 2), (1, 0), "a resend counts as a new event");
    assert_eq!(replay_of(None), (1, 1, 0, 0));
    let report = end(engine);
    let dlq = &report.ledger.dlq;
    assert_eq!((dlq.received, dlq.replayed, dlq.held), (8, 8, 0));
    let found = OnDisk::of(dir.path()).found;
    assert!(found.len() == 3 && found.values().all(|places| *places == (1, 0)), "{found:?}");
}

/// Simulates a power cut after two replays of a failed event. The first replay moved the event to the queue of shed
/// events, and the second processed it. Each queue is synced separately, so only the removal from the second queue
/// reached the disk.
#[test]
fn recovery_follows_references_between_dead_letter_queues() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 2);
    let queue = |queue: LetterQueue| {
        let options = LetterOptions {
            fsync: Fsync::Always,
            bytes: 64 << 20,
            buffer_bytes: 4 << 20,
            frame_bytes: 1 << 20,
            after_crash: false,
        };
        Letters::open(Arc::new(RealDisk), &dir.path().join("dlq").join(queue.as_str()), queue, &options).unwrap().0
    };
    let failed = queue(LetterQueue::Failed);
    let mut reader = failed.letters().reader().unwrap();
    let first = reader.read().unwrap().unwrap();
    let was = Reference { queue: LetterQueue::Failed, epoch: first.epoch, offset: first.offset };
    let letter = Letter {
        class: first.class,
        reason: DeadLetterReason::ShedEmergency,
        arrival_ns: first.time_ns,
        user: first.user,
        frame: first.frame,
    };
    let mut shed = queue(LetterQueue::Shed);
    let place = shed.append(&letter, (None, None), first.time_ns, Some(was)).unwrap();
    assert_eq!(shed.remove(place, true, first.time_ns), Ok(true));
    shed.close(1).unwrap();
    drop((shed, failed));
    let run = dir.path().join("run");
    let text = std::fs::read_to_string(&run).unwrap();
    std::fs::write(&run, text.replace("\"ended_in_order\":true", "\"ended_in_order\":false")).unwrap();
    let engine = start(dir.path(), none);
    assert_eq!(engine.control().ledger().dlq.held, 1);
    end(engine);
}

/// A sync interval so long that data becomes durable only at shutdown.
const RARELY: &str = "fsync: every, fsync_every_ms: 60000";

#[test]
fn a_dead_letter_shed_on_replay_leaves_its_original_queue() {
    let dir = TempDir::new().unwrap();
    fill(dir.path(), 50);
    let engine = start_with(dir.path(), none, RARELY);
    let control = engine.control();
    control.set_state(State::Emergency).unwrap();
    let status = replay(&control, LetterFilter::default());
    assert_eq!((status.replayed, status.dead_lettered), (50, 50));
    let report = end(engine);
    let dlq = &report.ledger.dlq;
    assert_eq!((dlq.received, dlq.held), (50, 50));
    // After a graceful shutdown, the next start has nothing to clean up.
    let on_disk = OnDisk::of(dir.path());
    assert_eq!((on_disk.ended, on_disk.held(), on_disk.logged()), (0, 50, 0));
}

#[test]
fn an_interrupted_replay_is_cleaned_up_at_the_next_start() {
    let interrupt = |_| {
        let dir = TempDir::new().unwrap();
        fill(dir.path(), 3000);
        let engine = start(dir.path(), none);
        let control = engine.control();
        control.dead_letters().unwrap().replay(order(LetterFilter::default())).unwrap();
        wait_for(&control, "records", |control| {
            control.report().counters.get("log_records_appended").is_some_and(|count| *count > 100)
        });
        drop(engine);
        let on_disk = OnDisk::of(dir.path());
        (on_disk.ended > 0).then_some((dir, on_disk))
    };
    // The engine must stop after it has logged an event, and before it has removed that dead letter.
    let (dir, on_disk) = (0..20).find_map(interrupt).expect("an interrupted replay");
    let engine = start(dir.path(), none);
    assert_eq!(engine.control().ledger().dlq.held, on_disk.held());
    let status = replay(&engine.control(), LetterFilter::default());
    assert_eq!((status.processed, status.duplicate), (on_disk.held(), 0));
    end(engine);
    assert_each_once(dir.path(), 3000, none);
}

/// A drain syncs immediately and sends the outstanding acks, without waiting for the sync interval.
#[test]
fn a_drain_does_not_wait_for_the_sync_interval() {
    const COUNT: u64 = 100;
    let dir = TempDir::new().unwrap();
    let engine = start_with(dir.path(), every_fifth, "fsync: every, fsync_every_ms: 60000");
    let mut stream = connect(engine.control().ports().tcp.unwrap());
    let frame_with_ack = |number: u64| frame_with_ack(Priority::Medium, Some(number), "t/0", &number.to_be_bytes());
    stream.write_all(&(0..COUNT).flat_map(frame_with_ack).collect::<Vec<_>>()).unwrap();
    wait_for(&engine.control(), "all events", |control| control.ledger().events.accepted == COUNT);
    let reading = std::thread::spawn(move || Reader::new(&stream).read_to_end());
    let report = end(engine);
    let statuses = reading.join().unwrap().acks.iter().fold(BTreeMap::new(), |mut counts, ack| {
        *counts.entry(ack.status).or_insert(0) += 1;
        counts
    });
    assert_eq!(statuses, BTreeMap::from([(DURABLE, COUNT - COUNT / 5), (DEAD_LETTERED, COUNT / 5)]));
    assert_eq!((report.ledger.events.processed.transactional, report.ledger.dlq.held), (COUNT - COUNT / 5, COUNT / 5));
}
