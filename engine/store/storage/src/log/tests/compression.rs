//! Tests compressed segments: reading them, replacing plain segments, and the effects of faults and corruption.

use std::sync::atomic::AtomicBool;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use proptest::prelude::*;
use rustix::io::Errno;

use super::super::super::format::{BLOCK_HEADER_BYTES, Contents, HEADER_BYTES, LetterQueue, Reference, SegmentHeader};
use super::*;

/// Number of records that [`large`] writes. They fill two segments of three blocks each, and start a third.
const COUNT: u64 = 180;
/// Number of such records in a block.
const BLOCK: u64 = 27;

fn large_options() -> LogOptions {
    LogOptions { segment_bytes: 800_000, buffer_bytes: 4 << 20, ..options(Fsync::Always) }
}

fn large_records(numbers: impl IntoIterator<Item = u64>) -> Vec<Seen> {
    numbers.into_iter().map(|number| Seen::Record(number, number.to_be_bytes().repeat(1250))).collect()
}

fn large(fixture: &Fixture) -> EventLog {
    let (mut log, _) = fixture.open(&large_options());
    for number in 0..COUNT {
        append(&mut log, 1000 + number, &format!("t/{}", number / BLOCK), &number.to_be_bytes().repeat(1250)).unwrap();
    }
    log.write(0).unwrap();
    log.sync(0).unwrap();
    log
}

fn compressed_count(fixture: &Fixture) -> usize {
    survey(fixture, Trust::Indexes).segments.iter().filter(|found| found.index.is_compressed).count()
}

