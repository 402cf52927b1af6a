//! Tests the log's guarantees on healthy and faulty disks.

mod catalog;
mod compression;
mod failing;
mod floods;
mod frames;
mod model;
mod power;
mod prewriting;
mod reading;
mod searching;
mod times;
mod work;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_core::frame::Class;
use tempfile::TempDir;

use super::super::disk::{Disk, FaultyDisk, RealDisk, power_cut};
use super::super::error::StorageError;
use super::super::format::Record;
use super::super::testing::frame;
use super::super::topics::TopicFilter;
use super::*;

/// A temporary stream directory on a journaling `FaultyDisk`.
struct Fixture {
    scratch: TempDir,
    disk: FaultyDisk,
}

impl Fixture {
    fn new() -> Self {
        let scratch = TempDir::new().unwrap();
        let disk = FaultyDisk::new(&scratch.path().join("journal")).unwrap();
        Self { scratch, disk }
    }

    fn directory(&self) -> PathBuf {
        self.scratch.path().join("stream")
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    fn open(&self, options: &LogOptions) -> (EventLog, Recovery) {
        EventLog::open(self.disk(), &self.directory(), options.clone()).unwrap()
    }

    fn files(&self, ending: &str) -> Vec<PathBuf> {
        files(&self.directory(), ending)
    }
}

fn files(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> = entries.filter(|path| path.to_str().unwrap().ends_with(ending)).collect();
    files.sort();
    files
}

/// Size of the records that [`put`] writes, in bytes.
const RECORD: u64 = 48;

/// Returns options with small segments and buffers, which fill up quickly.
fn options(fsync: Fsync) -> LogOptions {
    LogOptions { fsync, segment_bytes: 4096, buffer_bytes: 2048, ..LogOptions::new("test") }
}

fn append(log: &mut EventLog, time_ns: u64, topic: &str, payload: &[u8]) -> Result<u64, Refused> {
    log.append(&Record::event(time_ns, Class::Transactional, &frame(topic, payload)))
}

/// Appends a record whose payload is `number`, and syncs it.
fn put(log: &mut EventLog, number: u64) -> u64 {
    let offset = append(log, number, "t", &number.to_be_bytes()).unwrap();
    log.write(number).unwrap();
    log.sync(number).unwrap();
    offset
}

fn put_all(log: &mut EventLog, numbers: std::ops::Range<u64>) {
    for number in numbers {
        assert_eq!(put(log, number), number);
    }
}

/// An item returned by a reader: a record's offset and payload, or a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seen {
    Record(u64, Vec<u8>),
    Gap(u64, u64),
}

fn drain(reader: &mut Reader) -> Vec<Seen> {
    let mut seen = Vec::new();
    while let Some(item) = reader.read().unwrap() {
        seen.push(match item {
            Item::Record(record) => Seen::Record(record.offset, record.event().payload().to_vec()),
            Item::Gap(gap) => Seen::Gap(gap.from, gap.until),
        });
    }
    seen
}

fn survey(fixture: &Fixture, trust: Trust) -> Survey {
    Survey::of(&RealDisk, &fixture.directory(), "test", trust).unwrap()
}

fn surveyed_view(fixture: &Fixture) -> Arc<View> {
    Arc::new(survey(fixture, Trust::Indexes).into_view(Arc::new(RealDisk), fixture.directory(), "test").0)
}

/// Runs a search to its end. Returns the matches and gaps, and the final progress.
fn run_search(mut search: Search) -> (Vec<Seen>, SearchProgress) {
    let mut seen = Vec::new();
    while let Some(step) = search.advance().unwrap() {
        if let Searched::Corrupt(gap) | Searched::Expired(gap) = step {
            seen.push(Seen::Gap(gap.from, gap.until));
        }
        seen.extend(search.records().map(|record| Seen::Record(record.offset, record.event().payload().to_vec())));
    }
    let progress = search.progress();
    assert_eq!(progress.done_records, progress.total_records);
    (seen, progress)
}

fn all(view: &Arc<View>) -> Vec<Seen> {
    drain(&mut view.reader(Start::Earliest, None).unwrap())
}

fn numbered(numbers: impl IntoIterator<Item = u64>) -> Vec<Seen> {
    numbers.into_iter().map(|number| Seen::Record(number, number.to_be_bytes().to_vec())).collect()
}

