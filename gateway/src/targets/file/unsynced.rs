//! The changes since the last sync. They keep their descriptors, so a rotation does not affect them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use foldhash::HashMap;

use super::journal::SyncedLines;

/// Maximum number of files and directories that are synced one by one, each with a disk flush. Beyond it, one `syncfs`
/// for each file system is cheaper, although it also waits for the data of other programs.
const SINGLE_SYNCS_MAX: usize = 32;
/// The types from statfs(2) on which `syncfs` is as good as syncing each file: ext4, XFS, btrfs and tmpfs. On FUSE it
/// does not reach the server, and overlayfs misses the write errors of its upper layer.
const SYNCFS_TYPES: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994];
/// The first version of Linux whose `syncfs` returns the file system's own error.
const SYNCFS_LINUX: (u32, u32) = (5, 17);

pub type SyncResult = Arc<OnceLock<Result<(), String>>>;

#[derive(Default)]
pub struct Unsynced {
    /// The changed files and directories that are synced one by one, with their devices.
    changed: Vec<(Arc<File>, u64)>,
    /// One changed file on each device that is synced as a whole.
    file_systems: HashMap<u64, Arc<File>>,
    /// The first error of the files that were synced early.
    error: Option<io::Error>,
    /// The writes whose events have left their lane, and the number of those events.
    pub writes: Vec<(Arc<File>, Range<u64>)>,
    pub event_count: usize,
    /// The lines that count as synced if the sync succeeds.
    pub lines: SyncedLines,
    /// The targets of all nodes that have written lines wait for this.
    pub result: SyncResult,
}

impl Unsynced {
    /// Adds a file or directory after its change.
    pub fn add(&mut self, file: Arc<File>, device: u64) {
        if self.file_systems.contains_key(&device) || self.changed.iter().any(|(known, _)| Arc::ptr_eq(known, &file)) {
            return;
        }
        self.changed.push((file, device));
        if self.changed.len() <= SINGLE_SYNCS_MAX {
            return;
        }
        for (file, device) in self.changed.drain(..) {
            if self.file_systems.contains_key(&device) || has_reliable_syncfs(&file) {
                // The first file has been open since before all writes, so its `syncfs` reports all their errors.
                self.file_systems.entry(device).or_insert(file);
            } else if self.error.is_none() {
                // Keeping thousands of files open until the sync would exhaust the descriptors.
                self.error = file.sync_all().err();
            }
        }
    }

    pub fn sync(&self) -> Result<(), String> {
        let sync = || {
            self.changed.iter().try_for_each(|(file, _)| file.sync_all())?;
            io::Result::Ok(self.file_systems.values().try_for_each(rustix::fs::syncfs)?)
        };
        let outcome =
            || self.error.as_ref().map_or_else(|| sync().map_err(|it| it.to_string()), |it| Err(it.to_string()));
        self.result.get_or_init(outcome).clone()
    }
}

fn has_reliable_syncfs(file: &File) -> bool {
    static RELEASE: LazyLock<String> = LazyLock::new(|| rustix::system::uname().release().to_string_lossy().into());
    rustix::fs::fstatfs(file).is_ok_and(|file_system| is_syncfs_reliable(file_system.f_type as u32, &RELEASE))
}

fn is_syncfs_reliable(file_system_type: u32, linux_release: &str) -> bool {
    let mut numbers = linux_release.split(['.', '-']).map(|number| number.parse().unwrap_or(0));
    SYNCFS_TYPES.contains(&file_system_type) && numbers.next().zip(numbers.next()) >= Some(SYNCFS_LINUX)
}

/// Removes the bytes that were appended, unless another program has changed the file. Returns whether it did.
pub fn undo(file: &File, written: &Range<u64>) -> bool {
    written.is_empty()
        || (file.metadata().is_ok_and(|now| now.len() == written.end) && file.set_len(written.start).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncfs_is_used_only_where_it_works() {
        for (case, file_system_type, release, is_reliable) in [
            ("ext4", 0xef53, "5.17.0", true),
            ("btrfs", 0x9123_683e, "6.1.0-18-amd64", true),
            ("XFS on RHEL 9", 0x5846_5342, "5.14.0-427.el9.x86_64", false),
            ("a minor version with one digit", 0xef53, "5.4.0", false),
            ("FUSE", 0x6573_5546, "7.3.0", false),
            ("overlayfs", 0x794c_7630, "7.3.0", false),
        ] {
            assert_eq!(is_syncfs_reliable(file_system_type, release), is_reliable, "{case}");
        }
    }

    #[test]
    fn elsewhere_each_file_is_synced_and_an_early_error_counts() {
        let mut unsynced = Unsynced::default();
        // procfs accepts `syncfs` without doing anything, as FUSE does, but refuses `fsync`.
        (0..=SINGLE_SYNCS_MAX).for_each(|_| unsynced.add(File::open("/proc/self/status").unwrap().into(), 0));
        assert!(unsynced.changed.is_empty() && unsynced.sync().is_err());
    }
}
