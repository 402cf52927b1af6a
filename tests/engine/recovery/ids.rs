//! Event ids survive a stop and a crash, and a start reads only the events that the file `ids` lacks.

use std::io::Write as _;
use std::net::UdpSocket;
use std::ops::Range;
use std::time::Duration;

use eventstream_core::dedup::EventId;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};

const SAVED_COUNT: u64 = 250_000;

fn frames(numbers: Range<u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in numbers {
        let id = Some(EventId::from_parts(number % 100, number / 100).0);
        encode(&mut bytes, &FrameHeader { id, ..FrameHeader::new(Priority::Medium) }, b"fleet", b"");
    }
    bytes
}

/// Returns the number of duplicates among these ids.
fn send(engine: &Engine, numbers: Range<u64>) -> u64 {
    let totals = |report: &_| ["/events/processed/transactional", "/events/duplicate"].map(|path| count(report, path));
    let before = totals(&engine.status());
    connect(engine.tcp_port()).write_all(&frames(numbers.clone())).unwrap();
    let wanted = before[0] + before[1] + numbers.end - numbers.start;
    totals(&engine.wait_until("the events", |report| totals(report).iter().sum::<u64>() == wanted))[1] - before[1]
}

#[track_caller]
fn assert_has_read(engine: &Engine, wanted: u64) {
    let line = engine.log().into_iter().find(|line| line.contains("loaded event ids")).unwrap();
    assert!(line.contains(&format!("processed={wanted} ")), "{line}");
}

#[test]
fn a_start_reads_only_the_ids_that_were_stored_after_the_file() {
    let dir = DataDir::new();
    let setup = Setup::default().config(&format!("{}dedup: {{window_ms: 3600000}}\n", dir.storage("")));
    let file = dir.path().join("ids");
    let engine = setup.start();
    assert_eq!(send(&engine, 0..SAVED_COUNT), 0);
    engine.wait_until("the checkpoint", |_| file.exists());
    assert_eq!(send(&engine, SAVED_COUNT..SAVED_COUNT + 500), 0);
    engine.kill();

    let engine = setup.start();
    assert_eq!(send(&engine, SAVED_COUNT - 500..SAVED_COUNT + 1000), 1000);
    assert_has_read(&engine, 500);
    engine.drain().assert_balanced();

    let engine = setup.start();
    assert_eq!(send(&engine, SAVED_COUNT - 500..SAVED_COUNT + 1000), 1500);
    assert_has_read(&engine, 0);
    engine.drain().assert_balanced();

    // The file must not suppress events that the log no longer has.
    let saved = std::fs::read(&file).unwrap();
    std::fs::remove_dir_all(dir.path()).unwrap();
    setup.start().drain().assert_balanced();
    std::fs::write(&file, saved).unwrap();
    let engine = setup.start();
    assert_eq!(send(&engine, 0..100), 0);
    engine.drain().assert_balanced();
}

#[test]
fn an_event_that_has_waited_longer_than_the_window_keeps_its_id_through_a_crash() {
    let dir = DataDir::new();
    let setup = Setup::default().config(&format!("{}dedup: {{window_ms: 3000}}\n", dir.storage("")));
    let engine = setup.start();
    engine.set_state("paused");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&frames(0..10), ("127.0.0.1", engine.udp_port())).unwrap();
    std::thread::sleep(Duration::from_secs(4));
    engine.set_state("running");
    engine.wait_until("the waiting events", |report| count(report, "/events/processed/transactional") == 10);
    assert_eq!(send(&engine, 10..11), 0);
    engine.kill();

    let engine = setup.start();
    assert_eq!(send(&engine, 0..11), 11);
    engine.drain().assert_balanced();
}
