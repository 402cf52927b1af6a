//! Tests segments that have both blocks and plain records.

use std::ops::Range;

use super::*;
use crate::disk::RealDisk;
use crate::format::{Form, HEADER_BYTES, SegmentHeader};

/// Number of records in a batch that becomes a block.
const LARGE: u64 = 800;
/// The batches of [`flooded`], which fill two and a half segments.
const BATCHES: [u64; 9] = [3, LARGE, 2, LARGE, 700, 700, 1, LARGE, 5];
const COUNT: u64 = 3811;

fn flood_options() -> LogOptions {
    LogOptions { segment_bytes: 400 << 10, buffer_bytes: 8 << 20, ..options(Fsync::Always) }
}

fn payload(number: u64) -> Vec<u8> {
    let text = format!(r#"{{"n":{number},"addr":"10.0.0.{}","text":"{}"}}"#, number % 7, "x".repeat(150));
    text.as_bytes()[usize::from(number % 100 == 99)..].to_vec()
}

fn records(numbers: Range<u64>) -> Vec<Seen> {
    numbers.map(|number| Seen::Record(number, payload(number))).collect()
}

fn write_batch(log: &mut EventLog, count: u64) -> Result<(), StorageError> {
    for number in log.next_offset()..log.next_offset() + count {
        append(log, 1000 + number, &format!("t/{}", number / 1000), &payload(number)).unwrap();
    }
    log.write(log.next_offset() << 30)
}

fn flooded(fixture: &Fixture) -> EventLog {
    let (mut log, _) = fixture.open(&flood_options());
    log.compress_floods();
    for count in BATCHES {
        write_batch(&mut log, count).and_then(|()| log.sync(0)).unwrap();
    }
    log
}

fn forms(fixture: &Fixture) -> Vec<Form> {
    let form = |path| SegmentHeader::decode_any(&std::fs::read(path).unwrap()).unwrap().1;
    fixture.files(".segment").into_iter().map(form).collect()
}

fn surveyed(fixture: &Fixture) -> (Arc<View>, Findings) {
    let survey = Survey::of(&RealDisk, &fixture.directory(), "test", Trust::Nothing).unwrap();
    let (view, findings) = survey.into_view(Arc::new(RealDisk), fixture.directory(), "test");
    (Arc::new(view), findings)
}

fn searched(view: &Arc<View>, newest_first: bool) -> Vec<Seen> {
    let (mut search, mut seen) = (view.search(Query { newest_first, ..Query::default() }), Vec::new());
    while let Some(step) = search.advance().unwrap() {
        seen.extend(search.records().map(|record| Seen::Record(record.offset, record.event().payload().to_vec())));
        if let Searched::Corrupt(gap) = step {
            seen.push(Seen::Gap(gap.from, gap.until));
        }
    }
    assert_eq!(search.progress().done_records, search.progress().total_records);
    if newest_first {
        seen.reverse();
    }
    seen
}

fn assert_has_everything(view: &Arc<View>) {
    for start in [0, 3, 4, 802, 803, 805, 2000, COUNT - 1, COUNT] {
        for from in [Start::At(view.position(start)), Start::Time(1000 + start)] {
            assert!(drain(&mut view.reader(from, None).unwrap()) == records(start..COUNT), "{from:?}");
        }
    }
    assert!(drain(&mut view.reader(Start::Earliest, TopicFilter::parse("t/2").ok()).unwrap()) == records(2000..3000));
    assert!(searched(view, false) == records(0..COUNT) && searched(view, true) == records(0..COUNT));
}

#[test]
fn a_flood_is_written_as_blocks_and_reads_the_same_in_every_form() {
    let fixture = Fixture::new();
    let mut log = flooded(&fixture);
    assert_eq!(forms(&fixture), [Form::Plain, Form::Mixed, Form::Mixed, Form::Mixed]);
    assert!(log.counts().bytes_written < 10 * COUNT, "{:?}", log.counts());
    assert_has_everything(&log.view());
    assert_has_everything(&surveyed(&fixture).0);
    log.close(0).unwrap();
    log.view().compress_closed().unwrap();
    assert_eq!(forms(&fixture), [Form::Compressed, Form::Compressed, Form::Compressed, Form::Mixed]);
    assert_has_everything(&fixture.open(&flood_options()).0.view());
    surveyed(&fixture).0.decompress(|_| {}).unwrap();
    assert_eq!(forms(&fixture), [Form::Plain; 4]);
    let (log, recovery) = fixture.open(&flood_options());
    assert!(recovery.clean && surveyed(&fixture).1 == Findings::default(), "{recovery:?}");
    assert_has_everything(&log.view());
}

#[test]
fn followers_get_blocks_from_memory_and_can_free_their_buffers_anywhere() {
    let fixture = Fixture::new();
    let mut log = flooded(&fixture);
    let mut reader = log.view().reader(Start::At(log.view().position(COUNT - 10)), None).unwrap();
    assert_eq!(drain(&mut reader).len(), 10);
    reader.free_buffers();
    write_batch(&mut log, 700).and_then(|()| log.sync(0)).unwrap();
    reader.read().unwrap();
    let shared_bytes = reader.buffer_bytes();
    log.view().recent_blocks.clear();
    let mut late = log.view().reader(Start::At(log.view().position(COUNT)), None).unwrap();
    late.read().unwrap();
    assert!(late.buffer_bytes() > shared_bytes + 50_000, "only the late reader should have printed the payloads");
    reader.free_buffers();
    let mut fork = reader.fork(COUNT + 1, TopicFilter::parse("#").unwrap());
    assert!([&mut reader, &mut fork].into_iter().all(|reader| drain(reader) == records(COUNT + 1..COUNT + 700)));
}

#[test]
fn corruption_costs_at_most_one_block_and_is_reported() {
    let fixture = Fixture::new();
    flooded(&fixture).close(0).unwrap();
    let path = &fixture.files(".segment")[1];
    let intact = std::fs::read(path).unwrap();
    std::fs::remove_file(&fixture.files(".index")[1]).unwrap();
    for position in [0, HEADER_BYTES + 9].into_iter().chain((1..8).map(|eighth| intact.len() * eighth / 8)) {
        let mut bytes = intact.clone();
        bytes[position] ^= 0x10;
        std::fs::write(path, &bytes).unwrap();
        let (view, findings) = surveyed(&fixture);
        let lost = findings.lost_offsets().pop().unwrap_or_else(|| panic!("byte {position} is not reported"));
        assert!(lost.end - lost.start <= LARGE, "byte {position}: {findings}");
        let gap = (!lost.is_empty()).then_some(Seen::Gap(lost.start, lost.end));
        let expected = [records(0..lost.start), Vec::from_iter(gap), records(lost.end..COUNT)].concat();
        assert!(
            [all(&view), searched(&view, false), searched(&view, true)].iter().all(|seen| *seen == expected),
            "{position}"
        );
    }
}

#[test]
fn synced_blocks_survive_failed_syncs_and_power_failures() {
    let mut torn_count = 0;
    for seed in 0..24 {
        let fixture = Fixture::new();
        let (mut log, _) = fixture.open(&LogOptions { fsync: Fsync::Every(1), ..flood_options() });
        log.compress_floods();
        for (index, count) in BATCHES.into_iter().enumerate().take(2 + seed % 7) {
            let _ = log.sync(0);
            fixture.disk.faults().fail_syncs((index == seed % 5).into());
            let _ = write_batch(&mut log, count);
        }
        let durable = log.durable_offset();
        drop(log);
        power_cut(&fixture.scratch.path().join("journal"), &fixture.directory(), seed as u64).unwrap();
        let (log, recovery) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), flood_options()).unwrap();
        let seen = all(&log.view());
        assert!(seen[..durable as usize] == records(0..durable), "seed {seed}: {recovery:?}");
        assert!(seen.iter().all(|item| !matches!(item, Seen::Record(number, found) if *found != payload(*number))));
        torn_count += recovery.findings.cut.len();
    }
    assert!(torn_count > 0, "no power failure tore a write");
}
