//! Zero-fills the next segment file before it is needed.
//!
//! The first sync of a block that is only preallocated makes the file system commit its journal to mark the block as
//! used, which is slow. When every burst is synced, that commit is a large part of the ack latency, so it is worth
//! writing each byte twice.
//!
//! - **Thread**: a short-lived thread per file, at the lowest priority.
//! - **Out**: a file named [`PREWRITTEN`], which becomes the next segment. A leftover file is used by the next run.
//! - **Overload**: if the file is not ready in time, or there is no space for it, the segment is created normally.
//! - **Invariant**: the file reads as zeros, whether or not the zeros have been written.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::runtime::threads::{self, ThreadWork};

use super::super::disk::{Disk, DiskFile, may_preallocate};

pub(super) const PREWRITTEN: &str = "prewritten";
/// Name of the file while it is being filled.
pub(super) const PREWRITING: &str = "prewriting";
/// Bytes written at a time, kept small so that other I/O is not delayed for long.
const CHUNK_BYTES: u64 = 1 << 20;
/// Polling interval while waiting for the file.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Nice value of the prewrite thread: the lowest priority.
const NICENESS: i32 = 19;

pub(super) struct Prewriter {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    bytes: u64,
    work: Option<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
}

impl Prewriter {
    /// Creates a prewriter for files of `bytes` bytes. A complete file of that size from an earlier run is kept.
    pub fn new(disk: Arc<dyn Disk>, directory: &Path, bytes: u64) -> Self {
        clean_up(&*disk, directory, Some(bytes));
        Self { disk, directory: directory.to_owned(), bytes, work: None, stop: Arc::default() }
    }

    /// Starts prewriting a file, unless one exists or is in progress.
    pub fn prepare(&mut self) {
        let prewritten = self.directory.join(PREWRITTEN);
        let is_under_way = self.work.as_ref().is_some_and(|work| !work.is_finished());
        if is_under_way || self.disk.open_to_read(&prewritten).is_ok() {
            return;
        }
        if !may_preallocate(&*self.disk, &self.directory, self.bytes) {
            return;
        }
        let (disk, bytes, stop) = (self.disk.clone(), self.bytes, self.stop.clone());
        let prewriting = self.directory.join(PREWRITING);
        let work = move || {
            // On Linux, pid 0 means the calling thread, although POSIX specifies the process (setpriority(2)).
            let _ = rustix::process::setpriority_process(None, NICENESS);
            threads::begin(ThreadWork::Files);
            let made = fill(&*disk, &prewriting, bytes, &stop).and_then(|()| disk.rename(&prewriting, &prewritten));
            if made.is_err() {
                let _ = disk.remove(&prewriting);
            }
        };
        // If the thread cannot be spawned, segments are created normally.
        self.work = std::thread::Builder::new().name("prewrite".to_owned()).spawn(work).ok();
    }

    /// Waits at most `longest` for the background thread to finish prewriting the file.
    pub fn wait(&self, longest: Duration) {
        let until = Instant::now() + longest;
        while self.work.as_ref().is_some_and(|work| !work.is_finished()) && Instant::now() < until {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Renames the prewritten file to `name` and opens it, if it exists. The caller must write the header and sync the
    /// directory.
    pub fn take(&self, name: &Path) -> Option<Box<dyn DiskFile>> {
        let prewritten = self.directory.join(PREWRITTEN);
        self.disk.open_to_read(&prewritten).ok()?;
        self.disk.rename(&prewritten, name).ok()?;
        self.disk.open(name).ok()
    }
}

#[cfg(test)]
impl Prewriter {
    /// Waits for the file in progress.
    pub fn finish(&mut self) {
        self.work.take().map_or(Ok(()), JoinHandle::join).expect("the prewrite thread panicked");
    }
}

impl Drop for Prewriter {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(work) = self.work.take() {
            let _ = work.join();
        }
    }
}

/// Deletes prewrite files left by an earlier run, except for a complete file of `bytes` bytes.
pub(super) fn clean_up(disk: &dyn Disk, directory: &Path, bytes: Option<u64>) {
    let _ = disk.remove(&directory.join(PREWRITING));
    let prewritten = directory.join(PREWRITTEN);
    let length = disk.open_to_read(&prewritten).and_then(|file| file.length());
    if length.is_ok_and(|length| Some(length) != bytes) {
        let _ = disk.remove(&prewritten);
    }
}

fn fill(disk: &dyn Disk, path: &Path, bytes: u64, stop: &AtomicBool) -> std::io::Result<()> {
    let file = disk.create(path)?;
    file.preallocate(bytes)?;
    for position in (0..bytes).step_by(CHUNK_BYTES as usize) {
        if stop.load(Ordering::Relaxed) {
            return Err(std::io::ErrorKind::Interrupted.into());
        }
        file.write_zeros(position, CHUNK_BYTES.min(bytes - position))?;
    }
    Ok(())
}
