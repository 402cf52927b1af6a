//! Retention on small and full file systems: at startup, after a reload, by free space, and with the limits that `doctor` suggests.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_storage::log::Trust;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, event};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Exited, Setup, count};
use eventstream_tests::mounted::Mounted;
use eventstream_tests::{binaries, skipped};
use serde_json::{Value, json};

const DISK_MIB: u64 = 16;
const EVENTS_PER_MIB: u64 = 32;

/// A data directory on its own small file system.
struct SmallDisk {
    _mounted: Mounted,
    dir: DataDir,
    config: Value,
}

impl SmallDisk {
    fn new(test: &str, mut storage: Value) -> Option<Self> {
        let dir = DataDir::new();
        let mounted = Mounted::at(dir.path(), (DISK_MIB << 20) as usize).inspect_err(|why| skipped(test, why)).ok()?;
        storage["directory"] = json!(dir.path());
        // These tests fill the disk with events that would compress to almost nothing.
        storage["compression"] = json!("none");
        let config = json!({"storage": storage, "limits": {"frame_bytes": 65536}, "drain": {"timeout_ms": 3000}});
        Some(Self { _mounted: mounted, dir, config })
    }

    fn yaml(&self) -> String {
        self.config.as_object().unwrap().iter().map(|(section, keys)| format!("{section}: {keys}\n")).collect()
    }

    fn start(&self) -> Engine {
        Setup::default().config(&self.yaml()).start()
    }

    /// Lets the engine fill the disk, kills the engine, and then uses up the remaining free blocks.
    fn fill(&self, engine: Engine) {
        send(&engine, DISK_MIB);
        engine.wait_until("a full disk", is_full);
        engine.kill();
        self.take_free_blocks();
    }

    fn take_free_blocks(&self) {
        let mut other = File::options().create(true).append(true).open(self.dir.path().join("other")).unwrap();
        while other.write_all(&[1; 4096]).is_ok() {}
    }

    fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(self.dir.path()).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Returns `doctor`'s finding of a check.
    fn doctor(&self, check: &str) -> Value {
        let file = self.dir.path().with_file_name("doctor.yaml");
        fs::write(&file, self.yaml()).unwrap();
        let output =
            Command::new(binaries::engine()).args(["doctor", "--json", "--config"]).arg(file).output().unwrap();
        let findings: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        findings["checks"].as_array().unwrap().iter().find(|found| found["check"] == check).expect(check).clone()
    }

    /// Applies the settings that `doctor` suggests for a check, and asserts that the check then passes.
    fn follow_doctor(&mut self, check: &str) {
        let finding = self.doctor(check);
        let fix = finding["fix"].as_str().unwrap_or_else(|| panic!("{finding}"));
        for (key, value) in fix.split(", ").filter_map(|setting| setting.split_once(": ")) {
            let (section, key) = key.split_once('.').unwrap();
            self.config[section][key] = json!(value.parse::<u64>().unwrap());
        }
        assert_eq!(self.doctor(check)["level"], "ok", "after {fix}");
    }
}

fn is_full(report: &Value) -> bool {
    report["disk_troubles"]
        .as_array()
        .is_some_and(|disk_errors| disk_errors.iter().any(|disk_error| disk_error["disk_full"] == true))
}

fn send(engine: &Engine, mebibytes: u64) {
    let (mut stream, event) = (connect(engine.tcp_port()), event(Priority::Medium, "a", &[7; 32 << 10]));
    (0..mebibytes * EVENTS_PER_MIB).for_each(|_| stream.write_all(&event).unwrap());
}

/// Sends events, and checks that all of them are logged.
fn finish(engine: Engine, mebibytes: u64) -> Exited {
    send(&engine, mebibytes);
    let events = mebibytes * EVENTS_PER_MIB;
    engine.wait_until("all events", |report| count(report, "/events/accepted") == events && !is_full(report));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), events);
    ended
}

fn assert_no_write_failed(ended: &Exited) {
    assert_eq!(ended.report["counters"]["log_failures"].as_u64().unwrap_or(0), 0, "{:#?}", ended.log);
    assert!(!ended.log.iter().any(|line| line.contains("ERROR")), "{:#?}", ended.log);
}

