//! State that the engine restores after a restart.

use std::fs;
use std::io::Write as _;

use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::publisher::{DUPLICATE, DURABLE, PROCESSED, WRITTEN, payload_of};
use serde_json::Value;

use super::{TOPICS, config};

const EVENTS: u64 = 300;

/// Sends events with these IDs and returns the distinct ack statuses.
pub(super) fn statuses(engine: &Engine, priority: Priority, topic: &str, ids: std::ops::Range<u64>) -> Vec<u8> {
    let mut stream = connect(engine.tcp_port());
    let mut reader = Reader::new(&stream);
    let count = ids.clone().count();
    let frames: Vec<u8> = ids.flat_map(|id| frame_with_ack(priority, Some(id), topic, &payload_of(id))).collect();
    stream.write_all(&frames).unwrap();
    let mut statuses: Vec<u8> = reader.read(count).acks.iter().map(|ack| ack.status).collect();
    statuses.sort_unstable();
    statuses.dedup();
    statuses
}

#[test]
fn ids_in_the_log_are_duplicates_after_a_restart_and_others_are_not() {
    let dir = DataDir::new();
    let config = config(&dir, "fsync: always") + "dedup: {classes: [realtime, transactional, batch]}\n";
    let setup = Setup::default().config(&config);
    let logged = [(Priority::Medium, "log/transactional"), (Priority::Batch, "log/windows"), (Priority::Low, "else")];
    let ids_of = |index: usize| index as u64 * EVENTS..(index as u64 + 1) * EVENTS;
    let realtime = |engine: &Engine, index| statuses(engine, Priority::High, "realtime", ids_of(index));

    let engine = setup.start();
    for (index, (priority, topic)) in logged.iter().enumerate() {
        assert_eq!(statuses(&engine, *priority, topic, ids_of(index)), [DURABLE], "{topic}");
        assert_eq!(statuses(&engine, *priority, topic, ids_of(index)), [DUPLICATE | DURABLE], "{topic}");
    }
    assert_eq!(realtime(&engine, 7), [PROCESSED]);
    assert_eq!(realtime(&engine, 7), [DUPLICATE | PROCESSED]);
    // Restart once after a graceful shutdown and once after a kill.
    let ended = engine.drain();
    ended.assert_balanced();
    let (syncs, timed) = (&ended.report["counters"]["log_syncs"], &ended.report["latency_ns"]["log_sync"]["count"]);
    assert!(syncs == timed && syncs.as_u64() > Some(0), "{syncs} {timed}");
    for _ in 0..2 {
        let engine = setup.start();
        for (index, (priority, topic)) in logged.iter().enumerate() {
            assert_eq!(statuses(&engine, *priority, topic, ids_of(index)), [DUPLICATE | DURABLE], "{topic}");
        }
        assert_eq!(realtime(&engine, 7), [DUPLICATE | PROCESSED], "a stop saves all ids");
        assert_eq!(realtime(&engine, 8), [PROCESSED], "a crash loses those of realtime events");
        engine.kill();
    }
    let (records, findings) = dir.read();
    assert_eq!((records.len() as u64, findings.is_damage()), (3 * EVENTS, false));
}

#[test]
fn a_start_that_cannot_open_the_log_leaves_the_previous_run_as_it_ended() {
    let dir = DataDir::new();
    let setup = Setup::default().config(&config(&dir, "fsync: every"));
    let start_after_failure = |blocked: &str| {
        let (path, aside) = (dir.path().join(blocked), dir.path().join("aside"));
        let recorded_at = || dir.path().join("run").metadata().and_then(|run| run.modified()).ok();
        let (before, was_moved) = (recorded_at(), fs::rename(&path, &aside).is_ok());
        fs::create_dir_all(dir.path()).and_then(|()| fs::write(&path, "")).unwrap();
        let (_, message) = setup.launch().refused();
        assert!(message.contains(blocked), "{message}");
        assert_eq!(recorded_at(), before, "it dates the summaries' gap");
        fs::remove_file(&path).and_then(|()| if was_moved { fs::rename(&aside, &path) } else { Ok(()) }).unwrap();
        setup.start()
    };
    let engine = start_after_failure("dlq");
    assert_eq!(engine.status()["restart"], Value::Null);
    assert_eq!(statuses(&engine, Priority::Medium, TOPICS[0], 0..EVENTS), [DURABLE]);
    engine.drain().assert_balanced();

    let engine = start_after_failure("subscriptions");
    let status = engine.status();
    assert_eq!(status["restart"], Value::Null);
    engine.kill();

    let engine = start_after_failure("subscriptions");
    let restart = &engine.status()["restart"];
    assert_eq!((&restart["is_after_crash"], &restart["previous_run_id"]), (&true.into(), &status["run_id"]));
    engine.drain().assert_balanced();
    assert_eq!(dir.read().0.len() as u64, EVENTS);
}

/// A stream with `fsync: never` does not weaken the acks of other streams.
#[test]
fn a_duplicate_is_answered_by_the_policy_of_its_own_stream() {
    let dir = DataDir::new();
    let streams = "fsync: always, streams: [{name: loose, topics: [log/batch], fsync: never}]";
    let engine = Setup::default().config(&config(&dir, streams)).start();
    for (priority, topic, answer) in
        [(Priority::Medium, "log/transactional", DURABLE), (Priority::Batch, "log/batch", WRITTEN)]
    {
        let ids = u64::from(answer) * EVENTS..(u64::from(answer) + 1) * EVENTS;
        assert_eq!(statuses(&engine, priority, topic, ids.clone()), [answer], "{topic}");
        assert_eq!(statuses(&engine, priority, topic, ids), [DUPLICATE | answer], "{topic}");
    }
    engine.drain().assert_balanced();
}

/// A restart restores only the IDs of deduplicated topics and classes. Other IDs in the log remain free to use.
#[test]
fn unclaimed_ids_in_the_log_are_free_after_a_restart() {
    let dir = DataDir::new();
    let config = config(&dir, "fsync: always")
        .replace("topics:\n", "topics:\n  - {name: log/plain, class: transactional, dedup: false}\n")
        + "dedup: {classes: [transactional]}\n";
    let setup = Setup::default().config(&config);
    let plain = [(Priority::Medium, "log/plain"), (Priority::Batch, "else")];
    let ids_of = |index: usize| index as u64 * EVENTS..(index as u64 + 1) * EVENTS;

    let engine = setup.start();
    for (index, (priority, topic)) in plain.iter().enumerate() {
        for _ in 0..2 {
            assert_eq!(statuses(&engine, *priority, topic, ids_of(index)), [DURABLE], "{topic}");
        }
    }
    assert_eq!(statuses(&engine, Priority::Low, "else", ids_of(2)), [DURABLE]);
    engine.drain().assert_balanced();
    let engine = setup.start();
    for (index, (priority, topic)) in plain.iter().enumerate() {
        assert_eq!(statuses(&engine, *priority, topic, ids_of(index)), [DURABLE], "{topic}");
        assert_eq!(statuses(&engine, Priority::Medium, "log/transactional", ids_of(index)), [DURABLE], "{topic}");
    }
    assert_eq!(statuses(&engine, Priority::Low, "else", ids_of(2)), [DUPLICATE | DURABLE]);
    engine.drain().assert_balanced();
}
