//! Background compression and the scrub, in a running engine.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::publisher::{DUPLICATE, DURABLE, payload_of};
use eventstream_tests::subscriber::Subscriber;
use serde_json::Value;

use super::restart::statuses;
use super::{TOPICS, config};
use crate::power_cut::power_cut;

/// Number of events that fill more than one segment of 1 MiB, but not two.
const EVENTS: u64 = 7000;

fn setup(dir: &mut DataDir, policy: &str) -> Setup {
    let fault_spec = dir.next_run();
    Setup::default().config(&config(dir, policy)).environment("EVENTSTREAM_DISK_FAULT", &fault_spec)
}

fn start(dir: &mut DataDir, policy: &str) -> Engine {
    setup(dir, policy).start()
}

/// Stores the events as plain records. With compression, their form would depend on how fast they arrive.
fn write_plain(dir: &mut DataDir) {
    let engine = start(dir, "compression: none");
    assert_eq!(publish(&engine), [DURABLE]);
    engine.drain().assert_balanced();
}

fn publish(engine: &Engine) -> Vec<u8> {
    statuses(engine, Priority::Medium, TOPICS[0], 0..EVENTS)
}

pub(super) fn stored(status: &Value, key: &str) -> u64 {
    status["storage"][key].as_u64().unwrap()
}

fn wait_for_compression(engine: &Engine) -> Value {
    engine.wait_until("compression", |status| {
        stored(status, "compression_saved_bytes") > 0 && stored(status, "compression_backlog_segments") == 0
    })
}

fn first_segment(dir: &DataDir) -> PathBuf {
    let files = fs::read_dir(dir.path().join("log/default")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|ending| ending == "segment")).min().unwrap()
}

#[test]
fn compression_recovers_from_a_disk_fault_and_keeps_events_and_ids() {
    let mut dir = DataDir::new();
    write_plain(&mut dir);
    let setup = setup(&mut dir, "fsync: every");
    dir.fault("only=replacement write=ENOSPC");
    let engine = setup.start();
    let failing = engine.wait_until("a failure", |status| status["storage"]["compression_error"].is_string());
    assert!(stored(&failing, "compression_backlog_bytes") > 1_000_000 && failing["disk_troubles"].is_null());
    dir.fault("");
    let status = wait_for_compression(&engine);
    assert!(stored(&status, "log_bytes") < stored(&failing, "log_bytes") - 700_000, "{status}");
    engine.wait_until("recovery", |status| status["storage"]["compression_error"].is_null());
    engine.kill();

    let engine = start(&mut dir, "fsync: every");
    assert_eq!(publish(&engine), [DUPLICATE | DURABLE]);
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub": 1, "filter": "log/#", "start": "earliest"}"##);
    assert!(subscriber.events(EVENTS as usize).into_iter().zip(0..).all(|(event, id)| event.payload == payload_of(id)));
    engine.drain().assert_balanced();
}

#[test]
fn a_power_cut_or_a_shutdown_during_compression_loses_nothing() {
    let mut dir = DataDir::new();
    write_plain(&mut dir);
    let (plain, partial) = (fs::read(first_segment(&dir)).unwrap(), dir.path().join("log/default/replacement"));
    for is_graceful in [true, false] {
        let setup = setup(&mut dir, "fsync: every");
        dir.fault("only=replacement slow_ms=500");
        let (engine, deadline) = (setup.start(), Instant::now() + WAIT_TIMEOUT);
        while !partial.exists() {
            assert!(Instant::now() < deadline, "compression did not start");
            std::thread::sleep(Duration::from_millis(5));
        }
        if is_graceful {
            engine.drain().assert_balanced();
            assert!(!partial.exists() && fs::read(first_segment(&dir)).unwrap() == plain);
        } else {
            engine.kill();
            power_cut(&dir, 1);
        }
    }
    let engine = start(&mut dir, "fsync: every");
    engine.wait_until("compression", |status| stored(status, "compression_backlog_segments") == 0);
    engine.drain().assert_balanced();
    let (records, findings) = dir.read();
    assert!(records.iter().map(|record| record.id).eq(0..EVENTS) && !findings.is_damage(), "{findings}");
    assert!(!partial.exists() && fs::metadata(first_segment(&dir)).unwrap().len() < plain.len() as u64 / 3);
}

#[test]
fn a_slow_stream_is_compressed_and_the_scrub_finds_corruption() {
    let dir = DataDir::new();
    let setup = Setup::default().config(&dir.storage("compress_after_ms: 100"));
    let engine = setup.start();
    // Batches this small are not a flood.
    for first in (0..EVENTS).step_by(200) {
        assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], first..first + 200), [DURABLE]);
    }
    wait_for_compression(&engine);
    engine.drain().assert_balanced();

    let (segment, mut bytes) = (first_segment(&dir), fs::read(first_segment(&dir)).unwrap());
    bytes[1000] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let engine = setup.start();
    let status = engine.wait_until("the scrub", |status| stored(status, "scrub_passes") == 1);
    assert_eq!(stored(&status, "corrupt_segments"), 1);
    assert!(engine.wait_for_log(segment.file_name().unwrap().to_str().unwrap(), WAIT_TIMEOUT).is_some());
    engine.drain().assert_balanced();
}
