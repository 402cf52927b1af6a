//! Saves the spool of events at a stop, in the space that the dead letter queues have reserved, and loads it at a start.
//!
//! ```text
//!   unstored-N:  u64 version, u64 bytes, u64 count, padding to 4096 bytes │ records, as in the spool
//! ```
//!
//! Each file is one queue's former reserve, so the records may be divided among several. The header is written last.
//!
//! - **Invariant**: the files are removed only once their events are durable in the log. A crash before that stores
//!   some of them twice.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{CHUNK_BYTES, LOG_TARGET, Spool, USERS_VERSION, VERSION, first_record};
use crate::directory::DataDirectory;
use crate::disk::{Disk, DiskFile};
use crate::format::{LetterQueue, Prefix};
use crate::log::RESERVE;
use crate::pinned::shown;

/// The header has its own block, because a copy-on-write file system needs free space to write a block twice.
const HEADER_BYTES: u64 = 4096;
/// One file for each reserve, and one for what an earlier stop has left.
const FILE_COUNT: usize = LetterQueue::ALL.len() + 1;
/// Amount that is written at once, unless a record is larger. A file may waste this much.
const WRITE_BYTES: u64 = 64 << 10;

pub(super) struct SavedFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    reserves: [PathBuf; 2],
}

impl SavedFiles {
    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        (0..FILE_COUNT).map(|index| self.directory.join(format!("unstored-{index}")))
    }

    /// Opens a file for writing. A new one gets the space of a reserve, if there is one left.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let exists = path.exists() || self.reserves.iter().any(|reserve| self.disk.rename(reserve, path).is_ok());
        if exists { self.disk.open(path) } else { self.disk.create(path) }
    }

    /// Removes all but the first `kept_count` files.
    fn remove(&self, kept_count: usize) {
        for path in self.paths().skip(kept_count).filter(|path| path.exists()) {
            if let Err(error) = self.disk.remove(&path).and_then(|()| self.disk.sync_directory(&self.directory)) {
                tracing::error!(
                    target: LOG_TARGET, file = %shown(&path).display(), %error,
                    "cannot remove a file of saved events; delete it, or the next start stores them again"
                );
            }
        }
    }
}

impl Spool {
    /// Lets a stop save the spool in `directory`, and loads what the last stop has saved there. If the spool has
    /// records, a restart has passed them on, and they include those of the files.
    pub fn load_saved(&mut self, disk: Arc<dyn Disk>, directory: &DataDirectory) -> io::Result<()> {
        let reserves = [LetterQueue::Shed, LetterQueue::Failed].map(|queue| directory.letters(queue).join(RESERVE));
        let saved = SavedFiles { disk, directory: directory.path().to_owned(), reserves };
        if self.count == 0 {
            for path in saved.paths().filter(|path| path.exists()) {
                let named = |error| io::Error::other(format!("{}: {error}", shown(&path).display()));
                std::fs::File::open(&path).and_then(|file| self.load(&file)).map_err(named)?;
            }
            self.inherited_count = self.count;
            self.save()?;
        }
        self.saved = Some(saved);
        Ok(())
    }

    /// Copies the records as they are. [`take`](Self::take) counts those that are corrupt or missing as lost.
    fn load(&mut self, file: &std::fs::File) -> io::Result<()> {
        let mut header = [[0; 8]; 3];
        match file.read_exact_at(header.as_flattened_mut(), 0) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        let (bytes, count) = match header.map(u64::from_be_bytes) {
            [0, ..] => return Ok(()),
            [version @ (VERSION | USERS_VERSION), bytes, count] => {
                self.version = self.version.max(version);
                (bytes.min(file.metadata()?.len().saturating_sub(HEADER_BYTES)), count)
            }
            [version, ..] => return Err(io::Error::other(format!("this release cannot read the format {version}"))),
        };
        let mut chunk = Vec::new();
        for position in (0..bytes).step_by(CHUNK_BYTES) {
            chunk.resize(CHUNK_BYTES.min((bytes - position) as usize), 0);
            file.read_exact_at(&mut chunk, HEADER_BYTES + position)?;
            self.file.write_all_at(&chunk, self.end + position)?;
        }
        self.end += bytes;
        self.count += count;
        Ok(())
    }

    /// Removes the files. Call this once the inherited events are durable.
    pub(crate) fn remove_saved(&self) {
        self.saved.iter().for_each(|saved| saved.remove(0));
    }

    /// Writes the records to the files. Those that do not fit are counted in [`lost_count`](super::SpoolControl).
    pub(crate) fn save_to_disk(&mut self) {
        let Some(saved) = self.saved.take().filter(|_| self.count > 0) else { return };
        let total_count = self.count;
        let mut used_count = 0;
        let mut failure = None;
        for path in saved.paths() {
            let written =
                saved.open(&path).and_then(|file| self.fill(&*file, || saved.disk.sync_directory(&saved.directory)));
            match written {
                Ok(()) => used_count += 1,
                Err(error) => failure = Some(error),
            }
            if self.count == 0 || failure.is_some() {
                break;
            }
        }
        saved.remove(used_count);
        if self.count < total_count {
            tracing::warn!(
                target: LOG_TARGET, events = total_count - self.count,
                "saved the waiting events in the dead letters' reserve; the next start stores them"
            );
        }
        if self.count > 0 {
            let error = failure.unwrap_or_else(|| ErrorKind::StorageFull.into());
            tracing::error!(target: LOG_TARGET, %error, lost = self.count, "cannot save the waiting events");
            self.control.lost_count.fetch_add(self.count, Ordering::Relaxed);
        }
    }

    /// Moves records to `file` until none is left or it cannot grow.
    fn fill(&mut self, file: &dyn DiskFile, sync_name: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut bytes = 0;
        let mut count = 0;
        let mut chunk = Vec::new();
        while count < self.count {
            let left_bytes = self.bytes() - bytes;
            chunk.resize(WRITE_BYTES.min(left_bytes) as usize, 0);
            self.file.read_exact_at(&mut chunk, self.start + bytes)?;
            let first_bytes = Prefix::parse(&chunk).ok_or(ErrorKind::InvalidData)?.bytes;
            if first_bytes > chunk.len() {
                chunk.resize(first_bytes, 0);
                self.file.read_exact_at(&mut chunk, self.start + bytes)?;
            }
            let mut end = 0;
            let records = std::iter::from_fn(|| first_record(&chunk[end..]).map(|record| end += record.len()));
            let record_count = records.count() as u64;
            if file.pwrite_all(&chunk[..end], HEADER_BYTES + bytes).is_err() {
                break;
            }
            bytes += end as u64;
            count += record_count;
        }
        // The file keeps its unused space, in case the disk is still full at the next stop.
        file.fdatasync()?;
        file.pwrite_all([self.version, bytes, count].map(u64::to_be_bytes).as_flattened(), 0)?;
        file.fdatasync()?;
        sync_name()?;
        self.start += bytes;
        self.count -= count;
        Ok(())
    }
}
