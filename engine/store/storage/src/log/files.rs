//! Creates, closes and deletes the files in a stream's directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::super::disk::{Disk, DiskFile, may_preallocate};
use super::super::error::{StorageError, if_present, is_full};
use super::super::format::{HEADER_BYTES, SegmentName};
use super::LogOptions;
use super::index::Index;
use super::listing::Listing;
use super::prewrite::{self, Prewriter};
use super::view::{Segment, View};

/// Name of the reserve file, which holds space for one segment in case the disk fills up.
pub(crate) const RESERVE: &str = "reserve";

/// Name of the temporary file that replaces a segment once it is complete.
pub(super) const REPLACEMENT: &str = "replacement";

/// Maximum time that startup waits for the first prewritten segment.
const PREPARE_MAX: Duration = Duration::from_secs(2);

pub(super) struct Files {
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub segment_bytes: u64,
    pub keeps_reserve: bool,
    /// Whether the last attempt to create the reserve failed for lack of free space.
    pub lacks_reserve: bool,
    pub prewriter: Option<Prewriter>,
    /// The offset in the [start marker](super::start_marker), if there is one.
    pub start: Option<u64>,
    /// The index files that existed at startup.
    indexes: Vec<SegmentName>,
}

impl Files {
    pub fn new(disk: Arc<dyn Disk>, directory: &Path, options: &LogOptions, listing: &Listing) -> Self {
        let segment_bytes = options.segment_bytes;
        let prewriter = options.prewrites.then(|| Prewriter::new(disk.clone(), directory, segment_bytes));
        if prewriter.is_none() {
            prewrite::clean_up(&*disk, directory, None);
        }
        let _ = disk.remove(&directory.join(REPLACEMENT));
        let (directory, keeps_reserve) = (directory.to_owned(), options.keeps_reserve);
        Self {
            start: listing.start,
            indexes: listing.indexes.clone(),
            disk,
            directory,
            segment_bytes,
            keeps_reserve,
            lacks_reserve: false,
            prewriter,
        }
    }

    pub fn path(&self, name: &SegmentName) -> PathBuf {
        self.directory.join(name.segment_file())
    }

    /// Creates a segment and writes its header. The header and the directory entry are synced regardless of the fsync
    /// policy, because they are needed to determine the previous epochs at startup.
    pub fn begin(&mut self, name: &SegmentName, header: &[u8]) -> Result<Box<dyn DiskFile>, StorageError> {
        let path = self.path(name);
        let prewritten = self.prewriter.as_ref().and_then(|prewriter| prewriter.take(&path));
        let begun = prewritten.map_or_else(|| self.create(&path), Ok).and_then(|file| {
            file.pwrite_all(header, 0).map_err(StorageError::at(&path, "write"))?;
            file.fdatasync().map_err(StorageError::at(&path, "sync"))?;
            self.sync_directory()?;
            Ok(file)
        });
        self.prewriter.iter_mut().for_each(Prewriter::prepare);
        // On failure, do not leave a partial file behind.
        begun.inspect_err(|_| drop(self.disk.remove(&path)))
    }

    /// Prewrites a segment, if that is enabled, and waits a bounded time for it. Without it, a new stream's first
    /// segment would be slower to sync.
    pub fn prepare_first(&mut self) {
        if let Some(prewriter) = &mut self.prewriter {
            prewriter.prepare();
            prewriter.wait(PREPARE_MAX);
        }
    }

    /// Creates a segment file, and preallocates it if there is enough space. Otherwise, uses the reserve file if there
    /// is one, or leaves the new file empty.
    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, StorageError> {
        let created = self.disk.create(path);
        let is_short_of_space = created.as_ref().map_or_else(is_full, |file| self.is_too_full_to_preallocate(&**file));
        if is_short_of_space && self.keeps_reserve && self.disk.rename(&self.directory.join(RESERVE), path).is_ok() {
            return self.disk.open(path).map_err(StorageError::at(path, "open"));
        }
        created.map_err(StorageError::at(path, "create"))
    }

    /// Tries to preallocate a segment, and returns `true` if there is too little space. The segment still works without
    /// preallocation, only slightly slower.
    fn is_too_full_to_preallocate(&self, file: &dyn DiskFile) -> bool {
        if !may_preallocate(&*self.disk, &self.directory, self.segment_bytes) {
            return true;
        }
        let is_too_full = file.preallocate(self.segment_bytes).is_err_and(|error| is_full(&error));
        if is_too_full {
            // Release any partial allocation.
            let _ = file.truncate(0);
        }
        is_too_full
    }

    /// Creates the reserve file if it does not exist. Insufficient free space is not reported as an error, because it
    /// does not mean that any record failed to be written.
    pub fn reserve(&mut self) -> Result<(), StorageError> {
        if !self.keeps_reserve {
            return Ok(());
        }
        let reserved = self.create_reserve();
        self.lacks_reserve = reserved.as_ref().is_err_and(StorageError::is_disk_full);
        if self.lacks_reserve { Ok(()) } else { reserved }
    }

