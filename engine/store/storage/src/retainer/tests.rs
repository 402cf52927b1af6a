//! Tests retention on a disk that is short of space, with a wrong clock, and across restarts.

use std::sync::atomic::Ordering::Relaxed;

use eventstream_core::frame::Class;
use tempfile::TempDir;

use super::super::directory::Owner;
use super::super::format::Record;
use super::super::log::Start;
use super::super::testing::{SmallDisk, frame, scratch};
use super::*;
use eventstream_core::log_options::{Fsync, LogOptions, StreamSpec};

const SECOND: u64 = 1_000_000_000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;
/// Each record fills one segment.
const SEGMENT_BYTES: u64 = 16 << 10;

/// The storage of an engine whose first stream keeps events for eight days.
struct Fixture {
    streams: Streams,
    retainer: Retainer,
    disk: Arc<SmallDisk>,
    scratch: TempDir,
}

impl Fixture {
    fn new(named: &[&str]) -> Self {
        let scratch = scratch();
        Self::start(Arc::new(SmallDisk::new(scratch.path(), 8 << 20)), scratch, named)
    }

    fn start(disk: Arc<SmallDisk>, scratch: TempDir, named: &[&str]) -> Self {
        let directory = Arc::new(DataDirectory::lock_or_make(scratch.path(), Owner::this("test", "")).unwrap());
        let options = |name: &str| LogOptions {
            fsync: Fsync::Never,
            segment_bytes: SEGMENT_BYTES,
            retention_age: (name == "a").then_some(Duration::from_nanos(8 * DAY)),
            ..LogOptions::new(name)
        };
        let named = named.iter().map(|name| StreamSpec { topics: Vec::new(), options: options(name) }).collect();
        let (specs, shared) = (StreamSpecs { named, default: options("default") }, disk.clone() as Arc<dyn Disk>);
        let mut streams = Streams::open(&shared, &directory, specs, false).unwrap().0;
        streams.open_former(&shared, &directory);
        Self { retainer: Retainer::new(&streams, &directory), streams, disk, scratch }
    }

    /// Restarts as after a crash.
    fn restart(self, named: &[&str]) -> Self {
        let mut new = Self::start(self.disk, self.scratch, named);
        new.retainer.min_free_bytes = self.retainer.min_free_bytes;
        new
    }

    fn append(&mut self, stream: usize, count: usize, age_ns: u64) {
        let (log, frame) = (&mut self.streams.logs_mut()[stream], frame("t", &[7; 16_000]));
        for _ in 0..count {
            log.append(&Record::event(unix_now() - age_ns, Class::Batch, &frame)).unwrap();
            log.write(0).unwrap();
        }
    }

    fn lack(&mut self, segments: u64) {
        self.retainer.min_free_bytes = self.disk.free_bytes(self.scratch.path()).unwrap() + segments * SEGMENT_BYTES;
    }

    /// Runs retention, and returns the number of records that have ever been deleted from the stream `a`.
    fn tick(&mut self, now: Nanos) -> u64 {
        let directory = DataDirectory::open_read_only(self.scratch.path()).unwrap();
        self.retainer.tick(self.streams.retained_logs(), &directory, &DiskTroubles::default(), SECOND + now);
        let former = self.streams.former(&(self.disk.clone() as Arc<dyn Disk>), &directory).unwrap();
        let mut views = former.into_iter().chain(self.streams.retained_logs().iter().map(EventLog::view));
        views.find(|view| view.stream == "a").unwrap().earliest().offset
    }

    fn reports(&self, text: &str) -> bool {
        self.retainer.problems.iter().any(|problem| problem.contains(text))
    }
}

#[test]
fn only_the_missing_space_is_deleted_and_only_if_that_reaches_the_minimum() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.append(0, 20, 0);
    fixture.lack(25);
    assert_eq!((fixture.tick(0), fixture.reports("would not free that much")), (0, true));
    fixture.lack(12);
    assert_eq!((fixture.tick(SECOND), fixture.tick(HOUR), fixture.reports("")), (12, 12, false));
}

#[test]
fn hard_links_suspend_deleting_until_they_are_gone() {
    let (mut fixture, elsewhere) = (Fixture::new(&["a"]), scratch());
    fixture.append(0, 9, 0);
    let view = fixture.streams.logs()[0].view();
    std::fs::hard_link(view.directory.join(view.segments()[0].file()), elsewhere.path().join("link")).unwrap();
    fixture.lack(2);
    assert_eq!((fixture.tick(0), fixture.reports("hard links")), (0, true));
    drop(elsewhere);
    assert_eq!((fixture.tick(SECOND), fixture.reports("")), (2, false));
}

#[test]
fn a_snapshot_costs_a_bounded_part_of_the_log_even_across_restarts() {
    for (missing, lost) in [(1, 1), (20, 4)] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.append(0, 33, 0);
        fixture.disk.has_snapshot.store(true, Relaxed);
        for _ in 0..2 {
            fixture.lack(missing);
            assert!((0..10).all(|second| fixture.tick(second * SECOND) == lost));
            assert!(fixture.reports("has freed nothing"));
            fixture = fixture.restart(&["a"]);
        }
        fixture.lack(missing);
        assert_eq!([0, HOUR, HOUR + SECOND].map(|now| fixture.tick(now)), [lost, lost + 1, lost + 1]);
        fixture.disk.delete_snapshot();
        fixture.lack(2);
        assert!(fixture.tick(HOUR + 2 * SECOND) > lost + 1 && !fixture.reports(""));
    }
}

