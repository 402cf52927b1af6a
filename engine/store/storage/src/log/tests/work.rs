//! Tests bounds on the amount of data read. Seeking must read little, and scanning past corruption must take linear
//! time for any contents.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::super::super::disk::{DiskFile, RealDisk};
use super::super::super::format::{Contents, HEADER_BYTES, SegmentName};
use super::super::index::INDEX_INTERVAL_BYTES;
use super::super::scan::{Scan, Step, Window};
use super::*;

/// A file wrapper that counts the bytes read.
struct Counting {
    file: Box<dyn DiskFile>,
    read: Arc<AtomicU64>,
}

impl DiskFile for Counting {
    fn pwrite_all(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.file.pwrite_all(bytes, position)
    }

    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let read = self.file.pread(buffer, position)?;
        self.read.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }

    fn fdatasync(&self) -> io::Result<()> {
        self.file.fdatasync()
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.truncate(length)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.file.preallocate(length)
    }

    fn write_zeros(&self, position: u64, bytes: u64) -> io::Result<()> {
        self.file.write_zeros(position, bytes)
    }

    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }
}

/// A wrapper around the real disk that counts the bytes read by readers.
struct CountingDisk(Arc<AtomicU64>);

impl Disk for CountingDisk {
    fn create_directory(&self, directory: &Path) -> io::Result<()> {
        RealDisk.create_directory(directory)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(directory)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(path)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Counting { file: RealDisk.open_to_read(path)?, read: self.0.clone() }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        RealDisk.sync_directory(directory)
    }
}

/// Every redelivery and every reconnecting subscriber seeks to a record, usually in the last segment.
#[test]
fn seek_in_the_open_segment_uses_the_index() {
    const RECORDS: u64 = 50_000;
    let (fixture, read) = (Fixture::new(), Arc::new(AtomicU64::new(0)));
    let options = LogOptions { segment_bytes: 16 << 20, buffer_bytes: 4 << 20, ..options(Fsync::Always) };
    let (mut log, _) = EventLog::open(Arc::new(CountingDisk(read.clone())), &fixture.directory(), options).unwrap();
    for number in 0..RECORDS + 1000 {
        append(&mut log, number, "t", &number.to_be_bytes().repeat(25)).unwrap();
        if number % 1000 == 999 {
            log.write(0).unwrap();
            // Leave the last records written but not synced.
            (number < RECORDS).then(|| log.sync(0).unwrap());
        }
    }
    let view = log.view();
    assert_eq!((view.segments().len(), view.end_offset()), (1, RECORDS));
    for number in [0, 1, 300, 25_000, RECORDS - 1, RECORDS] {
        for start in [Start::At(view.position(number)), Start::Time(number)] {
            read.store(0, Ordering::Relaxed);
            let mut reader = view.reader(start, None).unwrap();
            let first = reader.read().unwrap().map(|item| matches!(item, Item::Record(one) if one.offset == number));
            assert_eq!(first, (number < RECORDS).then_some(true), "{start:?}");
            assert!(read.load(Ordering::Relaxed) <= 8 * INDEX_INTERVAL_BYTES, "{start:?}: {read:?} bytes");
        }
    }
}

/// Scans a segment as recovery and readers do. Returns the number of records, the number of corrupt regions, and the
/// read amplification.
fn scan_records(segment: &Path) -> (u64, u64, f64) {
    let read = Arc::new(AtomicU64::new(0));
    let file = Counting { file: RealDisk.open_to_read(segment).unwrap(), read: read.clone() };
    let name = SegmentName::of_file(segment.file_name().unwrap().to_str().unwrap(), SegmentName::SEGMENT).unwrap();
    let end = file.length().unwrap();
    let mut scan = Scan { file: &file, salt: name.salt, epoch: Some(1), end, limit_offset: u64::MAX, has_blocks: true };
    let (mut window, mut position, mut offset) = (Window::default(), HEADER_BYTES as u64, 0);
    let (mut records, mut corrupt) = (0, 0);
    loop {
        match scan.step(&mut window, position, offset).unwrap() {
            Step::Block { .. } => panic!("a plain segment has no blocks"),
            Step::Record { bytes, .. } => {
                (position, offset, records) = (position + bytes as u64, offset + 1, records + 1);
            }
            Step::Corruption { bytes, next_offset } => {
                (position, offset, corrupt) = (position + bytes, next_offset, corrupt + 1);
            }
            Step::Tail { .. } | Step::End => break,
        }
    }
    (records, corrupt, read.load(Ordering::Relaxed) as f64 / end as f64)
}

