use eventstream_names::{Line, Run, SavedPosition};
use eventstream_storage::backup::back_up;
use eventstream_storage::directory::Owner;
use eventstream_storage::disk::{FaultyDisk, RealDisk, power_cut};

use super::super::tests::{position, saved};
use super::*;

fn open(directory: &Path) -> Store {
    Store::open(Arc::new(RealDisk), directory, None).unwrap()
}

/// Returns a batch with names whose record 1 is open, and that read next at the given offsets.
fn batch(names: &[(&str, u64)]) -> Batch {
    let names = names.iter().map(|(name, next)| saved(name, position(3, *next, &[(1, 2)]))).collect();
    Batch { names, ..Batch::default() }
}

fn offsets(contents: &Contents) -> Vec<(&str, u64)> {
    contents.names.values().map(|saved| (&*saved.record.name, saved.cursors[0].position.next)).collect()
}

fn parse(bytes: &[u8]) -> (Contents, bool) {
    Contents::load(|name| Ok((name == FILE).then(|| bytes.to_vec()))).unwrap()
}

#[test]
fn a_corrupt_line_loses_only_one_name() {
    let scratch = tempfile::tempdir().unwrap();
    let all = [("a", 9), ("b", 10), ("c", 11)];
    open(scratch.path()).save(batch(&all)).unwrap();
    let path = scratch.path().join(FILE);
    let whole = std::fs::read(&path).unwrap();
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        let (kept, is_intact) = parse(&bytes);
        assert!(!is_intact && !kept.names.is_empty(), "byte {at}");
        assert!(offsets(&kept).iter().all(|one| all.contains(one)), "byte {at}");
        assert!(!parse(&whole[..at]).1, "cut at {at}");
    }
    let mut bytes = whole.clone();
    bytes[whole.len() - 5] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(offsets(open(scratch.path()).contents()), all[..2]);
    assert_eq!(std::fs::read(scratch.path().join("damaged-1")).unwrap(), bytes);
    assert!(parse(&std::fs::read(&path).unwrap()).1, "the file was repaired");
}

#[test]
fn a_torn_save_is_no_corruption_and_no_change_builds_on_a_lost_one() {
    let scratch = tempfile::tempdir().unwrap();
    let mut store = open(scratch.path());
    let path = scratch.path().join(FILE);
    let ends = [9, 20, 30].map(|next| {
        store.save(batch(&[("a", next)])).unwrap();
        path.metadata().unwrap().len() as usize
    });
    let mut bytes = std::fs::read(&path).unwrap();
    for torn in ends[1]..ends[2] - 1 {
        let (kept, is_intact) = parse(&bytes[..torn]);
        assert_eq!((offsets(&kept), is_intact), (vec![("a", 20)], true), "cut at {torn}");
    }
    bytes[ends[0] + 20] ^= 1;
    let (kept, is_intact) = parse(&bytes);
    assert_eq!((offsets(&kept), is_intact), (vec![("a", 9)], false));
}

#[test]
fn no_corrupt_line_undoes_a_replay() {
    let scratch = tempfile::tempdir().unwrap();
    let mut store = open(scratch.path());
    let path = scratch.path().join(FILE);
    store.save(batch(&[("a", 9)])).unwrap();
    let start = path.metadata().unwrap().len() as usize;
    store.save(batch(&[("b", 9)])).unwrap();
    store
        .save(Batch {
            names: vec![saved("a", position(3, 9, &[(0, 1), (1, 2)]))],
            is_awaited: true,
            ..Batch::default()
        })
        .unwrap();
    let whole = std::fs::read(&path).unwrap();
    for at in (start..whole.len()).filter(|at| whole[*at] != b'\n') {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        assert_eq!(parse(&bytes).0.names.values().next().unwrap().cursors[0].position.first_open(), 0, "byte {at}");
    }
}

