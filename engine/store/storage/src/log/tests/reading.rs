//! Tests for readers: start positions, filters and corruption.

use super::*;

/// Writes 70 records per segment, with topics `a/0` to `a/9` in the first two segments and `b/0` to `b/9` in the third.
fn filled(fixture: &Fixture) -> EventLog {
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    for number in 0..200u64 {
        let topic = format!("{}/{}", if number < 140 { "a" } else { "b" }, number % 10);
        append(&mut log, 1000 + number, &topic, &number.to_be_bytes()).unwrap();
        log.write(number).unwrap();
        log.sync(number).unwrap();
    }
    log
}

fn filter(text: &str) -> Option<TopicFilter> {
    Some(TopicFilter::parse(text).unwrap())
}

#[test]
fn readers_start_at_the_requested_position() {
    let fixture = Fixture::new();
    let mut log = filled(&fixture);
    let view = log.view();
    for start in 0..=200 {
        let mut reader = view.reader(Start::At(Position { epoch: 1, offset: start }), None).unwrap();
        assert_eq!(drain(&mut reader), numbered(start..200), "{start}");
        let mut reader = view.reader(Start::Time(1000 + start), None).unwrap();
        assert_eq!(drain(&mut reader), numbered(start..200), "time {start}");
    }
    let mut latest = view.reader(Start::Latest, None).unwrap();
    assert_eq!(drain(&mut latest), []);
    put(&mut log, 200);
    assert_eq!(drain(&mut latest), numbered(200..201));
    assert_eq!(latest.offset(), 201);
}

#[test]
fn reader_follows_writes_across_segments() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    let mut reader = log.view().reader(Start::Earliest, None).unwrap();
    let mut seen = Vec::new();
    for number in 0..300 {
        put(&mut log, number);
        // Records that are not durable must be invisible.
        append(&mut log, 0, "t", b"unseen").unwrap();
        if number % 7 == 0 {
            seen.extend(drain(&mut reader));
            assert_eq!(seen.len() as u64, log.durable_offset());
        }
        log.write(number).unwrap();
        if number % 7 == 3 {
            seen.extend(drain(&mut reader));
        }
        log.sync(number).unwrap();
    }
    seen.extend(drain(&mut reader));
    assert_eq!(seen.len(), 600);
    assert!(seen.iter().zip(0..).all(|(seen, offset)| matches!(seen, Seen::Record(at, _) if *at == offset)));
}

#[test]
fn filter_matches_topics_and_skips_other_segments() {
    let fixture = Fixture::new();
    let log = filled(&fixture);
    let read = |text: &str| drain(&mut log.view().reader(Start::Earliest, filter(text)).unwrap());
    assert_eq!(read("a/3"), numbered((3..140).step_by(10)));
    assert_eq!(read("b/#"), numbered(140..200));
    assert_eq!(read("+/7"), numbered((7..200).step_by(10)));
    assert_eq!(read("c"), []);
    // Destroy a segment without `b` topics, to prove that the filter never reads it.
    let without = log.view().segments()[0].header.name.segment_file();
    std::fs::write(fixture.directory().join(without), b"").unwrap();
    assert_eq!(read("b/#"), numbered(140..200));
    assert!(matches!(read("a/#")[0], Seen::Gap(0, _)));
}

#[test]
fn a_readers_offset_passes_the_last_segment_that_its_filter_skips() {
    let fixture = Fixture::new();
    let view = filled(&fixture).view();
    // Simulate the moment after one segment is closed and before the next is created.
    let first = Arc::new(view.of_segments(view.segments()[..1].to_vec()));
    let mut reader = first.reader(Start::Earliest, filter("b/#")).unwrap();
    assert_eq!((drain(&mut reader), reader.offset()), (Vec::new(), first.end_offset()));
    // Other consumers share a reader by its offset, so that must not claim records which it will not return.
    assert_eq!(drain(&mut reader.without_filter()), []);
}

#[test]
fn reader_reports_corruption_as_a_gap() {
    let fixture = Fixture::new();
    let log = filled(&fixture);
    let segment = &log.view().segments()[1];
    let path = fixture.directory().join(segment.header.name.segment_file());
    let mut bytes = std::fs::read(&path).unwrap();
    // Corrupt the frame of the second record.
    bytes[128 + 56 + 45] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let base = segment.base_offset();
    let expected = [numbered(0..=base), vec![Seen::Gap(base + 1, base + 2)], numbered(base + 2..200)].concat();
    assert_eq!(all(&log.view()), expected);
    // A reader that starts inside the gap sees only the rest of it.
    let start = Start::At(Position { epoch: 1, offset: base + 1 });
    assert_eq!(drain(&mut log.view().reader(start, None).unwrap()), expected[base as usize + 1..]);
    let after = Start::At(Position { epoch: 1, offset: base + 2 });
    assert_eq!(drain(&mut log.view().reader(after, None).unwrap()), expected[base as usize + 2..]);
}

#[test]
fn forged_record_in_a_payload_is_ignored() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put(&mut log, 0);
    // A sender can guess the offset and epoch and align its payload, but cannot guess the salt.
    let mut forged = Vec::new();
    super::super::super::format::encode(&mut forged, &Record::event(0, Class::Batch, &frame("t", b"forged")), 2, 1, 0);
    let offset = append(&mut log, 0, "t", &forged).unwrap();
    put(&mut log, 2);
    let path = fixture.files(".segment").pop().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let place_in_file = bytes.windows(6).position(|window| window == b"forged").unwrap();
    assert_eq!((place_in_file - 8 - 32) % 8, 0, "the forged record must be aligned");
    // Corrupt the record that contains the forged one.
    let around = 128 + RECORD as usize + 8;
    bytes[around] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let seen = all(&log.view());
    assert_eq!(seen[1..], [vec![Seen::Gap(offset, 2)], numbered(2..3)].concat());
}

#[test]
fn records_are_readable_despite_a_corrupt_header() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..10);
    drop(log);
    let path = fixture.files(".segment").pop().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[13] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let (log, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.findings.headers.len(), recovery.epoch, recovery.next_offset), (1, 2, 10));
    assert_eq!(all(&log.view()), numbered(0..10));
    drop(log);
    // A file with an unsupported format version is rejected, not modified.
    bytes[13] ^= 1;
    bytes[11] = 9;
    let checksum = crc32c::crc32c(&bytes[..124]).to_be_bytes();
    bytes[124..128].copy_from_slice(&checksum);
    std::fs::write(&path, &bytes).unwrap();
    std::fs::remove_file(path.with_extension("index")).unwrap();
    let refused = EventLog::open(fixture.disk(), &fixture.directory(), options(Fsync::Always)).err().unwrap();
    assert!(refused.to_string().contains("is not supported"), "{refused}");
}
