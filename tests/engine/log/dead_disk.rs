//! A stop with a failed disk leaves unacknowledged events to their publishers. Also covers failures that affect only some streams.

use std::collections::HashSet;
use std::io::Write as _;
use std::process::{Command, Stdio};

use eventstream_core::frame::Priority;
use eventstream_support::process::Process;
use eventstream_tests::acks::{Ack, Reader, frame_with_ack};
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, sum};
use eventstream_tests::publisher::{DUPLICATE, DURABLE, payload_of};

use super::{TOPICS, config, times_logged};

/// An event count small enough that the engine can accept all events without writing, and ack them all at once.
const EVENTS: u64 = 600;

fn frames(ids: std::ops::Range<u64>) -> Vec<u8> {
    let frame = |id: u64| frame_with_ack(Priority::Medium, Some(id), TOPICS[id as usize % 3], &payload_of(id));
    ids.flat_map(frame).collect()
}

fn ids_of(acks: &[Ack], status: u8) -> HashSet<u64> {
    let with = acks.iter().filter(|ack| ack.status == status);
    with.map(|ack| u128::from_be_bytes(ack.id) as u64).collect()
}

fn set_up(dir: &mut DataDir, more: &str) -> Setup {
    let fault_spec = dir.next_run();
    let config = config(dir, "fsync: always") + more;
    Setup::default().config(&config).environment("EVENTSTREAM_DISK_FAULT", &fault_spec)
}

/// Counts the log lines that contain all of `words`.
fn reported(log: &[String], words: &[&str]) -> usize {
    log.iter().filter(|line| words.iter().all(|word| line.contains(word))).count()
}

fn counter(engine: &Engine, name: &str) -> u64 {
    engine.status()["counters"][name].as_u64().unwrap_or(0)
}

#[test]
fn a_drain_with_a_failed_disk_acknowledges_nothing_and_resends_are_accepted() {
    let mut dir = DataDir::new();
    let engine = set_up(&mut dir, "").start();
    let mut client = connect(engine.tcp_port());
    let mut reader = Reader::new(&client);
    client.write_all(&frames(0..EVENTS)).unwrap();
    let before = reader.read(EVENTS as usize).acks;
    assert_eq!(ids_of(&before, DURABLE).len() as u64, EVENTS);

    dir.fault("write=EIO");
    client.write_all(&frames(EVENTS..2 * EVENTS)).unwrap();
    engine.wait_until("all events to arrive", |report| report["ledger"]["acks"]["asked"] == 2 * EVENTS);
    engine.wait_until("a dead disk", |report| report["counters"]["log_failures"].as_u64() >= Some(2));
    let reading = std::thread::spawn(move || reader.read_to_end().acks);
    let ended = engine.drain();
    let after = reading.join().unwrap();

    ended.assert_balanced();
    assert!(after.is_empty(), "{after:?}");
    assert_eq!((ended.count("/events/returned"), sum(&ended.report, "/events/lost")), (EVENTS, 0));
    let logged = times_logged(&dir.read().0);
    assert!((0..EVENTS).all(|id| logged.contains_key(&id)) && logged.len() as u64 == EVENTS, "{}", logged.len());

    // With a working disk, returned events count as new and stored events count as duplicates.
    let engine = set_up(&mut dir, "").start();
    let mut client = connect(engine.tcp_port());
    client.write_all(&frames(0..2 * EVENTS)).unwrap();
    let acked = Reader::new(&client).read(2 * EVENTS as usize).acks;
    assert_eq!(ids_of(&acked, DUPLICATE | DURABLE), (0..EVENTS).collect());
    assert_eq!(ids_of(&acked, DURABLE), (EVENTS..2 * EVENTS).collect());
    engine.drain().assert_balanced();
    let (records, findings) = dir.read();
    assert!(records.len() as u64 == 2 * EVENTS && !findings.is_damage(), "{findings:?}");
}

#[test]
fn send_reports_why_it_is_waiting() {
    let mut dir = DataDir::new();
    let engine = set_up(&mut dir, "").start();
    dir.fault("write=ENOSPC");
    let mut command = Command::new(engine.command(&[]).get_program());
    command.args(["send", "log/transactional", "payload", "--address", &format!("127.0.0.1:{}", engine.tcp_port())]);
    let mut sending = Process::spawn(command.stderr(Stdio::piped())).unwrap();
    let reported = sending.stderr.find("", 0, 2 * WAIT_TIMEOUT).expect("a first line").text;
    assert!(reported.contains("waiting: 127.0.0.1:") && reported.contains("disk may be full"), "{reported:?}");
    dir.fault("");
    assert!(sending.wait().success());
    engine.drain().assert_balanced();
}

/// Only the failed stream returns events, and each stream logs its own state.
#[test]
fn streams_fail_independently() {
    let mut dir = DataDir::new();
    let streams = "fsync: always, streams: [{name: left, topics: [log/windows]}, {name: right, topics: [log/batch]}]";
    let fault_spec = dir.next_run();
    let setup = Setup::default().config(&config(&dir, streams)).environment("EVENTSTREAM_DISK_FAULT", &fault_spec);
    let engine = setup.start();
    let mut client = connect(engine.tcp_port());
    let mut reader = Reader::new(&client);
    let mut sent = 0..0;
    let mut send = |count: u64| {
        sent = sent.end..sent.end + count;
        client.write_all(&frames(sent.clone())).unwrap();
    };
    let fails = |stream: &str| vec!["event log write failed".to_owned(), format!("stream={stream}")];
    let works = |stream: &str| vec!["event log writes have recovered".to_owned(), format!("stream={stream}")];
    // A log message may appear slightly after its effects.
    let says = |engine: &Engine, words: Vec<String>, times: usize| {
        let count = || reported(&engine.log(), &words.iter().map(String::as_str).collect::<Vec<_>>());
        engine.wait_until("the log message", |_| count() >= times);
        assert_eq!(count(), times, "{words:?}: {:#?}", engine.log());
    };
    // Inject the faults in sequence, so that streams fail while another has already failed.
    for (fault, failing) in
        [("write=EIO,only=log/left", ["left"].as_slice()), ("write=EIO", &["left", "right", "default"])]
    {
        let before = counter(&engine, "log_failures");
        dir.fault(fault);
        send(60);
        engine.wait_until("write retries", |report| report["counters"]["log_failures"].as_u64() > Some(before + 4));
        for stream in ["left", "right", "default"] {
            says(&engine, fails(stream), usize::from(failing.contains(&stream)));
        }
    }
    dir.fault("");
    assert_eq!(ids_of(&reader.read(120).acks, DURABLE).len(), 120);
    for stream in ["left", "right", "default"] {
        says(&engine, fails(stream), 1);
        says(&engine, works(stream), 1);
    }
    dir.fault("write=EIO,only=log/right");
    send(EVENTS);
    engine.wait_until("a dead stream", |report| report["ledger"]["acks"]["asked"] == EVENTS + 120);
    let reading = std::thread::spawn(move || reader.read_to_end().acks);
    let ended = engine.drain();
    let acked = reading.join().unwrap();
    let expected =
        |on_right: bool| (120..120 + EVENTS).filter(move |id| (TOPICS[*id as usize % 3] == "log/batch") == on_right);
    assert_eq!(ids_of(&acked, DURABLE), expected(false).collect());
    assert_eq!((ended.status.code(), ended.count("/events/returned")), (Some(0), EVENTS / 3));
    assert_eq!(ended.report["ledger"]["balanced"], true, "{:#}", ended.report);
}
