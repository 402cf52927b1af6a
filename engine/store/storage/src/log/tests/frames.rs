//! Tests segments whose text is in frames: what a search reads, corruption, and the conversion for a rollback.

use eventstream_record::{PayloadQuery, WordFilter};

use super::super::super::disk::DiskFile as _;
use super::super::super::format::{HEADER_BYTES, SegmentHeader};
use super::super::super::testing::host_line;
use super::*;

/// Number of lines of each kind. Their text just suffices for frames.
const COUNT: u64 = 140;

/// Stores one compressed block, in which decoded and undecoded lines alternate.
fn stored(fixture: &Fixture) -> (Arc<View>, Vec<Seen>) {
    let options = LogOptions { fsync: Fsync::Never, ..LogOptions::new("test") };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), options).unwrap();
    let mut written = Vec::new();
    for number in 0..2 * COUNT {
        let (topic, payload) = host_line(number, number % 2 == 0);
        written.push(Seen::Record(append(&mut log, number, &topic, &payload).unwrap(), payload));
    }
    log.close(0).unwrap();
    let view = log.view();
    view.compress(&view.segments()[0], &mut Default::default(), &false.into()).unwrap();
    (surveyed_view(fixture), written)
}

/// Writes undecoded lines in three floods. The first is from one host, and so has no frames. The log stays open.
fn flooded(fixture: &Fixture, buffer_bytes: usize) -> (EventLog, Vec<Seen>) {
    let options = LogOptions { buffer_bytes, ..LogOptions::new("test") };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), options).unwrap();
    log.compress_floods();
    let mut written = Vec::new();
    for step in [20, 1, 1] {
        for number in 0..COUNT {
            let (topic, payload) = host_line(step * number, false);
            written.push(Seen::Record(append(&mut log, number, &topic, &payload).unwrap(), payload));
        }
        log.write(0).and_then(|()| log.sync(0)).unwrap();
    }
    (log, written)
}

fn versions(fixture: &Fixture) -> Vec<u32> {
    let version = |path| SegmentHeader::version(&std::fs::read(path).unwrap()).unwrap();
    fixture.files(".segment").into_iter().map(version).collect()
}

fn search_host(view: &Arc<View>, host: &str) -> Vec<Seen> {
    let mut words = PayloadQuery::new(None, None, 0).unwrap();
    words.set_words(Vec::from_iter(WordFilter::new("timeout")));
    let query = Query { topics: vec![TopicFilter::parse(host).unwrap()], ..Query::default() };
    run_search(view.search(query).with_matcher(words.matcher(), 0)).0
}

#[test]
fn a_flip_of_any_byte_is_reported_and_never_changes_a_result() {
    let fixture = Fixture::new();
    let (view, written) = stored(&fixture);
    assert_eq!((versions(&fixture), &all(&view)), (vec![6], &written));
    // Host 2 sends decoded lines, and host 3 undecoded ones.
    let expected = ["h/2", "h/3"].map(|host| search_host(&view, host));
    assert!(expected.iter().all(|lines| lines.len() == COUNT as usize / 10));
    let path = &fixture.files(".segment")[0];
    let intact = std::fs::read(path).unwrap();
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let name = view.segments()[0].header.name;
    let mut unnoticed = [0; 2];
    let mut lossy_count = 0;
    for (position, byte) in intact.iter().enumerate().skip(HEADER_BYTES) {
        file.pwrite_all(&[byte ^ 1 << (position % 8)], position as u64).unwrap();
        let table = compressed::BlockTable::read(&file, name.salt).unwrap();
        let found = table.verify(&file, &name, 2 * COUNT, false).unwrap();
        assert!(!found.is_empty(), "byte {position}");
        let is_lossy = found.iter().any(|range| range.from < range.until);
        lossy_count += usize::from(is_lossy);
        for (index, host) in ["h/2", "h/3"].into_iter().enumerate() {
            let seen = search_host(&view, host);
            assert!(seen == expected[index] || is_lossy && seen == [Seen::Gap(0, 2 * COUNT)], "byte {position}");
            unnoticed[index] += usize::from(is_lossy && seen == expected[index]);
        }
        file.pwrite_all(&[*byte], position as u64).unwrap();
    }
    // A search does not read the frames of other hosts, and so does not notice their corruption.
    assert!(unnoticed.iter().all(|count| *count > lossy_count / 2), "{unnoticed:?} of {lossy_count}");
}

#[test]
fn a_flood_gets_its_frames_at_once_and_only_in_a_segment_of_format_6() {
    let fixture = Fixture::new();
    let (mut log, written) = flooded(&fixture, 8 << 20);
    let lines = search_host(&log.view(), "h/3");
    assert_eq!((versions(&fixture), lines.len()), (vec![5, 6], 2 * COUNT as usize / 20));
    assert!(all(&log.view()) == written);
    log.close(0).unwrap();
    let segment = &log.view().segments()[1];
    log.view().compress(segment, &mut Default::default(), &false.into()).unwrap();
    let file = std::fs::File::open(&fixture.files(".segment")[1]).unwrap();
    let table = compressed::BlockTable::read(&file, segment.header.name.salt).unwrap();
    assert_eq!(table.blocks.len(), 2, "compressing them again would merge the blocks");
    assert_eq!((versions(&fixture), search_host(&surveyed_view(&fixture), "h/3")), (vec![5, 6], lines));
}

#[test]
fn a_flood_that_fills_half_of_the_buffer_gets_its_frames_only_later() {
    let fixture = Fixture::new();
    // Each flood has about 150 kB.
    let (mut log, written) = flooded(&fixture, 256 << 10);
    log.close(0).unwrap();
    assert_eq!(versions(&fixture), [5]);
    log.view().compress(&log.view().segments()[0], &mut Default::default(), &false.into()).unwrap();
    assert!(versions(&fixture) == [6] && all(&surveyed_view(&fixture)) == written);
}

#[test]
fn a_rollback_converts_the_frames_of_a_segment_that_a_crash_left_open() {
    let fixture = Fixture::new();
    let (log, written) = flooded(&fixture, 8 << 20);
    drop(log);
    surveyed_view(&fixture).decompress_newer_than(5, |index| assert!(index.is_compressed)).unwrap();
    assert_eq!(versions(&fixture), [5, 5]);
    assert!(all(&surveyed_view(&fixture)) == written && !survey(&fixture, Trust::Nothing).findings.is_damage());
}

#[test]
fn a_rollback_gets_compressed_format_5_or_plain_records_around_a_gap() {
    let fixture = Fixture::new();
    let (view, written) = stored(&fixture);
    let path = &fixture.files(".segment")[0];
    let mut bytes = std::fs::read(path).unwrap();
    for expected_count in [1, 0] {
        let mut count = 0;
        surveyed_view(&fixture).decompress_newer_than(5, |_| count += 1).unwrap();
        assert_eq!((count, versions(&fixture)), (expected_count, vec![5]));
    }
    assert!(surveyed_view(&fixture).segments()[0].is_compressed() && fixture.files(".index").is_empty());
    assert!(all(&surveyed_view(&fixture)) == written && !survey(&fixture, Trust::Nothing).findings.is_damage());

    bytes[HEADER_BYTES + 500] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let mut lost = Vec::new();
    view.decompress_newer_than(5, |index| lost.extend(index.quarantined.iter().map(|it| it.from..it.until))).unwrap();
    assert_eq!((versions(&fixture), &lost[..]), (vec![2], std::slice::from_ref(&(0..2 * COUNT))));
}
