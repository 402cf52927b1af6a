//! Tests the log on real and simulated disks, including the states left by a crash or a power failure.

use crate::Directory;
use crate::format::{Entry, Identity, Kind, Member, SYNCED_FILE, Stamp, State, Tip};
use crate::log::{Archive, Log, LogOptions, OpenError, Retention, create};
use crate::simulator::SimulatedDisk;

/// Returns a new handle to the same log files on each call.
type DiskFactory<'p> = &'p dyn Fn() -> Directory;

fn on_files(test: impl Fn(DiskFactory<'_>)) {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().join("node");
    test(&|| Directory::new(&directory).unwrap());
}

fn in_memory(test: impl Fn(DiskFactory<'_>)) {
    let disk = SimulatedDisk::default();
    test(&|| disk.directory());
}

fn make(new_disk: DiskFactory<'_>) {
    let member = Member { votes: true, address: "a".into(), directory: 1 };
    let tip = Tip { index: 1, term: 1, ..Tip::default() };
    let state = State { tip, members: [(1, member)].into(), ..State::default() };
    create(&mut new_disk(), &Identity { cluster: 1, node: 1, epoch: 1, directory: 1 }, &state).unwrap();
}

fn open(new_disk: DiskFactory<'_>) -> Result<(Log, u64), OpenError> {
    let options =
        LogOptions { segment_bytes: 1000, retention_bytes: u64::MAX, window_ns: 0, tail_bytes: 0, streams: None };
    Log::open(&mut new_disk(), options, 5)
}

fn entry(index: u64, term: u64) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, term);
    entry.data = vec![index as u8 + 1; 30 + index as usize % 50].into();
    entry.context = Stamp { kind: Kind::Events, events: 1, time_ns: index }.encode().into();
    entry
}

/// Appends entries, and makes them durable.
fn append(log: &mut Log, new_disk: DiskFactory<'_>, entries: impl Iterator<Item = Entry>, commit: u64) {
    log.append(entries.collect(), commit);
    log.take_job().unwrap().perform(&mut new_disk()).unwrap();
}

/// Reads all entries as raft does: some from disk and the rest from memory.
fn entries(log: &Log) -> Vec<Entry> {
    let (mut entries, mut next) = (Vec::new(), log.first());
    while next <= log.tip().index {
        entries.extend(log.entries(next, log.tip().index + 1, u64::MAX).unwrap());
        next = entries.last().unwrap().index + 1;
    }
    entries
}

fn segments(disk: &Directory) -> Vec<String> {
    let mut files = disk.list().unwrap();
    files.retain(|file| file.ends_with(".segment"));
    files.sort();
    files
}

fn reads_back(new_disk: DiskFactory<'_>) {
    make(new_disk);
    let mut log = open(new_disk).unwrap().0;
    for first in (2..60).step_by(4) {
        append(&mut log, new_disk, (first..first + 4).map(|index| entry(index, 1 + index / 20)), first - 1);
    }
    let (tip, written) = (log.tip(), entries(&log));
    assert!(segments(&new_disk()).len() > 5);
    for _ in 0..3 {
        let (log, commit) = open(new_disk).unwrap();
        assert_eq!((log.tip(), commit, entries(&log) == written), (tip, 57, true));
        assert!((2..62).all(|index| log.term(index).unwrap() == 1 + index / 20));
    }
}

#[test]
fn log_reopens_with_all_segments() {
    on_files(reads_back);
    in_memory(reads_back);
}

#[test]
fn a_lost_oldest_segment_is_known_until_retention_passes_it() {
    in_memory(|new_disk| {
        with_indexes(new_disk);
        let lost = || Archive::survey(&new_disk()).unwrap().lost_start;
        assert_eq!(lost(), None);

        new_disk().remove(&segments(&new_disk())[0]).unwrap();
        let mut log = open(new_disk).unwrap().0;
        assert_eq!(lost(), Some(0..log.first() - 2));

        log.set_retention(Retention { bytes: 0, age_ns: None });
        log.delete_old(u64::MAX);
        log.take_job().unwrap().perform(&mut new_disk()).unwrap();
        assert_eq!(lost(), None);
    });
}

