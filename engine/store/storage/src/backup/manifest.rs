//! The manifest, which names the log that a backup belongs to and lists the files that the backup must have.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::super::directory::DataDirectory;
use super::super::disk::DiskFile as _;
use super::super::error::StorageError;
use super::super::format::{Form, HEADER_BYTES, SegmentHeader, SegmentName};
use super::super::log::trailer;
use super::super::replicated::survey_raft_log;
use super::super::version;
use super::{CLUSTER, read_if_present};

pub(super) const MANIFEST: &str = "backup";
const VERSION: u64 = 1;
/// The run id in a backup's `run` file.
pub const RUN_ID: &str = "backup";

/// The leading part of a segment file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    pub bytes: u64,
    #[serde(default)]
    pub is_compressed: bool,
}

/// Files are named by their paths within the backup. Every release writes `identity` and `segments`, so a manifest
/// without them is corrupt.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    #[serde(default)]
    version: u64,
    /// The identity of the source's log.
    pub identity: String,
    pub segments: BTreeMap<String, Extent>,
    /// The CRC32C of each file that is copied as a whole.
    #[serde(default)]
    pub files: BTreeMap<String, u32>,
    /// The modification time of the source's positions file when it was copied.
    pub positions_modified_ns: Option<u64>,
    /// The copies that may be corrupt, once a run has completed. Earlier releases do not write this.
    pub corrupt: Option<BTreeSet<String>>,
    checksum: Option<u32>,
}

impl Manifest {
    /// Returns `None` if the manifest is missing or corrupt. Fails if its format is newer.
    pub fn read(backup: &Path) -> Result<Option<Self>, StorageError> {
        let path = backup.join(MANIFEST);
        let bytes = read_if_present(&path)?.unwrap_or_default();
        version::check_json(&bytes, VERSION).map_err(StorageError::at(&path, "read"))?;
        let parsed = serde_json::from_slice(&bytes).ok();
        Ok(parsed.filter(|this: &Self| this.checksum.is_none_or(|checksum| checksum == this.actual_checksum())))
    }

    pub fn write(&mut self, backup: &DataDirectory) -> Result<(), StorageError> {
        self.version = VERSION;
        self.checksum = Some(self.actual_checksum());
        backup.replace(MANIFEST, serde_json::to_string_pretty(self).unwrap_or_default())
    }

    fn actual_checksum(&self) -> u32 {
        let fields = (&self.identity, &self.segments, &self.files, self.positions_modified_ns);
        crc32c::crc32c(&serde_json::to_vec(&fields).unwrap_or_default())
    }

    /// Returns the name and a description of each listed file that is missing, too short or changed.
    pub fn differences(&self, backup: &Path) -> Vec<(String, String)> {
        let segments = self.segments.iter().map(|(name, listed)| (name, compare_segment(backup, name, *listed)));
        let files = self.files.iter().map(|(name, listed)| {
            let compare = |bytes: Vec<u8>| (crc32c::crc32c(&bytes) != *listed).then(|| "has changed".to_owned());
            (name, std::fs::read(backup.join(name)).map(compare))
        });
        let describe = |error: std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => Some("is missing".to_owned()),
            _ => Some(format!("cannot be read ({error})")),
        };
        let found =
            segments.chain(files).filter_map(|(name, found)| Some((name.clone(), found.unwrap_or_else(describe)?)));
        let mut found: BTreeMap<_, _> = found.collect();
        if let Some(name) = self.lost_replicated_tail(backup) {
            found.entry(name.clone()).or_insert_with(|| "has lost its last entries".to_owned());
        }
        found.into_iter().collect()
    }

    /// Returns the last replicated segment if its entries end too early. By itself, that looks like a torn write.
    fn lost_replicated_tail(&self, backup: &Path) -> Option<&String> {
        let (name, listed) = self.segments.iter().rfind(|(name, _)| name.starts_with(CLUSTER))?;
        let archive = survey_raft_log(&Some(backup.join(CLUSTER)).filter(|path| path.is_dir())?).ok()?;
        let end = archive.extents().last().map(|last| (format!("{CLUSTER}/{}", last.file), last.end));
        (end < Some((name.clone(), listed.bytes))).then_some(name)
    }
}

fn compare_segment(backup: &Path, name: &str, listed: Extent) -> std::io::Result<Option<String>> {
    let (file, mut header) = (File::open(backup.join(name))?, [0; HEADER_BYTES]);
    file.pread(&mut header, 0)?;
    // An interrupted run leaves a segment in its other form.
    let other_form =
        SegmentHeader::decode_any(&header).filter(|(_, form)| (*form == Form::Compressed) != listed.is_compressed);
    // A replicated segment has only one form, whose header looks like a compressed one.
    let other_form = other_form.filter(|_| !name.starts_with(CLUSTER));
    let bytes = file.length()?;
    // In a backup that 0.5.0 has converted to format 5, a compressed segment can have shrunk.
    let is_short = other_form.is_none() && bytes < listed.bytes && complete_bytes(&backup.join(name)).is_none();
    Ok(is_short.then(|| format!("has only {bytes} of {} bytes", listed.bytes)))
}

/// Returns the size of a compressed segment that ends with its trailer.
fn complete_bytes(path: &Path) -> Option<u64> {
    let name = SegmentName::of_file(path.file_name()?.to_str()?, SegmentName::SEGMENT)?;
    let file = File::open(path).ok()?;
    let bytes = file.length().ok()?;
    trailer(&file, bytes, name.salt).ok()?.map(|_| bytes)
}

/// Returns the id of the last run in a directory, if its `run` file is intact.
pub(super) fn last_run(directory: &Path) -> Option<String> {
    crate::run_file::last_run(directory).map(|run| run.run_id)
}

/// Compares a backup with its manifest, and returns the name and a description of each file that differs. The records
/// in the segments are not verified. Returns nothing for any other directory, or if an engine has run on the backup.
pub fn check_manifest(directory: &DataDirectory) -> Result<Vec<(String, String)>, StorageError> {
    let (path, run) = (directory.path(), last_run(directory.path()));
    let is_backup = run.as_ref().map_or_else(|| path.join(MANIFEST).is_file(), |run| run == RUN_ID);
    if !is_backup || path.join("identity").exists() {
        return Ok(Vec::new());
    }
    let unusable = |name: &str| (name.to_owned(), "is missing or corrupt".to_owned());
    let mut found = Manifest::read(path)?.map_or_else(|| vec![unusable(MANIFEST)], |listed| listed.differences(path));
    found.extend(run.is_none().then(|| unusable("run")));
    Ok(found)
}

/// Like [`check_manifest`], for callers that can work without the manifest. Fails only if its format is newer.
pub fn known_differences(directory: &DataDirectory) -> Result<Vec<(String, String)>, StorageError> {
    match check_manifest(directory) {
        Err(error) if error.error.kind() != std::io::ErrorKind::Unsupported => Ok(Vec::new()),
        checked => checked,
    }
}
