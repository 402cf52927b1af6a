//! Events that were acknowledged as durable are in the event log exactly once, despite kills, power cuts, and full,
//! slow or failing disks.

mod backups;
mod clock;
mod compression;
mod crashes;
mod dead_disk;
mod disk_space;
mod failures;
mod file_faults;
mod files;
mod full_disk;
mod late_mount;
mod replays;
mod restart;
mod syncs;
mod times;

use std::collections::HashMap;
use std::io::Write as _;
use std::net::TcpStream;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::{DataDir, Logged};
use eventstream_tests::publisher::{PROCESSED, Publisher, payload_of};

/// One topic for each logged class, and one windowed topic.
const TOPICS: [&str; 3] = ["log/transactional", "log/windows", "log/batch"];

/// Returns a configuration with small segments and deduplication on all three topics.
fn config(dir: &DataDir, policy: &str) -> String {
    const REST: &str = "
limits: {frame_bytes: 65536}
topics:
  - {name: log/transactional, class: transactional}
  - {name: log/windows, class: batch, dedup: true, window: {max_events: 50, max_ms: 5}}
  - {name: log/batch, class: batch}
  - {name: realtime, class: realtime}
";
    dir.storage(&format!("segment_bytes: 1048576, {policy}")) + REST
}

fn frame_without_ack(id: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(
        &mut bytes,
        &FrameHeader { id: Some(wire_id(id)), ..FrameHeader::new(Priority::Medium) },
        b"t",
        &payload_of(id),
    );
    bytes
}

/// Counts the copies of each ID in the log.
fn times_logged(records: &[Logged]) -> HashMap<u64, u64> {
    let mut times = HashMap::new();
    records.iter().for_each(|record| *times.entry(record.id).or_default() += 1);
    times
}

/// Asserts that the log contains exactly the published events, once each, at increasing offsets.
fn assert_each_once(dir: &DataDir, publishers: &[Publisher]) -> Vec<Logged> {
    let (records, findings) = dir.read();
    let times = times_logged(&records);
    let twice: Vec<_> = times.iter().filter(|(_, times)| **times > 1).collect();
    assert!(
        twice.is_empty(),
        "{} of {} events are duplicated: {:?}",
        twice.len(),
        times.len(),
        &twice[..twice.len().min(9)]
    );
    let ids: Vec<u64> = publishers.iter().flat_map(Publisher::ids).collect();
    let missing: Vec<_> = ids.iter().filter(|id| !times.contains_key(id)).collect();
    assert!(missing.is_empty(), "{} of {} events are missing: {findings:#?}", missing.len(), ids.len());
    assert_eq!(times.len(), ids.len(), "the log has events that were never sent");
    assert!(records.is_sorted_by(|a, b| a.offset < b.offset));
    assert_eq!(dir.read_by_indexes(), records);
    records
}

/// A client whose events are not logged.
struct Realtime {
    stream: TcpStream,
    reader: Reader,
}

impl Realtime {
    fn connect(port: u16) -> Self {
        let stream = connect(port);
        Self { reader: Reader::new(&stream), stream }
    }

    /// Sends `times` realtime events one at a time, and asserts that each is processed.
    fn is_served(&mut self, times: usize) {
        for _ in 0..times {
            self.stream.write_all(&frame_with_ack(Priority::High, None, "realtime", b".")).unwrap();
            assert_eq!(self.reader.read(1).acks[0].status, PROCESSED);
        }
    }
}
