use eventstream_storage::backup::back_up;
use eventstream_storage::directory::Owner;
use eventstream_storage::disk::{FaultyDisk, RealDisk, power_cut};

use super::*;

fn saved(name: &str, next: u64) -> Saved {
    Saved {
        kind: NameKind::Group,
        name: name.into(),
        filter: "a/#".into(),
        payload_filter: None,
        classes: [false, true, true],
        stream: "default".into(),
        by_topic: true,
        epoch: 3,
        next,
        moved_ns: 0,
        suspects: vec![1],
        delayed: vec![(1, 1_800_000_000_000)],
        undone: vec![(1, 2), (5, 0)],
    }
}

fn lines(all: &[Saved]) -> Vec<u8> {
    let mut bytes = Vec::new();
    all.iter().for_each(|one| encode(&mut bytes, one));
    bytes
}

#[test]
fn a_corrupt_line_loses_only_one_position() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().join("names");
    let open = || Store::open(Arc::new(RealDisk), &directory, None).unwrap();
    let (store, none) = open();
    assert_eq!(none, []);
    let all = [saved("one", 9), saved("two", 10), saved("three", 11)];
    store.write(3, [&lines(&all)[..]]).unwrap();
    assert_eq!(open().1, all);
    let path = directory.join(FILE);
    let whole = std::fs::read(&path).unwrap();
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        let (kept, is_intact) = parse(&bytes);
        assert!(!is_intact && !kept.is_empty(), "byte {at}: {kept:?}");
        assert!(kept.iter().all(|one| all.contains(one)), "byte {at}: {kept:?}");
        assert!(!parse(&whole[..at]).1, "cut at {at}");
    }
    let mut bytes = whole.clone();
    let last = bytes.len() - 5;
    bytes[last] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(open().1, all[..2]);
    assert_eq!(std::fs::read(directory.join("damaged-1")).unwrap(), bytes);
    // The previous open repaired the file.
    assert_eq!(open().1, all[..2]);
}

#[test]
fn a_filter_is_stored_apart_from_its_position() {
    let scratch = tempfile::tempdir().unwrap();
    let open = || Store::open(Arc::new(RealDisk), scratch.path(), None).unwrap();
    let (mut store, filtered) = (open().0, [Saved { payload_filter: Some("n > 1".into()), ..saved("a", 9) }]);
    assert_eq!(lines(&filtered), lines(&[saved("a", 9)]), "older versions must be able to read the position");
    store.set_filter(NameKind::Group, "a", Some("n > 1")).unwrap();
    store.add(&filtered[0]).unwrap();
    assert_eq!(open().1, filtered);
    open().0.set_filter(NameKind::Group, "a", None).unwrap();
    assert_eq!(open().1, [saved("a", 9)]);
}

#[test]
fn a_backup_follows_a_consumer_that_is_created_again_without_its_filter_and_owner() {
    let (scratch, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as Arc<dyn Disk>);
    let source = DataDirectory::lock_or_make(&scratch.path().join("data"), Owner::this("test", "")).unwrap();
    let mut store = Store::open(disk.clone(), &source.subscriptions(), None).unwrap().0;
    store.add(&saved("a", 9)).unwrap();
    for (filter, owner) in [(Some("n > 1"), Some(("owner group a".to_owned(), "user"))), (None, None)] {
        store.set_filter(NameKind::Group, "a", filter).unwrap();
        store.write_owners(owner.into_iter()).unwrap();
        assert_eq!(back_up(&disk, &source, &scratch.path().join("backup"), &|_| {}).unwrap().corruption, [""; 0]);
    }
}

#[test]
fn added_names_are_kept_until_a_write_replaces_them() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().join("names");
    let open = || Store::open(Arc::new(RealDisk), &directory, None).unwrap();
    let (store, all) = (open().0, [saved("a", 9), saved("b", 10), saved("c", 11)]);
    all[..2].iter().for_each(|one| store.add(one).unwrap());
    let whole = std::fs::read(directory.join(ADDED)).unwrap();
    for torn in whole.len() / 2..whole.len() - 1 {
        let mut kept = Vec::new();
        assert_eq!((merge_added(&mut kept, &whole[..torn]), &kept[..]), (0, &all[..1]), "cut at {torn}");
    }
    std::fs::write(directory.join(ADDED), &whole[..whole.len() - 9]).unwrap();
    store.add(&all[2]).unwrap();
    assert_eq!(open().1, [saved("a", 9), saved("c", 11)]);

    let moved = [saved("a", 20)];
    store.write(1, [&lines(&moved)[..]]).unwrap();
    assert_eq!(open().1, moved, "a deleted consumer reappeared");
    // Simulate a crash before the `added` file was removed.
    std::fs::write(directory.join(ADDED), &whole).unwrap();
    assert_eq!(open().1, [saved("a", 20), saved("b", 10)]);
}

#[test]
fn a_power_cut_keeps_names_that_were_added_and_none_that_was_deleted() {
    for seed in 0..20 {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path();
        let (journal, directory) = (root.join("journal"), root.join("names"));
        let (store, _) = Store::open(Arc::new(FaultyDisk::new(&journal).unwrap()), &directory, None).unwrap();
        let all = [saved("a", 9), saved("b", 10)];
        [&all[0], &saved("deleted", 9)].into_iter().for_each(|one| store.add(one).unwrap());
        store.write(1, [&lines(&all[..1])[..]]).unwrap();
        let count = 1 + seed as usize % 2;
        all[1..count].iter().for_each(|one| store.add(one).unwrap());
        power_cut(&journal, &directory, seed).unwrap();
        assert_eq!(Store::open(Arc::new(RealDisk), &directory, None).unwrap().1, all[..count], "seed {seed}");
    }
}

#[test]
fn a_failed_write_leaves_the_old_file() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    let disk = Arc::new(FaultyDisk::new(&directory.join("journal")).unwrap());
    let (store, _) = Store::open(disk.clone(), directory, None).unwrap();
    let (old, new) = ([saved("old", 9)], [saved("new", 9)]);
    store.write(1, [&lines(&old)[..]]).unwrap();
    disk.faults().fail_syncs(1);
    assert!(store.write(1, [&lines(&new)[..]]).is_err());
    assert_eq!(Store::open(Arc::new(RealDisk), directory, None).unwrap().1, old);
    store.write(1, [&lines(&new)[..]]).unwrap();
    assert_eq!(Store::open(Arc::new(RealDisk), directory, None).unwrap().1, new);
}

#[test]
fn both_encoders_write_the_same_line() {
    let all = [(0, 1), (9, 1), (10, 1), (12, 1), (13, 255), (14, 0), (3, 1), (u64::MAX, 255)];
    for undone in (0..=all.len()).map(|count| all[..count].to_vec()) {
        let [mut expected, mut found] = [Vec::new(), Vec::new()];
        encode_with(&mut found, &Saved { undone: Vec::new(), ..saved("a", 7) }, undone.iter().copied());
        encode(&mut expected, &Saved { undone, ..saved("a", 7) });
        assert_eq!(String::from_utf8(found), String::from_utf8(expected));
    }
}
