//! Repeatedly kills the engine and its subscriber at random times. Every second engine kill also simulates a power cut.
//!
//! `KEPT_ROUNDS` sets the number of rounds. `KEPT_SEED` reproduces the random choices, but not the thread scheduling.

use std::collections::{HashMap, HashSet};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use eventstream_core::frame::Priority;
use eventstream_names::{Changes, SavedPosition};
use eventstream_storage::checked_line;
use eventstream_tests::acks::frame_with_ack;
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::{Publisher, payload_of};
use eventstream_tests::subscriber::{Delivered, Subscriber};
use fastrand::Rng;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::LIMITS;
use crate::power_cut::power_cut;

const PUBLISHERS: u64 = 2;
const TOPICS: [&str; 2] = ["kept/orders", "kept/plant"];
const MAX_IN_FLIGHT: usize = 64;
/// Maximum age of the subscription positions on disk. It allows half a second for them to be written, plus the time to
/// sync them while the disk is busy with the log.
const POSITIONS_AGE: Duration = Duration::from_secs(1);
/// ID of the final event.
const LAST: u64 = u64::MAX;

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|error| panic!("{variable}: {error}")))
}

fn seed() -> u64 {
    let now = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_nanos() as u64;
    let seed = number("KEPT_SEED").unwrap_or_else(now);
    println!("KEPT_SEED={seed}");
    seed
}

/// The subscriber's record of deliveries and redeliveries.
#[derive(Default)]
struct Memory {
    /// The id at each position.
    seen: HashMap<(u32, u64), u64>,
    ids: HashSet<u64>,
    again: Vec<u64>,
    /// The time of each delivery.
    times: Vec<Instant>,
    clients_killed: u64,
    is_over: bool,
}

impl Memory {
    fn take(&mut self, event: &Delivered) {
        let id = u128::from_be_bytes(event.id.expect("every event has an id")) as u64;
        assert_eq!(event.payload, payload_of(id), "event {id}");
        match self.seen.insert((event.epoch, event.offset), id) {
            None => assert!(self.ids.insert(id), "event {id} has two positions"),
            Some(earlier) => {
                assert_eq!(earlier, id, "offset {} was used for two events", event.offset);
                self.again.push(event.offset);
            }
        }
        self.times.push(Instant::now());
        self.is_over |= id == LAST;
    }
}

/// Consumes events, occasionally disconnecting abruptly and reconnecting, until the engine is killed or the last event
/// arrives.
fn subscriber(port: u16, memory: &mut Memory, random: &mut Rng, gone: &AtomicBool) {
    let subscription = json!({
        "sub": 1, "filter": "kept/#", "durable": "books", "start": "earliest", "max_in_flight": MAX_IN_FLIGHT,
    });
    while !memory.is_over && !gone.load(Ordering::Relaxed) {
        let Ok(mut consumer) = Subscriber::try_connect(port) else { return };
        match consumer.try_request("$esc/subscribe", &subscription) {
            // The engine has not yet noticed that the previous connection closed.
            Ok(Err(refused)) if refused["code"] == "durable_in_use" => {
                std::thread::sleep(Duration::from_millis(2));
                continue;
            }
            Ok(answer) => _ = answer.unwrap_or_else(|refused| panic!("{refused}")),
            Err(_) => return,
        }
        let (mut undone, mut left) = (Vec::new(), 20 + random.usize(..2_000));
        while left > 0 && !memory.is_over {
            let Ok(event) = consumer.next_event() else { return };
            memory.take(&event);
            undone.push(event.offset);
            left -= 1;
            if undone.len() == MAX_IN_FLIGHT || random.usize(..9) == 0 {
                // Sometimes leave an event unacknowledged, so that acks arrive out of order.
                let kept = if random.bool() { undone.pop() } else { None };
                if consumer.ack(1, &undone).is_err() {
                    return;
                }
                undone = kept.into_iter().collect();
            }
        }
        memory.clients_killed += 1;
    }
}

/// Reads the subscription's position from disk. Returns the next offset and the unacknowledged offsets before it.
fn kept(dir: &DataDir) -> Option<(u64, HashSet<u64>)> {
    let text = std::fs::read_to_string(dir.path().join("subscriptions/positions")).ok()?;
    let mut position = None;
    // The last line may be torn.
    for entry in text.lines().skip(1).filter_map(|line| checked_line::decode::<Vec<Value>>(line.as_bytes())).flatten() {
        if let Some(whole) = entry.pointer("/name/cursors/0/position") {
            position = Some(SavedPosition::deserialize(whole).unwrap());
        } else if let Some(changes) = entry.pointer("/cursor/3") {
            position.as_mut()?.apply(&Changes::deserialize(changes).unwrap());
        }
    }
    position.map(|it: SavedPosition| (it.next, it.records().map(|(offset, _)| offset).collect()))
}

struct Kills {
    dir: DataDir,
    publishers: Vec<Publisher>,
    random: Rng,
    memory: Memory,
    /// The position on disk after the last kill.
    kept: (u64, HashSet<u64>),
    /// Offsets delivered before the last kill. `seen_last` counts the deliveries within [`POSITIONS_AGE`] of the kill.
    seen: HashSet<u64>,
    seen_last: usize,
    again_after_kills: usize,
    rounds: u64,
    changed_files: usize,
}

