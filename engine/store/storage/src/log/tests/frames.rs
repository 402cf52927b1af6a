//! Tests segments whose text is in frames: what a search reads, and corruption.

use eventstream_record::{PayloadQuery, WordFilter};

use super::super::super::disk::DiskFile as _;
use super::super::super::format::{BlockDecoder, BlockHeader, HEADER_BYTES, SegmentHeader};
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

/// Returns whether each block of the only segment has frames.
fn frames(fixture: &Fixture) -> Vec<bool> {
    let bytes = std::fs::read(&fixture.files(".segment")[0]).unwrap();
    let salt = SegmentHeader::decode_any(&bytes).unwrap().0.name.salt;
    let mut rest = &bytes[HEADER_BYTES..];
    let next = || {
        let (header, body) = BlockHeader::split(rest, salt)?;
        let mut decoder = BlockDecoder::default();
        decoder.body = body.to_vec();
        decoder.open_verified(&header, None).and_then(|()| decoder.load_lists()).unwrap();
        rest = &rest[header.block_bytes() as usize..];
        Some(decoder.has_frames())
    };
    std::iter::from_fn(next).collect()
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
    assert_eq!((frames(&fixture), &all(&view)), (vec![true], &written));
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
fn a_flood_gets_its_frames_at_once() {
    let fixture = Fixture::new();
    let (mut log, written) = flooded(&fixture, 8 << 20);
    let lines = search_host(&log.view(), "h/3");
    assert_eq!((frames(&fixture), lines.len()), (vec![false, true, true], 2 * COUNT as usize / 20));
    assert!(all(&log.view()) == written);
    log.close(0).unwrap();
    log.view().compress_closed().unwrap();
    assert_eq!(frames(&fixture), [false, true, true], "compressing them again would merge the blocks");
    assert_eq!(search_host(&surveyed_view(&fixture), "h/3"), lines);
}

#[test]
fn a_flood_that_fills_half_of_the_buffer_gets_its_frames_only_later() {
    let fixture = Fixture::new();
    // Each flood has about 150 kB.
    let (mut log, written) = flooded(&fixture, 256 << 10);
    log.close(0).unwrap();
    assert_eq!(frames(&fixture), [false; 3]);
    log.view().compress(&log.view().segments()[0], &mut Default::default(), &false.into()).unwrap();
    assert!(frames(&fixture).contains(&true) && all(&surveyed_view(&fixture)) == written);
}
