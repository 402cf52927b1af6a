//! Loses segments of a stream, and checks its writer, its readers and its backups.

use std::fs;

use super::*;
use crate::inventory::state_files::recorded_losses;
use crate::log::{Position, Query, Searched, Start};
use crate::losses::{accept_losses, record_lost_files};

type Fault = fn(&Path);

fn truncate(path: &Path, bytes: u64) {
    RealDisk.open(path).unwrap().truncate(bytes).unwrap();
}

const FAULTS: [(&str, Fault); 5] = [
    ("deleted", |path| fs::remove_file(path).unwrap()),
    ("emptied", |path| truncate(path, 0)),
    ("truncated", |path| truncate(path, 200)),
    ("replaced", |path| fs::remove_file(path).and_then(|()| fs::write(path, [0; 4096])).unwrap()),
    ("deleted with its directory", |path| fs::remove_dir_all(path.parent().unwrap()).unwrap()),
];

impl Fixture {
    fn reopen(&self, fsync: Fsync) {
        let options = LogOptions { fsync, segment_bytes: 4096, ..LogOptions::new("s") };
        self.log.replace(EventLog::open(Arc::new(RealDisk), &self.source.stream("s"), options).unwrap().0);
    }

    fn segment(&self, index: usize) -> PathBuf {
        self.source.stream("s").join(self.log.borrow().view().segments()[index].file())
    }

    fn survey(&self) -> (Arc<View>, Findings) {
        survey(&(Arc::new(RealDisk) as Arc<dyn Disk>), &self.source.stream("s")).unwrap()
    }
}

fn search_finds_a_loss(view: &Arc<View>) -> bool {
    let mut search = view.search(Query::default());
    std::iter::from_fn(|| search.advance().unwrap()).any(|step| matches!(step, Searched::Corrupt(_)))
}

/// Returns the offset of the last record that a consumer receives if it resumes at `offset`.
fn last_delivered(view: &Arc<View>, offset: u64) -> Option<u64> {
    let (mut reader, mut last) = (view.reader(Start::At(Position { epoch: 1, offset }), None).unwrap(), None);
    while let Some(item) = reader.read().unwrap() {
        if let Item::Record(record) = item {
            last = Some(record.offset);
        }
    }
    last
}

#[test]
fn a_lost_segment_is_reported_until_it_is_accepted_and_its_offsets_are_not_reused() {
    let segments = ["killed", "closed", "compressed"].into_iter().flat_map(|state| [0, 1, 2].map(|at| (state, at)));
    for ((state, index), (what, fault)) in segments.flat_map(|segment| FAULTS.map(|fault| (segment, fault))) {
        let (fixture, case) = (Fixture::new(), format!("{state}, segment {index} {what}"));
        let view = fixture.log.borrow().view();
        if state != "killed" {
            fixture.log.borrow_mut().close(0).unwrap();
        }
        if state == "compressed" {
            view.compress(&view.segments()[index], &mut Default::default(), &false.into()).unwrap();
        }
        fixture.back_up(&|_| {});
        fault(&fixture.segment(index));
        for _ in 0..3 {
            let (view, findings) = fixture.survey();
            assert!(findings.is_damage() && search_finds_a_loss(&view), "{case}");
            assert!(search_finds_a_loss(&fixture.log.borrow().view()), "{case}");
            fixture.reopen(Fsync::Always);
        }
        fixture.append(1);
        assert_eq!([0, 200].map(|from| last_delivered(&fixture.log.borrow().view(), from)), [Some(200); 2], "{case}");
        assert!(!fixture.back_up(&|_| {}).corruption.is_empty(), "{case}");
        assert_eq!(accept_losses(&fixture.source).unwrap().len(), 1, "{case}");
        assert_eq!((fixture.back_up(&|_| {}).corruption, fixture.offsets()), (vec![], 0..201), "{case}");
        fs::remove_dir_all(fixture.target()).unwrap();
        assert_eq!(fixture.back_up(&|_| {}).corruption, [""; 0], "{case}: a new backup");
        truncate(&fixture.segment(fixture.log.borrow().view().segments().len() - 1), 0);
        assert!(fixture.survey().1.is_damage(), "{case}: a later loss");
    }
}

#[test]
fn no_record_becomes_durable_in_a_lost_file() {
    for (fsync, (what, fault)) in
        [Fsync::Always, Fsync::Never].into_iter().flat_map(|one| FAULTS.map(|fault| (one, fault)))
    {
        let fixture = Fixture::new();
        fixture.reopen(fsync);
        fixture.append(10);
        fault(&fixture.segment(3));
        let mut log = fixture.log.borrow_mut();
        log.append(&Record::event(1, Class::Batch, &frame("t", b""))).unwrap();
        assert!(log.write(0).and_then(|()| log.sync(0)).is_err() && log.durable_offset() == 210, "{what}");
        log.write(0).and_then(|()| log.sync(0)).unwrap();
        let (view, findings) = fixture.survey();
        assert_eq!([view, log.view()].map(|view| last_delivered(&view, 0)), [Some(210); 2], "{what}");
        assert_eq!(findings.missing.last().map(|missing| missing.until), Some(210), "{what}");
    }
}

