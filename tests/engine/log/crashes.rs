//! Repeatedly kills the engine at random times and simulates a power cut.
//!
//! `CRASH_ROUNDS` sets the number of rounds. `CRASH_SEED` reproduces the random choices, but not the thread scheduling.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::{DUPLICATE, DURABLE, Publisher, WRITTEN};
use fastrand::Rng;

use super::{TOPICS, assert_each_once, config, times_logged};
use crate::power_cut::power_cut;

const PUBLISHERS: u64 = 4;

struct Crashes {
    dir: DataDir,
    publishers: Vec<Publisher>,
    random: Rng,
    policy: &'static str,
    changed_files: usize,
    killed_while_starting: usize,
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|error| panic!("{variable}: {error}")))
}

fn seed() -> u64 {
    let now = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_nanos() as u64;
    let seed = number("CRASH_SEED").unwrap_or_else(now);
    println!("CRASH_SEED={seed}");
    seed
}

impl Crashes {
    fn new(seed: u64, policy: &'static str) -> Self {
        Self {
            dir: DataDir::new(),
            publishers: (1..=PUBLISHERS).map(|number| Publisher::new(number, seed, &TOPICS)).collect(),
            random: Rng::with_seed(seed),
            policy,
            changed_files: 0,
            killed_while_starting: 0,
        }
    }

    fn setup(&mut self) -> Setup {
        let fault_spec = self.dir.next_run();
        // The publishers resend ids from all earlier rounds, however long those have taken.
        let config = config(&self.dir, self.policy) + "dedup: {window_ms: 1h}\n";
        Setup::default().config(&config).environment("EVENTSTREAM_DISK_FAULT", &fault_spec)
    }

    fn cut(&mut self) {
        self.changed_files += power_cut(&self.dir, self.random.u64(..));
    }

    /// Runs load, sometimes with a temporary disk fault, and crashes the engine. Sometimes crashes it again during
    /// startup.
    fn crash(&mut self) {
        let engine = self.setup().start();
        let (port, stop) = (engine.tcp_port(), AtomicBool::new(false));
        let mut pause = |bound: u64| Duration::from_micros(self.random.u64(..bound));
        let (before, after) = (pause(150_000), pause(50_000));
        let fault = ["sync=1", "sync=3", "write=EIO", "write=ENOSPC"].get(self.random.usize(..8));
        std::thread::scope(|scope| {
            for publisher in &mut self.publishers {
                let stop = &stop;
                scope.spawn(move || publisher.publish(port, stop));
            }
            std::thread::sleep(before);
            if let Some(fault) = fault {
                self.dir.fault(fault);
                std::thread::sleep(after);
                self.dir.fault("");
                std::thread::sleep(after);
            }
            engine.kill();
        });
        self.cut();
        if self.random.usize(..4) == 0 {
            let engine = self.setup().launch();
            std::thread::sleep(Duration::from_micros(self.random.u64(..60_000)));
            engine.kill();
            self.cut();
            self.killed_while_starting += 1;
        }
    }

    /// Runs the engine a final time, until every event is acknowledged.
    fn end(&mut self) {
        let engine = self.setup().start();
        let (port, stop) = (engine.tcp_port(), AtomicBool::new(true));
        std::thread::scope(|scope| {
            let publish = |publisher| scope.spawn(|| Publisher::publish(publisher, port, &stop));
            let publishing: Vec<_> = self.publishers.iter_mut().map(publish).collect();
            publishing.into_iter().for_each(|thread| assert!(thread.join().unwrap()));
        });
        let ended = engine.drain();
        ended.assert_balanced();
    }

    fn acked(&self, status: u8) -> u64 {
        self.publishers.iter().filter_map(|publisher| publisher.statuses().get(&status)).sum()
    }
}

fn acknowledged_events_survive(policy: &'static str, usually: u64) {
    let rounds = number("CRASH_ROUNDS").unwrap_or(usually);
    let mut crashes = Crashes::new(seed(), policy);
    (0..rounds).for_each(|_| crashes.crash());
    crashes.end();
    let records = assert_each_once(&crashes.dir, &crashes.publishers);
    let (durable, duplicates) = (crashes.acked(DURABLE), crashes.acked(DUPLICATE | DURABLE));
    println!(
        "{rounds} rounds, {} more killed while starting, {} files changed by power cuts: {} events, {durable} acknowledged as durable, {duplicates} as duplicates; none missing, none twice",
        crashes.killed_while_starting,
        crashes.changed_files,
        records.len(),
    );
    assert_eq!(crashes.acked(WRITTEN) + crashes.acked(DUPLICATE | WRITTEN), 0);
    assert!(durable > rounds * 100 && duplicates > rounds, "{durable} {duplicates}");
    assert!(crashes.changed_files as u64 > rounds / 2, "the power cuts changed only {} files", crashes.changed_files);
}

#[test]
fn acknowledged_events_survive_every_power_cut() {
    acknowledged_events_survive("fsync: always", 12);
}

/// Under load, a separate thread syncs the file while writes to it continue.
#[test]
fn acknowledged_events_survive_power_cuts_with_the_default_policy() {
    acknowledged_events_survive("fsync: every", 6);
}

/// Control test: without syncing, the same power cuts do lose events that were acknowledged as written.
#[test]
fn unsynced_events_do_not_survive_power_cuts() {
    let mut crashes = Crashes::new(seed(), "fsync: never");
    (0..4).for_each(|_| crashes.crash());
    crashes.end();
    assert_eq!(crashes.acked(DURABLE) + crashes.acked(DUPLICATE | DURABLE), 0);
    let times = times_logged(&crashes.dir.read().0);
    assert!(times.values().all(|times| *times == 1));
    let acknowledged: Vec<u64> =
        crashes.publishers.iter().flat_map(|publisher| publisher.acknowledged().ids()).collect();
    let lost = acknowledged.iter().filter(|id| !times.contains_key(id)).count();
    println!("{lost} of {} lost", acknowledged.len());
    assert!(lost > 100, "{lost} of {}", acknowledged.len());
}