#[test]
fn a_wrong_clock_and_a_restart_leave_an_eighth_of_the_period() {
    for loses_state in [false, true] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.append(0, 3, 300 * DAY);
        assert_eq!(fixture.tick(0), 0);
        fixture.append(0, 1, 0);
        if loses_state {
            std::fs::write(fixture.scratch.path().join(FILE.name), "").unwrap();
        }
        let mut fixture = fixture.restart(&["a"]);
        assert_eq!((fixture.tick(0), fixture.tick(23 * HOUR)), (0, 0));
        // The time that has passed counts after the next restart too.
        let mut fixture = fixture.restart(&["a"]);
        assert_eq!((fixture.tick(0), fixture.tick(2 * HOUR)), (0, 3));
    }
}

#[test]
fn the_clock_skips_time_without_events_and_follows_a_correction() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.append(0, 1, 10_000 * DAY);
    fixture.append(0, 1, 20 * DAY);
    assert_eq!([0, 25, 26, 49, 51].map(|hours| fixture.tick(hours * HOUR)), [0, 1, 1, 1, 2]);
    fixture.append(0, 2, 0);
    fixture.retainer.streams[0].clock = Some(AgeClock::new(unix_now() + 300 * DAY, None, 0));
    assert_eq!(fixture.tick(52 * HOUR), 2);
}

#[test]
fn a_trickle_of_events_does_not_keep_a_segment_open() {
    let mut fixture = Fixture::new(&["a"]);
    let log = &mut fixture.streams.logs_mut()[0];
    for hour in 0..30 {
        log.append(&Record::event(1, Class::Batch, &frame("t", b""))).unwrap();
        log.write(hour * HOUR).and_then(|()| log.close_segment_if_due(hour * HOUR)).unwrap();
    }
    assert!(log.view().segments().iter().map(|segment| segment.base_offset()).eq([0, 25]));
}

#[test]
fn a_former_stream_keeps_its_limits_or_is_reported() {
    for is_known in [true, false] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.append(0, 3, 9 * DAY);
        fixture.tick(0);
        if !is_known {
            std::fs::remove_file(fixture.scratch.path().join(FILE.name)).unwrap();
        }
        let mut fixture = fixture.restart(&[]);
        fixture.tick(0);
        let mut fixture = fixture.restart(&[]);
        assert_eq!((fixture.tick(0), fixture.tick(2 * DAY)), (0, if is_known { 3 } else { 0 }));
        assert_eq!(fixture.reports("no longer configured"), !is_known);
    }
}

#[test]
fn a_stream_on_another_file_system_is_left_alone() {
    let (fixture, elsewhere) = (Fixture::new(&[]), TempDir::new().unwrap());
    std::os::unix::fs::symlink(elsewhere.path(), fixture.scratch.path().join("log/a")).unwrap();
    let mut fixture = fixture.restart(&["a"]);
    fixture.append(0, 4, HOUR);
    fixture.append(1, 4, 0);
    fixture.lack(2);
    assert_eq!((fixture.tick(0), fixture.streams.logs()[1].view().earliest().offset), (0, 2));
}

#[test]
fn a_restored_stream_does_not_inherit_the_saved_clock() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.append(0, 1, 0);
    fixture.tick(0);
    std::fs::remove_dir_all(fixture.scratch.path().join("log/a")).unwrap();
    std::fs::remove_file(fixture.scratch.path().join("inventory/log.a")).unwrap();
    let mut fixture = fixture.restart(&["a"]);
    fixture.append(0, 3, 30 * DAY);
    let mut fixture = fixture.restart(&["a"]);
    assert_eq!([0, 23, 25].map(|hours| fixture.tick(hours * HOUR)), [0, 0, 3]);
}

#[test]
fn segments_that_stalled_subscribers_hold_do_not_suspend_deleting() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.append(0, 12, 0);
    let view = fixture.streams.logs()[0].view();
    let _readers = [1, 2, 3].map(|count| {
        let mut reader = view.reader(Start::Earliest, None).unwrap();
        (0..count).for_each(|_| assert!(reader.read().unwrap().is_some()));
        reader
    });
    fixture.disk.has_snapshot.store(true, Relaxed);
    fixture.lack(1);
    // Only the fourth segment shows that deleting frees nothing.
    assert_eq!((fixture.tick(0), fixture.tick(SECOND)), (4, 4));
}

#[test]
fn an_unreachable_minimum_still_keeps_space_for_new_segments() {
    let scratch = scratch();
    let mut fixture = Fixture::start(Arc::new(SmallDisk::new(scratch.path(), 20 * SEGMENT_BYTES)), scratch, &["a"]);
    fixture.lack(100);
    for count in 1..40u64 {
        fixture.append(0, 1, 0);
        assert_eq!(fixture.tick(count * SECOND), count.saturating_sub(16));
        assert!(fixture.reports("would not free that much"));
    }
}

#[test]
fn a_former_stream_that_cannot_be_deleted_does_not_affect_the_others() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.append(0, 3, 9 * DAY);
    fixture.append(1, 4, 0);
    fixture.tick(0);
    let view = fixture.streams.logs()[0].view();
    let mut fixture = fixture.restart(&[]);
    fixture.tick(0);
    let path = view.directory.join(view.segments()[0].file());
    std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(&path)).unwrap();
    fixture.lack(2);
    fixture.tick(2 * DAY);
    assert_eq!((fixture.reports("log/a/"), fixture.streams.logs()[0].view().earliest().offset), (true, 2));
}