#[test]
fn the_engine_starts_on_a_full_disk_and_a_reload_of_retention_frees_it() {
    const NAME: &str = "the_engine_starts_on_a_full_disk_and_a_reload_of_retention_frees_it";
    let Some(mut disk) = SmallDisk::new(NAME, json!({"segment_bytes": 1 << 20, "retention_bytes": 1 << 30})) else {
        return;
    };
    disk.fill(disk.start());
    // Refill the space that the first start frees, so that the next start cannot free any.
    disk.start().kill();
    disk.take_free_blocks();
    let engine = disk.start();
    disk.take_free_blocks();
    engine.wait_until("a full disk", is_full);
    disk.config["storage"]["retention_bytes"] = json!(2 << 20);
    engine.rewrite_config(&disk.yaml());
    assert_eq!(engine.ask(&["reload"]).trim(), "configuration reloaded");
    assert!(engine.wait_for_log("before they reached the age limit (retention_age_ms)", WAIT_TIMEOUT).is_some());
    engine.wait_until("recovery without any new event", |report| !is_full(report));
    finish(engine, 1);
}

#[test]
fn the_default_limits_fit_a_small_disk_whatever_else_it_holds() {
    const NAME: &str = "the_default_limits_fit_a_small_disk_whatever_else_it_holds";
    let Some(disk) = SmallDisk::new(NAME, json!({})) else { return };
    let engine = disk.start();
    assert_eq!(engine.ask(&["reload"]).trim(), "configuration reloaded");
    assert_no_write_failed(&finish(engine, 2 * DISK_MIB));
    assert_eq!(disk.doctor("disk space")["level"], "ok");
    let count_records = || map_records(&disk.dir.path().join("log/default"), Trust::Indexes, |_| ()).0.len();
    let kept_count = count_records();
    assert!(
        kept_count as u64 > 4 * EVENTS_PER_MIB && disk.free_bytes() > (DISK_MIB << 20) / 4,
        "{kept_count} are kept"
    );
    fs::write(disk.dir.path().join("other"), vec![1; disk.free_bytes() as usize / 2]).unwrap();
    disk.start().drain().assert_balanced();
    assert_eq!(count_records(), kept_count);
}

#[test]
fn a_disk_that_is_smaller_than_a_segment_works_and_doctors_limits_free_it() {
    const NAME: &str = "a_disk_that_is_smaller_than_a_segment_works_and_doctors_limits_free_it";
    let Some(mut disk) = SmallDisk::new(NAME, json!({"retention_bytes": 1 << 30})) else { return };
    let engine = disk.start();
    assert!(engine.wait_for_log("the disk can fill up", WAIT_TIMEOUT).is_some());
    assert!(engine.wait_for_log("to reserve a segment for dead letters", WAIT_TIMEOUT).is_some());
    assert!(!is_full(&engine.status()), "no write has failed");
    disk.fill(engine);
    disk.follow_doctor("disk space");
    let ended = finish(disk.start(), 2 * DISK_MIB);
    assert_no_write_failed(&ended);
    assert!(!ended.log.iter().any(|line| line.contains("the disk can fill up")), "the engine agrees with doctor");
}

#[test]
fn retention_follows_free_space_across_streams() {
    let streams = json!([{"name": "old", "topics": ["old"]}]);
    let storage =
        json!({"segment_bytes": 1 << 20, "buffer_bytes": 1 << 20, "retention_bytes": 1 << 30, "streams": streams});
    let Some(mut disk) = SmallDisk::new("retention_follows_free_space_across_streams", storage) else { return };
    disk.config["dlq"] = json!({"failed_disk_bytes": 1 << 20, "shed_disk_bytes": 1 << 20});
    disk.config["storage"]["streams"][0]["topics"] = json!(["a"]);
    finish(disk.start(), 4);
    disk.config["storage"]["streams"] = streams;
    assert_eq!(disk.doctor("disk space")["level"], "problem");
    disk.follow_doctor("free space");
    assert_eq!(disk.doctor("disk space")["level"], "ok");
    let ended = finish(disk.start(), 2 * DISK_MIB);
    assert_no_write_failed(&ended);
    assert!(
        ended.log.iter().any(|line| line.contains("deleted early to maintain the minimum free disk space")),
        "{:#?}",
        ended.log
    );
    let min_free_bytes = disk.config["storage"]["min_free_bytes"].as_u64().unwrap();
    let free_bytes = disk.free_bytes();
    assert!(free_bytes.abs_diff(min_free_bytes) < 3 << 20, "{free_bytes} free for {min_free_bytes}");
    let files = fs::read_dir(disk.dir.path().join("log/old")).unwrap().count();
    assert_eq!(files, 3, "the idle stream is the oldest, so it keeps only one segment, its index and the marker");
}
