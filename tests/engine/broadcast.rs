//! The Rust and the C reader of a broadcast buffer account for every event, through takeovers and crashes.

#[path = "../../clients/broadcast/tests/buffers/readers.rs"]
mod readers;

use std::collections::HashSet;
use std::io::Write as _;
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_support::process::workspace_root;
use eventstream_support::wait;
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::{WAIT_TIMEOUT, connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, finding, sum};
use eventstream_tests::mounted::Mounted;
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};
use serde_json::Value;
use tempfile::TempDir;

use self::readers::{AnyReader, Seen, digest};
use crate::restarts::failures::{blocked_successor, wait_for_failures};

fn memory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

fn setup(dir: &DataDir, memory: &Path, ring_bytes: u32) -> Setup {
    let buffer = format!("{{name: b, filter: 'md/#', ring_bytes: {ring_bytes}, directory: {}}}", memory.display());
    let config = format!("{}broadcast: [{buffer}]\n", dir.storage(""));
    Setup::default().taking_over(&dir.path().with_extension("sock")).config(&config)
}

fn open_readers(memory: &Path) -> [AnyReader; 2] {
    let mut readers = AnyReader::both(&workspace_root().join("clients"), &[]);
    readers.iter_mut().for_each(|reader| assert_eq!(reader.open(&memory.join("b.broadcast")), []));
    readers
}

fn written(report: &Value) -> u64 {
    report["counters"]["broadcast_events"].as_u64().unwrap()
}

/// Returns the topic and the payload of an event of the load. Every tenth is much larger.
fn numbered(number: u64) -> (String, Vec<u8>) {
    let repeats = 1 + number as usize % if number.is_multiple_of(10) { 499 } else { 7 };
    (format!("md/{}", number % 13), format!("{number},").repeat(repeats).into())
}

/// The digests that a reader has received, the number of events that it has missed, and the number of gaps.
#[derive(Default)]
struct Tally {
    digests: HashSet<u64>,
    missed: u64,
    gaps: u64,
}

impl Tally {
    fn add(&mut self, reader: &mut AnyReader) -> u64 {
        for seen in reader.drain() {
            match seen {
                Seen::Event { digest, .. } => assert!(self.digests.insert(digest), "an event was read twice"),
                Seen::Missed(count) => self.missed += count,
                Seen::Gap => self.gaps += 1,
                Seen::Delayed => {}
                Seen::Error(error) => panic!("{error}"),
            }
        }
        self.digests.len() as u64 + self.missed
    }
}

