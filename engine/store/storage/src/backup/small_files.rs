//! Copies the files that are not segments, unless the source's version is corrupt or has lost entries.
//!
//! The log's identity is left out, because a restored log reuses positions that clients have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde_json::Value;

use super::super::error::StorageError;
use super::super::inventory::state_files::{
    ADDED, FILTERS, MOVES, OWNERS, POSITIONS, faulty_files, is_intact, lines, names, positions_head,
};
use super::target::Target;
use super::{LOST_IN_BOTH, read_if_present};

/// The files that belong to a positions file of format 1.
const SIDE_FILES: [&str; 4] = [ADDED, OWNERS, FILTERS, MOVES];

/// The source's small files at one point in time.
pub(super) struct SmallFiles {
    contents: BTreeMap<&'static str, Vec<u8>>,
    /// The files with a loss that the operator has not accepted, even if an engine has since rewritten them.
    faults: BTreeMap<String, &'static str>,
    /// The modification time of the positions file, or 0 if there is none. `None` if it changed during the capture.
    positions_modified_ns: Option<u64>,
    /// The modification time of the last corrupt positions file that an engine has set aside.
    set_aside_modified_ns: Option<u64>,
}

impl SmallFiles {
    pub fn capture(source: &Path) -> Result<Self, StorageError> {
        let (before_ns, mut contents) = (modified_ns(&source.join(POSITIONS)), BTreeMap::new());
        for name in names(|file| file.is_in_backups) {
            contents.extend(read_if_present(&source.join(name))?.map(|bytes| (name, bytes)));
        }
        let positions_modified_ns = (modified_ns(&source.join(POSITIONS)) == before_ns).then_some(before_ns);
        let files = source.join("subscriptions").read_dir().into_iter().flatten().flatten();
        let set_aside = files.filter(|file| file.file_name().to_string_lossy().starts_with("damaged-"));
        let set_aside_modified_ns = set_aside.map(|file| modified_ns(&file.path())).max();
        Ok(Self { contents, faults: faulty_files(source), positions_modified_ns, set_aside_modified_ns })
    }

    pub fn store(&self, target: &mut Target) -> Result<(), StorageError> {
        self.faults.iter().for_each(|(name, fault)| target.report(name, format!("the source's file {fault}")));
        // The owners and filters of the consumers that were lost from `added` must stay too.
        let keeps_positions =
            self.is_worse(POSITIONS, target) || self.faults.contains_key(ADDED) && target.path(ADDED).exists();
        let is_merged = self.contents.get(POSITIONS).and_then(|it| positions_head(it)).is_some_and(|it| it.format > 1);
        for name in names(|file| file.is_in_backups).rev() {
            // The positions that the backup keeps need the files that belong to them.
            let is_side_file = SIDE_FILES.contains(&name);
            if is_side_file && (is_merged || keeps_positions && target.path(name).exists()) {
                continue;
            }
            if self.is_worse(name, target) {
                let finding = "the source's file is corrupt, incomplete or missing; the backup keeps its earlier copy \
                               until you delete that";
                target.report(name, finding);
                continue;
            }
            if self.is_corrupt(name) && !target.has_reported(name) {
                target.report(name, "the source's file is corrupt");
            }
            match self.contents.get(name) {
                Some(bytes) => target.replace(name, bytes)?,
                None if name == ADDED && target.path(ADDED).exists() => {
                    target.discard("subscriptions", &["added".to_owned()])?;
                }
                None => {
                    if target.manifest.files.remove(name).is_some() && name != ADDED {
                        target.report(name, LOST_IN_BOTH);
                    }
                }
            }
        }
        if is_merged && !keeps_positions {
            let files = SIDE_FILES.iter().filter(|name| target.path(name).exists());
            let files = Vec::from_iter(files.filter_map(|name| Some(name.split_once('/')?.1.to_owned())));
            target.discard("subscriptions", &files)?;
        }
        if !target.has_reported(POSITIONS) {
            target.manifest.positions_modified_ns = self.positions_modified_ns;
        }
        Ok(())
    }

    fn is_corrupt(&self, name: &str) -> bool {
        self.contents.get(name).is_some_and(|bytes| !is_intact(name, bytes))
    }

    /// Returns whether the backup has a copy that the source's file must not replace.
    fn is_worse(&self, name: &str, target: &Target) -> bool {
        let old = std::fs::read(target.path(name));
        old.is_ok_and(|old| {
            self.faults.contains_key(name) || self.is_corrupt(name) || self.has_lost_entries(name, &old, target)
        })
    }

    /// Returns whether the source lacks a part of the backup's file `old` that the engine cannot have removed.
    fn has_lost_entries(&self, name: &str, old: &[u8], target: &Target) -> bool {
        let files = [ADDED, POSITIONS].into_iter().filter_map(|name| self.contents.get(name));
        let existing: BTreeSet<_> = files.flat_map(|bytes| consumers(bytes)).collect();
        match (name, self.contents.get(name)) {
            // Deleting a consumer rewrites the positions.
            (ADDED, _) => {
                self.positions_modified_ns.is_some_and(|time| Some(time) == target.manifest.positions_modified_ns)
                    && consumers(old).any(|consumer| !existing.contains(&consumer))
            }
            (_, None) => true,
            // An engine that finds the file corrupt writes a valid one without the unreadable positions.
            (POSITIONS, _) => {
                target.manifest.positions_modified_ns.is_some_and(|copied| self.set_aside_modified_ns >= Some(copied))
            }
            // These files end with an empty line, so a new version is no prefix of the old one. Older releases omit
            // that line, but remove an entry only together with its consumer.
            (OWNERS | FILTERS, Some(new)) => {
                old.strip_prefix(&new[..]).is_some_and(|cut| consumers(cut).any(|one| existing.contains(&one)))
            }
            _ => false,
        }
    }
}

/// Returns a file's modification time, or 0 if it is missing.
fn modified_ns(path: &Path) -> u64 {
    let time = path.metadata().and_then(|file| file.modified()).unwrap_or(UNIX_EPOCH);
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

/// Returns the consumers that the intact lines are about, as `KIND NAME`.
fn consumers(bytes: &[u8]) -> impl Iterator<Item = String> {
    let join = |kind: &Value, name: &Value| Some(format!("{} {}", kind.as_str()?, name.as_str()?));
    lines(bytes).flatten().filter_map(move |line| {
        let of_owner = || Some(line[0].as_str()?.strip_prefix("owner ")?.to_owned());
        join(&line["kind"], &line["name"]).or_else(|| join(&line[0][0], &line[0][1])).or_else(of_owner)
    })
}
