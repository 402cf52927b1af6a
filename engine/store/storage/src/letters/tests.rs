//! Tests the guarantees of an on-disk dead letter queue.

use eventstream_core::user::UserTag;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use tempfile::TempDir;

use super::super::disk::{FaultyDisk, power_cut};
use super::super::format::reason_of;
use super::super::testing::frame;
use super::*;
use crate::{Maintenance, MaintenanceSpec};

fn options(bytes: u64) -> LetterOptions {
    LetterOptions {
        fsync: eventstream_core::log_options::Fsync::Always,
        bytes,
        buffer_bytes: 32 << 10,
        frame_bytes: 1024,
        after_crash: false,
    }
}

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

    fn open(&self, bytes: u64) -> Letters {
        let directory = self.scratch.path().join("failed");
        Letters::open(Arc::new(self.disk.clone()), &directory, LetterQueue::Failed, &options(bytes)).unwrap().0
    }
}

fn put(letters: &mut Letters, number: u64, reason: DeadLetterReason, bytes: usize) -> Position {
    let frame = frame("t", &vec![1; bytes]);
    let letter = Letter { class: Class::Batch, reason, arrival_ns: 7, user: UserTag::NONE, frame: &frame };
    let position = letters.append(&letter, (None, None), number, None).unwrap();
    letters.write(number).unwrap();
    letters.sync(number).unwrap();
    position
}

fn held_times(letters: &Letters) -> Vec<u64> {
    let mut reader = letters.letters().reader().unwrap();
    let mut times = Vec::new();
    while let Some(letter) = reader.read().unwrap() {
        times.push(letter.time_ns);
    }
    times
}

fn assert_balanced(letters: &Letters) {
    let LetterCounts { held_at_start, received, replayed, purged, evicted } = letters.counts();
    assert_eq!(held_at_start + received, replayed + purged + evicted + letters.held());
}

#[test]
fn dead_letters_and_removals_survive_a_restart() {
    let fixture = Fixture::new();
    let mut letters = fixture.open(1 << 20);
    let positions: Vec<Position> =
        (0..10).map(|number| put(&mut letters, number, DeadLetterReason::Rejected, 10)).collect();
    assert_eq!(letters.remove(positions[3], true, 0), Ok(true));
    assert_eq!(letters.remove(positions[5], false, 0), Ok(true));
    assert_eq!(letters.remove(positions[3], true, 0), Ok(false), "a second removal has no effect");
    let of_another_epoch = Position { epoch: 9, ..positions[4] };
    assert_eq!(letters.remove(of_another_epoch, true, 0), Ok(false));
    let expected = [0, 1, 2, 4, 6, 7, 8, 9];
    assert_eq!(held_times(&letters), expected);
    assert_eq!((letters.counts().replayed, letters.counts().purged), (1, 1));
    assert_balanced(&letters);
    letters.close(0).unwrap();
    let letters = fixture.open(1 << 20);
    assert_eq!((letters.held(), letters.counts().held_at_start), (8, 8));
    assert_eq!(held_times(&letters), expected);
    let mut reader = letters.letters().reader().unwrap();
    let letter = reader.read().unwrap().unwrap();
    assert_eq!((letter.arrival_ns, reason_of(letter.reason)), (Some(7), Some(DeadLetterReason::Rejected)));
}

#[test]
fn eviction_deletes_segments_and_counts_dead_letters() {
    let fixture = Fixture::new();
    let bytes = 1 << 20;
    let mut letters = fixture.open(bytes);
    let (mut positions, mut gone) = (Vec::new(), Vec::new());
    for number in 0..3000 {
        positions.push(put(&mut letters, number, DeadLetterReason::Rejected, 1000));
        if number % 2 == 0 {
            letters.remove(positions[number as usize], false, 0).unwrap();
        }
        letters.retain(number, |letter| gone.push(letter.time_ns)).unwrap();
        assert_balanced(&letters);
    }
    let counts = letters.counts();
    assert_eq!(gone.len() as u64, counts.evicted);
    assert!(
        gone.iter().zip((1..).step_by(2)).all(|(time, expected)| *time == expected),
        "every held dead letter is evicted, in order"
    );
    assert!(counts.evicted > 500 && counts.purged == 1500, "{counts:?}");
    let dir = fixture.scratch.path().join("failed");
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
    let (total, index) = (files.sum::<u64>(), 64 << 10);
    assert!(total <= bytes + 8 * index, "{total}");
    let held = held_times(&letters);
    assert_eq!(held.len() as u64, letters.held());
    assert!(held.iter().all(|time| time % 2 == 1) && held.last() == Some(&2999));
}

