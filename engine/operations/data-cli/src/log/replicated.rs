//! Reads the replicated stream from a node's data directory, for `log info`, `verify` and `export`.

use std::path::PathBuf;
use std::sync::Arc;

use eventstream_config::Cluster;
use eventstream_replica::Directory;
use eventstream_replica::format::IDENTITY_FILE;
use eventstream_replica::log::Archive;
use eventstream_replication::NAME;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk;
use eventstream_storage::log::{
    Damaged, Findings, Item, Missing, Quarantined, ReplicatedView, Start, Trust, View, survey_replicated,
};

use super::Summary;

pub(super) struct Replicated {
    dir: PathBuf,
    archive: Archive,
    pub view: Arc<View>,
}

/// Returns the name by which the `log` commands refer to the replicated stream, or `None` if the data directory has no
/// such stream.
///
/// The configured name (`cluster.stream`) is not stored in the data directory, so the default name is used. If a local
/// stream already has that name, the name of the cluster's subdirectory is used instead.
pub(super) fn stream_name(directory: &DataDirectory) -> Option<String> {
    let name = Cluster::default().stream;
    let name = if directory.stream(&name).is_dir() { NAME } else { &name };
    directory.path().join(NAME).join(IDENTITY_FILE).exists().then(|| name.to_owned())
}

impl Replicated {
    pub fn open(directory: &DataDirectory, name: &str) -> Result<Self, String> {
        let dir = directory.path().join(NAME);
        let is_in_use = directory.is_in_use();
        let mut archive = survey_replicated(&dir).map_err(|error| error.to_string())?;
        // To a survey, an entry that is being written looks like a lost tail.
        archive.lost_offsets.take_if(|_| is_in_use);
        // A segment that retention is deleting looks lost too. A backup, which has no identity, may copy that state.
        archive.lost_start.take_if(|_| is_in_use || !directory.has_identity());
        let view = ReplicatedView::of_extents(disk::for_process()?, dir.clone(), name, &archive.extents());
        Ok(Self { dir, archive, view })
    }

    /// Warns if the last events might not have been committed. A node only learns that an entry is committed after
    /// writing it.
    pub fn note_uncommitted(&self) -> Result<(), String> {
        let known = self.committed_offset()?;
        if known < self.view.end_offset() {
            eprintln!(
                "eventstream: cannot determine from this node's disk whether the events from offset {known} \
                 onward were committed"
            );
        }
        Ok(())
    }

    /// Returns the offset after the last record that is known to be committed.
    pub fn committed_offset(&self) -> Result<u64, String> {
        let (mut known, last) = (self.view.earliest().offset, self.archive.committed);
        self.check(last, last, &mut known).map(|_| known)
    }

    /// Returns whether entries at the end of the log were once durable, but are missing.
    pub fn has_lost_tail(&self) -> bool {
        self.archive.lost_offsets.is_some()
    }

    /// Checks the entries in `first..=last` for corruption, and sets `next_offset` to the offset that follows the last
    /// intact entry.
    fn check(&self, first: u64, last: u64, next_offset: &mut u64) -> Result<Findings, String> {
        let checked = Directory::new(&self.dir).and_then(|disk| {
            self.archive.check(&disk, first..=last, |head, _| {
                *next_offset = head.tip.next_offset;
                true
            })
        });
        let mut findings = Findings::default();
        for found in checked.map_err(|error| format!("{}: {error}", self.dir.display()))? {
            if found.bytes.end == 0 && self.view.has_expired(found.offsets.start) {
                continue;
            }
            let (segment, position) = (found.file.to_string(), found.bytes.start);
            if found.entries.is_empty() {
                findings.headers.push(segment);
                continue;
            }
            let length = std::fs::metadata(self.dir.join(&segment)).map_or(0, |file| file.len());
            let bytes = if found.bytes.end == u64::MAX { length } else { found.bytes.end }.saturating_sub(position);
            let range = Quarantined { position, bytes, from: found.offsets.start, until: found.offsets.end };
            findings.quarantined.push(Damaged { segment, range });
        }
        let ends = self.archive.lost_start.iter().chain(&self.archive.lost_offsets);
        findings.missing.extend(ends.map(|lost| Missing { from: lost.start, until: lost.end }));
        Ok(findings)
    }

    pub fn summary(&self, trust: Trust) -> Result<Summary, String> {
        let extents = self.archive.extents();
        let first = if matches!(trust, Trust::Nothing) { 0 } else { self.archive.committed };
        let (first_offset, next_offset) = (self.view.earliest().offset, self.view.end_offset());
        let time_at = |offset| {
            let mut reader = self.view.reader(Start::At(self.view.position(offset)), None).ok()?;
            if let Ok(Some(Item::Record(record))) = reader.read() { Some(record.time_ns) } else { None }
        };
        Ok(Summary {
            name: self.view.stream.clone(),
            epoch: self.view.last_epoch(),
            segments: extents.len(),
            records: next_offset - first_offset,
            bytes: extents.iter().map(|extent| extent.end).filter(|end| *end != u64::MAX).sum(),
            first_offset,
            next_offset,
            first_time_ns: time_at(first_offset).unwrap_or_default(),
            last_time_ns: time_at(next_offset.saturating_sub(1)).unwrap_or_default(),
            // The replicated log is opened the same way after a crash as after a clean shutdown.
            closed: true,
            in_use: false,
            compressed_segments: 0,
            findings: self.check(first, u64::MAX, &mut 0)?,
            differences: Vec::new(),
        })
    }
}
