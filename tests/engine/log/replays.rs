//! Replays dead letters during disk failures and a power cut. Each must end up in the log exactly once.

use std::net::UdpSocket;
use std::process::Stdio;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_support::process::Process;
use eventstream_tests::acks::wire_id;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count, sum};
use eventstream_tests::publisher::payload_of;
use serde_json::Value;

use super::failures::{counter, grows};
use super::{TOPICS, config, times_logged};
use crate::power_cut::power_cut;

pub(super) const LETTERS: u64 = 2000;
/// A replay rate low enough that the replay outlasts the faults.
const PER_SECOND: &str = "150";

fn start(dir: &mut DataDir, policy: &str) -> Engine {
    let fault_spec = dir.next_run();
    Setup::default().config(&config(dir, policy)).environment("EVENTSTREAM_DISK_FAULT", &fault_spec).start()
}

/// Makes the engine shed events, in chunks that fit the socket buffer.
pub(super) fn fill(engine: &Engine) {
    engine.set_state("dropping");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for id in 0..LETTERS {
        let mut datagram = Vec::new();
        let header = FrameHeader { id: Some(wire_id(id)), ..FrameHeader::new(Priority::Low) };
        encode(&mut datagram, &header, TOPICS[0].as_bytes(), &payload_of(id));
        socket.send_to(&datagram, ("127.0.0.1", engine.udp_port())).unwrap();
        if (id + 1).is_multiple_of(100) {
            engine.wait_until("dead letters", |status| count(status, "/dlq/held") == id + 1);
        }
    }
    engine.set_state("running");
}

/// Injects several faults that the replay survives, followed by one that stalls the replay.
fn fail(engine: &Engine, dir: &mut DataDir) {
    let processed = |status: &Value| count(status, "/events/processed/transactional");
    let wait_for_progress = || {
        let before = processed(&engine.status());
        engine.wait_until("replay progress", |status| processed(status) > before + 10);
    };
    for fault in ["sync=1", "sync=3"] {
        let failures = || counter(&engine.status(), "log_failures");
        let before = failures();
        // Retry, because some of the faults hit syncs of the dead letter queue.
        for _ in 0..20 {
            dir.fault(fault);
            wait_for_progress();
            if failures() > before {
                break;
            }
        }
    }
    for fault in ["write=EIO", "write=ENOSPC"] {
        grows(engine, "log_failures", 3, || dir.fault(fault));
        let before = engine.status();
        grows(engine, "log_failures", 2, || {});
        assert_eq!(processed(&engine.status()), processed(&before), "nothing is durable meanwhile");
        dir.fault("");
        wait_for_progress();
    }
    let status = engine.status();
    assert_eq!((sum(&status, "/events/lost"), sum(&status, "/events/duplicate")), (0, 0));
    assert_eq!(count(&status, "/dlq/received"), 0);
    assert!(counter(&status, "log_segments_abandoned") > 0);
    grows(engine, "log_failures", 2, || dir.fault("write=EIO"));
}

fn replayed_while_the_disk_fails(policy: &str, seed: u64) {
    let mut dir = DataDir::new();
    let engine = start(&mut dir, policy);
    fill(&engine);
    engine.drain().assert_balanced();
    let engine = start(&mut dir, policy);
    let mut replaying = engine.command(&["dlq", "replay", "--rate", PER_SECOND]);
    let mut replaying = Process::spawn(replaying.stdout(Stdio::null()).stderr(Stdio::null())).unwrap();
    fail(&engine, &mut dir);
    engine.kill();
    assert!(!replaying.wait().success(), "the replay must still have been running");
    let changed_files = power_cut(&dir, seed);
    let engine = start(&mut dir, policy);
    let held = count(&engine.status(), "/dlq/held");
    assert!((1..LETTERS - 40).contains(&held), "{held}");
    let replayed = engine.ask(&["dlq", "replay"]);
    let expected = format!("{held} letters replayed: {held} processed, 0 duplicates, 0 failed again; 0 kept");
    assert_eq!(replayed.trim(), expected, "{changed_files} files were changed");
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/dlq/held"), 0);
    let times = times_logged(&dir.read().0);
    assert_eq!(times.len() as u64, LETTERS);
    assert!(times.values().all(|times| *times == 1), "{times:?}");
}

#[test]
fn dead_letters_replayed_to_a_failing_disk_are_logged_once() {
    replayed_while_the_disk_fails("fsync: always", 1);
}

#[test]
fn dead_letters_replayed_to_a_failing_disk_are_logged_once_with_periodic_sync() {
    replayed_while_the_disk_fails("fsync: every, fsync_every_ms: 2", 2);
}