#[test]
fn empty_segments_are_deleted_without_eviction() {
    let fixture = Fixture::new();
    let mut letters = fixture.open(1 << 20);
    for number in 0..3000 {
        let position = put(&mut letters, number, DeadLetterReason::Rejected, 1000);
        letters.remove(position, true, 0).unwrap();
        letters.retain(0, |_| {}).unwrap();
    }
    assert_eq!((letters.counts().evicted, letters.held(), letters.counts().replayed), (0, 0, 3000));
    assert!(letters.log().view().segments().len() <= 2);
}

/// Fills several segments, purges every third dead letter, and replaces one of each queue. Then crashes.
fn fill_and_crash(fixture: &Fixture) -> Vec<u64> {
    let mut letters = fixture.open(1 << 20);
    let frame = frame("t", &[1; 1000]);
    let letter = Letter {
        class: Class::Batch,
        reason: DeadLetterReason::Rejected,
        arrival_ns: 7,
        user: UserTag::NONE,
        frame: &frame,
    };
    let mut positions: Vec<Position> = Vec::new();
    for number in 0..400 {
        let was = match number {
            150 => Some(Reference { queue: LetterQueue::Failed, epoch: 1, offset: positions[1].offset }),
            160 => Some(IN_OTHER_QUEUE),
            _ => None,
        };
        positions.push(letters.append(&letter, (None, None), number, was).unwrap());
        if number % 6 == 0 {
            letters.remove(positions[number as usize / 2], false, number).unwrap();
        }
        if number % 10 == 9 {
            letters.write(0).and_then(|()| letters.sync(0)).and_then(|()| letters.retain(0, |_| {})).unwrap();
        }
    }
    held_times(&letters)
}

const IN_OTHER_QUEUE: Reference = Reference { queue: LetterQueue::Shed, epoch: 3, offset: 9 };

impl Fixture {
    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.scratch.path().join("failed")).unwrap().map(|file| file.unwrap().path());
        let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|end| end == extension)).collect();
        paths.sort();
        paths
    }

    /// Corrupts a dead letter in the third segment. Like a failing disk, `is_silent` leaves the file's time unchanged.
    fn corrupt(&self, is_silent: bool) {
        let file = fs::File::options().write(true).open(&self.files("segment")[2]).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(&[9], 700).unwrap();
        file.set_modified(modified + Duration::from_secs((!is_silent).into())).unwrap();
    }
}

#[test]
fn summaries_give_the_same_result_as_the_segments() {
    let fixture = Fixture::new();
    let expected = fill_and_crash(&fixture);
    assert_eq!((expected.len(), fixture.files("segment").len(), fixture.files("summary").len()), (332, 4, 3));
    let check = || {
        let letters = fixture.open(1 << 20);
        assert_eq!((letters.held(), held_times(&letters)), (332, expected.clone()));
        assert_eq!(letters.replaced_in_other_queue().unwrap(), [IN_OTHER_QUEUE]);
        assert_eq!(letters.oldest_held_ns(), Some(0));
    };
    check();
    fs::write(&fixture.files("summary")[0], "torn").unwrap();
    fs::remove_file(&fixture.files("summary")[1]).unwrap();
    check();
    assert_eq!(fixture.files("summary").len(), 4);
    check();
}

#[test]
fn startup_does_not_read_a_closed_segment_and_a_reader_evicts_its_corrupt_dead_letter() {
    let fixture = Fixture::new();
    let held = fill_and_crash(&fixture).len() as u64;
    fixture.corrupt(true);
    let mut letters = fixture.open(1 << 20);
    assert_eq!((letters.held(), held_times(&letters).len() as u64), (held, held - 1));
    letters.retain(0, |_| {}).unwrap();
    assert_eq!((letters.held(), letters.counts().evicted), (held - 1, 1));
    assert_balanced(&letters);
    drop(letters);
    assert_eq!(fixture.open(1 << 20).held(), held - 1);
}

