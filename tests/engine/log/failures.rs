//! Temporary disk failures and slow disks. Acknowledged events are logged exactly once, and realtime events are not
//! delayed.

use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::frame::Priority;
use eventstream_tests::client::publish;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::publisher::Publisher;
use serde_json::Value;

use super::{Realtime, TOPICS, assert_each_once, config};

pub(super) fn counter(report: &Value, name: &str) -> u64 {
    report["counters"][name].as_u64().unwrap_or(0)
}

/// Runs `once`, then waits until a counter has increased by `by`.
pub(super) fn grows(engine: &Engine, name: &str, by: u64, once: impl FnOnce()) {
    let from = counter(&engine.status(), name);
    once();
    engine.wait_until(name, |report| counter(report, name) >= from + by);
}

/// Waits until the log makes progress.
fn wait_for_progress(engine: &Engine) {
    grows(engine, "log_records_appended", 1000, || {});
}

/// Runs `faults` under load. Then checks that every event is acknowledged and that the ledger balances.
fn under_load(policy: &str, faults: impl FnOnce(&Engine, &mut DataDir, &mut Realtime)) -> Value {
    let mut dir = DataDir::new();
    let config = config(&dir, policy);
    let setup = Setup::default().config(&config).environment("EVENTSTREAM_DISK_FAULT", &dir.next_run());
    let engine = setup.start();
    let port = engine.tcp_port();
    let mut publishers: Vec<_> = (1..3).map(|number| Publisher::new(number, 0, &TOPICS)).collect();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let publish = |publisher| scope.spawn(|| Publisher::publish(publisher, port, &stop));
        let publishing: Vec<_> = publishers.iter_mut().map(publish).collect();
        // Stop the publishers even if `faults` panics.
        let stops = Stops(&stop);
        faults(&engine, &mut dir, &mut Realtime::connect(port));
        drop(stops);
        publishing.into_iter().for_each(|thread| assert!(thread.join().unwrap()));
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_each_once(&dir, &publishers);
    ended.report
}

struct Stops<'a>(&'a AtomicBool);

impl Drop for Stops<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn failing_for_a_while(policy: &str) {
    let report = under_load(policy, |engine, dir, realtime| {
        wait_for_progress(engine);
        for syncs in [1, 3] {
            let abandoned = || counter(&engine.status(), "log_segments_abandoned");
            let before = abandoned();
            // Retry until the fault hits the active segment. A failure on a new segment or an index abandons nothing.
            for _ in 0..100 {
                dir.fault(&format!("sync={syncs}"));
                wait_for_progress(engine);
                if abandoned() > before {
                    break;
                }
            }
        }
        for errno in ["EIO", "ENOSPC"] {
            grows(engine, "log_failures", 4, || dir.fault(&format!("write={errno}")));
            let before = engine.status();
            realtime.is_served(100);
            let after = engine.status();
            assert_eq!(
                counter(&after, "log_bytes_written"),
                counter(&before, "log_bytes_written"),
                "the log must be stalled"
            );
            let disk_error = &after["disk_troubles"][0];
            assert_eq!(
                (&disk_error["what"], &disk_error["disk_full"]),
                (&"event log default".into(), &(errno == "ENOSPC").into())
            );
            dir.fault("");
            wait_for_progress(engine);
            engine.wait_until("the disk error to clear", |report| report["disk_troubles"].is_null());
        }
        assert!(engine.log().iter().any(|line| line.contains("event log write failed")));
        assert!(engine.log().iter().any(|line| line.contains("event log writes have recovered")));
    });
    // Each abandoned segment was followed by a new one.
    let [begun, abandoned] = ["log_segments_begun", "log_segments_abandoned"].map(|name| counter(&report, name));
    assert!(abandoned >= 2 && begun > abandoned, "{begun} {abandoned}");
}

#[test]
fn a_temporary_disk_failure_loses_nothing() {
    failing_for_a_while("fsync: always");
}

#[test]
fn a_temporary_disk_failure_loses_nothing_with_periodic_sync() {
    failing_for_a_while("fsync: every, fsync_every_ms: 2");
}

#[test]
fn a_slow_disk_does_not_delay_realtime_events() {
    under_load("fsync: always", |engine, dir, realtime| {
        grows(engine, "log_syncs", 4, || dir.fault("slow_ms=50"));
        realtime.is_served(100);
        grows(engine, "log_syncs", 4, || {});
    });
}

/// The log must sync early when unsynced events would block new events. Otherwise, publishers would be blocked for the
/// whole one-minute sync interval.
#[test]
fn a_long_sync_interval_does_not_block_publishers() {
    let dir = DataDir::new();
    // Send more events than a worker may have outstanding, while staying within one segment and half of the buffer.
    let policy = "fsync: every, fsync_every_ms: 60000, buffer_bytes: 134217728";
    let engine = Setup::default().config(&dir.storage(policy)).start();
    const COUNT: u64 = 300_000;
    publish(engine.tcp_port(), Priority::Medium, COUNT);
    engine.wait_until("half of the outstanding events", |status| {
        count(status, "/events/accepted") == COUNT && count(status, "/events/processed/transactional") >= 1 << 17
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/processed/transactional"), COUNT);
}
