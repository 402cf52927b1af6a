//! Tests records that are appended long after their events arrived.

use eventstream_core::clock::unix_now;
use eventstream_core::frame::{FrameHeader, LENGTH_BYTES, Priority, encode};
use eventstream_core::user::UserTag;

use super::*;
use crate::format::{checksum_body, encode_unplaced};

const SECOND_NS: u64 = 1_000_000_000;

/// Appends and syncs, at `now_ns`, an event with an id that arrived at `received_ns`.
fn put_received(log: &mut EventLog, received_ns: u64, now_ns: u64) {
    let (mut frame, mut record) = (Vec::new(), Vec::new());
    encode(&mut frame, &FrameHeader { id: Some([1; 16]), ..FrameHeader::new(Priority::Medium) }, b"t", b"");
    encode_unplaced(&mut record, Class::Transactional, &frame[LENGTH_BYTES..], UserTag::NONE, received_ns);
    checksum_body(&mut record);
    log.append_unplaced(&record, &AppendClock::at(now_ns)).unwrap();
    log.write(0).unwrap();
    log.sync(0).unwrap();
}

#[test]
fn late_records_are_found_by_when_they_were_appended_also_after_a_power_cut() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    let start_ns = unix_now();
    for (received, appended) in [(100, 100), (200, 200), (201, 900), (202, 900), (1000, 1000)] {
        put_received(&mut log, start_ns + received * SECOND_NS, start_ns + appended * SECOND_NS);
    }
    drop(log);
    power_cut(&fixture.scratch.path().join("journal"), &fixture.directory(), 1).unwrap();
    let view = fixture.open(&options(Fsync::Always)).0.view();
    let count_since = |time| drain(&mut view.reader_of_appended(start_ns + time * SECOND_NS).unwrap()).len();
    assert_eq!([50, 150, 850, 950, 1050].map(count_since), [5, 4, 3, 1, 0]);
    assert_eq!(drain(&mut view.reader_since(start_ns + 850 * SECOND_NS)).len(), 1, "the times are those of arrival");
}