#[test]
fn any_one_piece_of_evidence_reveals_a_lost_oldest_segment() {
    for kept in 0..3 {
        let fixture = Fixture::new();
        let (oldest, entry) = (fixture.segment(0), fixture.source.path().join("inventory/log.s"));
        let mut files =
            vec![oldest.with_extension("index"), oldest.with_file_name(format!("{:020}.start", 0)), entry, oldest];
        files.remove(kept);
        files.iter().for_each(|file| fs::remove_file(file).unwrap());
        fixture.reopen(Fsync::Always);
        assert!(fixture.survey().1.is_damage(), "{kept}");
    }
}

#[test]
fn retention_by_an_older_release_is_not_a_loss() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    fixture.source.replace("run", r#"{"run_id":"1","started_ns":1,"ended_in_order":true}"#).unwrap();
    fs::remove_file(fixture.segment(0).with_extension("index"))
        .and_then(|()| fs::remove_file(fixture.segment(0)))
        .unwrap();
    for _ in 0..2 {
        assert_eq!((fixture.back_up(&|_| {}).corruption, fixture.offsets()), (vec![], 82..200));
        fixture.source.begin_run().unwrap();
        fixture.reopen(Fsync::Always);
    }
}

#[test]
fn a_failed_sync_is_not_a_clean_shutdown() {
    let fixture = Fixture::new();
    let disk = FaultyDisk::new(&fixture.scratch.path().join("journal")).unwrap();
    let file = fixture.source.watch_syncs(Arc::new(disk.clone())).open(&fixture.segment(0)).unwrap();
    fixture.source.begin_run().unwrap();
    disk.faults().fail_syncs(1);
    assert!(file.fdatasync().is_err() && file.fdatasync().is_ok() && fixture.source.end_run().is_err());
    assert!(fixture.source.begin_run().unwrap().is_crash());
}

#[test]
fn a_backup_continues_after_the_log_gets_its_first_identity() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    fixture.source.identity().unwrap();
    fixture.append(10);
    assert_eq!((fixture.back_up(&|_| {}).corruption, fixture.offsets()), (vec![], 0..210));
}

#[test]
fn a_backup_shows_what_its_source_had_lost_at_either_end_until_that_is_accepted() {
    for (index, (what, fault)) in [0, 2].into_iter().flat_map(|index| FAULTS.map(|fault| (index, fault))) {
        let (fixture, case) = (Fixture::new(), format!("segment {index} {what}"));
        fault(&fixture.segment(index));
        let copy = || survey(&(Arc::new(RealDisk) as Arc<dyn Disk>), &fixture.target().join("log/s")).unwrap();
        for _ in 0..2 {
            assert!(!fixture.back_up(&|_| {}).corruption.is_empty(), "{case}");
            let (view, findings) = copy();
            assert!(findings.is_damage() && search_finds_a_loss(&view), "{case}");
            assert_eq!(findings.missing, fixture.survey().1.missing, "{case}");
        }
        accept_losses(&fixture.source).unwrap();
        fixture.back_up(&|_| {});
        assert_eq!(lost_directories(&fixture.target()), [""; 0], "{case}");
        assert!(!fixture.target().join("log/s").exists() || !copy().1.is_damage(), "{case}");
    }
}

#[test]
fn a_restored_file_that_cannot_be_opened_fails_the_start_and_is_not_recorded_as_lost() {
    let fixture = Fixture::new();
    fixture.back_up(&|_| {});
    let restored = DataDirectory::lock(&fixture.target(), Owner::this("test", "")).unwrap();
    let (segment, aside) =
        (restored.stream("s").join(fixture.segment(0).file_name().unwrap()), fixture.target().join("aside"));
    for path in [restored.path().join("backup"), segment.clone()] {
        // Unlike a missing permission, a loop of links also stops root.
        fs::rename(&path, &aside).and_then(|()| std::os::unix::fs::symlink(&path, &path)).unwrap();
        assert_eq!(record_lost_files(&restored).unwrap_err().path, path);
        assert!(recorded_losses(restored.path()).is_empty());
        fs::rename(&aside, &path).unwrap();
    }
    fs::remove_file(&segment).unwrap();
    record_lost_files(&restored).unwrap();
    assert_eq!(recorded_losses(restored.path()).len(), 1);
}
