//! Deletes, empties, truncates and corrupts each kind of file, in the source and in the backup.

use std::collections::BTreeMap;
use std::fs;

use eventstream_replica::Directory;
use eventstream_replica::format::{self, Identity, Stamp, State, Tip};
use eventstream_replica::{Log, Retention};
use serde_json::json;

use super::*;
use crate::checked_line::encode;
use crate::replicated::survey_raft_log;

/// The contents of the files below a directory, by their relative paths.
type Tree = BTreeMap<String, Vec<u8>>;

/// Returns a file's new contents, or `None` to delete it.
type Fault = fn(&[u8]) -> Option<Vec<u8>>;

const FAULTS: [(&str, Fault); 5] = [
    ("deleted", |_| None),
    ("emptied", |_| Some(Vec::new())),
    ("truncated", |bytes| Some(bytes[..bytes.len() / 2].to_vec())),
    ("zeroed", |bytes| Some(vec![0; bytes.len()])),
    ("corrupted", |bytes| {
        let (mut bytes, middle) = (bytes.to_vec(), bytes.len() / 2);
        bytes[middle..].iter_mut().filter(|byte| **byte != 0).take(1).for_each(|byte| *byte ^= 0x80);
        Some(bytes)
    }),
];

const CLUSTER_OPTIONS: eventstream_replica::LogOptions = eventstream_replica::LogOptions {
    segment_bytes: 600,
    retention_bytes: u64::MAX,
    window_ns: 0,
    tail_bytes: 0,
    streams: None,
};

fn read_tree(root: &Path) -> Tree {
    let (mut tree, mut pending) = (Tree::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        match path.read_dir() {
            Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => {
                drop(tree.insert(path.strip_prefix(root).unwrap().display().to_string(), fs::read(path).unwrap()))
            }
        }
    }
    tree
}

/// Returns the names of the files that differ, except for those that describe the last run.
fn changes(before: &Tree, root: &Path) -> Vec<String> {
    let after = read_tree(root);
    let names = before.keys().chain(after.keys()).filter(|name| !["lock", "run", "backup"].contains(&name.as_str()));
    names.filter(|name| before.get(*name) != after.get(*name)).cloned().collect()
}

fn write_cluster(path: &Path) {
    let disk = || Directory::new(path).unwrap();
    let state = |tip| State { tip, ..State::default() };
    let identity = Identity { cluster: 1, node: 1, epoch: 1, directory: 1 };
    eventstream_replica::create(&mut disk(), &identity, &state(Tip { index: 1, term: 1, ..Tip::default() })).unwrap();
    let mut log = Log::open(&mut disk(), CLUSTER_OPTIONS, 5).unwrap().0;
    for index in 2..14 {
        let context = Stamp { kind: format::Kind::Events, events: 1, time_ns: index }.encode().into();
        let entry = format::Entry { index, term: 1, data: vec![7; 40].into(), context, ..Default::default() };
        let before = log.tip();
        log.append(vec![entry], index - 1);
        log.note_applied(&state(before));
        log.take_job().unwrap().perform(&mut disk()).unwrap();
    }
}

/// Returns a data directory with every kind of file, and its backup.
fn with_every_file() -> Fixture {
    let fixture = Fixture::new();
    let (source, view) = (&fixture.source, fixture.log.borrow().view());
    view.compress(&view.segments()[0], &mut Default::default(), &false.into()).unwrap();
    fixture.log.borrow_mut().close(0).unwrap();
    let path = source.letters(LetterQueue::Failed);
    let options = LogOptions { segment_bytes: 4096, ..LogOptions::new("failed") };
    fixture.log.replace(EventLog::open(Arc::new(RealDisk), &path, options).unwrap().0);
    fixture.append(8);
    fixture.log.borrow_mut().close(0).unwrap();
    write_cluster(&source.path().join(CLUSTER));
    crate::run_loader::for_engine(source).and_then(|_| source.end_run()).unwrap();
    fs::create_dir(source.subscriptions()).unwrap();
    let group = |name| encode(&json!({"kind": "group", "name": name}));
    for (name, text) in [
        ("subscriptions/positions", encode(&json!({"format": 1, "names": 1})) + &group("a")),
        ("subscriptions/added", group("b") + &group("c")),
        ("subscriptions/owners", encode(&("owner group a", "user")) + &encode(&("owner group b", "user"))),
        ("subscriptions/filters", encode(&(("group", "a"), "x = 1")) + &encode(&(("group", "b"), "x = 2"))),
        ("templates", json!({"flows": []}).to_string()),
        ("retention", encode(&crate::retention_file::RetentionFile::default())),
    ] {
        source.replace(name, &text).unwrap();
    }
    assert_eq!(fixture.back_up(&|_| {}).corruption, [""; 0]);
    fixture
}

