//! The directory that receives a backup, and its manifest.
//!
//! The manifest names the log that the backup belongs to, and lists the verified part of each segment. A later run
//! copies only what lies beyond that part.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::super::directory::{DataDirectory, INCOMPLETE_BACKUP, Owner};
use super::super::disk::{Disk, DiskFile, make_directory};
use super::super::error::StorageError;
use super::super::format::{HEADER_BYTES, SegmentName};
use super::{BackupReport, if_present, read_if_present};

const MANIFEST: &str = "backup";
/// Name of a file until it is complete. Each directory can have one.
const PARTIAL: &str = "partial";
/// Number of bytes copied between two syncs. Small steps keep an engine on the same disk from waiting long.
const CHUNK_BYTES: u64 = 4 << 20;

/// The leading part of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub bytes: u64,
    pub is_compressed: bool,
}

#[derive(Serialize, Deserialize)]
struct Manifest {
    /// The identity of the source's log.
    identity: String,
    /// The intact segments, by their paths within the backup.
    segments: BTreeMap<String, Extent>,
}

/// A segment that has been copied and synced, but not verified.
pub(super) struct SegmentCopy {
    pub file: Box<dyn DiskFile>,
    name: String,
    extent: Extent,
    /// The temporary file, unless the new data was appended to an earlier copy.
    partial: Option<PathBuf>,
}

