//! The inventory's entry for a stream or a dead letter queue.
//!
//! The log writer overwrites it before it acknowledges records, so it is exact after a crash of the process. It is
//! synced only when an epoch begins, so it may lag after a crash of the host. It consists of big-endian 64-bit words:
//! the version, the fields of [`Bounds`], and a CRC32C.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::{VERSION, entry_of, is_outdated, open_entry};

const BYTES: usize = 64;
/// A read that overlaps a write can return a mix of both versions.
const READ_ATTEMPTS: usize = 3;

/// The offsets that a stream should have, and the positions that it has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// Retention has deleted nothing from this offset on.
    pub start: u64,
    /// The offset after the last durable record.
    pub end: u64,
    /// Time of the newest record before `start`, or 0 if it is unknown.
    pub expired_ns: u64,
    /// Number of the newest segment.
    pub number: u64,
    pub epoch: u32,
    /// Whether the stream is no longer configured, so that the operator may delete it.
    pub is_former: bool,
}

impl Bounds {
    /// Reads the entry of the stream in `directory`. Returns `None` if it is missing, corrupt or outdated.
    pub fn read(directory: &Path) -> Option<Self> {
        let entry = entry_of(directory).filter(|_| !is_outdated(directory))?;
        (0..READ_ATTEMPTS).find_map(|_| Self::decode(&fs::read(&entry).ok()?))
    }

    fn encode(&self) -> [u8; BYTES] {
        let Self { start, end, expired_ns, number, epoch, is_former } = *self;
        let words = [VERSION, start, end, expired_ns, number, epoch.into(), is_former.into()].map(u64::to_be_bytes);
        let mut bytes = [0; BYTES];
        bytes[..BYTES - 8].copy_from_slice(words.as_flattened());
        bytes[BYTES - 4..].copy_from_slice(&crc32c::crc32c(words.as_flattened()).to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let words = bytes.as_chunks::<8>().0.first_chunk::<7>()?;
        let [_, start, end, expired_ns, number, epoch, is_former] = words.map(u64::from_be_bytes);
        let this = Self { start, end, expired_ns, number, epoch: epoch as u32, is_former: is_former != 0 };
        bytes.starts_with(&this.encode()).then_some(this)
    }
}

/// The writer's handle to an entry. It does nothing for a log outside a data directory.
pub(crate) struct BoundsFile {
    pub current: Bounds,
    entry: Option<PathBuf>,
    file: Option<File>,
}

impl BoundsFile {
    /// Opens the entry of the stream in `directory`, and sets it to `current`.
    pub fn open(directory: &Path, current: Bounds) -> Self {
        let mut this = Self { current, entry: entry_of(directory), file: None };
        this.repair();
        this
    }

    /// Changes the entry with one system call. [`repair`](Self::repair) retries after a failure.
    pub fn update(&mut self, change: impl FnOnce(&mut Bounds)) {
        change(&mut self.current);
        if let Some(file) = &self.file {
            let _ = file.write_all_at(&self.current.encode(), 0);
        }
    }

    /// Writes the entry again if it is not up to date.
    pub fn repair(&mut self) {
        let Some(entry) = &self.entry else { return };
        if self.file.is_none() || !fs::read(entry).is_ok_and(|bytes| bytes.starts_with(&self.current.encode())) {
            self.file = open_entry(entry).ok().or(self.file.take());
            self.update(|_| {});
        }
    }

    pub fn sync(&self) {
        let _ = self.file.as_ref().map(File::sync_data);
    }
}