    fn create_reserve(&self) -> Result<(), StorageError> {
        let path = self.directory.join(RESERVE);
        // `open_to_read` would fail once the readers have used up their share of the file descriptors.
        match self.disk.open(&path).and_then(|file| file.length()) {
            Ok(length) if length == self.segment_bytes => return Ok(()),
            // The reserve was created for a different segment size.
            Ok(_) => self.disk.remove(&path).map_err(StorageError::at(&path, "remove"))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(StorageError::new(&path, "open", error)),
        }
        if !may_preallocate(&*self.disk, &self.directory, self.segment_bytes) {
            return Err(StorageError::new(&path, "reserve space", std::io::ErrorKind::StorageFull.into()));
        }
        let made = self.disk.create(&path).and_then(|file| {
            match file.preallocate(self.segment_bytes) {
                // If the file system does not support preallocation, allocate the space by writing zeros.
                Err(error) if !is_full(&error) => file.write_zeros(0, self.segment_bytes)?,
                set_aside => set_aside?,
            }
            file.fdatasync()
        });
        made.map_err(|error| {
            let _ = self.disk.remove(&path);
            StorageError::new(&path, "reserve space", error)
        })?;
        self.sync_directory()
    }

    pub fn write_index(&self, index: &Index) -> Result<(), StorageError> {
        write_index(&*self.disk, &self.directory, index)
    }

    /// Deletes the index files that a crash left behind for segments that are compressed or gone.
    pub fn remove_leftovers(&mut self, segments: &[Arc<Segment>]) {
        for name in std::mem::take(&mut self.indexes) {
            let found = segments.binary_search_by_key(&name.number, |segment| segment.header.name.number);
            if found.map_or_else(|index| index == 0 && !segments.is_empty(), |found| segments[found].is_compressed()) {
                let _ = self.disk.remove(&self.directory.join(name.index_file()));
            }
        }
    }

    /// Deletes a segment. The index goes first, because a segment is usable without its index but not vice versa.
    pub fn remove(&self, name: &SegmentName) -> Result<(), StorageError> {
        let _ = self.disk.remove(&self.directory.join(name.index_file()));
        let path = self.path(name);
        if_present(self.disk.remove(&path)).map(drop).map_err(StorageError::at(&path, "remove"))
    }

    /// Deletes a segment's index and records, but keeps the header, which records the epoch.
    pub fn cut_to_header(&self, name: &SegmentName) -> Result<(), StorageError> {
        let _ = self.disk.remove(&self.directory.join(name.index_file()));
        self.sync_directory()?;
        let path = self.path(name);
        let cut =
            self.disk.open(&path).and_then(|file| file.truncate(HEADER_BYTES as u64).and_then(|()| file.fdatasync()));
        cut.map_err(StorageError::at(&path, "truncate"))
    }

    pub fn sync_directory(&self) -> Result<(), StorageError> {
        self.disk.sync_directory(&self.directory).map_err(StorageError::at(&self.directory, "sync"))
    }
}

/// Writes the index file of a closed segment. Call this only once the records are durable, because the file marks them
/// as such.
pub(crate) fn write_index(disk: &dyn Disk, directory: &Path, index: &Index) -> Result<(), StorageError> {
    let path = directory.join(index.header.name.index_file());
    // Any existing index file is corrupt or describes an earlier end of the segment.
    let _ = disk.remove(&path);
    let file = disk.create(&path).map_err(StorageError::at(&path, "write"))?;
    file.pwrite_all(&index.encode(), 0).and_then(|()| file.fdatasync()).map_err(|error| {
        let _ = disk.remove(&path);
        StorageError::new(&path, "write", error)
    })
}

impl View {
    /// Syncs a closed plain segment that has no index file, and writes the file, so that startup need not scan it.
    pub(crate) fn seal(&self, segment: &Segment, stop: &AtomicBool) -> Result<(), StorageError> {
        let is_plain = !segment.is_compressed() && !segment.is_listed && segment.replacement.get().is_none();
        let Some(index) = segment.index().filter(|_| is_plain && !segment.is_abandoned()) else { return Ok(()) };
        if self.disk.open_to_read(&self.directory.join(index.header.name.index_file())).is_ok() {
            return Ok(());
        }
        let path = self.directory.join(segment.file());
        let file = self.disk.open(&path).map_err(StorageError::at(&path, "open"))?;
        file.fdatasync().inspect_err(|_| segment.mark_abandoned()).map_err(StorageError::at(&path, "sync"))?;
        let _names = self.lock_names(stop).map_err(StorageError::at(&path, "index"))?;
        if self.has(segment) { write_index(&*self.disk, &self.directory, index) } else { Ok(()) }
    }
}