pub(super) struct Target<'t> {
    disk: &'t dyn Disk,
    directory: DataDirectory,
    manifest: Manifest,
    report: BackupReport,
    progress: &'t dyn Fn(u64),
    /// The latest temporary file.
    partial: Option<PathBuf>,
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
        if absolute
            .ancestors()
            .find_map(|known| known.canonicalize().ok())
            .is_some_and(|known| known.starts_with(&source))
        {
            return refuse("it is inside the data directory");
        }
        let entries = if_present(std::fs::read_dir(path)).map_err(StorageError::at(path, "list"))?;
        let is_foreign = |entry: std::fs::DirEntry| {
            !["lost+found", "lock", "backup.new"].iter().any(|name| entry.file_name() == *name)
        };
        if entries.into_iter().flatten().flatten().any(is_foreign) && !path.join(MANIFEST).is_file() {
            return refuse("it is neither empty nor an earlier backup");
        }
        let directory = DataDirectory::lock_or_make(path, Owner::this("eventstream backup", "backup"))?;
        let is_new = !path.join(MANIFEST).exists();
        let manifest = match read_if_present(&path.join(MANIFEST))?.map(|bytes| serde_json::from_slice(&bytes)) {
            None => Manifest { identity: identity.clone(), segments: BTreeMap::new() },
            Some(Ok(manifest)) => manifest,
            Some(Err(_)) => return refuse("its file `backup` is not a valid manifest; use a new directory"),
        };
        if path.join("identity").exists() {
            return refuse("an engine has run on it, so it is no longer a backup; use a new directory");
        }
        if manifest.identity != identity {
            return refuse("it is a backup of a different event log, which would be deleted; use a new directory");
        }
        let this = Self { disk, directory, manifest, report: BackupReport::default(), progress, partial: None };
        if is_new {
            // The copy must not be readable by more users than the original. Some file systems have no modes.
            let mode = |path: &Path| path.metadata().map_or(0o700, |metadata| metadata.mode());
            let _ = std::fs::set_permissions(path, Permissions::from_mode(mode(path) & (mode(&source) | 0o700)));
            this.save_manifest()?;
        }
        if !this.path("run").exists() {
            // An engine that starts on the copy must recover as after a crash.
            this.directory.begin_run()?;
            this.directory.replace(INCOMPLETE_BACKUP, "")?;
        }
        Ok(this)
    }

    pub fn finish(mut self, is_complete: bool) -> Result<BackupReport, StorageError> {
        // After an error, the partial file may be what fills the disk.
        self.partial.iter().for_each(|partial| drop(self.disk.remove(partial)));
        if is_complete {
            self.replace(INCOMPLETE_BACKUP, None)?;
        }
        self.save_manifest()?;
        self.report.total_bytes = self.manifest.segments.values().map(|extent| extent.bytes).sum();
        Ok(self.report)
    }

    fn save_manifest(&self) -> Result<(), StorageError> {
        self.directory.replace(MANIFEST, &serde_json::to_string_pretty(&self.manifest).unwrap_or_default())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn make_directory(&self, name: &str) -> Result<(), StorageError> {
        make_directory(self.disk, &self.path(name))
    }

    /// Returns the verified part of a segment, if the file still has it.
    fn verified(&self, name: &str) -> Option<Extent> {
        let extent = *self.manifest.segments.get(name)?;
        (self.path(name).metadata().ok()?.len() >= extent.bytes).then_some(extent)
    }

    pub fn has(&self, name: &str, extent: Extent) -> bool {
        self.verified(name) == Some(extent)
    }

    /// Returns whether the backup has more of a plain segment than the source has now.
    pub fn has_more(&self, name: &str, extent: Extent) -> bool {
        let is_longer = |earlier: Extent| !earlier.is_compressed && earlier.bytes > extent.bytes;
        !extent.is_compressed && self.verified(name).is_some_and(is_longer)
    }

    /// Returns the names of the verified segments in a directory that have records.
    pub fn segments_in<'s>(&'s self, directory: &'s str) -> impl Iterator<Item = SegmentName> + 's {
        let with_records = self.manifest.segments.iter().filter(|(_, extent)| extent.bytes > HEADER_BYTES as u64);
        let files = with_records.filter_map(move |(name, _)| name.strip_prefix(directory)?.strip_prefix('/'));
        files.filter_map(|file| SegmentName::of_file(file, SegmentName::SEGMENT))
    }

    pub fn report(&mut self, corruption: String) {
        self.report.corruption.push(corruption);
    }

    /// Copies the part of `source` that the backup lacks. A plain segment only ever grows, so that part is appended.
    pub fn copy(
        &mut self,
        source: &dyn DiskFile,
        source_path: &Path,
        name: &str,
        extent: Extent,
    ) -> Result<SegmentCopy, StorageError> {
        let is_prefix = |earlier: &Extent| !earlier.is_compressed && !extent.is_compressed;
        let start = self.verified(name).filter(is_prefix).map(|earlier| earlier.bytes.min(extent.bytes));
        let partial = start.is_none().then(|| self.path(name).with_file_name(PARTIAL));
        self.partial.clone_from(&partial);
        let path = partial.clone().unwrap_or_else(|| self.path(name));
        let file = if partial.is_some() { self.create(&path) } else { self.disk.open(&path) };
        let file = file.map_err(StorageError::at(&path, "open"))?;
        let (mut position, mut buffer) = (start.unwrap_or(0), Vec::new());
        file.truncate(position).map_err(StorageError::at(&path, "truncate"))?;
        loop {
            buffer.resize((extent.bytes - position).min(CHUNK_BYTES) as usize, 0);
            let read = source.pread(&mut buffer, position).map_err(StorageError::at(source_path, "read"))?;
            let written = file.pwrite_all(&buffer[..read], position).and_then(|()| file.fdatasync());
            written.map_err(StorageError::at(&path, "write"))?;
            position += read as u64;
            self.report.copied_bytes += read as u64;
            (self.progress)(self.report.copied_bytes);
            if read == 0 || position == extent.bytes {
                return Ok(SegmentCopy { file, name: name.to_owned(), extent, partial });
            }
        }
    }

    /// Makes a copy part of the backup, and returns whether it did. A corrupt copy never replaces an intact one.
    pub fn commit(&mut self, copy: SegmentCopy, corruption: Option<String>) -> Result<bool, StorageError> {
        let SegmentCopy { name, extent, partial, .. } = copy;
        if let (Some(findings), Some(_), Some(_)) = (&corruption, &partial, self.verified(&name)) {
            self.report.corruption.push(format!("{name}: {findings}; the backup keeps its earlier copy"));
            return Ok(false);
        }
        if let Some(partial) = partial {
            self.rename(&partial, &self.path(&name))?;
            self.manifest.segments.remove(&name);
        }
        match corruption {
            // The next run copies the unverified part again.
            Some(findings) => self.report.corruption.push(format!("{name}: {findings}")),
            None => drop(self.manifest.segments.insert(name, extent)),
        }
        Ok(true)
    }

    /// Reports corruption in a segment that has been committed, and makes the next run copy it again.
    pub fn mark_corrupt(&mut self, name: &str, findings: String) {
        self.manifest.segments.remove(name);
        self.report.corruption.push(findings);
    }

    /// Replaces a small file atomically, or deletes it if `bytes` is `None`.
    pub fn replace(&self, name: &str, bytes: Option<&[u8]>) -> Result<(), StorageError> {
        let path = self.path(name);
        let Some(bytes) = bytes else {
            return if_present(self.disk.remove(&path)).map(drop).map_err(StorageError::at(&path, "remove"));
        };
        if read_if_present(&path)?.is_some_and(|old| old == bytes) {
            return Ok(());
        }
        path.parent().map_or(Ok(()), |parent| make_directory(self.disk, parent))?;
        let partial = path.with_file_name(PARTIAL);
        let written = self.create(&partial).and_then(|file| file.pwrite_all(bytes, 0).and_then(|()| file.fdatasync()));
        written.map_err(StorageError::at(&partial, "write"))?;
        self.rename(&partial, &path)
    }

    /// Deletes the files in a directory that are older than the first segment in `kept`, and not in `kept` themselves.
    /// Retention deletes only the oldest segments, so any other file missing from the source was lost, and is kept.
    pub fn remove_others(&mut self, directory: &str, kept: &[String]) -> Result<(), StorageError> {
        let path = self.path(directory);
        let mut files = self.disk.list(&path).map_err(StorageError::at(&path, "list"))?;
        files.sort();
        let first = kept.iter().filter(|file| file.ends_with(SegmentName::SEGMENT)).min();
        for file in files.iter().filter(|file| Some(*file) < first && !kept.contains(file)) {
            let name = format!("{directory}/{file}");
            self.manifest.segments.remove(&name);
            self.replace(&name, None)?;
        }
        self.disk.sync_directory(&path).map_err(StorageError::at(&path, "sync"))
    }

    fn create(&self, path: &Path) -> std::io::Result<Box<dyn DiskFile>> {
        if_present(self.disk.remove(path))?;
        self.disk.create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        let renamed = self.disk.rename(from, to).and_then(|()| self.disk.sync_directory(to.parent().unwrap_or(to)));
        renamed.map_err(StorageError::at(to, "write"))
    }
}