/// Writes a segment with these payloads without closing it, as if the engine had been killed. Returns its path.
fn written(fixture: &Fixture, segment_bytes: u64, payloads: impl Iterator<Item = Vec<u8>>) -> PathBuf {
    let options = LogOptions { segment_bytes, buffer_bytes: 4 << 20, ..options(Fsync::Always) };
    let (mut log, _) = fixture.open(&options);
    for payload in payloads {
        while append(&mut log, 1, "t", &payload).is_err() {
            log.write(0).unwrap();
            log.sync(0).unwrap();
        }
    }
    log.write(0).unwrap();
    log.sync(0).unwrap();
    fixture.files(".segment").remove(0)
}

fn flip(segment: &Path, positions: impl Iterator<Item = usize>) {
    let mut bytes = std::fs::read(segment).unwrap();
    positions.for_each(|position| bytes[position] ^= 0x40);
    std::fs::write(segment, bytes).unwrap();
}

#[test]
fn many_corrupt_regions_are_scanned_in_one_pass() {
    const RECORDS: usize = 60_000;
    let fixture = Fixture::new();
    let payloads = (0..RECORDS).map(|number| vec![number as u8; 40 + number % 300]);
    let segment = written(&fixture, 16 << 20, payloads);
    let bytes = std::fs::metadata(&segment).unwrap().len() as usize;
    // The step is a prime, so that every field of a record gets corrupted somewhere.
    let places = (HEADER_BYTES + 5..bytes * 8 / 10).step_by(2999);
    let hit = places.clone().count() as u64;
    flip(&segment, places);
    let (records, corrupt, read) = scan_records(&segment);
    println!("{records} records, {corrupt} corrupt regions, read amplification {read:.2}");
    assert!(corrupt > hit * 9 / 10 && corrupt <= hit && hit > 4000, "{corrupt} of {hit}");
    assert_eq!(records + hit, RECORDS as u64, "only the corrupted records may be lost");
    assert!(read < 2.5, "{read}");
}

/// A payload full of fake headers of long records must not cause a separate checksum pass for each one.
#[test]
fn crafted_payload_does_not_slow_the_scan() {
    const BYTES: usize = 1 << 20;
    // A publisher can guess the epoch and the approximate offset of its event.
    let mut prefix = Vec::new();
    prefix.extend_from_slice(&(BYTES as u32 * 3 / 4).to_be_bytes());
    prefix.extend_from_slice(b"sum.");
    prefix.extend_from_slice(&1u64.to_be_bytes());
    prefix.extend_from_slice(&[7; 8]);
    prefix.extend_from_slice(&1u32.to_be_bytes());
    prefix.resize(32, 1);
    // One of these padding lengths aligns the fake headers with record boundaries.
    for aligned in 0..8 {
        let fixture = Fixture::new();
        let payload = [vec![0; aligned], prefix.repeat(BYTES / 32)].concat();
        let payloads = [payload, b"behind".to_vec()];
        let segment = written(&fixture, 4 << 20, payloads.into_iter());
        flip(&segment, std::iter::once(HEADER_BYTES + 40));
        let (records, corrupt, read) = scan_records(&segment);
        assert_eq!((records, corrupt), (1, 1));
        assert!(read < 4.0, "{read}");
    }
}

/// Startup surveys the segments, and then reads the event ids of the deduplication window.
#[test]
fn startup_reads_neither_closed_segments_nor_records_without_ids() {
    let (fixture, read) = (Fixture::new(), Arc::new(AtomicU64::new(0)));
    let options = LogOptions { segment_bytes: 1 << 20, buffer_bytes: 8 << 20, ..options(Fsync::Never) };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), options.clone()).unwrap();
    (0..500).for_each(|number| assert_eq!(append(&mut log, number, "t", &[1; 10_000]), Ok(number)));
    log.write(0).unwrap();
    let (view, segments) = (log.view(), log.view().segments());
    view.compress(&segments[0], &mut Default::default(), &false.into()).unwrap();
    segments.iter().for_each(|segment| view.seal(segment, &false.into()).unwrap());
    drop(log);
    let (log, _) = EventLog::open(Arc::new(CountingDisk(read.clone())), &fixture.directory(), options).unwrap();
    assert_eq!(drain(&mut log.view().reader_since(0).needing(Contents::IDS)), []);
    assert!(segments.len() == 5 && read.load(Ordering::Relaxed) < 3 << 19, "{read:?}");
}