/// Runs the checks of `log verify`.
fn verifies(root: &Path) -> bool {
    let Ok(directory) = DataDirectory::open_read_only(root) else { return false };
    let is_intact =
        |name: &String| !Survey::of(&RealDisk, &root.join(name), "", Trust::Nothing).unwrap().findings.is_damage();
    let cluster = Directory::new(&root.join(CLUSTER)).unwrap();
    check_manifest(&directory).unwrap().is_empty()
        && stream_directories(&directory).unwrap().iter().all(is_intact)
        && survey_raft_log(&root.join(CLUSTER))
            .is_ok_and(|archive| archive.check(&cluster, 0..=u64::MAX, |_, _| true).unwrap().is_empty())
}

/// Calls `check` with each fault applied to each file in turn. The flag is set if the file has irreplaceable data.
fn for_each_fault(root: &Path, check: impl Fn(&str, bool)) {
    for (name, bytes) in read_tree(root) {
        let has_data = ![".index", ".start", "lock", "run", "synced"].iter().any(|ending| name.ends_with(ending))
            && !name.starts_with("inventory/");
        let (path, modified) = (root.join(&name), root.join(&name).metadata().unwrap().modified().unwrap());
        for (what, fault) in FAULTS.into_iter().filter(|(_, fault)| fault(&bytes).as_ref() != Some(&bytes)) {
            fault(&bytes).map_or_else(|| fs::remove_file(&path), |new| fs::write(&path, new)).unwrap();
            check(&format!("{name} {what}"), has_data);
            fs::write(&path, &bytes).and_then(|()| fs::File::open(&path)?.set_modified(modified)).unwrap();
        }
    }
}

#[test]
fn a_fault_in_the_source_is_reported_and_does_not_reach_the_backup() {
    let fixture = with_every_file();
    let good = read_tree(&fixture.target());
    for_each_fault(fixture.source.path(), |case, has_data| {
        let is_reported = !fixture.try_back_up(RealDisk).is_ok_and(|report| report.corruption.is_empty());
        // A run does not read the records that it has copied before.
        let is_left_to_verify = case.ends_with(".segment corrupted") && !verifies(fixture.source.path());
        assert!(is_reported || is_left_to_verify || !has_data, "{case}");
        assert_eq!(changes(&good, &fixture.target()), [""; 0], "{case}");
        assert_eq!(fs::read(fixture.target().join("backup")).unwrap(), good["backup"], "{case}");
    });
}

#[test]
fn a_fault_in_the_backup_is_reported_and_the_next_run_repairs_it() {
    let fixture = with_every_file();
    let (source, good) = (read_tree(fixture.source.path()), read_tree(&fixture.target()));
    for_each_fault(&fixture.target(), |case, has_data| {
        assert!(!has_data || !verifies(&fixture.target()), "{case}");
        let report = fixture.try_back_up(RealDisk).expect(case);
        assert!(report.corruption.is_empty() && (report.repaired.len() == 1 || !has_data), "{case}: {report:?}");
        assert_eq!(changes(&good, &fixture.target()), [""; 0], "{case}");
        assert!(verifies(&fixture.target()), "{case}");
    });
    assert_eq!(changes(&source, fixture.source.path()), [""; 0]);
}

