//! Backups of a running engine, and their restoration.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::publisher::{DUPLICATE, DURABLE};
use eventstream_tests::subscriber::Subscriber;
use serde_json::{Value, json};

use super::replays::{LETTERS, fill};
use super::restart::statuses;
use super::{TOPICS, config};

fn back_up(engine: &Engine, target: &DataDir) -> Value {
    serde_json::from_str(&engine.ask(&["backup", "--json", target.path().to_str().unwrap()])).unwrap()
}

/// Runs a command on a data directory. Returns its exit code and output.
pub(super) fn run(arguments: &[&str], directory: &Path) -> (i32, String) {
    let output = Command::new(binaries::engine()).args(arguments).arg("--directory").arg(directory).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Stops the load when dropped, so that a failed assertion does not hang the test.
struct Stop<'s>(&'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn twenty_backups_under_load_verify_and_have_every_acknowledged_event() {
    const BATCH: u64 = 200;
    let (dir, updated) = (DataDir::new(), DataDir::new());
    let engine = Setup::default().config(&config(&dir, "fsync: every")).start();
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 0..6000), [DURABLE]);
    let (acknowledged, stop) = (AtomicU64::new(6000), AtomicBool::new(false));
    // Each round checks the whole log. Without a limit, a slow round would make the next one slower.
    let limit = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        scope.spawn(|| {
            while !stop.load(SeqCst) {
                let first = acknowledged.load(SeqCst);
                if first < limit.load(SeqCst) {
                    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], first..first + BATCH), [DURABLE]);
                    acknowledged.store(first + BATCH, SeqCst);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        for round in 0..20 {
            let (fresh, before) = (DataDir::new(), acknowledged.load(SeqCst));
            limit.store(before + 10 * BATCH, SeqCst);
            let target = if round % 4 == 3 { &fresh } else { &updated };
            back_up(&engine, target);
            for directory in [target.path(), dir.path()] {
                let (code, text) = run(&["log", "verify"], &directory);
                assert!(code == 0 && !text.contains("torn") && !text.contains("not closed"), "round {round}: {text}");
            }
            let ids = target.read_by_indexes().into_iter().map(|record| record.id);
            assert!(ids.take(before as usize).eq(0..before), "round {round}");
        }
    });
    let is_idle = |status: &Value| status["storage"]["compression_backlog_segments"] == 0;
    let log_bytes = engine.wait_until("compression", is_idle)["storage"]["log_bytes"].clone();
    assert_eq!(back_up(&engine, &updated)["total_bytes"], log_bytes);
    assert_eq!(back_up(&engine, &updated)["copied_bytes"], 0);
    engine.drain().assert_balanced();
}

#[test]
fn a_restored_engine_has_the_events_ids_positions_and_dead_letters() {
    let (dir, backup) = (DataDir::new(), DataDir::new());
    // A segment that is compressed between two backups would be copied again.
    let setup = Setup::default().config(&config(&dir, "compression: none"));
    let subscription = json!({"sub": 1, "filter": "log/#", "durable": "billing", "start": "earliest"});
    let engine = setup.start();
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 10_000..10_100), [DURABLE]);
    let mut consumer = Subscriber::subscribed(engine.tcp_port(), &subscription);
    consumer.take(1, 100);
    consumer.unsubscribe(1);
    let filtered = json!({"sub": 1, "filter": "log/#", "durable": "errors", "where": "severity <= err"});
    Subscriber::subscribed(engine.tcp_port(), &filtered).unsubscribe(1);
    engine.drain().assert_balanced();
    let engine = setup.start();
    let first = back_up(&engine, &backup);
    fill(&engine);
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 10_100..10_200), [DURABLE]);
    let second = back_up(&engine, &backup);
    let bytes = |report: &Value, key: &str| report[key].as_u64().unwrap();
    assert_eq!(bytes(&second, "copied_bytes"), bytes(&second, "total_bytes") - bytes(&first, "total_bytes"));
    engine.kill();

    let identity = fs::read(dir.path().join("identity")).unwrap();
    fs::remove_dir_all(dir.path()).unwrap();
    assert!(Command::new("cp").arg("-a").args([backup.path(), dir.path()]).status().unwrap().success());
    let engine = setup.start();
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 10_000..10_200), [DUPLICATE | DURABLE]);
    assert_eq!(count(&engine.status(), "/dlq/held"), LETTERS);
    assert_eq!(engine.status()["restart"]["is_after_crash"], false);
    assert!(!format!("{:?}", engine.log()).contains("crash"), "{:#?}", engine.log());
    let delivered = Subscriber::subscribed(engine.tcp_port(), &subscription).take(1, 100);
    assert!(delivered.iter().map(|event| event.offset).eq(100..200));
    // The engine refuses this request unless the subscription still has the same filter.
    Subscriber::subscribed(engine.tcp_port(), &filtered).unsubscribe(1);
    assert_ne!(fs::read(dir.path().join("identity")).unwrap(), identity);
    engine.drain().assert_balanced();

    // A backup never overwrites anything but an earlier backup of the same log.
    let other = DataDir::new();
    fs::create_dir_all(other.path().join("photos")).unwrap();
    for (source, target, why) in [
        (dir.path(), backup.path(), "a backup of a different event log"),
        (backup.path(), dir.path(), "an engine has run on it"),
        (dir.path(), other.path(), "neither empty nor an earlier backup"),
        (dir.path(), dir.path().join("copy"), "inside the data directory"),
    ] {
        let (code, text) = run(&["backup", target.to_str().unwrap()], &source);
        assert!(code == 2 && text.contains(why), "{text}");
    }
}

#[test]
fn commands_refuse_a_backup_in_a_newer_format() {
    let (dir, backup, copy) = (DataDir::new(), DataDir::new(), DataDir::new());
    let engine = Setup::default().config(&dir.storage("")).start();
    back_up(&engine, &backup);
    engine.drain().assert_balanced();
    fs::write(backup.path().join("backup"), r#"{"version": 2}"#).unwrap();
    let target = copy.path();
    for command in [["log", "export"], ["backup", target.to_str().unwrap()]] {
        let (code, text) = run(&command, &backup.path());
        assert!(code == 2 && text.contains("format version 2"), "{command:?}: {text}");
    }
}

#[test]
fn an_import_into_a_restored_backup_is_not_taken_for_corruption() {
    let (dir, restored) = (DataDir::new(), DataDir::new());
    let engine = Setup::default().config(&config(&dir, "fsync: every")).start();
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 0..10), [DURABLE]);
    back_up(&engine, &restored);
    engine.drain().assert_balanced();
    let file = dir.path().join("later.json");
    fs::write(&file, r#"{"topic": "log/later", "class": "batch", "payload": "AAAAAAAAAAA="}"#).unwrap();
    for arguments in [&["log", "import", file.to_str().unwrap()][..], &["log", "verify"]] {
        let (code, text) = run(arguments, &restored.path());
        assert_eq!(code, 0, "{text}");
    }
    let engine = Setup::default().config(&config(&restored, "fsync: every")).start();
    assert_eq!(engine.status()["restart"]["unknown_losses"], json!(["events that arrived after the backup"]));
    engine.drain().assert_balanced();
    assert_eq!(run(&["log", "verify"], &restored.path()).0, 0);
    assert_eq!(run(&["log", "export"], &restored.path()).1.matches(r#""topic":"log/"#).count(), 11);
}
