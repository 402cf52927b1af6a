//! Tests with a disk that fails and then recovers.

use rustix::io::Errno;

use super::*;

#[test]
fn failed_sync_abandons_the_segment_at_its_last_durable_record() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..3);
    let first = log.view().segments()[0].clone();
    for number in 3..6u64 {
        append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
    }
    log.write(3).unwrap();
    fixture.disk.faults().fail_syncs(1);
    assert!(log.sync(3).is_err());
    assert_eq!((log.writable(), log.durable_offset(), log.next_offset()), (false, 3, 6));
    assert_eq!(all(&log.view()), numbered(0..3));
    // The records are immediately rewritten to a new segment, with the same offsets.
    assert_eq!(log.due(3), Some(3));
    log.write(3).unwrap();
    log.sync(3).unwrap();
    assert_eq!((log.writable(), log.durable_offset()), (true, 6));
    let segments = log.view().segments();
    assert_eq!((segments.len(), segments[1].base_offset(), first.next_offset()), (2, 3, 3));
    assert_eq!(all(&log.view()), numbered(0..6));
    let counts = log.counts();
    assert_eq!((counts.failures, counts.segments_abandoned), (1, 1));
    log.close(4).unwrap();
    let (log, recovery) = fixture.open(&options(Fsync::Always));
    assert!(recovery.clean && recovery.findings == Findings::default(), "{recovery:?}");
    assert_eq!(all(&log.view()), numbered(0..6));
}

#[test]
fn records_are_buffered_until_writes_recover() {
    for errno in [Errno::NOSPC, Errno::IO] {
        for fsync in [Fsync::Always, Fsync::Every(10), Fsync::Never] {
            let fixture = Fixture::new();
            let (mut log, _) = fixture.open(&options(fsync));
            put_all(&mut log, 0..3);
            fixture.disk.faults().fail_writes(Some(errno));
            let mut next = 3u64;
            while append(&mut log, next, "t", &next.to_be_bytes()).is_ok() {
                next += 1;
            }
            assert_eq!(append(&mut log, 0, "t", b""), Err(Refused::Full));
            // The backoff doubles up to one second, and no write is attempted in between.
            let (mut now, mut tries) = (0, Vec::new());
            while now < 20_000_000_000 {
                if log.write(now).is_err() {
                    tries.push(now);
                }
                assert!(!log.writable());
                now = log.due(now).unwrap().max(now + 1_000_000);
            }
            let pauses: Vec<u64> = tries.windows(2).map(|pair| pair[1] - pair[0]).collect();
            assert!(pauses.is_sorted() && pauses.last() <= Some(&1_001_000_000) && tries.len() < 40, "{pauses:?}");
            fixture.disk.faults().fail_writes(None);
            log.write(now + 1_000_000_000).unwrap();
            log.sync(now + 1_000_000_000).unwrap();
            assert!(log.writable());
            assert_eq!(put(&mut log, next), next);
            assert_eq!(all(&log.view()), numbered(0..=next));
            // The files of failed attempts have been deleted.
            assert_eq!(fixture.files(".segment").len(), log.view().segments().len());
            log.close(0).unwrap();
            let (log, _) = fixture.open(&options(fsync));
            assert_eq!(all(&log.view()), numbered(0..=next));
        }
    }
}

#[test]
fn the_reserve_is_kept_while_readers_have_no_file_descriptors() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&LogOptions { keeps_reserve: true, ..options(Fsync::Always) });
    fixture.disk.faults().refuse_readers();
    log.retain(0, 0, |_| {}).unwrap();
    assert!(fixture.directory().join("reserve").exists());
}

#[test]
fn full_disk_uses_the_reserve_segment() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&LogOptions { keeps_reserve: true, ..options(Fsync::Always) });
    put(&mut log, 0);
    fixture.disk.faults().fill(true);
    let mut number = 1;
    // The rest of the active segment and the whole reserve can still be written.
    let refused = loop {
        append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
        if let Err(error) = log.write(number).and_then(|()| log.sync(number)) {
            break error;
        }
        number += 1;
    };
    assert!(refused.to_string().contains("No space left"), "{refused}");
    assert_eq!(number, 2 * ((4096 - 128) / RECORD));
    assert_eq!((log.view().segments().len(), log.durable_offset()), (2, number));
    fixture.disk.faults().fill(false);
    log.write(2_000_000_000).unwrap();
    log.sync(2_000_000_000).unwrap();
    assert_eq!(all(&log.view()), numbered(0..=number));
    assert!(!fixture.directory().join("reserve").exists());
    log.retain(0, 0, |_| {}).unwrap();
    assert_eq!(fixture.directory().join("reserve").metadata().unwrap().len(), 4096);
}