#[test]
fn offsets_continue_after_restart_and_a_crash_starts_an_epoch() {
    let fixture = Fixture::new();
    let (mut log, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.clean, recovery.epoch, recovery.next_offset), (true, 1, 0));
    put_all(&mut log, 0..5);
    log.close(9).unwrap();
    let (mut log, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.clean, recovery.epoch, recovery.next_offset), (true, 1, 5));
    put_all(&mut log, 5..8);
    drop(log);
    let (mut log, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.clean, recovery.epoch, recovery.next_offset), (false, 2, 8));
    assert_eq!(put(&mut log, 8), 8);
    assert_eq!(all(&log.view()), numbered(0..9));
    // Opening and closing the log without writing does not change the epoch.
    log.close(9).unwrap();
    drop(fixture.open(&options(Fsync::Always)).0.close(9));
    let (log, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.clean, recovery.epoch, recovery.next_offset), (true, 2, 9));
    assert_eq!(all(&log.view()), numbered(0..9));
    // A crash recorded in the run file also starts a new epoch.
    let (_, recovery) = fixture.open(&LogOptions { after_crash: true, ..options(Fsync::Always) });
    assert_eq!((recovery.clean, recovery.epoch), (false, 3));
}

#[test]
fn truncated_positions_are_rejected() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Never));
    put_all(&mut log, 0..10);
    drop(log);
    // The last records never reached the disk.
    let segment = fixture.files(".segment").pop().unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(segment).unwrap();
    file.set_len(128 + RECORD * 6 + 10).unwrap();
    let (mut log, recovery) = fixture.open(&options(Fsync::Never));
    assert_eq!((recovery.next_offset, recovery.findings.cut.len()), (6, 1), "{recovery:?}");
    assert_eq!(put(&mut log, 6), 6);
    let view = log.view();
    let from = |epoch, offset| view.reader(Start::At(Position { epoch, offset }), None);
    assert_eq!(drain(&mut from(1, 4).unwrap()), numbered(4..7));
    assert_eq!(drain(&mut from(1, 6).unwrap()), numbered(6..7));
    let first_valid = Position { epoch: 2, offset: 6 };
    assert_eq!(from(1, 7).err(), Some(Truncated { first_valid }));
    assert_eq!(drain(&mut from(2, 7).unwrap()), []);
    assert_eq!(from(2, 8).err(), Some(Truncated { first_valid: Position { epoch: 2, offset: 7 } }));
    assert_eq!(from(3, 0).err(), Some(Truncated { first_valid: Position { epoch: 2, offset: 7 } }));
}

#[test]
fn missing_index_files_are_rebuilt() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..200);
    let (segments, indexes) = (fixture.files(".segment"), fixture.files(".index"));
    assert!(segments.len() > 2 && indexes.len() == segments.len() - 1, "{segments:?} {indexes:?}");
    assert_eq!(all(&log.view()), numbered(0..200));
    log.close(200).unwrap();
    std::fs::remove_file(&indexes[0]).unwrap();
    std::fs::write(&indexes[1], b"esc-idx\nwhatever").unwrap();
    let (log, recovery) = fixture.open(&options(Fsync::Always));
    assert!(recovery.clean && recovery.findings == Findings::default(), "{recovery:?}");
    assert_eq!(all(&log.view()), numbered(0..200));
    // The next recovery rewrites the index files.
    drop(log);
    let _ = fixture.open(&LogOptions { after_crash: true, ..options(Fsync::Always) });
    assert!(Index::decode(&std::fs::read(&indexes[0]).unwrap()).is_some());
    assert!(Index::decode(&std::fs::read(&indexes[1]).unwrap()).is_some());
}