#[test]
fn the_scrub_evicts_a_corrupt_dead_letter() {
    let fixture = Fixture::new();
    fill_and_crash(&fixture);
    fixture.corrupt(true);
    let mut letters = fixture.open(1 << 20);
    let directory = fixture.scratch.path().to_owned();
    let spec =
        MaintenanceSpec { directory, views: vec![], compresses: false, scrub_bytes_per_s: 1 << 40, cpus: vec![] };
    let maintenance = Maintenance::start(spec, vec![letters.log().view()], || true).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while maintenance.status().report().scrub_passes == 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    letters.retain(0, |_| {}).unwrap();
    assert_eq!((letters.counts().evicted, maintenance.status().report().corrupt_segments), (1, 1));
}

#[test]
fn startup_notices_a_changed_or_missing_segment_despite_its_summary() {
    let fixture = Fixture::new();
    let held = fill_and_crash(&fixture).len() as u64;
    fixture.corrupt(false);
    assert_eq!(fixture.open(1 << 20).held(), held - 1);
    fs::remove_file(&fixture.files("segment")[0]).unwrap();
    let mut letters = fixture.open(1 << 20);
    assert!(letters.held() < held - 50 && letters.held() == held_times(&letters).len() as u64);
    letters.retain(0, |_| {}).unwrap();
    assert_eq!(fixture.files("summary").len(), 2, "neither the missing nor the corrupt segment has one");
}

#[test]
fn full_disk_still_accepts_dead_letters() {
    let fixture = Fixture::new();
    let mut letters = fixture.open(1 << 20);
    put(&mut letters, 0, DeadLetterReason::Rejected, 1000);
    fixture.disk.faults().fill(true);
    // Most of the active segment is free, and one more segment is reserved.
    for number in 1..200 {
        put(&mut letters, number, DeadLetterReason::Rejected, 1000);
    }
    assert_eq!(held_times(&letters).len(), 200);
}

#[test]
fn filters_match_reason_topic_and_time() {
    let fixture = Fixture::new();
    let mut letters = fixture.open(1 << 20);
    for (number, topic) in (0..).zip(["a/1", "a/2", "b/1", "a/1"]) {
        let reason = if number == 3 { DeadLetterReason::HandlerPanic } else { DeadLetterReason::Rejected };
        let frame = frame(topic, b"");
        letters
            .append(
                &Letter { class: Class::Batch, reason, arrival_ns: 0, user: UserTag::NONE, frame: &frame },
                (None, None),
                number,
                None,
            )
            .unwrap();
    }
    letters.write(0).unwrap();
    letters.sync(0).unwrap();
    let matching = |filter: &LetterFilter| {
        let (mut reader, mut times) = (letters.letters().reader().unwrap(), Vec::new());
        while let Some(letter) = reader.read().unwrap() {
            if filter.matches(&letter) {
                times.push(letter.time_ns);
            }
        }
        times
    };
    let none = LetterFilter::default();
    assert_eq!(matching(&none), [0, 1, 2, 3]);
    assert_eq!(matching(&LetterFilter { reason: Some(DeadLetterReason::HandlerPanic), ..none.clone() }), [3]);
    assert_eq!(matching(&LetterFilter { topic: TopicFilter::parse("a/#").ok(), ..none.clone() }), [0, 1, 3]);
    assert_eq!(matching(&LetterFilter { since_ns: Some(1), until_ns: Some(3), ..none }), [1, 2]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Durable dead letters survive a power failure, and durable removals are not undone.
    #[test]
    fn dead_letters_survive_a_power_failure(steps in prop::collection::vec((any::<bool>(), 0..60usize), 1..60), seed in any::<u64>()) {
        let fixture = Fixture::new();
        let mut letters = fixture.open(1 << 20);
        let (mut held, mut all) = (std::collections::BTreeSet::new(), Vec::new());
        for (number, (removes, which)) in (0..).zip(steps) {
            match all.get(which).filter(|_| removes) {
                Some(position) => {
                    letters.remove(*position, true, number).unwrap();
                    held.remove(&(position.offset));
                }
                None => {
                    let position = put(&mut letters, number, DeadLetterReason::Rejected, 500);
                    held.insert(position.offset);
                    all.push(position);
                }
            }
            letters.write(number).unwrap();
            letters.sync(number).unwrap();
        }
        drop(letters);
        power_cut(&fixture.scratch.path().join("journal"), &fixture.scratch.path().join("failed"), seed).unwrap();
        let letters = fixture.open(1 << 20);
        let mut found = std::collections::BTreeSet::new();
        let mut reader = letters.letters().reader().unwrap();
        while let Some(letter) = reader.read().unwrap() {
            found.insert(letter.offset);
        }
        prop_assert_eq!(found, held);
    }
}