#[test]
fn a_save_costs_what_has_changed_and_the_file_stays_bounded() {
    let scratch = tempfile::tempdir().unwrap();
    let length = || scratch.path().join(FILE).metadata().unwrap().len();
    let mut store = open(scratch.path());
    let retry = |offset| (offset, Run { retry_ms: 1_800_000_000_000 + offset, ..Run::single(2) });
    let mut position = SavedPosition { open: (0..2000).map(retry).collect(), ..SavedPosition::at(1, 2000) };
    let mut save = |position: &SavedPosition| {
        store.save(Batch { names: vec![saved("a", position.clone())], ..Batch::default() }).unwrap()
    };
    save(&position);
    let whole_bytes = length();
    save(&position);
    assert_eq!(length(), whole_bytes);
    position.open.pop_first();
    save(&position);
    assert!(length() - whole_bytes < 100);
    for round in 0..20 {
        position.open.values_mut().skip(round).step_by(4).for_each(|run| run.attempt += 1);
        save(&position);
        assert!(length() <= 2 * whole_bytes + APPENDED_BYTES_MIN);
    }
    assert_eq!(open(scratch.path()).contents().names.values().next().unwrap().cursors[0].position, position);
}

#[test]
fn a_power_cut_keeps_the_names_that_were_saved_and_none_that_was_deleted() {
    for seed in 0..20 {
        let scratch = tempfile::tempdir().unwrap();
        let journal = scratch.path().join("journal");
        let directory = scratch.path().join("names");
        let mut store = Store::open(Arc::new(FaultyDisk::new(&journal).unwrap()), &directory, None).unwrap();
        store.save(batch(&[("a", 9), ("deleted", 9)])).unwrap();
        store
            .save(Batch { deleted: vec![(NameKind::Durable, "deleted".into())], ..batch(&[("a", 12), ("b", 10)]) })
            .unwrap();
        power_cut(&journal, &directory, seed).unwrap();
        assert_eq!(offsets(open(&directory).contents()), [("a", 12), ("b", 10)], "seed {seed}");
    }
}

#[test]
fn the_save_after_a_failed_one_replaces_the_file() {
    let scratch = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultyDisk::new(&scratch.path().join("journal")).unwrap());
    let mut store = Store::open(disk.clone(), scratch.path(), None).unwrap();
    store.save(batch(&[("a", 9)])).unwrap();
    disk.faults().fail_syncs(1);
    assert!(store.save(batch(&[("b", 9)])).is_err());
    store.save(Batch::default()).unwrap();
    let bytes = std::fs::read(scratch.path().join(FILE)).unwrap();
    assert_eq!(positions_head(&bytes).unwrap().line_count, 2);
    assert_eq!(offsets(&parse(&bytes).0), [("a", 9), ("b", 9)]);
}

#[test]
fn the_five_files_of_format_1_become_one_also_in_a_backup() {
    let scratch = tempfile::tempdir().unwrap();
    let source = DataDirectory::lock_or_make(&scratch.path().join("data"), Owner::this("test", "")).unwrap();
    let directory = source.subscriptions();
    std::fs::create_dir_all(&directory).unwrap();
    let line = |name, next| {
        let definition = saved(name, SavedPosition::default()).record.definition;
        checked_line::encode(&Line::new(NameKind::Durable, name, "default", &definition, &position(3, next, &[(1, 2)])))
    };
    for (file, text) in [
        ("positions", checked_line::encode(&PositionsHead { format: 1, line_count: 1 }) + &line("a", 20)),
        ("added", line("a", 9) + &line("b", 10)),
        ("owners", checked_line::encode(&("owner durable a", "shop")) + "\n"),
        ("filters", checked_line::encode(&(("durable", "b"), "n > 1")) + "\n"),
    ] {
        std::fs::write(directory.join(file), text).unwrap();
    }
    let backup = scratch.path().join("backup");
    let back_up = || back_up(&(Arc::new(RealDisk) as _), &source, &backup, &|_| {}).unwrap().corruption;
    assert_eq!(back_up(), [""; 0]);

    open(&directory).write().unwrap();
    assert_eq!(back_up(), [""; 0]);
    for directory in [directory, backup.join("subscriptions")] {
        let store = open(&directory);
        let [a, b] = &Vec::from_iter(store.contents().names.values())[..] else { panic!("two names") };
        assert_eq!(
            (a.record.owner.as_deref(), b.record.definition.payload_filter.as_deref()),
            (Some("shop"), Some("n > 1"))
        );
        assert_eq!(
            [&a.cursors[0].position, &b.cursors[0].position],
            [&position(3, 20, &[(1, 2)]), &position(3, 10, &[(1, 2)])]
        );
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1);
    }
}