fn replaces(new_disk: DiskFactory<'_>) {
    make(new_disk);
    let mut log = open(new_disk).unwrap().0;
    append(&mut log, new_disk, (2..40).map(|index| entry(index, 1)), 1);
    // A new leader replaces the entries starting at index 10 with a shorter sequence.
    append(&mut log, new_disk, (10..13).map(|index| entry(index, 2)), 9);
    let tip = log.tip();
    let (log, commit) = open(new_disk).unwrap();
    assert_eq!((log.tip(), commit), (tip, 9));
    let terms: Vec<_> = (2..13).map(|index| log.term(index).unwrap()).collect();
    assert_eq!(terms, [1, 1, 1, 1, 1, 1, 1, 1, 2, 2, 2]);
    assert_eq!(entries(&log).iter().map(|entry| entry.term).collect::<Vec<_>>(), terms);
}

#[test]
fn replaced_entries_do_not_reappear() {
    on_files(replaces);
    in_memory(replaces);
}

/// Returns the last segment's name, its contents before and after one more job, and the data length of each version.
fn with_last_job(new_disk: DiskFactory<'_>, count: u64) -> (String, [Vec<u8>; 2], [usize; 2]) {
    make(new_disk);
    let mut log = open(new_disk).unwrap().0;
    append(&mut log, new_disk, (2..5).map(|index| entry(index, 1)), 1);
    let file = segments(&new_disk()).pop().unwrap();
    let before = new_disk().read_all(&file).unwrap();
    append(&mut log, new_disk, (5..5 + count).map(|index| entry(index, 1)), 4);
    let both = [before, new_disk().read_all(&file).unwrap()];
    let ends = both.each_ref().map(|bytes| bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
    (file, both, ends)
}

#[test]
fn a_torn_write_leaves_whole_entries_or_none() {
    in_memory(|new_disk| {
        let (file, [before, after], [begin, end]) = with_last_job(new_disk, 3);
        let mut last = Vec::new();
        for torn in begin..=end {
            let copy = SimulatedDisk::copy_of(&new_disk());
            // The job was interrupted before it wrote this file.
            copy.directory().remove(SYNCED_FILE).unwrap();
            copy.directory().write(&file, 0, &[&after[..torn], &before[torn..]].concat()).unwrap();
            let log = open(&|| copy.directory()).unwrap().0;
            assert!(entries(&log).iter().all(|found| *found == entry(found.index, 1)));
            assert!(!log.is_catching_up());
            last.push(log.tip().index);
        }
        last.dedup();
        assert_eq!(last, [4, 5, 6, 7]);
    });
}

#[test]
fn corruption_is_not_mistaken_for_a_torn_write() {
    in_memory(|new_disk| {
        let (file, [_, whole], [covered, _]) = with_last_job(new_disk, 1);
        for (at, byte) in whole.iter().enumerate().take(covered) {
            let copy = SimulatedDisk::copy_of(&new_disk());
            copy.directory().write(&file, at as u64, &[byte ^ 8]).unwrap();
            let opened = open(&|| copy.directory());
            assert!(matches!(opened, Err(OpenError::Corrupt(_))), "byte {at}");
        }
    });
}

#[test]
fn lost_tail_is_flagged_until_an_entry_of_a_later_term() {
    in_memory(|new_disk| {
        let (file, _, [_, end]) = with_last_job(new_disk, 3);
        for length in (0..end).step_by(7) {
            let copy = SimulatedDisk::copy_of(&new_disk());
            copy.directory().truncate(&file, length as u64).unwrap();
            let new_disk: DiskFactory<'_> = &|| copy.directory();
            assert!(open(new_disk).unwrap().0.is_catching_up(), "{length} bytes");
            let mut log = open(new_disk).unwrap().0;
            let next = log.tip().index + 1;
            append(&mut log, new_disk, [entry(next, 1)].into_iter(), 1);
            assert!(log.is_catching_up());
            append(&mut log, new_disk, [entry(next + 1, 9)].into_iter(), 1);
            assert!(!log.is_catching_up() && !open(new_disk).unwrap().0.is_catching_up());
        }
    });
}

/// Writes entries 2 to 45 in several segments, of which all but the last have an index.
fn with_indexes(new_disk: DiskFactory<'_>) -> Log {
    make(new_disk);
    let mut log = open(new_disk).unwrap().0;
    for index in 2..46 {
        let before = log.tip();
        log.append(vec![entry(index, 1)], index - 1);
        log.note_applied(&State { tip: before, ..State::default() });
        log.take_job().unwrap().perform(&mut new_disk()).unwrap();
    }
    log
}

#[test]
fn flipped_bits_and_shortened_or_missing_segments_are_repaired() {
    in_memory(|new_disk| {
        let (tip, files) = (with_indexes(new_disk).tip(), segments(&new_disk()));
        let check = |what: String, spoil: &dyn Fn(&mut Directory)| {
            let copy = SimulatedDisk::copy_of(&new_disk());
            spoil(&mut copy.directory());
            let archive = Archive::survey(&copy.directory()).unwrap();
            assert!(!archive.check(&copy.directory(), 0..=44, |_, _| true).unwrap().is_empty(), "{what}");
            archive.create_missing(&mut copy.directory()).unwrap();
            for extent in archive.extents() {
                let repairs = archive
                    .repair(&mut copy.directory(), extent.number, &mut |range| Ok(vec![entry(*range.start(), 1)]));
                assert!(repairs.unwrap().iter().all(|(_, result)| result.is_ok()), "{what}");
            }
            let log = open(&|| copy.directory()).unwrap().0;
            assert_eq!((log.tip(), log.is_catching_up()), (tip, false), "{what}");
            assert!(entries(&log).into_iter().eq((2..46).map(|index| entry(index, 1))), "{what}");
        };
        for file in [&files[0], &files[2], files.last().unwrap()] {
            // Skip the last entry, because no later entry proves that it was committed.
            for (at, byte) in new_disk().read_all(file).unwrap().iter().enumerate().take(380).step_by(5) {
                check(format!("byte {at} of {file}"), &|disk| disk.write(file, at as u64, &[byte ^ 8]).unwrap());
            }
        }
        check("shortened".into(), &|disk| disk.truncate(&files[1], 300).unwrap());
        check("missing".into(), &|disk| disk.remove(&files[1]).unwrap());
    });
}

#[test]
fn retention_works_on_a_full_disk_and_keeps_the_window() {
    let disk = SimulatedDisk::default();
    let new_disk: DiskFactory<'_> = &|| disk.directory();
    with_indexes(new_disk);
    let count = segments(&disk.directory()).len();
    let left_after = |retention, idle_ns| {
        let options =
            LogOptions { segment_bytes: 1000, retention_bytes: u64::MAX, window_ns: 100, tail_bytes: 0, streams: None };
        Log::trim(&mut new_disk(), options, retention, idle_ns).unwrap();
        segments(&disk.directory()).len()
    };
    disk.fill(true);
    assert_eq!(left_after(Retention { bytes: 0, age_ns: None }, 0), count);
    assert_eq!(left_after(Retention { bytes: u64::MAX, age_ns: Some(1000) }, 500), count);
    assert_eq!(left_after(Retention { bytes: 3000, age_ns: None }, 500), 3);
    assert_eq!(left_after(Retention { bytes: u64::MAX, age_ns: Some(1000) }, 2000), 1);
    disk.fill(false);
    assert_eq!(open(new_disk).unwrap().0.tip().index, 45);
}

#[test]
fn a_directory_that_was_emptied_does_not_open() {
    in_memory(|new_disk| assert!(matches!(open(new_disk), Err(OpenError::NoIdentity))));
}