impl Kills {
    fn setup(&mut self) -> Setup {
        const REST: &str = "
topics:
  - {name: kept/orders, class: transactional}
  - {name: kept/plant, class: batch, dedup: true, window: {max_events: 50, max_ms: 5}}
";
        let config = self.dir.storage("segment_bytes: 1048576, fsync: always") + LIMITS + REST;
        Setup::default().config(&config).environment("EVENTSTREAM_DISK_FAULT", &self.dir.next_run())
    }

    /// Runs load until a new position is saved, continues for a random time, and kills the engine.
    fn kill(&mut self) {
        let engine = self.setup().start();
        let (port, stop) = (engine.tcp_port(), AtomicBool::new(false));
        let more = Duration::from_micros(self.random.u64(..400_000));
        let (memory, random, dir) = (&mut self.memory, &mut self.random, &self.dir);
        let (before, waited) = (self.kept.0, Instant::now());
        let mut killed = waited;
        std::thread::scope(|scope| {
            let stop = &stop;
            for publisher in &mut self.publishers {
                scope.spawn(move || publisher.publish(port, stop));
            }
            scope.spawn(move || subscriber(port, memory, random, stop));
            while kept(dir).is_none_or(|(next, _)| next <= before) {
                assert!(waited.elapsed() < WAIT_TIMEOUT, "no position is written");
                std::thread::sleep(Duration::from_millis(5));
            }
            std::thread::sleep(more);
            stop.store(true, Ordering::Relaxed);
            killed = Instant::now();
            engine.kill();
        });
        if self.rounds.is_multiple_of(2) {
            self.changed_files += power_cut(&self.dir, self.random.u64(..));
        }
        self.rounds += 1;
        self.check();
        self.seen = self.memory.seen.keys().map(|(_, offset)| *offset).collect();
        let is_late = |time: &&Instant| killed.saturating_duration_since(**time) <= POSITIONS_AGE;
        self.seen_last = self.memory.times.iter().rev().take_while(is_late).count();
        self.kept = kept(&self.dir).expect("the position was saved");
        assert!(self.kept.1.len() <= MAX_IN_FLIGHT, "{:?}", self.kept.1);
    }

    /// Checks that no event is redelivered if its ack was recorded in the saved position. Also checks the number of
    /// redeliveries, which is limited to the events that were in flight or were delivered after the position was saved.
    fn check(&mut self) {
        let (next, undone) = &self.kept;
        let again = std::mem::take(&mut self.memory.again);
        let wrong: Vec<&u64> = again.iter().filter(|offset| *offset < next && !undone.contains(offset)).collect();
        assert!(
            wrong.is_empty(),
            "{wrong:?} were redelivered, but all offsets before {next} were acked except {undone:?}"
        );
        let before: HashSet<u64> = again.iter().copied().filter(|offset| self.seen.contains(offset)).collect();
        let most = MAX_IN_FLIGHT + self.seen_last;
        assert!(before.len() <= most, "{} redeliveries, expected at most {most}", before.len());
        self.again_after_kills += again.len();
    }

    /// Runs the engine a final time, until every event is acknowledged and delivered.
    fn end(&mut self) {
        let engine = self.setup().start();
        let (port, stop) = (engine.tcp_port(), AtomicBool::new(true));
        let (memory, random) = (&mut self.memory, &mut self.random);
        std::thread::scope(|scope| {
            let publish = |publisher| scope.spawn(|| Publisher::publish(publisher, port, &stop));
            let publishing: Vec<_> = self.publishers.iter_mut().map(publish).collect();
            let gone = AtomicBool::new(false);
            let subscribing = scope.spawn(move || subscriber(port, memory, random, &gone));
            publishing.into_iter().for_each(|thread| assert!(thread.join().unwrap()));
            let last = frame_with_ack(Priority::Medium, Some(LAST), TOPICS[0], &payload_of(LAST));
            connect(port).write_all(&last).unwrap();
            subscribing.join().unwrap();
        });
        self.check();
        engine.drain().assert_balanced();
    }
}

#[test]
fn every_acknowledged_event_is_delivered_and_done_ones_are_not_redelivered() {
    let (rounds, seed) = (number("KEPT_ROUNDS").unwrap_or(3), seed());
    let mut kills = Kills {
        dir: DataDir::new(),
        publishers: (1..=PUBLISHERS).map(|number| Publisher::new(number, seed, &TOPICS)).collect(),
        random: Rng::with_seed(seed),
        memory: Memory::default(),
        kept: (0, HashSet::new()),
        seen: HashSet::new(),
        seen_last: 0,
        again_after_kills: 0,
        rounds: 0,
        changed_files: 0,
    };
    (0..rounds).for_each(|_| kills.kill());
    kills.end();
    let Kills { dir, publishers, memory, again_after_kills, changed_files, .. } = kills;
    assert!(memory.is_over, "the last event was not seen");
    let acknowledged: Vec<u64> = publishers.iter().flat_map(Publisher::ids).collect();
    let missing: Vec<&u64> = acknowledged.iter().filter(|id| !memory.ids.contains(id)).collect();
    assert!(missing.is_empty(), "{} of {} were not seen: {missing:?}", missing.len(), acknowledged.len());
    let (records, _) = dir.read();
    let positions: HashSet<u64> = memory.seen.keys().map(|(_, offset)| *offset).collect();
    assert!(records.iter().all(|record| positions.contains(&record.offset)), "some records were never delivered");
    assert!(changed_files > 0, "the power cuts changed no files");
    println!(
        "{rounds} engine kills, {changed_files} files changed by power cuts, {} subscriber kills: {} events, none \
         missing; {again_after_kills} redelivered",
        memory.clients_killed,
        memory.ids.len()
    );
}
