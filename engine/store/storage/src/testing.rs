//! Helpers for this crate's tests.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use eventstream_core::frame::{FrameHeader, Priority, encode};
use tempfile::TempDir;

use super::disk::{Disk, DiskFile, RealDisk};

/// Returns an encoded frame, including its length prefix.
pub fn frame(topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(&mut frame, &FrameHeader::new(Priority::Low), topic.as_bytes(), payload);
    frame
}

/// Creates a temporary directory in memory, where syncs take no time.
pub(crate) fn scratch() -> TempDir {
    TempDir::new_in("/dev/shm").unwrap()
}

/// A disk with limited space for the segments below one directory. Other files take no space.
pub(crate) struct SmallDisk {
    root: PathBuf,
    size_bytes: u64,
    /// Whether deleted segments keep their space.
    pub has_snapshot: AtomicBool,
    snapshot_bytes: AtomicU64,
}

impl SmallDisk {
    pub fn new(root: &Path, size_bytes: u64) -> Self {
        Self { root: root.to_owned(), size_bytes, has_snapshot: false.into(), snapshot_bytes: 0.into() }
    }

    pub fn delete_snapshot(&self) {
        self.has_snapshot.store(false, Relaxed);
        self.snapshot_bytes.store(0, Relaxed);
    }
}

fn segment_bytes(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => path.read_dir().unwrap().map(|file| segment_bytes(&file.unwrap().path())).sum(),
        Ok(found) if path.extension().is_some_and(|ending| ending == "segment") => found.len().next_multiple_of(4096),
        _ => 0,
    }
}

impl Disk for SmallDisk {
    fn create_directory(&self, directory: &Path) -> io::Result<()> {
        RealDisk.create_directory(directory)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(directory)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        if self.free_bytes(&self.root) == Some(0) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            RealDisk.create(path)
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(path)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open_to_read(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if self.has_snapshot.load(Relaxed) {
            self.snapshot_bytes.fetch_add(segment_bytes(path), Relaxed);
        }
        RealDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        RealDisk.sync_directory(directory)
    }

    fn free_bytes(&self, directory: &Path) -> Option<u64> {
        let used_bytes = segment_bytes(&self.root) + self.snapshot_bytes.load(Relaxed);
        (!directory.is_symlink()).then(|| self.size_bytes.saturating_sub(used_bytes))
    }
}

/// Returns the topic and the payload of a log line of 1 kB from one of 20 hosts. It compresses to about 15 bytes.
pub(crate) fn host_line(number: u64, is_decoded: bool) -> (String, Vec<u8>) {
    let host = number % 20;
    let text = format!("timeout {:x} {}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15), "-".repeat(1000));
    let payload = if is_decoded { format!(r#"{{"host":"{host}","message":"\"{text}\""}}"#) } else { text };
    (format!("h/{host}"), payload.into())
}