/// Sends to four shards while `disturb` runs. One pair of readers keeps up, and one is stopped meanwhile. `disturb` gets
/// a function that waits for more load, and returns the last engine with the number of events that the others wrote.
fn under_load(disturb: impl FnOnce(&DataDir, &Setup, Engine, &dyn Fn()) -> (Engine, Option<u64>)) {
    let dir = DataDir::new();
    let memory = memory();
    let [port] = free_ports();
    let setup = setup(&dir, memory.path(), 65_536).udp_port(port).config("layout: {shards: 4}\nudp: {sockets: 4}\n");
    let engine = setup.start();
    let mut readers = Vec::from_iter([(); 2].into_iter().flat_map(|()| open_readers(memory.path())));
    let mut tallies: [Tally; 4] = Default::default();
    let sent = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let (engine, written_before) = std::thread::scope(|scope| {
        scope.spawn(|| {
            let sockets = [(); 32].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
            while !is_over.load(Ordering::Relaxed) {
                for (socket, priority) in sockets.iter().zip([Priority::High, Priority::Low].iter().cycle()) {
                    let (topic, payload) = numbered(sent.fetch_add(1, Ordering::Relaxed));
                    socket.send_to(&event(*priority, &topic, &payload), ("127.0.0.1", port)).unwrap();
                }
                readers.iter_mut().zip(&mut tallies).take(2).for_each(|(reader, tally)| _ = tally.add(reader));
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let send_more = || {
            let until = sent.load(Ordering::Relaxed) + 2000;
            assert!(wait::until(WAIT_TIMEOUT, 5, || sent.load(Ordering::Relaxed) >= until));
        };
        let disturbed =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| disturb(&dir, &setup, engine, &send_more)));
        is_over.store(true, Ordering::Relaxed);
        disturbed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(written(&exited.report), exited.processed());
    let digest_of = |(topic, payload): (String, Vec<u8>)| digest(topic.as_bytes(), &payload, None);
    let digests: HashSet<u64> = (0..sent.into_inner()).map(numbered).map(digest_of).collect();
    for (index, (reader, tally)) in readers.iter_mut().zip(&mut tallies).enumerate() {
        let count = tally.add(reader);
        assert!(tally.digests.is_subset(&digests), "reader {index} has a torn event");
        assert!(index < 2 || tally.missed > 0, "reader {index} was not overrun");
        match written_before {
            Some(before) => assert_eq!((count, tally.gaps), (before + written(&exited.report), 0), "reader {index}"),
            None => assert!(tally.gaps == 1 && count > written(&exited.report), "reader {index}"),
        }
    }
}

#[test]
fn received_plus_missed_is_the_number_written_across_takeovers() {
    under_load(|dir, setup, first, send_more| {
        send_more();
        blocked_successor(dir, setup).0.kill();
        wait_for_failures(&first, 1);
        send_more();
        let second = setup.start();
        send_more();
        let exited = first.exited();
        exited.assert_balanced();
        (second, Some(written(&exited.report)))
    });
}

#[test]
fn a_killed_engine_leaves_no_torn_event_and_one_gap() {
    under_load(|_, setup, first, send_more| {
        send_more();
        first.kill();
        let second = setup.start();
        send_more();
        (second, None)
    });
}

#[test]
fn a_buffer_has_the_matching_events_once_and_records_as_json() {
    let dir = DataDir::new();
    let memory = memory();
    let [port] = free_ports();
    let input = format!("inputs: [{{udp_port: {port}, decode: syslog, topic: md/log}}]\n");
    let engine = setup(&dir, memory.path(), 65_536).config(&input).start();
    let mut readers = open_readers(memory.path());
    let mut client = connect(engine.tcp_port());
    let events: [(u64, &str, &[u8]); 4] =
        [(1, "md/a", b"1"), (1, "md/a", b"1"), (2, "other", b"2"), (3, "md/a", &[3; 20_000])];
    for (id, topic, payload) in events {
        client.write_all(&frame_with_ack(Priority::Medium, Some(id), topic, payload)).unwrap();
    }
    Reader::new(&client).read(events.len());
    for reader in &mut readers {
        let summary = |seen| {
            if let Seen::Event { digest, is_too_large, .. } = seen { Ok((digest, is_too_large)) } else { Err(seen) }
        };
        let expected =
            [(digest(b"md/a", b"1", Some(wire_id(1))), false), (digest(b"md/a", b"", Some(wire_id(3))), true)];
        assert_eq!(Vec::from_iter(reader.drain().into_iter().map(summary)), expected.map(Ok));
    }
    let mut tail = engine.command(&["tail", "--broadcast", "b", "--payload", "--count", "1", "--timeout", "20"]);
    let tail = std::thread::spawn(move || tail.output().unwrap());
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    // `tail` gets only the events after it has started.
    wait::until(2 * WAIT_TIMEOUT, 20, || {
        socket.send_to(b"<13>1 - web-1 app - - - hello", ("127.0.0.1", port)).unwrap();
        tail.is_finished()
    });
    let output = tail.join().unwrap();
    let record: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(record["message"], "hello");
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.report["counters"]["broadcast_events_too_large"], 1);
}

#[test]
fn a_start_without_memory_or_the_name_fails_and_leaves_the_running_engine() {
    const TEST: &str = "a_start_without_memory_or_the_name_fails_and_leaves_the_running_engine";
    let dir = DataDir::new();
    let memory = dir.path().with_extension("memory");
    // This holds one file with three rings, and not two.
    let _mounted = match Mounted::at(memory.clone(), 5 << 20) {
        Ok(mounted) => mounted,
        Err(reason) => return skipped(TEST, &reason),
    };
    let start = |dir| setup(dir, &memory, 1 << 20).config("layout: {shards: 1}\n").launch();
    let engine = start(&dir).ready();
    let mut readers = open_readers(&memory);
    let other = DataDir::new();
    let rival = format!("(process {}) is writing it", engine.pid().as_raw_nonzero());
    let reader = format!("(process {})", std::process::id());
    for (dir, cause) in [(&dir, "No space left"), (&dir, &reader), (&other, &rival)] {
        let (_, message) = start(dir).refused();
        assert!(message.contains("memory/b.broadcast") && message.contains(cause), "{message}");
    }
    let warnings = String::from_utf8(engine.command(&["check"]).output().unwrap().stderr).unwrap();
    assert!(warnings.contains("are free") && !warnings.contains("is writing it"), "{warnings}");
    connect(engine.tcp_port()).write_all(&event(Priority::High, "md/a", b"1")).unwrap();
    engine.wait_until("the event", |status| sum(status, "/events/processed") == 1);
    readers.iter_mut().for_each(|reader| assert_eq!(Tally::default().add(reader), 1));
    assert!(engine.log().concat().contains("no space for a second file"), "{:#?}", engine.log());
    engine.drain().assert_balanced();

    drop(readers);
    let engine = start(&dir).ready();
    assert_eq!(finding(&engine.status(), "broadcast_file_missing"), None);
    std::fs::remove_file(memory.join("b.broadcast")).unwrap();
    engine.wait_until("the finding", |status| finding(status, "broadcast_file_missing").is_some());
    engine.drain().assert_balanced();
}

#[test]
fn check_and_doctor_report_a_buffer_that_run_refuses() {
    let dir = DataDir::new();
    let memory = memory();
    let engine = setup(&dir, memory.path(), 65_536).start();
    let output = |command: &str, file: &Path| {
        let output = Command::new(binaries::engine()).args([command, "--config"]).arg(file).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(!output("check", &engine.config_file()).contains("broadcast[0]"), "the engine's own buffer is fine");
    std::fs::create_dir(memory.path().join("c.broadcast")).unwrap();
    std::fs::create_dir(memory.path().join("d.broadcast.lock")).unwrap();
    let file = dir.path().with_extension("yaml");
    for (name, directory, cause) in [
        ("b", memory.path(), "is writing it"),
        ("c", memory.path(), "delete it"),
        ("d", memory.path(), "d.broadcast.lock"),
        ("b", &memory.path().join("missing"), "No such file"),
        ("b", Path::new("/proc"), "not in memory"),
    ] {
        let buffer = format!("broadcast: [{{name: {name}, filter: a, directory: {}}}]\n", directory.display());
        std::fs::write(&file, &buffer).unwrap();
        let refusal = Setup::default().config(&buffer).launch().refused().1;
        for text in [output("check", &file), output("doctor", &file), refusal] {
            assert!(text.lines().any(|line| line.contains("broadcast[0]") && line.contains(cause)), "{cause}: {text}");
        }
    }
    engine.drain().assert_balanced();
}