/// Returns every field of every record, as text.
fn dump(view: &Arc<View>) -> Vec<String> {
    let mut reader = view.reader(Start::Earliest, None).unwrap();
    std::iter::from_fn(|| reader.read().unwrap().map(|item| format!("{item:?}"))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_field_survives_compression(
        records in prop::collection::vec(
            (any::<u64>(), any::<Option<[u8; 16]>>(), any::<Option<u64>>(), "[ab/]{1,9}", 0..300usize, any::<Option<u32>>()),
            40..120,
        ),
    ) {
        let fixture = Fixture::new();
        let (mut log, _) = fixture.open(&LogOptions { buffer_bytes: 1 << 20, ..options(Fsync::Always) });
        for (time_ns, id, sent_time_ns, topic, size, epoch) in records {
            let (mut frame, header) = (Vec::new(), FrameHeader { id, sent_time_ns, ..FrameHeader::new(Priority::High) });
            encode(&mut frame, &header, topic.as_bytes(), &vec![size as u8; size]);
            let reference = epoch.map(|epoch| Reference { queue: LetterQueue::Shed, epoch, offset: time_ns });
            log.append(&Record { reference, ..Record::event(time_ns, Class::ALL[1 + size % 2], &frame) }).unwrap();
        }
        log.close(0).unwrap();
        let plain = dump(&log.view());
        log.view().compress_closed().unwrap();
        prop_assert_eq!(compressed_count(&fixture), fixture.files(".segment").len());
        prop_assert_eq!(&dump(&log.view()), &plain);
        prop_assert_eq!(&dump(&surveyed_view(&fixture)), &plain);
    }
}

#[test]
fn readers_seek_and_filter_in_compressed_segments() {
    let fixture = Fixture::new();
    let mut log = large(&fixture);
    log.view().compress_closed().unwrap();
    log.close(0).unwrap();
    assert_eq!((compressed_count(&fixture), fixture.files(".index").len()), (2, 1));
    let (log, recovery) = fixture.open(&large_options());
    assert!(recovery.clean && recovery.findings == Findings::default(), "{recovery:?}");
    let view = log.view();
    for start in [0, 1, BLOCK - 1, BLOCK, 78, 79, 80, 157, 158, COUNT] {
        for from in [Start::At(view.position(start)), Start::Time(1000 + start)] {
            assert_eq!(drain(&mut view.reader(from, None).unwrap()), large_records(start..COUNT), "{from:?}");
        }
    }
    let mut reader = view.reader(Start::Earliest, Some(TopicFilter::parse("t/2").unwrap())).unwrap();
    assert_eq!((reader.read_before(10).unwrap().is_none(), reader.offset()), (true, 10));
    assert_eq!(drain(&mut reader), large_records(2 * BLOCK..3 * BLOCK));
    assert_eq!(drain(&mut view.reader(Start::Earliest, None).unwrap().needing(Contents::IDS)), []);
}

#[test]
fn readers_continue_while_their_segment_is_replaced() {
    let fixture = Fixture::new();
    let mut log = large(&fixture);
    let mut reader = log.view().reader(Start::Earliest, None).unwrap();
    let mut outside = surveyed_view(&fixture).reader(Start::Earliest, None).unwrap();
    reader.read().unwrap();
    log.view().compress_closed().unwrap();
    let mut fork = reader.fork(1, TopicFilter::parse("#").unwrap());
    log.retain(0, 0, |_| panic!("nothing has expired")).unwrap();
    assert!(log.view().segments()[0].is_compressed());
    assert_eq!((drain(&mut reader), drain(&mut fork)), (large_records(1..COUNT), large_records(1..COUNT)));
    assert_eq!(drain(&mut outside), large_records(0..COUNT));
}

#[test]
fn retention_counts_compressed_bytes_and_a_deleted_segment_stays_deleted() {
    let fixture = Fixture::new();
    let mut log = large(&fixture);
    let (view, waiting) = (log.view(), log.view().compressible());
    view.compress(&waiting[1], &mut Default::default(), &AtomicBool::new(false)).unwrap().unwrap();
    log.set_retention(300_000, None);
    // Delay the deletion of the file, as if the compression thread were about to rename it.
    let names = view.names.lock().unwrap();
    log.retain(0, 0, |_| {}).unwrap();
    drop(names);
    assert_eq!(view.compress(&waiting[0], &mut Default::default(), &AtomicBool::new(false)).unwrap(), None);
    log.retain(0, 0, |_| {}).unwrap();
    assert_eq!(view.compress(&waiting[0], &mut Default::default(), &AtomicBool::new(false)).unwrap(), None);
    assert_eq!(all(&surveyed_view(&fixture)), large_records(waiting[1].base_offset()..COUNT));
    assert!(fixture.files("replacement").is_empty());
}

#[test]
fn a_corrupt_segment_is_not_compressed() {
    let fixture = Fixture::new();
    let log = large(&fixture);
    let path = &fixture.files(".segment")[0];
    let mut bytes = std::fs::read(path).unwrap();
    bytes[400_000] ^= 1;
    std::fs::write(path, &bytes).unwrap();
    let (mut buffers, stop) = Default::default();
    let mut compress = |index: usize| log.view().compress(&log.view().segments()[index], &mut buffers, &stop);
    let error = compress(0).unwrap_err().to_string();
    assert!(error.contains("the record at offset 39 is corrupt"), "{error}");
    assert!(std::fs::read(path).unwrap() == bytes && fixture.files("replacement").is_empty());

    // The failure must leave no records in the buffers.
    compress(1).unwrap();
    let first = log.view().segments()[1].base_offset();
    assert!(all(&surveyed_view(&fixture)).ends_with(&large_records(first..COUNT)));
}

#[test]
fn corruption_anywhere_costs_at_most_one_block_and_is_reported() {
    let fixture = Fixture::new();
    let mut log = large(&fixture);
    log.view().compress_closed().unwrap();
    log.close(0).unwrap();
    let path = &fixture.files(".segment")[0];
    let intact = std::fs::read(path).unwrap();
    let (mut lossless, mut lossy) = (0, 0);
    // Hit the segment header, a block header, the table and the trailer, and then some bodies.
    let metadata = [0, HEADER_BYTES + 9, intact.len() - 2 * BLOCK_HEADER_BYTES, intact.len() - 1];
    for position in metadata.into_iter().chain((1..6).map(|sixth| intact.len() * sixth / 6)) {
        let mut bytes = intact.clone();
        bytes[position] ^= 0x10;
        std::fs::write(path, &bytes).unwrap();
        let findings = survey(&fixture, Trust::Nothing).findings;
        assert!(findings.is_damage(), "byte {position}");
        let (log, _) = fixture.open(&LogOptions { after_crash: position == 0, ..large_options() });
        let expected = match findings.quarantined.iter().find(|found| found.range.from < found.range.until) {
            Some(Damaged { range: Quarantined { from, until, .. }, .. }) => {
                assert!(until - from <= BLOCK, "byte {position}: {findings}");
                lossy += 1;
                [large_records(0..*from), vec![Seen::Gap(*from, *until)], large_records(*until..COUNT)].concat()
            }
            None => {
                lossless += 1;
                large_records(0..COUNT)
            }
        };
        assert!(all(&log.view()) == expected, "byte {position}: {findings}");
        assert!(std::fs::read(path).unwrap() == bytes, "recovery must not modify the file");
    }
    assert!(lossless >= 4 && lossy >= 3, "{lossless} {lossy}");

    // Lose the segment header, the first block's header, and everything after the middle of the last block.
    let mut bytes = intact[..intact.len() - 4 * BLOCK_HEADER_BYTES - 10].to_vec();
    bytes[..HEADER_BYTES + 20].fill(0);
    std::fs::write(path, &bytes).unwrap();
    let rest = [large_records(BLOCK..2 * BLOCK), vec![Seen::Gap(2 * BLOCK, 79)], large_records(79..COUNT)].concat();
    let expected = [vec![Seen::Gap(0, BLOCK)], rest].concat();
    assert!(all(&fixture.open(&large_options()).0.view()) == expected);
    assert!(all(&surveyed_view(&fixture)) == expected && survey(&fixture, Trust::Nothing).findings.is_damage());
}

#[test]
fn disk_faults_leave_the_plain_segment_and_a_retry_succeeds() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..100);
    let faults = fixture.disk.faults();
    let cases: [&dyn Fn(bool); 3] =
        [&|on| faults.fill(on), &|on| faults.fail_writes(on.then_some(Errno::IO)), &|on| faults.fail_syncs(on.into())];
    for fault in cases {
        fault(true);
        assert!(log.view().compress_closed().is_err());
        fault(false);
        assert_eq!((compressed_count(&fixture), fixture.files("replacement").len()), (0, 0));
    }
    let stopped = log.view().compress(&log.view().compressible()[0], &mut Default::default(), &AtomicBool::new(true));
    assert_eq!(stopped.unwrap_err().error.kind(), std::io::ErrorKind::Interrupted);
    assert!(fixture.files("replacement").is_empty());
    log.view().compress_closed().unwrap();
    assert_eq!((compressed_count(&fixture), all(&log.view())), (1, numbered(0..100)));
}

/// A compressed segment must keep its name and have an intact header, because that is what makes released engines
/// refuse the directory.
#[test]
fn older_engines_see_an_unsupported_version() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..100);
    let names = fixture.files(".segment");
    log.view().compress_closed().unwrap();
    assert_eq!(fixture.files(".segment"), names);
    assert!(SegmentHeader::is_of_another_version(&std::fs::read(&names[0]).unwrap()));
}
