//! Simulates a power failure: synced data survives, along with an arbitrary part of the unsynced data.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use fastrand::Rng;

use super::journal::{self, Change, Entry};
use super::{Undo, Unsynced};

/// Sector size, in bytes. Sectors are written atomically, so a page can end up with a mix of old and new sectors.
const SECTOR: u64 = 512;

/// Reverts the files under `directory` to a state that a power failure could have left, using the journal of the
/// [`FaultyDisk`](super::FaultyDisk) that wrote them. Returns the paths that were changed.
///
/// The seed selects which unsynced changes survive: all, none, a prefix, or random sectors. A file or directory whose
/// directory entry was not synced may disappear with its contents. Removals and renames are treated as durable. The
/// files must not be open.
pub fn power_cut(journal: &Path, directory: &Path, seed: u64) -> io::Result<Vec<PathBuf>> {
    let mut random = Rng::with_seed(seed);
    let mut changed = Vec::new();
    for (path, file) in files(journal::read(journal)?) {
        if !path.starts_with(directory) || !path.exists() {
            continue;
        }
        if !file.name_is_synced && random.u64(..4) == 0 {
            if path.is_dir() {
                std::fs::remove_dir_all(&path)?
            } else {
                std::fs::remove_file(&path)?
            }
            changed.push(path);
        } else if file.unsynced.count() > 0 {
            let opened = File::options().write(true).open(&path)?;
            file.unsynced.cut_power(SECTOR, &mut random).into_iter().try_for_each(|step| match step {
                Undo::Write(position, bytes) => opened.write_all_at(&bytes, position),
                Undo::SetLength(length) => opened.set_len(length),
            })?;
            changed.push(path);
        }
    }
    Ok(changed)
}

#[derive(Default)]
struct FileState {
    name_is_synced: bool,
    unsynced: Unsynced,
}