#[test]
fn a_crashed_log_opens_on_a_full_disk_and_begins_its_epoch_later() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    put_all(&mut log, 0..200);
    drop(log);
    fixture.disk.faults().fill(true);
    for _ in 0..2 {
        let (mut log, recovery) = fixture.open(&options(Fsync::Always));
        assert_eq!((recovery.clean, recovery.epoch, log.writable()), (false, 2, false));
        assert_eq!(all(&log.view()), numbered(0..=199));
        assert!(log.close(0).unwrap_err().is_disk_full(), "the epoch is not on disk");
    }
    let (mut log, _) = fixture.open(&options(Fsync::Always));
    fixture.disk.faults().fill(false);
    log.write(log.due(0).unwrap()).unwrap();
    assert!(log.writable());
    log.close(0).unwrap();
    let (_, recovery) = fixture.open(&options(Fsync::Always));
    assert_eq!((recovery.clean, recovery.epoch, recovery.next_offset), (true, 2, 200));
}

#[test]
fn old_segments_are_deleted_on_a_full_disk() {
    let fixture = Fixture::new();
    let retention_age = Some(std::time::Duration::from_secs(1));
    let (mut log, _) = fixture.open(&LogOptions { retention_age, ..options(Fsync::Always) });
    put_all(&mut log, 0..200);
    fixture.disk.faults().fill(true);
    assert!(log.retain(9_000_000_000, 0, |_| {}).is_err(), "the last segment cannot be replaced");
    assert_eq!(log.view().segments().len(), 1);
}

#[test]
fn slow_disk_loses_no_records() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Every(5)));
    fixture.disk.faults().slow(std::time::Duration::from_millis(2));
    let started = std::time::Instant::now();
    put_all(&mut log, 0..5);
    assert!(started.elapsed() >= std::time::Duration::from_millis(20));
    assert_eq!(all(&log.view()), numbered(0..5));
}

/// Waits for the background sync to finish.
fn end(log: &mut EventLog, now: u64) -> Result<(), StorageError> {
    let before = log.durable_offset();
    while log.durable_offset() == before {
        log.end_sync(now)?;
        std::thread::yield_now();
    }
    Ok(())
}

#[test]
fn background_sync_covers_only_earlier_writes() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Every(10)));
    log.sync_beside(None).unwrap();
    for number in 0..6u64 {
        append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
        log.write(100 + number).unwrap();
        if number == 2 {
            assert_eq!(log.due(102), Some(110));
            log.begin_sync(110).unwrap();
        }
    }
    assert_eq!(log.due(110), None, "only one sync runs at a time");
    end(&mut log, 111).unwrap();
    assert_eq!((log.durable_offset(), log.due(111)), (3, Some(113)));
    assert_eq!(all(&log.view()), numbered(0..3));
    log.begin_sync(113).unwrap();
    end(&mut log, 114).unwrap();
    assert_eq!(all(&log.view()), numbered(0..6));
}

#[test]
fn failed_background_sync_rewrites_later_records_too() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&options(Fsync::Every(10)));
    log.sync_beside(None).unwrap();
    put_all(&mut log, 0..2);
    fixture.disk.faults().fail_syncs(1);
    for number in 2..6u64 {
        append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
        log.write(number).unwrap();
        if number == 3 {
            log.begin_sync(number).unwrap();
        }
    }
    assert!(end(&mut log, 7).is_err());
    assert_eq!((log.writable(), log.durable_offset(), log.counts().segments_abandoned), (false, 2, 1));
    log.write(8).unwrap();
    // Closing a segment or the log must wait for a running sync and process its result.
    log.begin_sync(8).unwrap();
    log.close(9).unwrap();
    let (log, recovery) = fixture.open(&options(Fsync::Every(10)));
    assert!(recovery.clean && recovery.findings == Findings::default(), "{recovery:?}");
    assert_eq!(all(&log.view()), numbered(0..6));
}
