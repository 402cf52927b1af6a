use std::fs;

use eventstream_core::frame::Class;
use eventstream_core::runtime::lock;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::directory::{DataDirectory, Owner};
use crate::disk::{Disk, RealDisk};
use crate::format::Record;
use crate::inventory::faulty_files;
use crate::log::EventLog;
use crate::losses::record_lost_files;
use crate::testing::frame;
use crate::{backup, run_loader};
use eventstream_core::log_options::{Fsync, LogOptions};

/// The storage of an engine with the stream `s`. Dropping it is a crash.
struct Engine {
    directory: DataDirectory,
    log: EventLog,
}

impl Engine {
    fn start(path: &Path) -> Self {
        Self::of_release(path, true)
    }

    fn of_release(path: &Path, has_runs: bool) -> Self {
        let directory = DataDirectory::lock_or_make(path, Owner::this("test", "1")).unwrap();
        record_lost_files(&directory).unwrap();
        if has_runs { run_loader::for_engine(&directory).map(drop) } else { directory.identity().map(drop) }.unwrap();
        let after_crash = directory.begin_run().unwrap().is_crash();
        let options = LogOptions { fsync: Fsync::Always, segment_bytes: 4096, after_crash, ..LogOptions::new("s") };
        let log = EventLog::open(Arc::new(RealDisk), &directory.stream("s"), options).unwrap().0;
        directory.begin_streams([log.view()].into_iter()).unwrap();
        Self { directory, log }
    }

    fn append(mut self) -> Self {
        assert!(self.log.append(&Record::event(1, Class::Batch, &frame("t", b"x"))).is_ok());
        self.log.write(0).and_then(|()| self.log.sync(0)).unwrap();
        self
    }

    fn runs(&self) -> &Runs {
        self.directory.runs().unwrap()
    }

    /// Returns the id that this engine gives to new events.
    fn id(&self) -> String {
        self.directory.runs().map_or_else(|| self.directory.identity().unwrap(), |runs| runs.id.clone())
    }

    fn stop(mut self, is_clean: bool) -> String {
        if is_clean {
            self.log.close(0).and_then(|()| self.directory.end_run()).unwrap();
        }
        self.id()
    }

    /// Returns the id of each event.
    fn ids(&self, consumer: &str) -> Vec<String> {
        let ids = self.runs().ids_for("s", consumer);
        let id = |offset| ids.iter().rfind(|(first, _)| *first <= offset).unwrap().1.clone();
        (0..self.log.next_offset()).map(id).collect()
    }

    fn back_up(&self, target: &Path) -> Vec<String> {
        backup::back_up(&(Arc::new(RealDisk) as Arc<dyn Disk>), &self.directory, target, &|_| {}).unwrap().corruption
    }
}

#[test]
fn events_keep_their_ids_through_crashes_upgrades_and_rollbacks() {
    for is_clean in [true, false] {
        let dir = TempDir::new().unwrap();
        let run = |has_runs| Engine::of_release(dir.path(), has_runs).append().stop(is_clean);
        let ids = [false, true, true, false, true].map(run);
        assert_eq!(BTreeSet::from_iter(&ids).len(), 4);
        assert!([0, 1, 2, 4].map(|run| &ids[run]).is_sorted());
        assert_eq!(Engine::start(dir.path()).ids("c"), ids);
    }
}

#[test]
fn runs_without_events_and_deleted_consumers_are_forgotten() {
    let dir = TempDir::new().unwrap();
    (0..3).for_each(|_| drop(Engine::start(dir.path()).append().stop(true)));
    let mut engine = Engine::start(dir.path()).append();
    engine.log.remove_oldest(|_| true, |_| {}).unwrap();
    let last = engine.stop(true);
    Engine::start(dir.path()).stop(false);
    let engine = Engine::start(dir.path());
    assert_eq!(engine.runs().ids_for("s", "c"), [(3, last), (4, engine.id())]);
    (0..=DELETED_CONSUMERS_MAX).for_each(|name| drop(engine.runs().ids_for("s", &name.to_string())));
    engine.runs().forget_deleted("s", ["7".to_owned()].into_iter());
    assert!(lock(&engine.runs().state).file.streams["s"].consumers.keys().eq(["7"]));
}

#[test]
fn stored_pins_give_a_consumers_offsets_the_identity() {
    let dir = TempDir::new().unwrap();
    let identity = &*Engine::start(dir.path()).stop(true);
    let engine = Engine::start(dir.path()).append().append();
    // One member left after the first event, and the other was connected until the crash.
    let pinned = |until: u64| json!({"uses_runs": false, "pins": [{"from": 0, "until": until, "identity": identity}]});
    let consumers = serde_json::from_value(json!({"left": pinned(1), "connected": pinned(u64::MAX)})).unwrap();
    lock(&engine.runs().state).stream("s").unwrap().consumers = consumers;
    engine.runs().save().unwrap();
    let second = &*engine.stop(false);
    let third = &*Engine::start(dir.path()).append().stop(true);
    let engine = Engine::start(dir.path());
    assert_eq!(engine.ids("left"), [identity, second, third]);
    assert_eq!(engine.ids("connected"), [identity, identity, third]);
    assert_eq!(engine.ids("new"), [second, second, third]);
}

#[test]
fn a_run_that_could_not_be_recorded_keeps_its_id() {
    let dir = TempDir::new().unwrap();
    let first = Engine::start(dir.path()).append().stop(true);
    fs::create_dir(dir.path().join("runs.new")).unwrap();
    let second = Engine::start(dir.path()).append().stop(false);
    fs::remove_dir(dir.path().join("runs.new")).unwrap();
    assert_eq!(Engine::start(dir.path()).ids("c"), [first, second]);
}

#[test]
fn a_restored_backup_of_any_release_keeps_its_ids() {
    for has_runs in [true, false] {
        let [dir, copy] = [(); 2].map(|()| TempDir::new().unwrap());
        let first = Engine::of_release(dir.path(), has_runs).append().stop(true);
        let engine = Engine::of_release(dir.path(), has_runs).append();
        assert_eq!(engine.back_up(copy.path()), [""; 0]);
        let restored = Engine::start(copy.path()).append();
        assert_ne!(restored.runs().identity(), first);
        assert_eq!(restored.ids("c"), [first, engine.id(), restored.directory.identity().unwrap()]);
    }
}

#[test]
fn a_lost_file_is_reported_and_its_replacement_does_not_reach_the_backup() {
    for is_deleted in [true, false] {
        let [dir, copy] = [(); 2].map(|()| TempDir::new().unwrap());
        let (engine, path) = (Engine::start(dir.path()).append(), dir.path().join(FILE));
        assert!(engine.back_up(copy.path()).is_empty() && faulty_files(dir.path()).is_empty());
        if is_deleted { fs::remove_file(path) } else { fs::write(path, "") }.unwrap();
        assert!(!engine.back_up(copy.path()).is_empty() && faulty_files(dir.path()).contains_key(FILE));
        let ids = [engine.stop(false)];
        let engine = Engine::start(dir.path());
        assert_ne!(engine.ids("c"), ids);
        assert!(!engine.back_up(copy.path()).is_empty() && faulty_files(dir.path()).contains_key(FILE));
        assert_eq!(Engine::start(copy.path()).ids("c"), ids);
    }
}
