//! The data directory: its lock, its layout, and whether the previous run shut down cleanly.
//!
//! docs/internals/formats.md lists its entries.

use std::fmt;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use eventstream_core::clock::unix_now;
use eventstream_text::file_mode::file_options;
use eventstream_text::replace::directory_of;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::disk::{Disk, RealDisk, SyncWatch, keep_owner, make_directory, replace_file};
use super::error::{StorageError, if_present, read_if_present};
use super::format::LetterQueue;
use super::inventory;
use super::log::{View, remove_start_markers};
use super::pinned::PinnedDirectory;
use super::restrict::restrict_contents;
use super::run_file::{Run, last_run};
use super::runs::{Runs, random_id};
use super::state_file::refuse_newer;

/// The process that holds the lock on a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// A human-readable name for the process, which is either the engine or a CLI command.
    pub program: String,
    pub pid: u32,
    /// Start time, in nanoseconds since the UNIX epoch.
    pub started_ns: u64,
    pub run_id: String,
}

impl Owner {
    /// Returns an `Owner` that describes the current process.
    pub fn this(program: impl Into<String>, run_id: impl Into<String>) -> Self {
        Self { program: program.into(), pid: std::process::id(), started_ns: unix_now(), run_id: run_id.into() }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = unix_now().saturating_sub(self.started_ns) / 1_000_000_000;
        write!(f, "{}, pid {}, running for {seconds} s", self.program, self.pid)?;
        if self.run_id.is_empty() { Ok(()) } else { write!(f, ", run {}", self.run_id) }
    }
}

/// The cause of an error for a data directory that is locked.
#[derive(Debug, thiserror::Error)]
#[error("in use by {}", .0.as_ref().map_or("another process".to_owned(), Owner::to_string))]
struct InUse(Option<Owner>);

impl StorageError {
    /// Returns the process that has [locked](Self::is_locked) the data directory, if it is known.
    pub fn lock_owner(&self) -> Option<&Owner> {
        self.error.get_ref()?.downcast_ref::<InUse>()?.0.as_ref()
    }
}

/// How the previous run exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LastEnd {
    /// There was no previous run.
    None,
    Clean {
        run_id: String,
    },
    /// The process was killed or the machine crashed.
    Unclean {
        run_id: String,
    },
}

impl LastEnd {
    pub const fn is_crash(&self) -> bool {
        matches!(self, Self::Unclean { .. })
    }
}

/// A data directory that this process has locked, unless it was opened read-only. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    pub(crate) owner: Owner,
    pub(crate) runs: OnceLock<Arc<Runs>>,
    /// A second lock, on `log/`, which still holds if the file `lock` is deleted.
    log_lock: OnceLock<File>,
    /// Closing this file releases the lock.
    lock: File,
    pin: Option<Arc<PinnedDirectory>>,
    pub(crate) has_failed_sync: Arc<AtomicBool>,
}

impl DataDirectory {
    /// Locks a data directory, creating it if necessary, and removes other users' access to its contents.
    pub fn lock_or_make(path: &Path, owner: Owner) -> Result<Self, StorageError> {
        make_parents(path)?;
        make_directory(&RealDisk, path)?;
        Self::lock_at(path, owner, true).inspect(|_| restrict_contents(path))
    }

    /// Locks an existing data directory.
    pub fn lock(path: &Path, owner: Owner) -> Result<Self, StorageError> {
        Self::lock_at(path, owner, false)
    }

    /// Opens a data directory without locking it. An engine may be running on it, or start at any time.
    pub fn open_read_only(path: &Path) -> Result<Self, StorageError> {
        refuse_incomplete_backup(path)?;
        refuse_newer(path)?;
        let lock = File::open(path.join("lock")).map_err(|error| lock_file_error(path, error))?;
        Ok(Self::new(path, Owner::this("a reader", ""), lock))
    }

    fn new(path: &Path, owner: Owner, lock: File) -> Self {
        let (runs, log_lock, has_failed_sync) = Default::default();
        Self { path: path.to_owned(), owner, runs, log_lock, lock, pin: None, has_failed_sync }
    }

    /// Makes [`path`](Self::path) lead to this directory, whatever happens to its name. Call this before using it.
    pub fn pin(&mut self) -> std::io::Result<Arc<PinnedDirectory>> {
        let pin = PinnedDirectory::open(&self.path, &self.lock)?;
        pin.path().clone_into(&mut self.path);
        Ok(self.pin.insert(pin.into()).clone())
    }

    /// Returns whether a process holds the lock.
    pub fn is_in_use(&self) -> bool {
        let lock = File::open(self.path.join("lock"));
        lock.is_ok_and(|lock| flock(&lock, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK))
    }

