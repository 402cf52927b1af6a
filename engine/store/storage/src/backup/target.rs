//! The directory that receives a backup: its lock, and the operations that change its files and its manifest.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use super::super::directory::{DataDirectory, INCOMPLETE_BACKUP, Owner};
use super::super::disk::{Disk, DiskFile, make_directory};
use super::super::error::StorageError;
use super::super::format::SegmentName;
use super::manifest::{MANIFEST, Manifest, RUN_ID, last_run};
use super::{BackupReport, CLUSTER, if_present, read_if_present, stream_directories};

/// Name of a file until it is complete. Each directory can have one.
const PARTIAL: &str = "partial";
/// Number of bytes copied between two syncs. Small steps keep an engine on the same disk from waiting long.
pub(super) const CHUNK_BYTES: u64 = 4 << 20;

/// An open segment of the source.
pub(super) struct SourceFile {
    pub file: Box<dyn DiskFile>,
    pub path: PathBuf,
}

impl SourceFile {
    /// Returns `None` if the file has been deleted.
    pub fn open(disk: &dyn Disk, path: PathBuf) -> Result<Option<Self>, StorageError> {
        let file = if_present(disk.open_to_read(&path)).map_err(StorageError::at(&path, "open"))?;
        Ok(file.map(|file| Self { file, path }))
    }

    pub fn length(&self) -> Result<u64, StorageError> {
        self.file.length().map_err(StorageError::at(&self.path, "read"))
    }
}

pub(super) struct Target<'t> {
    pub disk: &'t dyn Disk,
    pub directory: DataDirectory,
    pub manifest: Manifest,
    /// Names of the files that were corrupt or missing when the run began.
    pub faulty: BTreeSet<String>,
    /// Descriptions of the corrupt or missing data, each with the name of its file or directory.
    pub findings: BTreeSet<(String, String)>,
    /// Whether a segment may be deleted to free the space for its replacement. This is the last resort.
    pub replaces_in_place: bool,
    /// If set, these are the only copies from earlier runs whose records are read again.
    pub suspects: Option<BTreeSet<String>>,
    pub corrupt_copies: BTreeSet<String>,
    copied_bytes: u64,
    progress: &'t dyn Fn(u64),
}

impl<'t> Target<'t> {
    /// Locks a directory that is new, empty, or a backup of the same log.
    pub fn open(
        disk: &'t dyn Disk,
        source: &Path,
        path: &Path,
        progress: &'t dyn Fn(u64),
    ) -> Result<Self, StorageError> {
        let refuse = |why: &str| Err(StorageError::invalid(path, "hold the backup", why));
        let identity = read_if_present(&source.join("identity"))?.unwrap_or_default();
        let identity = String::from_utf8_lossy(&identity).trim().to_owned();
        let source = source.canonicalize().map_err(StorageError::at(source, "open"))?;
        let absolute = std::path::absolute(path).map_err(StorageError::at(path, "open"))?;
        let existing = absolute.ancestors().find_map(|known| known.canonicalize().ok());
        if existing.is_some_and(|existing| existing.starts_with(&source)) {
            return refuse("it is inside the data directory");
        }
        let entries = if_present(std::fs::read_dir(path)).map_err(StorageError::at(path, "list"))?;
        let is_foreign = |entry: std::fs::DirEntry| {
            !["lost+found", "lock", "backup.new"].iter().any(|name| entry.file_name() == *name)
        };
        let has_run_file = last_run(path).is_some_and(|run| run == RUN_ID);
        let is_new = !path.join(MANIFEST).is_file() && !has_run_file;
        if is_new && entries.into_iter().flatten().flatten().any(is_foreign) {
            return refuse("it is neither empty nor an earlier backup");
        }
        let directory = DataDirectory::lock_or_make(path, Owner::this("eventstream backup", RUN_ID))?;
        if path.join("identity").exists() {
            return refuse("an engine has run on it, or an import, so it is no longer a backup; use a new directory");
        }
        let (manifest, faulty, findings) = Default::default();
        let mut this = Self {
            disk,
            directory,
            manifest,
            faulty,
            findings,
            replaces_in_place: false,
            suspects: None,
            corrupt_copies: BTreeSet::new(),
            copied_bytes: 0,
            progress,
        };
        match Manifest::read(path)? {
            Some(manifest) if manifest.identity == identity => this.manifest = manifest,
            // An imported log has no identity until an engine starts on it.
            Some(manifest) if manifest.identity.is_empty() => {
                if !this.shares_a_segment(&source, &this.segment_directories()?) {
                    return refuse(
                        "it is a backup of a different event log, which would be deleted; use a new directory",
                    );
                }
                this.manifest = manifest;
            }
            Some(manifest) => {
                return refuse(&format!(
                    "it is a backup of a different event log, which would be deleted; use a new directory, or, if the \
                     source has lost its file `identity`, write `{}` to that file",
                    manifest.identity
                ));
            }
            None if is_new => {}
            None if this.shares_a_segment(&source, &this.segment_directories()?) => {
                this.faulty.insert(MANIFEST.to_owned());
            }
            None => return refuse("its file `backup` is not a valid manifest; use a new directory"),
        }
        this.manifest.identity = identity;
        this.suspects = this.manifest.corrupt.clone();
        this.faulty.extend(this.manifest.differences(path).into_iter().map(|(name, _)| name));
        this.remove_partial_files();
        if is_new {
            // The copy must not be readable by more users than the original. Some file systems have no modes.
            let mode = |path: &Path| path.metadata().map_or(0o700, |metadata| metadata.mode());
            let _ = std::fs::set_permissions(path, Permissions::from_mode(mode(path) & (mode(&source) | 0o700)));
            this.save_manifest()?;
        }
        if !has_run_file {
            if this.segment_directories()?.is_empty() {
                this.directory.replace(INCOMPLETE_BACKUP, "")?;
            }
            // An engine that starts on the copy must recover as after a crash.
            this.directory.write_run(false)?;
        }
        Ok(this)
    }

