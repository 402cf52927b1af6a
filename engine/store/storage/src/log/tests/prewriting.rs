//! Tests for segments created from prewritten files.

use std::os::unix::fs::MetadataExt as _;

use super::*;

fn prewriting() -> LogOptions {
    LogOptions { prewrites: true, ..options(Fsync::Always) }
}

fn inode(path: &Path) -> u64 {
    path.metadata().unwrap().ino()
}

fn finish(log: &mut EventLog) {
    log.files.prewriter.as_mut().expect("prewriting is disabled").finish();
}

#[test]
fn each_segment_uses_the_prewritten_file() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&prewriting());
    let prewritten = fixture.directory().join("prewritten");
    let mut number = 0;
    for segment in 0..4 {
        if segment > 0 {
            finish(&mut log);
        }
        assert_eq!(prewritten.metadata().unwrap().len(), 4096);
        assert!(std::fs::read(&prewritten).unwrap().iter().all(|byte| *byte == 0));
        let written_before = inode(&prewritten);
        while fixture.files(".segment").len() == segment {
            number = put(&mut log, number) + 1;
        }
        assert_eq!(inode(&fixture.files(".segment")[segment]), written_before, "segment {segment}");
    }
    finish(&mut log);
    assert_eq!(all(&log.view()), numbered(0..number));
    assert_eq!(fixture.disk.faults().zeros_written(), 5 * 4096);
    log.close(0).unwrap();
    drop(log);
    // The next run uses the leftover file.
    let left = inode(&prewritten);
    let (mut log, recovery) = fixture.open(&prewriting());
    assert!(recovery.clean && recovery.findings == Findings::default(), "{recovery:?}");
    put(&mut log, number);
    assert_eq!(inode(fixture.files(".segment").last().unwrap()), left);
    assert_eq!(all(&log.view()), numbered(0..=number));
}

#[test]
fn stale_prewrite_files_are_deleted() {
    let fixture = Fixture::new();
    let dir = fixture.directory();
    std::fs::create_dir(&dir).unwrap();
    let leave = || ["prewritten", "prewriting"].map(|name| std::fs::write(dir.join(name), b"0123456789").unwrap());
    leave();
    let (mut log, _) = fixture.open(&prewriting());
    finish(&mut log);
    assert_eq!(dir.join("prewritten").metadata().unwrap().len(), 4096);
    drop(log);
    leave();
    drop(fixture.open(&options(Fsync::Always)));
    assert!(!dir.join("prewritten").exists() && !dir.join("prewriting").exists());
}

#[test]
fn full_disk_falls_back_to_normal_segments() {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&prewriting());
    finish(&mut log);
    put(&mut log, 0);
    finish(&mut log);
    // Fill the active segment and the prewritten one. There is no space for a third.
    fixture.disk.faults().fill(true);
    let per_segment = (4096 - 128) / RECORD;
    put_all(&mut log, 1..2 * per_segment);
    finish(&mut log);
    assert!(!fixture.directory().join("prewritten").exists() && !fixture.directory().join("prewriting").exists());
    append(&mut log, 0, "t", &(2 * per_segment).to_be_bytes()).unwrap();
    log.write(0).unwrap_err();
    fixture.disk.faults().fill(false);
    log.write(2_000_000_000).unwrap();
    log.sync(2_000_000_000).unwrap();
    assert_eq!(all(&log.view()), numbered(0..=2 * per_segment));
    finish(&mut log);
    assert_eq!(fixture.directory().join("prewritten").metadata().unwrap().len(), 4096);
}