#[test]
fn retention_deletes_by_size_and_by_age() {
    let fixture = Fixture::new();
    let hour = 3_600_000_000_000;
    let by_bytes = LogOptions { retention_bytes: 9000, ..options(Fsync::Always) };
    let (mut log, _) = fixture.open(&by_bytes);
    put_all(&mut log, 0..300);
    let mut removed = 0;
    log.retain(0, 0, |segment| removed += segment.next_offset() - segment.base_offset()).unwrap();
    let bytes: u64 = fixture.files(".segment").iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(removed > 100 && bytes <= 9000 + 4096, "{removed} {bytes}");
    assert_eq!(log.view().earliest().offset, removed);
    assert_eq!(all(&log.view()), numbered(removed..300));
    // A reader that starts at a deleted offset gets a gap.
    let mut reader = log.view().reader(Start::At(Position { epoch: 1, offset: 3 }), None).unwrap();
    assert_eq!(drain(&mut reader)[0], Seen::Gap(3, removed));
    log.close(0).unwrap();

    let by_age = LogOptions { retention_age: Some(std::time::Duration::from_secs(3600)), ..options(Fsync::Always) };
    let (mut log, _) = fixture.open(&by_age);
    let kept = log.view().segments().len();
    log.retain(hour, 0, |_| panic!("young")).unwrap();
    append(&mut log, 3 * hour, "t", &300_u64.to_be_bytes()).unwrap();
    log.write(0).unwrap();
    log.sync(0).unwrap();
    let mut gone = 0;
    log.retain(2 * hour, 0, |_| gone += 1).unwrap();
    assert_eq!(gone, kept);
    assert_eq!(all(&log.view()), numbered(300..301));
    // The last segment of an idle stream also expires. Offsets continue, even after a restart.
    let mut gone = 0;
    log.retain(5 * hour, 0, |segment| gone += segment.next_offset() - segment.base_offset()).unwrap();
    log.retain(9 * hour, 0, |_| panic!("an empty segment must not be deleted")).unwrap();
    assert_eq!((gone, all(&log.view()), log.last_record_ns()), (1, vec![], None));
    log.close(0).unwrap();
    let (mut log, recovery) = fixture.open(&by_age);
    assert!(recovery.clean && fixture.files(".segment").len() == 1, "{recovery:?}");
    assert_eq!(append(&mut log, 9 * hour, "t", &301_u64.to_be_bytes()), Ok(301));
    log.write(0).unwrap();
    log.sync(0).unwrap();
    log.retain(9 * hour, 0, |_| {}).unwrap();
    assert_eq!(all(&log.view()), numbered(301..302));
}

#[test]
fn future_timestamp_affects_neither_retention_nor_seeks() {
    const HOUR: u64 = 3_600_000_000_000;
    let fixture = Fixture::new();
    let by_age = LogOptions { retention_age: Some(std::time::Duration::from_secs(7200)), ..options(Fsync::Always) };
    let (mut log, _) = fixture.open(&by_age);
    let now = eventstream_core::clock::unix_now();
    // Write twenty hours of records, one of them dated a year in the future.
    let time = |number: u64| now - 20 * HOUR + number * HOUR / 10;
    for number in 0..200 {
        let time_ns = if number == 20 { now + 365 * 24 * HOUR } else { time(number) };
        append(&mut log, time_ns, "t", &number.to_be_bytes()).unwrap();
        log.write(0).unwrap();
        log.sync(0).unwrap();
    }
    assert!(log.view().segments().len() > 2, "the test needs several segments");
    for from in [0, 10, 21, 90, 199] {
        let mut reader = log.view().reader(Start::Time(time(from)), None).unwrap();
        let first = drain(&mut reader).into_iter().next();
        assert_eq!(first, numbered(from..from + 1).pop(), "from {from}");
    }
    log.retain(now, 0, |_| {}).unwrap();
    let left = log.view().earliest().offset;
    assert!((21..=180).contains(&left), "{left}");
    // A future timestamp on the very last record must not keep its segment from expiring either.
    append(&mut log, now + 365 * 24 * HOUR, "t", &200_u64.to_be_bytes()).unwrap();
    log.write(0).unwrap();
    log.sync(0).unwrap();
    log.retain(now, 0, |_| {}).unwrap();
    assert_eq!(all(&log.view()).len() as u64, 201 - left);
    log.retain(now + 3 * HOUR, 0, |_| {}).unwrap();
    assert_eq!(all(&log.view()), []);
}