    /// Returns the id of the last run if it has not stopped in order, and no engine has started since.
    pub fn crashed_run(&self) -> Option<String> {
        last_run(&self.path).filter(|run| !run.ended_in_order && !self.is_in_use()).map(|run| run.run_id)
    }

    fn lock_at(path: &Path, owner: Owner, make: bool) -> Result<Self, StorageError> {
        refuse_newer(path)?;
        let lock_path = path.join("lock");
        let is_new = make && !lock_path.exists();
        let opened = file_options().read(true).create(make).truncate(false).open(&lock_path);
        // Fall back to read-only access, because a backup may be mounted read-only or belong to another user.
        let opened = opened.or_else(|error| match error.kind() {
            ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied if !make => File::open(&lock_path),
            _ => Err(error),
        });
        if is_new {
            keep_owner(&lock_path);
        }
        let mut lock = opened.map_err(|error| lock_file_error(path, error))?;
        let try_lock = || flock(&lock, FlockOperation::NonBlockingLockExclusive);
        // `is_in_use` holds the lock for an instant, which must not keep an engine from starting.
        let retry = |_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            try_lock()
        };
        match try_lock().or_else(retry) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let mut text = String::new();
                let holder =
                    lock.read_to_string(&mut text).ok().and_then(|_| serde_json::from_str::<Owner>(&text).ok());
                let error = std::io::Error::new(ErrorKind::ResourceBusy, InUse(holder));
                return Err(StorageError::new(path, "lock", error));
            }
            Err(error) => return Err(StorageError::new(&lock_path, "lock", error.into())),
        }
        let log_lock = lock_log(path);
        // An exiting process may release its locks in either order, but its `lock` is not empty.
        if matches!(log_lock, Err(Errno::WOULDBLOCK)) && lock.metadata().is_ok_and(|file| file.len() == 0) {
            let error =
                std::io::Error::new(ErrorKind::ResourceBusy, "in use by a process whose file `lock` was deleted");
            return Err(StorageError::new(path, "lock", error));
        }
        let text = serde_json::to_string(&owner).unwrap_or_default();
        // If the disk is full, the lock is still held, but the file does not identify the owner.
        let _ = lock.set_len(0).and_then(|()| lock.rewind()).and_then(|()| lock.write_all(text.as_bytes()));
        Ok(Self { log_lock: log_lock.map(OnceLock::from).unwrap_or_default(), ..Self::new(path, owner, lock) })
    }

    /// Records where this run starts in each stream, if the runs have been loaded. Call this before the first append.
    pub fn begin_streams(&self, views: impl Iterator<Item = Arc<View>>) -> Result<(), StorageError> {
        // A new directory had no `log/` when it was locked.
        let _ = lock_log(&self.path).map(|lock| self.log_lock.set(lock));
        if self.runs().is_some_and(|runs| runs.begin(views)) { self.write_run(false) } else { Ok(()) }
    }

    /// Returns the runs, if they have been loaded.
    pub fn runs(&self) -> Option<&Arc<Runs>> {
        self.runs.get()
    }

    /// Records the start of a run, and returns how the previous run exited.
    pub fn begin_run(&self) -> Result<LastEnd, StorageError> {
        refuse_incomplete_backup(&self.path)?;
        let last = match read_if_present(&self.path.join("run"))?.map(|bytes| serde_json::from_slice(&bytes)) {
            None => LastEnd::None,
            Some(Ok(Run { run_id, ended_in_order: true, .. })) => LastEnd::Clean { run_id },
            Some(Ok(Run { run_id, .. })) => LastEnd::Unclean { run_id },
            Some(Err(_)) => LastEnd::Unclean { run_id: "unknown".to_owned() },
        };
        if !inventory::is_current(&self.path) {
            let streams = ["log", "dlq"].into_iter().flat_map(|parent| self.path.join(parent).read_dir());
            streams.flatten().flatten().for_each(|stream| remove_start_markers(&stream.path()));
            inventory::discard(&self.path)?;
        }
        self.write_run(false)?;
        inventory::state_files::expect_existing_files(&self.path);
        Ok(last)
    }

    /// Wraps `disk`, so that a failed sync on it keeps this run from being recorded as clean.
    pub fn watch_syncs(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(SyncWatch { inner: disk, has_failed: self.has_failed_sync.clone() })
    }

    /// Records a clean shutdown, unless a sync has failed. Call this after all logs are closed.
    pub(crate) fn end_run(&self) -> Result<(), StorageError> {
        if let Some(runs) = self.runs() {
            runs.finish();
        }
        if self.has_failed_sync.load(Ordering::Relaxed) {
            return Err(StorageError::invalid(&self.path, "close", "a sync failed during this run; check the disk"));
        }
        self.write_run(true)
    }

    pub(crate) fn write_run(&self, ended_in_order: bool) -> Result<(), StorageError> {
        let runs = self.runs().map(|runs| runs.note());
        self.store_run(&Run {
            run_id: self.owner.run_id.clone(),
            started_ns: self.owner.started_ns,
            ended_in_order,
            runs,
            updates_inventory: true,
        })
    }

    pub(crate) fn store_run(&self, run: &Run) -> Result<(), StorageError> {
        let text = serde_json::to_string(run).unwrap_or_default();
        match self.replace("run", &text) {
            Err(error) if error.is_disk_full() => self.overwrite_run(&text),
            replaced => replaced,
        }
    }

    /// Overwrites the `run` file in place, so that no disk space has to be allocated. This is safe because a torn or
    /// empty file is interpreted as a crash.
    fn overwrite_run(&self, text: &str) -> Result<(), StorageError> {
        let path = self.path.join("run");
        let written = || {
            let mut file = file_options().create(true).truncate(false).open(&path)?;
            keep_owner(&path);
            // On a copy-on-write file system the write still needs a block. If it fails, leave the file empty.
            let length = file.write_all(text.as_bytes()).map_or(0, |()| text.len());
            file.set_len(length as u64)?;
            file.sync_all()?;
            File::open(&self.path)?.sync_all()
        };
        written().map_err(StorageError::at(&path, "write"))
    }

    /// Replaces a file's contents atomically.
    pub fn replace(&self, name: &str, contents: impl AsRef<[u8]>) -> Result<(), StorageError> {
        replace_file(&self.path, name, contents, &self.has_failed_sync)
    }

    pub fn has_identity(&self) -> bool {
        self.path.join("identity").exists()
    }

    /// Returns the log's unique id, which consists of 32 random hexadecimal digits and is generated on first use. Other
    /// systems use it to distinguish between logs that have the same streams and offsets.
    pub fn identity(&self) -> Result<String, StorageError> {
        let path = self.path.join("identity");
        match std::fs::read_to_string(&path) {
            Ok(text) if is_identity(text.trim()) => Ok(text.trim().to_owned()),
            Ok(_) => {
                let rule = "the file must contain 32 hexadecimal digits; remove it to generate a new log identity \
                            (older bridges will then treat all events as new)";
                Err(StorageError::invalid(&path, "use", rule))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let identity = random_id();
                self.replace("identity", &identity)?;
                Ok(identity)
            }
            Err(error) => Err(StorageError::new(&path, "read", error)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn stream(&self, name: &str) -> PathBuf {
        self.path.join("log").join(name)
    }

    pub fn subscriptions(&self) -> PathBuf {
        self.path.join("subscriptions")
    }

    pub fn letters(&self, queue: LetterQueue) -> PathBuf {
        self.path.join("dlq").join(queue.as_str())
    }

    /// Returns the sorted names of the streams that have a directory, except for the replicated ones.
    pub fn streams(&self) -> Result<Vec<String>, StorageError> {
        let mut names = subdirectories(&self.path.join("log"))?;
        names.retain(|name| name != REPLICATED);
        Ok(names)
    }
}

/// The directory of the replicated streams within `log`.
pub(crate) const REPLICATED: &str = "@cluster";

/// Returns the sorted names of the directories in `dir`.
pub(crate) fn subdirectories(dir: &Path) -> Result<Vec<String>, StorageError> {
    let entries = if_present(std::fs::read_dir(dir)).map_err(StorageError::at(dir, "list"))?;
    let mut names = Vec::new();
    for entry in entries.into_iter().flatten() {
        let entry = entry.map_err(StorageError::at(dir, "list"))?;
        // Follow symbolic links, as the engine does when it opens a stream.
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        let is_directory = match entry.path().metadata() {
            Err(error) if is_link => return Err(StorageError::new(&entry.path(), "open", error)),
            metadata => metadata.is_ok_and(|metadata| metadata.is_dir()),
        };
        names.extend(entry.file_name().into_string().ok().filter(|_| is_directory));
    }
    names.sort();
    Ok(names)
}

/// Creates the missing parents of a data directory. They get the usual mode, because other services may share them.
fn make_parents(path: &Path) -> Result<(), StorageError> {
    let is_missing = |parent: &&Path| !parent.as_os_str().is_empty() && !parent.is_dir();
    let Some(parent) = path.parent().filter(is_missing) else { return Ok(()) };
    make_parents(parent)?;
    std::fs::create_dir_all(parent).map_err(StorageError::at(parent, "create"))?;
    keep_owner(parent);
    match RealDisk.sync_directory(directory_of(parent)) {
        Err(error) if error.kind() != ErrorKind::PermissionDenied => Err(StorageError::new(parent, "sync", error)),
        _ => Ok(()),
    }
}

fn lock_log(directory: &Path) -> Result<File, Errno> {
    let log = rustix::fs::open(directory.join("log"), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    flock(&log, FlockOperation::NonBlockingLockExclusive).map(|()| log.into())
}

/// Name of the file that marks a backup until its first run has finished.
pub(crate) const INCOMPLETE_BACKUP: &str = "incomplete";

fn refuse_incomplete_backup(directory: &Path) -> Result<(), StorageError> {
    if !directory.join(INCOMPLETE_BACKUP).exists() {
        return Ok(());
    }
    let why = "it is an incomplete backup; run `eventstream backup` again, or delete the file `incomplete` to use the \
               part that was copied";
    Err(StorageError::invalid(directory, "use", why))
}

fn lock_file_error(directory: &Path, error: std::io::Error) -> StorageError {
    match error.kind() {
        ErrorKind::NotFound => {
            StorageError::invalid(directory, "use", "it is not a data directory: it has no lock file")
        }
        _ => StorageError::new(&directory.join("lock"), "open", error),
    }
}

fn is_identity(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    #[test]
    fn lock_is_exclusive_and_reports_its_owner() {
        let scratch = TempDir::new().unwrap();
        let path = scratch.path().join("data");
        let refused = DataDirectory::lock(&path, Owner::this("verify", "")).unwrap_err().to_string();
        assert!(refused.contains("not a data directory"), "{refused}");
        let held = DataDirectory::lock_or_make(&path, Owner::this("engine", "run-7")).unwrap();
        let refused = DataDirectory::lock(&path, Owner::this("verify", "")).unwrap_err().to_string();
        let pid = std::process::id();
        assert!(refused.contains(&format!("in use by engine, pid {pid}, running for")), "{refused}");
        assert!(refused.ends_with("run run-7"), "{refused}");
        drop(held);
        // A stale owner record in the lock file does not block a new owner.
        assert_eq!(DataDirectory::lock(&path, Owner::this("verify", "")).unwrap().streams().unwrap(), [""; 0]);
    }

    #[test]
    fn deleting_the_lock_file_does_not_admit_a_second_writer() {
        let scratch = TempDir::new().unwrap();
        let lock = || DataDirectory::lock_or_make(scratch.path(), Owner::this("engine", "1"));
        let first = lock().unwrap();
        std::fs::create_dir(scratch.path().join("log")).unwrap();
        first.begin_streams(std::iter::empty()).unwrap();
        std::fs::remove_file(scratch.path().join("lock")).unwrap();
        assert!(lock().is_err() && lock().is_err());
        drop(first);
        assert!(lock().is_ok());
    }

    #[test]
    fn a_log_keeps_its_identity() {
        let (scratch, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let lock = |scratch: &TempDir| DataDirectory::lock_or_make(scratch.path(), Owner::this("engine", "1")).unwrap();
        let first = lock(&scratch).identity().unwrap();
        assert_eq!((lock(&scratch).identity().unwrap(), first.len()), (first.clone(), 32));
        assert_ne!(lock(&other).identity().unwrap(), first);
        std::fs::write(scratch.path().join("identity"), "press-7\n").unwrap();
        let refused = lock(&scratch).identity().unwrap_err().to_string();
        assert!(refused.contains("identity") && refused.contains("32 hexadecimal digits"), "{refused}");
    }

    #[test]
    fn unclean_shutdown_is_detected() {
        let scratch = TempDir::new().unwrap();
        let lock = |run: &str| DataDirectory::lock_or_make(scratch.path(), Owner::this("engine", run)).unwrap();
        let first = lock("1");
        assert_eq!(first.begin_run().unwrap(), LastEnd::None);
        drop(first);
        let second = lock("2");
        assert_eq!(second.begin_run().unwrap(), LastEnd::Unclean { run_id: "1".into() });
        second.end_run().unwrap();
        drop(second);
        let third = lock("3");
        assert_eq!(third.begin_run().unwrap(), LastEnd::Clean { run_id: "2".into() });
        std::fs::write(scratch.path().join("run"), "{").unwrap();
        assert!(third.begin_run().unwrap().is_crash());
    }
}
