//! A disk that fills up, and later has free space again.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, count, sum};
use eventstream_tests::mounted::Mounted;
use eventstream_tests::publisher::{Acknowledged, Publisher};
use eventstream_tests::skipped;

use super::{Realtime, TOPICS, assert_each_once, config, times_logged};

const DISK_BYTES: usize = 48 << 20;
/// Initial free space, in bytes. The test publishes more data than this.
const FREE_BYTES: u64 = 6 << 20;
const EVENTS_EACH: u64 = 15_000;

#[test]
fn publishers_wait_on_a_full_disk_and_resume_when_space_is_freed() {
    let dir = DataDir::new();
    let mounted = match Mounted::at(dir.path(), DISK_BYTES) {
        Ok(mounted) => mounted,
        Err(why) => return skipped("publishers_wait_on_a_full_disk_and_resume_when_space_is_freed", &why),
    };
    let ballast = mounted.fill(FREE_BYTES);
    let config = config(&dir, "fsync: always, compression: none, retention_bytes: 1GiB");
    let engine = Setup::default().config(&config).start();
    let (port, never) = (engine.tcp_port(), AtomicBool::new(false));
    let mut publishers: Vec<_> = (1..5).map(|number| Publisher::new(number, 0, &TOPICS).limited(EVENTS_EACH)).collect();
    let acknowledged: Vec<Acknowledged> = publishers.iter().map(Publisher::acknowledged).collect();
    let engine = std::thread::scope(|scope| {
        let publish = |publisher| scope.spawn(|| Publisher::publish(publisher, port, &never));
        let publishing: Vec<_> = publishers.iter_mut().map(publish).collect();
        // Free the space even if an assertion fails, or the publishers would block forever.
        let ballast = Removed(ballast);
        assert!(engine.wait_for_log("event log write failed", WAIT_TIMEOUT).is_some(), "{:?}", engine.log());
        let full = engine.wait_until("a full disk", |report| report["counters"]["log_failures"].as_u64() > Some(5));
        Realtime::connect(port).is_served(100);
        assert_eq!(full["disk_troubles"][0]["disk_full"], true);
        let log = engine.log();
        let lines = |text: &str| log.iter().filter(|line| line.contains(text)).count();
        // A little space may be freed and used up again. Repeats within a minute are suppressed.
        let (failed, resumed) = (lines("event log write failed"), lines("event log writes have recovered"));
        assert!((1..=resumed + 1).contains(&failed), "retries must not repeat the log line: {log:#?}");
        // Every event acknowledged so far is already on disk.
        let acked: Vec<u64> = acknowledged.iter().flat_map(Acknowledged::ids).collect();
        let times = times_logged(&dir.read().0);
        assert!(acked.len() > 1000 && acked.iter().all(|id| times.contains_key(id)), "{}", acked.len());
        assert!((acked.len() as u64) < 4 * EVENTS_EACH, "the publishers were never blocked");
        let last_write = Cell::new((0, Instant::now()));
        engine.wait_until("a stalled log", |report| {
            let bytes = count(report, "/counters/log_bytes_written");
            if bytes != last_write.get().0 {
                last_write.set((bytes, Instant::now()));
            }
            last_write.get().1.elapsed() >= Duration::from_millis(300)
        });
        drop(ballast);
        publishing.into_iter().for_each(|thread| assert!(thread.join().unwrap()));
        engine
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(sum(&ended.report, "/events/lost") + sum(&ended.report, "/events/dead_lettered"), 0);
    assert_eq!(ended.processed(), ended.count("/events/accepted") - ended.count("/events/duplicate"));
    assert!(ended.log.iter().any(|line| line.contains("event log writes have recovered")), "{:#?}", ended.log);
    assert_each_once(&dir, &publishers);
    drop(mounted);
}

struct Removed(PathBuf);

impl Drop for Removed {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
