//! Tests segments that have both blocks and plain records.

use std::ops::Range;

use eventstream_core::frame::FLAG_ROW;
use eventstream_core::user::UserTag;
use eventstream_record::columns::{RowBuilder, SetBuilder};
use eventstream_record::schema::Schema;
use eventstream_record::set::RecordSet;
use eventstream_record::value::{Address, Value};
use eventstream_record::{PayloadQuery, WordFilter};

use super::*;
use crate::disk::{Disk as _, RealDisk};
use crate::format::{Form, HEADER_BYTES, SegmentHeader, checksum_body, encode_unplaced};
use crate::log::AppendClock;

/// Number of records in a batch that becomes a block.
const LARGE: u64 = 800;
/// The batches of [`flooded`], in three segments after the plain one.
const BATCHES: [u64; 9] = [3, LARGE, 2, LARGE, 700, 700, 1, LARGE, 5];
const COUNT: u64 = 3811;

fn flood_options() -> LogOptions {
    LogOptions { segment_bytes: 800 << 10, buffer_bytes: 8 << 20, ..options(Fsync::Always) }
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

/// Like [`write_batch`], with typed rows and sets in place of the objects, as they come from a worker.
fn write_rows(log: &mut EventLog, count: u64) -> Result<(), StorageError> {
    let (mut row, mut buffer, mut records) = (RowBuilder::new(1000), [0; 8192], Vec::new());
    let mut set = RecordSet::new(3, &[], Schema::json().warnings);
    let mut builder = SetBuilder::new(["n", "addr", "text"].into_iter().enumerate());
    let numbers = Vec::from_iter(log.next_offset()..log.next_offset() + count);
    // Of every hundred records, the first 60 form sets of up to 20.
    for numbers in numbers.chunk_by(|_, next| next % 100 < 60 && next % 20 > 0) {
        set.reset(numbers.len());
        set.fill(0, |row| Value::Unsigned(numbers[row]));
        set.fill(1, |row| Value::Address(Address::of_v4(0x0a00_0000 + numbers[row] as u32 % 7)));
        set.fill(2, |_| Value::Text(&[b'x'; 150]));
        builder.build_row(&set.row(0), &mut row);
        let length = match numbers.len() {
            1 => row.row().unwrap().write(&mut buffer).unwrap(),
            count => builder.write(&set, 0..count, &mut buffer, usize::MAX).unwrap(),
        };
        let start = records.len();
        let (flags, payload) =
            if numbers[0] % 100 == 99 { (0, payload(numbers[0])) } else { (FLAG_ROW, buffer[..length].to_vec()) };
        encode_unplaced(
            &mut records,
            Class::Transactional,
            &[&[flags, 0, 1, b't'], &payload[..]].concat(),
            UserTag::NONE,
            u64::MAX,
        );
        checksum_body(&mut records[start..]);
    }
    assert_eq!(log.append_unplaced(&records, &AppendClock::at(1000)).unwrap().bytes, records.len());
    log.write(log.next_offset() << 30)
}

fn flooded(fixture: &Fixture) -> EventLog {
    let (mut log, _) = fixture.open(&flood_options());
    log.compress_floods();
    log.view().set_pool(2, Vec::new());
    for (index, count) in BATCHES.into_iter().enumerate() {
        if matches!(index, 4 | 7) {
            log.roll().unwrap();
        }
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
    assert!(log.counts().bytes_written < 15 * COUNT, "{:?}", log.counts());
    assert_has_everything(&log.view());
    assert_has_everything(&surveyed(&fixture).0);
    log.close(0).unwrap();
    log.view().compress_closed().unwrap();
    assert_eq!(forms(&fixture), [Form::Compressed; 4]);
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
    let needed_bytes = || {
        let mut other = log.view().reader(Start::At(log.view().position(COUNT)), None).unwrap();
        other.read().unwrap();
        other.buffer_bytes()
    };
    let shared_bytes = needed_bytes();
    assert_eq!(needed_bytes(), shared_bytes);
    log.view().recent_blocks.clear();
    assert_ne!(needed_bytes(), shared_bytes, "only the late reader should have decoded the block");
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
        log.view().set_pool(seed % 2 * 8, Vec::new());
        for (index, count) in BATCHES.into_iter().enumerate().take(2 + seed % 7) {
            let _ = log.sync(0);
            fixture.disk.faults().fail_syncs((index == seed % 5).into());
            let _ = if seed % 3 == 0 { write_batch(&mut log, count) } else { write_rows(&mut log, 4 * count) };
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

#[test]
fn rows_keep_their_order_on_many_threads_and_for_a_reader_that_reads_ahead() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&LogOptions { segment_bytes: 8 << 20, ..flood_options() });
    log.view().set_pool(8, Vec::new());
    let (mut follower, mut followed) = (log.view().reader(Start::Earliest, None).unwrap(), Vec::new());
    for count in [1, 20_000, 3, 19_996] {
        write_rows(&mut log, count).and_then(|()| log.sync(0)).unwrap();
        followed.extend(drain(&mut follower));
    }
    log.roll().and_then(|()| write_rows(&mut log, 1)).and_then(|()| log.view().compress_closed()).unwrap();
    assert_eq!(forms(&fixture), [Form::Compressed, Form::Mixed]);
    assert!(followed == records(0..40_000) && all(&log.view()) == followed);
}

#[test]
fn a_filter_skips_blocks_and_hides_nothing_when_it_is_corrupt() {
    let (fixture, mut random) = (Fixture::new(), fastrand::Rng::with_seed(1));
    let (mut log, _) = fixture.open(&LogOptions { segment_bytes: 8 << 20, ..flood_options() });
    for number in 0..20_000 {
        let payload = format!(r#"{{"id":"request r{number}","n":{}}}"#, random.u64(..));
        append(&mut log, 1000, "t", payload.as_bytes()).unwrap();
    }
    log.close(0).and_then(|()| log.view().compress_closed()).unwrap();
    let find = || {
        let (mut query, mut offsets) = (PayloadQuery::new(None, None, 0).unwrap(), Vec::new());
        query.set_words(Vec::from_iter(WordFilter::new("R9000")));
        let mut search = log.view().search(Query::default()).with_matcher(query.matcher(), 1);
        while search.advance().unwrap().is_some() {
            offsets.extend(search.records().map(|record| record.offset));
        }
        (offsets, search.progress().scanned_records)
    };
    assert_eq!(find(), (vec![9000], 8192));
    let file = RealDisk.open(&fixture.files(".segment")[0]).unwrap();
    for block in crate::log::compressed::BlockTable::read(&*file, log.salt).unwrap().blocks {
        file.write_zeros(block.filter_position(), block.header.filter_bytes.into()).unwrap();
    }
    assert_eq!(find(), (vec![9000], 20_000));
    assert_eq!(surveyed(&fixture).1.lost_offsets(), [8192..8192, 16_384..16_384, 20_000..20_000]);
}