    pub fn finish(mut self, is_complete: bool) -> Result<BackupReport, StorageError> {
        self.remove_partial_files();
        if is_complete {
            self.remove(INCOMPLETE_BACKUP)?;
            for (name, difference) in self.manifest.differences(self.directory.path()) {
                self.report(&name, format!("the backup's copy {difference}, and the source cannot replace it"));
            }
            self.manifest.corrupt = Some(std::mem::take(&mut self.corrupt_copies));
        } else {
            self.corrupt_copies.extend(self.faulty.iter().cloned());
        }
        self.save_manifest()?;
        let is_repaired = |name: &&String| self.path(name).exists() && !self.has_reported(name);
        Ok(BackupReport {
            copied_bytes: self.copied_bytes,
            total_bytes: self.manifest.segments.values().map(|extent| extent.bytes).sum(),
            corruption: self.findings.iter().map(|(name, finding)| format!("{name}: {finding}")).collect(),
            repaired: self.faulty.iter().filter(is_repaired).cloned().collect(),
        })
    }

    fn save_manifest(&mut self) -> Result<(), StorageError> {
        self.manifest.corrupt.iter_mut().for_each(|known| known.extend(self.corrupt_copies.iter().cloned()));
        self.manifest.write(&self.directory)
    }

    pub fn report(&mut self, name: &str, finding: impl Into<String>) {
        self.findings.insert((name.to_owned(), finding.into()));
    }

