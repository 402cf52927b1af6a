//! Tests direct writes: their coherence with the page cache, their limits, and power failures.

use super::super::super::disk::RealDisk;
use super::*;

fn open(disk: Arc<dyn Disk>, directory: &Path, fsync: Fsync) -> EventLog {
    let options = LogOptions { fsync, segment_bytes: 8 << 20, ..LogOptions::new("test") };
    let mut log = EventLog::open(disk, directory, options).unwrap().0;
    log.sync_beside(None).unwrap();
    log.allow_direct_writes();
    // The first record opens the segment.
    put(&mut log, 0);
    log
}

fn append_numbers(log: &mut EventLog, count: u64) {
    for number in log.next_offset()..log.next_offset() + count {
        append(log, number, "t", &number.to_be_bytes()).unwrap();
    }
}

/// The reader's readahead caches the zeros after the last record, which a direct write must invalidate.
#[test]
fn a_reader_sees_direct_and_ordinary_writes_in_any_order() {
    let scratch = TempDir::new().unwrap();
    let mut log = open(Arc::new(RealDisk), scratch.path(), Fsync::Every(1));
    let is_supported = RealDisk.open_direct(&files(scratch.path(), ".segment")[0]).is_ok();
    let mut reader = log.view().reader(Start::Earliest, None).unwrap();
    let mut seen = Vec::new();
    for (round, count) in [1, 84, 85, 86, 256, 3000].into_iter().cycle().take(60).enumerate() {
        append_numbers(&mut log, count);
        if round % 5 != 2 {
            assert_eq!(log.begin_direct_write(0), is_supported);
        }
        seen.extend(drain(&mut reader));
        log.write(0).and_then(|()| log.sync(0)).unwrap();
        seen.extend(drain(&mut reader));
    }
    assert!(seen == numbered(0..log.next_offset()), "{} of {} records", seen.len(), log.next_offset());
}

#[test]
fn records_that_follow_a_direct_write_wait_for_it() {
    let fixture = Fixture::new();
    let mut log = open(fixture.disk(), &fixture.directory(), Fsync::Every(100));
    append_numbers(&mut log, 10);
    assert!(log.begin_direct_write(0));
    append_numbers(&mut log, 10);
    log.write_unless_busy(7).unwrap();
    assert_eq!((log.unwritten_bytes() as u64, log.begin_direct_write(7)), (10 * RECORD, false));
    // The sync interval began while the records were waiting.
    log.write(50).unwrap();
    assert_eq!((log.durable_offset(), log.due(50)), (11, Some(107)));
}

#[test]
fn long_intervals_and_large_backlogs_use_the_page_cache() {
    for (fsync, count, is_direct) in [
        (Fsync::Every(5_000_000), (2 << 20) / RECORD - 100, true),
        (Fsync::Every(5_000_000), (2 << 20) / RECORD, false),
        (Fsync::Every(6_000_000), 1, false),
        (Fsync::Always, 1, false),
        (Fsync::Never, 1, false),
    ] {
        let fixture = Fixture::new();
        let mut log = open(fixture.disk(), &fixture.directory(), fsync);
        append_numbers(&mut log, count);
        assert_eq!(log.begin_direct_write(0), is_direct, "{fsync:?}, {count} records");
        log.close(0).unwrap();
        assert!(all(&log.view()) == numbered(0..count + 1));
    }
}

#[test]
fn a_power_failure_during_a_direct_write_keeps_the_records_that_share_its_first_block() {
    for seed in 0..40 {
        let fixture = Fixture::new();
        let mut log = open(fixture.disk(), &fixture.directory(), Fsync::Every(1));
        append_numbers(&mut log, 7 * seed + 1);
        assert!(log.begin_direct_write(0));
        log.sync(0).unwrap();
        let durable = log.next_offset();
        // The next write succeeds, but its sync does not.
        fixture.disk.faults().halt_after(1);
        append_numbers(&mut log, 200);
        assert!(log.begin_direct_write(0));
        drop(log);
        power_cut(&fixture.scratch.path().join("journal"), &fixture.directory(), seed).unwrap();
        let (log, _) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), LogOptions::new("test")).unwrap();
        assert!(all(&log.view()).starts_with(&numbered(0..durable)), "seed {seed}");
    }
}