#[test]
fn a_missing_directory_is_repaired_or_reported() {
    for name in ["log/s", "dlq/failed", "subscriptions", CLUSTER] {
        let fixture = with_every_file();
        let good = read_tree(&fixture.target());
        fs::remove_dir_all(fixture.target().join(name)).unwrap();
        assert!(!verifies(&fixture.target()) && fixture.back_up(&|_| {}).corruption.is_empty(), "{name}");
        fs::remove_dir_all(fixture.source.path().join(name)).unwrap();
        assert!(!fixture.back_up(&|_| {}).corruption.is_empty(), "{name}");
        assert_eq!(changes(&good, &fixture.target()), [""; 0], "{name}");
        // The operator confirms the deletion.
        crate::losses::accept_losses(&fixture.source).unwrap();
        fs::remove_dir_all(fixture.target().join(name)).unwrap();
        fixture.back_up(&|_| {});
        assert_eq!(fixture.back_up(&|_| {}).corruption, [""; 0], "{name}");
    }
}

#[test]
fn deleted_consumers_and_expired_entries_are_not_faults() {
    let fixture = with_every_file();
    let source = &fixture.source;
    source.replace("subscriptions/positions", encode(&json!({"format": 1, "names": 0}))).unwrap();
    fs::File::open(source.subscriptions().join("positions")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    source.replace("subscriptions/filters", "").unwrap();
    fs::remove_file(source.subscriptions().join("added")).unwrap();
    let disk = || Directory::new(&source.path().join(CLUSTER)).unwrap();
    Log::trim(&mut disk(), CLUSTER_OPTIONS, Retention { bytes: 0, age_ns: None }, 100).unwrap();
    // A start writes the last entries to a new segment.
    Log::open(&mut disk(), CLUSTER_OPTIONS, 6).unwrap();
    assert_eq!(fixture.back_up(&|_| {}).corruption, [""; 0]);
    assert_eq!(read_tree(&fixture.target().join("subscriptions")), read_tree(&source.subscriptions()));
    assert!(verifies(&fixture.target()) && survey_raft_log(&fixture.target().join(CLUSTER)).unwrap().first() > 2);
}

#[test]
fn positions_that_an_engine_has_salvaged_do_not_replace_the_intact_ones() {
    let fixture = with_every_file();
    let (good, path) = (read_tree(&fixture.target()), fixture.source.subscriptions().join("positions"));
    fs::rename(&path, path.with_file_name("damaged-1")).unwrap();
    fs::write(&path, encode(&json!({"format": 1, "names": 0}))).unwrap();
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
    fs::File::open(&path).unwrap().set_modified(later).unwrap();
    fixture.source.replace("subscriptions/owners", "\n").unwrap();
    let findings = || fixture.back_up(&|_| {}).corruption.len();
    assert_eq!((findings(), findings(), changes(&good, &fixture.target())), (1, 1, Vec::new()));
    fs::remove_file(fixture.target().join("subscriptions/positions")).unwrap();
    assert_eq!((findings(), findings()), (0, 0));
}

#[test]
fn a_manifest_is_read_unless_its_format_is_newer() {
    let fixture = with_every_file();
    let (root, path) = (fixture.target(), fixture.target().join("backup"));
    let mut written: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert_eq!(written["version"], 1);
    written["unknown"] = json!({"a": 1});
    fs::write(&path, written.to_string()).unwrap();
    assert!(verifies(&root));

    fs::write(&path, include_str!("manifest-0.1.0.json")).unwrap();
    let released = crate::backup::manifest::Manifest::read(&root).unwrap().unwrap();
    assert_eq!((released.identity.len(), released.segments.values().next().unwrap().bytes), (32, 448));

    fs::write(&path, r#"{"segments": 7, "version": 2}"#).unwrap();
    let before = read_tree(&root);
    let restored = crate::losses::record_lost_files(&DataDirectory::open_read_only(&root).unwrap());
    for error in [fixture.try_back_up(RealDisk).unwrap_err(), restored.unwrap_err()] {
        assert!(error.path == path && error.to_string().contains("format version 2"), "{error}");
    }
    assert_eq!(changes(&before, &root), [""; 0]);
    assert_eq!(fs::read(&path).unwrap(), before["backup"]);
}
