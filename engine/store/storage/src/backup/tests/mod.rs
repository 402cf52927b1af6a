//! Tests backups under retention, corruption and disk failures.

mod faults;
mod losses;

use std::cell::RefCell;
use std::path::PathBuf;

use eventstream_core::frame::Class;
use tempfile::TempDir;

use super::super::directory::Owner;
use super::super::disk::{FaultyDisk, RealDisk, power_cut};
use super::super::format::Record;
use super::super::log::EventLog;
use super::super::testing::{SmallDisk, frame, scratch};
use super::*;
use eventstream_core::log_options::{Fsync, LogOptions};

struct Fixture {
    scratch: TempDir,
    source: DataDirectory,
    log: RefCell<EventLog>,
}

impl Fixture {
    /// Creates a stream with 200 records, in three segments.
    fn new() -> Self {
        let scratch = scratch();
        let source = DataDirectory::lock_or_make(&scratch.path().join("data"), Owner::this("test", "")).unwrap();
        let options = LogOptions { fsync: Fsync::Always, segment_bytes: 4096, ..LogOptions::new("s") };
        let log = EventLog::open(Arc::new(RealDisk), &source.stream("s"), options).unwrap().0.into();
        let this = Self { scratch, source, log };
        this.append(200);
        this
    }

    fn append(&self, count: usize) {
        let mut log = self.log.borrow_mut();
        (0..count).for_each(|_| assert!(log.append(&Record::event(1, Class::Batch, &frame("t", &[7; 8]))).is_ok()));
        log.write(0).and_then(|()| log.sync(0)).unwrap();
    }

    fn target(&self) -> PathBuf {
        self.scratch.path().join("backup")
    }

    fn back_up(&self, progress: &dyn Fn(u64)) -> BackupReport {
        back_up(&(Arc::new(RealDisk) as Arc<dyn Disk>), &self.source, &self.target(), progress).unwrap()
    }

    fn try_back_up(&self, disk: impl Disk + 'static) -> Result<BackupReport, StorageError> {
        back_up(&(Arc::new(disk) as Arc<dyn Disk>), &self.source, &self.target(), &|_| {})
    }

    /// Verifies the backup, and returns its offsets.
    fn offsets(&self) -> std::ops::Range<u64> {
        let survey = Survey::of(&RealDisk, &self.target().join("log/s"), "s", Trust::Nothing).unwrap();
        assert!(!survey.findings.is_damage(), "{}", survey.findings);
        survey.segments[0].index.header.name.base_offset..survey.next_offset()
    }
}

#[test]
fn retention_that_overtakes_the_copy_leaves_no_hole() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| fixture.log.borrow_mut().remove_oldest(|_| true, |_| {}).unwrap());
    assert_eq!(fixture.offsets(), 164..200);
}

#[test]
fn a_corrupt_segment_is_reported_each_time_and_does_not_replace_an_intact_copy() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    let view = fixture.log.borrow().view();
    view.compress_closed().unwrap();
    let path = view.directory.join(view.segments()[0].file());
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[300] ^= 1;
    std::fs::write(path, bytes).unwrap();
    for _ in 0..2 {
        let corruption = fixture.back_up(&|_| {}).corruption;
        assert!(matches!(&corruption[..], [only] if only.ends_with("keeps its earlier copy")), "{corruption:?}");
        assert_eq!(fixture.offsets(), 0..200);
    }
}

#[test]
fn a_backup_of_only_what_is_new_leaves_old_records_to_a_full_one() {
    let fixture = Fixture::new();
    let view = fixture.log.borrow().view();
    view.compress_closed().unwrap();
    fixture.back_up(&|_| {});
    let [flipped, cut] = [0, 1].map(|index| fixture.target().join("log/s").join(view.segments()[index].file()));
    let mut bytes = std::fs::read(&flipped).unwrap();
    bytes[300] ^= 1;
    std::fs::write(&flipped, &bytes).and_then(|()| std::fs::write(cut, "")).unwrap();
    fixture.append(100);
    let report = back_up_new(&view.disk, &fixture.source, &fixture.target(), &|_| {}).unwrap();
    assert!(report.repaired.len() == 1 && std::fs::read(&flipped).unwrap() == bytes, "{report:?}");
    assert_eq!((fixture.back_up(&|_| {}).repaired.len(), fixture.offsets()), (1, 0..300));

    // Corruption that a run has found is reported until it is repaired.
    for path in [flipped, view.directory.join(view.segments()[0].file())] {
        std::fs::write(path, &bytes).unwrap();
    }
    let found = fixture.back_up(&|_| {}).corruption;
    let report = back_up_new(&view.disk, &fixture.source, &fixture.target(), &|_| {}).unwrap();
    assert!(!found.is_empty() && report.corruption == found, "{report:?}");
}