fn files(entries: Vec<Entry>) -> BTreeMap<PathBuf, FileState> {
    let mut files: BTreeMap<PathBuf, FileState> = BTreeMap::new();
    // Files that existed before the journal was started are durable, including their directory entries.
    let existing = || FileState { name_is_synced: true, ..FileState::default() };
    for (number, Entry { path, change }) in (0..).zip(entries) {
        match change {
            Change::Created => _ = files.insert(path, FileState::default()),
            Change::Existed => _ = files.entry(path).or_insert_with(existing),
            Change::Removed => _ = files.remove(&path),
            Change::Renamed(to) => {
                let mut file = files.remove(&path).unwrap_or_else(existing);
                // After a rename over a durable file, either the old or the new file survives.
                file.name_is_synced |= files.get(&to).is_some_and(|replaced| replaced.name_is_synced);
                files.insert(to, file);
            }
            Change::Changed(write) => files.entry(path).or_insert_with(existing).unsynced.add(number, write),
            Change::Synced { covers } => files.entry(path).or_insert_with(existing).unsynced.sync(covers),
            Change::SyncFailed { covers } => files.entry(path).or_insert_with(existing).unsynced.fail_sync(covers),
            Change::DirectorySynced => {
                let inside = files.iter_mut().filter(|(file, _)| file.parent() == Some(&path));
                inside.for_each(|(_, file)| file.name_is_synced = true);
            }
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Disk as _;
    use crate::fault::FaultyDisk;
    use tempfile::TempDir;

    /// Writes 4 KiB of synced and 4 KiB of unsynced data, then cuts the power. Returns whether the synced data
    /// survived, and how many unsynced bytes did.
    fn after_cut(seed: u64, fails: bool) -> (bool, usize) {
        let scratch = TempDir::new().unwrap();
        let (journal, data) = (scratch.path().join("journal"), scratch.path().join("data"));
        std::fs::create_dir(&data).unwrap();
        let disk = FaultyDisk::new(&journal).unwrap();
        let file = disk.create(&data.join("a")).unwrap();
        disk.sync_directory(&data).unwrap();
        file.pwrite_all(&[1; 4096], 0).unwrap();
        file.fdatasync().unwrap();
        file.pwrite_all(&[2; 4096], 4096).unwrap();
        if fails {
            disk.faults().fail_syncs(1);
            assert!(file.fdatasync().is_err());
            file.fdatasync().unwrap();
        }
        drop((file, disk));
        power_cut(&journal, &data, seed).unwrap();
        let bytes = std::fs::read(data.join("a")).unwrap();
        (bytes[..4096] == [1; 4096], bytes[4096..].iter().filter(|byte| **byte == 2).count())
    }

    #[test]
    fn synced_data_survives_and_unsynced_data_varies() {
        for fails in [false, true] {
            let cuts: Vec<_> = (0..40).map(|seed| after_cut(seed, fails)).collect();
            assert!(cuts.iter().all(|(synced, _)| *synced));
            // A sync that follows a failed one does not cover the earlier writes.
            let rest: BTreeSet<_> = cuts.iter().map(|(_, rest)| *rest).collect();
            assert!(rest.contains(&0) && rest.contains(&4096) && rest.len() > 3, "{rest:?}");
        }
    }

    #[test]
    fn unsynced_directory_entry_may_be_lost() {
        let left = |seed| {
            let scratch = TempDir::new().unwrap();
            let (journal, data) = (scratch.path().join("journal"), scratch.path().join("data"));
            std::fs::create_dir(&data).unwrap();
            let disk = FaultyDisk::new(&journal).unwrap();
            disk.create(&data.join("a")).unwrap().fdatasync().unwrap();
            power_cut(&journal, &data, seed).unwrap();
            data.join("a").exists()
        };
        let left: BTreeSet<_> = (0..40).map(left).collect();
        assert_eq!(left.len(), 2);
    }

    #[test]
    fn a_file_from_an_earlier_run_is_not_lost_by_replacing_it() {
        for seed in 0..40 {
            let scratch = TempDir::new().unwrap();
            let [journal, old, new] = ["journal", "old", "new"].map(|name| scratch.path().join(name));
            std::fs::write(&old, "a").unwrap();
            let disk = FaultyDisk::new(&journal).unwrap();
            disk.create(&new).unwrap().fdatasync().unwrap();
            disk.rename(&new, &old).unwrap();
            power_cut(&journal, scratch.path(), seed).unwrap();
            assert!(old.exists(), "seed {seed}");
        }
    }

    #[test]
    fn full_disk_accepts_writes_to_preallocated_space() {
        let scratch = TempDir::new().unwrap();
        let disk = FaultyDisk::new(&scratch.path().join("journal")).unwrap();
        let file = disk.create(&scratch.path().join("a")).unwrap();
        file.preallocate(8192).unwrap();
        disk.faults().fill(true);
        file.pwrite_all(&[1; 8192], 0).unwrap();
        let refused = file.pwrite_all(&[1; 1], 8192).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(rustix::io::Errno::NOSPC.raw_os_error()));
        assert!(disk.create(&scratch.path().join("b")).is_err());
        disk.faults().fill(false);
        file.pwrite_all(&[1; 1], 8192).unwrap();
    }

    #[test]
    fn control_file_switches_faults() {
        let scratch = TempDir::new().unwrap();
        let control = scratch.path().join("control");
        let told = format!("journal={}, control={}", scratch.path().join("journal").display(), control.display());
        let disk = FaultyDisk::told(&told).unwrap();
        let file = disk.create(&scratch.path().join("a")).unwrap();
        file.pwrite_all(b"a", 0).unwrap();
        std::fs::write(&control, "sync=1 write=EIO").unwrap();
        assert!(file.pwrite_all(b"a", 0).is_err());
        assert!(file.fdatasync().is_err());
        file.fdatasync().unwrap();
        std::fs::remove_file(&control).unwrap();
        file.pwrite_all(b"a", 0).unwrap();
        assert!(FaultyDisk::told("sync=1").is_err() && FaultyDisk::told("journal=/x,synk=1").is_err());
    }
}