#[test]
fn zeroed_closed_segment_is_reported_as_corrupt() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..200);
    log.close(0).unwrap();
    let bases: Vec<u64> = log.view().segments().iter().map(|segment| segment.base_offset()).collect();
    let (segments, indexes) = (fixture.files(".segment"), fixture.files(".index"));
    for closed in 0..2 {
        let whole = std::fs::read(&segments[closed]).unwrap();
        std::fs::write(&segments[closed], vec![0; whole.len()]).unwrap();
        for has_index in [true, false] {
            let index = std::fs::read(&indexes[closed]).unwrap();
            if !has_index {
                std::fs::remove_file(&indexes[closed]).unwrap();
            }
            for trust in [Trust::Indexes, Trust::Nothing] {
                let survey = Survey::of(&*fixture.disk(), &fixture.directory(), "test", trust).unwrap();
                let missing = [Missing { from: bases[closed], until: bases[closed + 1] }];
                assert_eq!(survey.findings.missing, missing, "segment {closed}, index {has_index}, {trust:?}");
                assert!(survey.findings.discarded.is_empty() && survey.findings.headers.len() == 1);
            }
            std::fs::write(&indexes[closed], index).unwrap();
        }
        std::fs::write(&segments[closed], whole).unwrap();
    }
}

#[test]
fn new_stream_survives_a_power_failure() {
    let fixture = Fixture::new();
    for seed in 0..16 {
        let root = fixture.scratch.path().join(format!("data-{seed}"));
        let journal = fixture.scratch.path().join(format!("journal-{seed}"));
        let disk = Arc::new(FaultyDisk::new(&journal).unwrap());
        let (mut log, _) = EventLog::open(disk, &root.join("log/orders"), options(Fsync::Always)).unwrap();
        put_all(&mut log, 0..3);
        drop(log);
        power_cut(&journal, &root, seed).unwrap();
        let (log, _) = EventLog::open(fixture.disk(), &root.join("log/orders"), options(Fsync::Always)).unwrap();
        assert_eq!(all(&log.view()), numbered(0..3), "seed {seed}");
    }
}

#[test]
fn oversized_records_are_refused() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    assert_eq!(append(&mut log, 0, "t", &[0; 3000]), Err(Refused::TooLarge));
    assert_eq!(append(&mut log, 0, "t", &[0; 1900]), Ok(0));
    assert_eq!(append(&mut log, 0, "t", &[0; 1900]), Err(Refused::Full));
    log.write(0).unwrap();
    assert_eq!(append(&mut log, 0, "t", &[0; 1900]), Err(Refused::Full), "not durable yet");
    log.sync(0).unwrap();
    assert_eq!(append(&mut log, 0, "t", &[0; 1900]), Ok(1));
}

#[test]
fn sync_deadline_follows_the_policy() {
    let fixture = Fixture::new();
    for (number, fsync) in [Fsync::Always, Fsync::Every(50), Fsync::Never].into_iter().enumerate() {
        let directory = fixture.scratch.path().join(format!("due-{number}"));
        let (mut log, _) = EventLog::open(fixture.disk(), &directory, options(fsync)).unwrap();
        assert_eq!(log.due(100), None);
        append(&mut log, 0, "t", b"").unwrap();
        log.write(100).unwrap();
        append(&mut log, 0, "t", b"").unwrap();
        log.write(120).unwrap();
        let due = [Some(130), Some(150), None][number];
        assert_eq!((log.due(130), log.durable_offset()), (due, [0, 0, 2][number]));
        log.sync(130).unwrap();
        assert_eq!((log.due(130), log.durable_offset()), (None, 2));
    }
}

#[test]
fn sync_is_early_on_request_or_half_full_buffer() {
    let fixture = Fixture::new();
    let (mut log, _) = EventLog::open(fixture.disk(), fixture.scratch.path(), options(Fsync::Every(50))).unwrap();
    log.expedite_sync(90);
    assert_eq!(log.due(90), None, "nothing has been written");
    append(&mut log, 0, "t", b"").unwrap();
    log.write(100).unwrap();
    assert_eq!(log.due(100), Some(150));
    log.expedite_sync(120);
    assert_eq!(log.due(120), Some(120));
    log.sync(120).unwrap();
    // Two of these records fill more than half of the buffer.
    for (now, due) in [(200, 250), (210, 210)] {
        append(&mut log, 0, "t", &[0; 500]).unwrap();
        log.write(now).unwrap();
        assert_eq!(log.due(now), Some(due));
    }
}