#[test]
fn a_power_cut_at_any_step_leaves_the_earlier_backup_usable() {
    for steps in 0.. {
        let fixture = Fixture::new();
        fixture.back_up(&|_| {});
        fixture.append(60);
        let view = fixture.log.borrow().view();
        view.compress(&view.segments()[0], &mut Default::default(), &false.into()).unwrap();
        let journal = fixture.scratch.path().join("journal");
        let disk = FaultyDisk::new(&journal).unwrap();
        disk.faults().halt_after(steps);
        let result = fixture.try_back_up(disk);
        power_cut(&journal, &fixture.target(), steps).unwrap();
        let survey = Survey::of(&RealDisk, &fixture.target().join("log/s"), "s", Trust::Nothing).unwrap();
        let is_new = |found: &super::super::log::Damaged| found.range.from >= 200;
        assert!(survey.next_offset() >= 200 && survey.findings.quarantined.iter().all(is_new), "step {steps}");
        assert_eq!(fixture.back_up(&|_| {}).corruption, [""; 0]);
        assert_eq!(fixture.offsets(), 0..260, "step {steps}");
        if result.is_ok() {
            return assert!(steps > 10, "{steps}");
        }
    }
}

#[test]
fn a_first_backup_is_unusable_until_it_is_complete_and_follows_linked_streams() {
    let fixture = Fixture::new();
    let elsewhere = fixture.scratch.path().join("elsewhere");
    std::fs::rename(fixture.source.stream("s"), &elsewhere).unwrap();
    std::os::unix::fs::symlink(elsewhere, fixture.source.stream("s")).unwrap();
    fixture.back_up(&|_| assert!(DataDirectory::open_read_only(&fixture.target()).is_err()));
    assert!(DataDirectory::open_read_only(&fixture.target()).is_ok());
    assert_eq!(fixture.offsets(), 0..200);
}

#[test]
fn a_source_that_reuses_lost_offsets_is_refused() {
    for bytes in [0, 500] {
        let fixture = Fixture::new();
        fixture.back_up(&|_| {});
        let view = fixture.log.borrow().view();
        RealDisk.open(&view.directory.join(view.segments()[2].file())).unwrap().truncate(bytes).unwrap();
        std::fs::remove_dir_all(fixture.source.path().join("inventory")).unwrap();
        let options = LogOptions { segment_bytes: 4096, ..LogOptions::new("s") };
        fixture.log.replace(EventLog::open(Arc::new(RealDisk), &view.directory, options).unwrap().0);
        fixture.append(100);
        assert!(fixture.try_back_up(RealDisk).unwrap_err().to_string().contains("lost or replaced"));
        assert_eq!(fixture.offsets(), 0..200);
    }
}

#[test]
fn a_corrupt_copy_is_not_replaced_by_one_that_lacks_other_records() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    let name = format!("log/s/{}", fixture.log.borrow().view().segments()[0].file());
    for (root, position) in [(fixture.source.path(), 1000), (&fixture.target(), 2000)] {
        RealDisk.open(&root.join(&name)).unwrap().pwrite_all(&[0xff; 8], position).unwrap();
    }
    let before = std::fs::read(fixture.target().join(&name)).unwrap();
    let report = fixture.back_up(&|_| {});
    assert_eq!((report.corruption.len(), report.repaired.len()), (2, 0), "{report:?}");
    assert_eq!(std::fs::read(fixture.target().join(&name)).unwrap(), before);
}

#[test]
fn a_full_target_makes_space_by_deleting_only_expired_segments() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    fixture.append(82);
    let full_disk = || SmallDisk::new(&fixture.target(), 3 * 4096);
    assert!(fixture.try_back_up(full_disk()).unwrap_err().is_disk_full());
    assert_eq!(fixture.offsets().start, 0);
    fixture.log.borrow_mut().remove_oldest(|segment| segment.number() < 3, |_| {}).unwrap();
    assert_eq!(fixture.try_back_up(full_disk()).unwrap().corruption, [""; 0]);
    assert_eq!(fixture.offsets(), 164..282);
}

#[test]
fn a_full_target_replaces_a_segment_in_place_only_with_an_intact_one() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    let view = fixture.log.borrow().view();
    view.compress_closed().unwrap();
    let path = view.directory.join(view.segments()[0].file());
    let (intact, full_disk) = (std::fs::read(&path).unwrap(), || SmallDisk::new(&fixture.target(), 3 * 4096));
    RealDisk.open(&path).unwrap().pwrite_all(b"corrupt", 300).unwrap();
    assert!(fixture.try_back_up(full_disk()).unwrap_err().is_disk_full());
    assert_eq!(fixture.offsets(), 0..200);
    std::fs::write(path, intact).unwrap();
    assert_eq!(fixture.try_back_up(full_disk()).unwrap().corruption, [""; 0]);
    assert_eq!(fixture.offsets(), 0..200);
}

#[test]
fn a_target_that_is_too_small_keeps_its_expired_segments() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    fixture.append(600);
    fixture.log.borrow_mut().remove_oldest(|segment| segment.number() < 4, |_| {}).unwrap();
    assert!(fixture.try_back_up(SmallDisk::new(&fixture.target(), 3 * 4096)).unwrap_err().is_disk_full());
    assert_eq!(fixture.offsets(), 0..200);
}