    pub fn has_reported(&self, name: &str) -> bool {
        self.findings.iter().any(|(reported, _)| reported == name)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the existing directories that can have segments.
    pub fn segment_directories(&self) -> Result<Vec<String>, StorageError> {
        let mut directories = stream_directories(&self.directory)?;
        directories.extend(self.path(CLUSTER).is_dir().then(|| CLUSTER.to_owned()));
        Ok(directories)
    }

    /// Returns the files that a directory has or should have.
    pub fn files_in(&self, directory: &str) -> Result<BTreeSet<String>, StorageError> {
        let path = self.path(directory);
        let present = if_present(self.disk.list(&path)).map_err(StorageError::at(&path, "list"))?;
        let listed = self.manifest.segments.keys().chain(self.manifest.files.keys());
        let listed = listed.filter_map(|name| Some(name.strip_prefix(directory)?.strip_prefix('/')?.to_owned()));
        Ok(listed.chain(present.into_iter().flatten()).collect())
    }

    /// Returns the size of a directory's segments.
    pub fn bytes_in(&self, directory: &str) -> Result<u64, StorageError> {
        let bytes = |file| self.path(directory).join(file).metadata().map_or(0, |found| found.len());
        Ok(self.files_in(directory)?.into_iter().filter(|file| file.ends_with(SegmentName::SEGMENT)).map(bytes).sum())
    }

    /// Returns whether the source has one of the backup's segments. Their names have a random part, so this shows that
    /// both are the same log.
    pub fn shares_a_segment(&self, source: &Path, directories: &[String]) -> bool {
        directories.iter().any(|directory| {
            let is_shared =
                |file: &String| file.ends_with(SegmentName::SEGMENT) && source.join(directory).join(file).exists();
            self.files_in(directory).is_ok_and(|files| files.iter().any(is_shared))
        })
    }

    /// Replaces the end of the backup's segment with the bytes `range` of the source.
    pub fn append(&mut self, name: &str, source: &SourceFile, range: Range<u64>) -> Result<(), StorageError> {
        let (path, start) = (self.path(name), range.start);
        let file = self.disk.open(&path).map_err(StorageError::at(&path, "open"))?;
        file.truncate(start).map_err(StorageError::at(&path, "truncate"))?;
        self.transfer(source, (&*file, &path), range).inspect_err(|_| drop(file.truncate(start)))
    }

    /// Copies the first `bytes` of the source to a temporary file next to `name`, and returns its path.
    pub fn stage(&mut self, name: &str, source: &SourceFile, bytes: u64) -> Result<PathBuf, StorageError> {
        let (file, partial) = self.create_partial(name)?;
        self.transfer(source, (&*file, &partial), 0..bytes).map(|()| partial)
    }

    /// Renames the temporary file to `name`.
    pub fn commit(&self, name: &str) -> Result<(), StorageError> {
        let path = self.path(name);
        let renamed = self.disk.rename(&path.with_file_name(PARTIAL), &path);
        let synced = renamed.and_then(|()| self.disk.sync_directory(path.parent().unwrap_or(&path)));
        synced.map_err(StorageError::at(&path, "write"))
    }

    fn transfer(
        &mut self,
        source: &SourceFile,
        (file, path): (&dyn DiskFile, &Path),
        range: Range<u64>,
    ) -> Result<(), StorageError> {
        let mut buffer = Vec::new();
        for position in range.clone().step_by(CHUNK_BYTES as usize) {
            buffer.resize((range.end - position).min(CHUNK_BYTES) as usize, 0);
            let read = source.file.pread(&mut buffer, position).map_err(StorageError::at(&source.path, "read"))?;
            let written = file.pwrite_all(&buffer[..read], position).and_then(|()| file.fdatasync());
            written.map_err(StorageError::at(path, "write"))?;
            self.copied_bytes += read as u64;
            (self.progress)(self.copied_bytes);
        }
        Ok(())
    }

    /// Replaces a small file atomically, and lists it in the manifest.
    pub fn replace(&mut self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        if !std::fs::read(self.path(name)).is_ok_and(|old| old == bytes) {
            let (file, partial) = self.create_partial(name)?;
            file.pwrite_all(bytes, 0).and_then(|()| file.fdatasync()).map_err(StorageError::at(&partial, "write"))?;
            // If the run is interrupted, the new contents must not look like corruption.
            if self.manifest.files.remove(name).is_some() {
                self.save_manifest()?;
            }
            self.commit(name)?;
        }
        self.manifest.files.insert(name.to_owned(), crc32c::crc32c(bytes));
        Ok(())
    }

    /// Deletes files of one directory in the given order, and removes them from the manifest.
    pub fn discard(&mut self, directory: &str, files: &[String]) -> Result<(), StorageError> {
        let names: Vec<_> = files.iter().map(|file| format!("{directory}/{file}")).collect();
        if names.is_empty() {
            return Ok(());
        }
        for name in &names {
            self.manifest.segments.remove(name);
            self.manifest.files.remove(name);
        }
        // The manifest goes first, so that it lists no deleted file. On a full disk, it has to go last.
        let saved = self.save_manifest();
        names.iter().try_for_each(|name| self.remove(name))?;
        let path = self.path(directory);
        if_present(self.disk.sync_directory(&path)).map_err(StorageError::at(&path, "sync"))?;
        match saved.or_else(|_| self.save_manifest()) {
            Err(error) if error.is_disk_full() => Ok(()),
            saved => saved,
        }
    }

    /// Deletes a file that the manifest does not list.
    pub fn remove(&self, name: &str) -> Result<(), StorageError> {
        let path = self.path(name);
        if_present(self.disk.remove(&path)).map(drop).map_err(StorageError::at(&path, "remove"))
    }

    /// Deletes incomplete and rejected copies, which may be what fills the disk.
    pub fn remove_partial_files(&self) {
        for directory in self.segment_directories().unwrap_or_default() {
            let _ = self.remove(&format!("{directory}/{PARTIAL}"));
        }
    }

    fn create_partial(&self, name: &str) -> Result<(Box<dyn DiskFile>, PathBuf), StorageError> {
        let partial = self.path(name).with_file_name(PARTIAL);
        partial.parent().map_or(Ok(()), |parent| make_directory(self.disk, parent))?;
        let created = if_present(self.disk.remove(&partial)).and_then(|_| self.disk.create(&partial));
        Ok((created.map_err(StorageError::at(&partial, "create"))?, partial))
    }
}
