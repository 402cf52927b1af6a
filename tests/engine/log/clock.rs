//! Wall clock jumps in both directions, while the engine is running and while it is stopped.

use std::fs;
use std::path::PathBuf;

use eventstream_core::frame::Priority;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::publisher::{DUPLICATE, DURABLE};

use super::config;
use super::restart::statuses;

const DAY: i64 = 86_400;
const TOPIC: &str = "log/transactional";
const EACH: u64 = 100;

/// A simulated wall clock for the engine.
struct WallClock(PathBuf);

impl WallClock {
    fn new(dir: &DataDir) -> Self {
        let this = Self(dir.path().with_file_name("clock"));
        this.set(0);
        this
    }

    /// Atomically sets the clock's offset from real time, in seconds.
    fn set(&self, seconds: i64) {
        let new = self.0.with_extension("new");
        fs::write(&new, seconds.to_string()).unwrap();
        fs::rename(new, &self.0).unwrap();
    }
}

/// The number of durable events published so far.
struct Published(u64);

impl Published {
    /// Publishes another batch. Checks that new events are accepted and earlier ones are duplicates.
    fn publish_more(&mut self, engine: &Engine, when: &str) {
        self.repeat(engine, when);
        let ids = self.0..self.0 + EACH;
        assert_eq!(statuses(engine, Priority::Medium, TOPIC, ids.clone()), [DURABLE], "{when}");
        self.0 = ids.end;
        self.repeat(engine, when);
    }

    fn repeat(&self, engine: &Engine, when: &str) {
        for first in (0..self.0).step_by(EACH as usize) {
            let ids = first..first + EACH;
            assert_eq!(statuses(engine, Priority::Medium, TOPIC, ids), [DUPLICATE | DURABLE], "{first} {when}");
        }
    }
}

/// Waits for two retention passes.
fn retention_passes(engine: &Engine) {
    let seconds = |report: &serde_json::Value| report["seconds"].as_f64().expect("a number");
    let from = seconds(&engine.status());
    engine.wait_until("retention", |report| seconds(report) > from + 2.5);
}

#[test]
fn wall_clock_jumps_lose_no_events_or_ids() {
    let dir = DataDir::new();
    let clock = WallClock::new(&dir);
    let config = config(&dir, "fsync: always, retention_age_ms: 86400000") + "dedup: {window_ms: 600000}\n";
    let setup = Setup::default().config(&config).environment("EVENTSTREAM_CLOCK_FAULT", clock.0.to_str().unwrap());
    let mut published = Published(0);
    // Clock offsets at startup and after a jump at run time.
    let steps = [(0, 0), (0, -5 * DAY), (400 * DAY, -5 * DAY), (0, 400 * DAY), (-5 * DAY, -5 * DAY), (0, 0)];
    for (at_start, later) in steps {
        clock.set(at_start);
        let engine = setup.start();
        published.publish_more(&engine, &format!("started at {at_start} s"));
        clock.set(later);
        published.publish_more(&engine, &format!("set from {at_start} s to {later} s"));
        if later != 0 {
            retention_passes(&engine);
        }
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.report["counters"].get("log_segments_removed"), None, "{at_start} {later}");
    }
    let (records, findings) = dir.read();
    assert!(records.len() as u64 == published.0 && !findings.is_damage(), "{} {findings:?}", records.len());
    assert!(records.is_sorted_by(|a, b| a.offset < b.offset));
    assert_eq!(dir.read_by_indexes(), records);
}
