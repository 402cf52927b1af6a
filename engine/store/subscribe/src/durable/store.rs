//! Stores the names of this node in one file. A save appends one line with what has changed. Once the appended lines
//! outweigh the others, the file is replaced by one that has each record whole.
//!
//! ```text
//!   subscriptions/positions       a head, a line for each record, and a line for each later save; all have checksums
//!   subscriptions/positions.new   the next file, while it is being written
//!   subscriptions/moves-unsaved   an empty file that exists while `positions` lacks a change of the streams
//!   subscriptions/damaged-N       a copy of a positions file that had a corrupt line
//! ```
//!
//! - **Thread**: the [saver's](super::saver), which blocks on the disk. Each save needs one `fdatasync`.
//! - **Invariant**: after a crash, the file has the state of some earlier save. A record that it lists as unacknowledged
//!   may have been acknowledged since, and is redelivered. It never lists a record as acknowledged that was not.
//!
//! A name whose line is corrupt starts over. Lines whose loss would skip records instead are written twice.

mod format_1;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_names::{Changes, NameKind};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk::{Disk, make_directory};
use eventstream_storage::inventory::{PositionsHead, expect_file, forget_file, positions_head, restore_directory};
use eventstream_storage::pinned::shown;
use eventstream_storage::runs::Runs;
use eventstream_storage::{StorageError, checked_line};
use eventstream_text::file_mode::file_options;
use serde::{Deserialize, Serialize};

use super::cursor::SavedCursor;
use super::edits::Timelines;
use super::layouts::LayoutHistory;
use super::name::SavedName;

const LOG_TARGET: &str = "eventstream::subscribe::durable::store";

const FILE: &str = "positions";
const MOVES_UNSAVED: &str = "moves-unsaved";
const FORMAT: u32 = 2;
/// Number of bytes that may be appended to even the smallest file.
const APPENDED_BYTES_MIN: u64 = 64 << 10;

/// Everything that the file has.
#[derive(Clone, Default)]
pub(super) struct Contents {
    pub names: BTreeMap<(NameKind, String), SavedName>,
    pub layouts: Option<LayoutHistory>,
    pub timelines: Timelines,
}

/// The records that may have changed since the last batch.
#[derive(Default)]
pub(super) struct Batch {
    pub deleted: Vec<(NameKind, String)>,
    pub names: Vec<SavedName>,
    pub layouts: Option<LayoutHistory>,
    pub timelines: Option<Timelines>,
    /// Whether a request is confirmed once this is saved, such as a move or a replay.
    pub is_awaited: bool,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.deleted.is_empty() && self.names.is_empty() && self.layouts.is_none() && self.timelines.is_none()
    }
}

/// A line is a list of these.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Entry {
    Name(SavedName),
    /// The changes of the cursor with this index.
    Cursor(NameKind, String, usize, Changes),
    Deleted(NameKind, String),
    Layouts(LayoutHistory),
    Timelines(Timelines),
}

impl Contents {
    /// Reads the files of any format. `read` returns a file of the directory, if it exists. Also returns whether the
    /// positions file is intact.
    pub fn load(read: impl Fn(&str) -> Result<Option<Vec<u8>>, StorageError>) -> Result<(Self, bool), StorageError> {
        let bytes = read(FILE)?;
        let head = bytes.as_deref().and_then(positions_head);
        let is_intact = bytes.as_deref().is_none_or(|bytes| head.as_ref().is_some_and(|head| head.is_intact(bytes)));
        let lines = || bytes.iter().flat_map(|bytes| bytes.split(|byte| *byte == b'\n')).filter(|it| !it.is_empty());
        let entries = Vec::from_iter(lines().skip(usize::from(head.is_some())).map(checked_line::decode::<Vec<Entry>>));
        if head.map_or(entries.iter().all(Option::is_none), |head| head.format < FORMAT) {
            return Ok((format_1::load(lines(), read)?, is_intact));
        }
        let mut this = Self::default();
        let mut has_all_changes = true;
        for line in entries {
            has_all_changes &= line.is_some();
            line.into_iter().flatten().for_each(|entry| this.apply(entry, has_all_changes));
        }
        Ok((this, is_intact))
    }

    fn apply(&mut self, entry: Entry, has_all_changes: bool) {
        match entry {
            Entry::Name(saved) => _ = self.names.insert((saved.record.kind, saved.record.name.clone()), saved),
            Entry::Cursor(kind, name, index, changes) => {
                let cursor = self.names.get_mut(&(kind, name)).and_then(|saved| saved.cursors.get_mut(index));
                match cursor {
                    Some(cursor) if has_all_changes => cursor.position.apply(&changes),
                    // Advancing would skip the records that a lost line has opened.
                    Some(cursor) => changes.opened_offsets().for_each(|offset| cursor.position.reopen(offset)),
                    None => {}
                }
            }
            Entry::Deleted(kind, name) => _ = self.names.remove(&(kind, name)),
            Entry::Layouts(layouts) => self.layouts = Some(layouts),
            Entry::Timelines(timelines) => self.timelines = timelines,
        }
    }

    /// Returns the entries that turn the stored record into `new`, if only its positions differ.
    fn cursor_changes(&self, new: &SavedName) -> Option<Vec<Entry>> {
        let (kind, name) = (new.record.kind, &new.record.name);
        let old = self.names.get(&(kind, name.clone()))?;
        let place =
            |it: &SavedCursor| (it.stream.clone(), it.tag, it.selects_from, it.left_at, it.created_ns, it.stamp);
        if old.record != new.record || !old.cursors.iter().map(place).eq(new.cursors.iter().map(place)) {
            return None;
        }
        let changed = old.cursors.iter().zip(&new.cursors).enumerate().filter(|(_, (old, new))| old != new);
        changed
            .map(|(index, (old, new))| {
                Some(Entry::Cursor(kind, name.clone(), index, new.position.changes_since(&old.position)?))
            })
            .collect()
    }
}

pub struct Store {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    contents: Contents,
    /// The changes that are in `contents`, but not in the file.
    unwritten: Vec<Entry>,
    /// The length of the file, and that of its whole records. `None` if the next write must replace it, because a file
    /// must not be extended after a crash or a failed sync.
    lengths: Option<(u64, u64)>,
    /// Whether the directory has no file in the current format.
    needs_upgrade: bool,
    /// Keeps the data directory locked for as long as the store can be written.
    data_directory: Option<Arc<DataDirectory>>,
}

impl Store {
    /// Opens the store's directory and loads the saved names. If the positions file is corrupt, logs an error and keeps a
    /// copy of it.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        data_directory: Option<Arc<DataDirectory>>,
    ) -> Result<Self, StorageError> {
        make_directory(&*disk, directory)?;
        let files = disk.list(directory).map_err(StorageError::at(directory, "list"))?;
        let read = |name: &str| {
            let path = directory.join(name);
            let read = || {
                let file = disk.open_to_read(&path)?;
                let mut bytes = vec![0; file.length()? as usize];
                let count = file.pread(&mut bytes, 0)?;
                bytes.truncate(count);
                Ok(bytes)
            };
            files.iter().any(|file| file == name).then(read).transpose().map_err(StorageError::at(&path, "read"))
        };
        let (contents, is_intact) = Contents::load(read)?;
        let needs_upgrade = read(FILE)?.as_deref().and_then(positions_head).is_none_or(|head| head.format < FORMAT);
        let directory = directory.to_owned();
        let mut this =
            Self { disk, directory, contents, unwritten: Vec::new(), lengths: None, needs_upgrade, data_directory };
        if !is_intact {
            let number = (1u32..).find(|number| !files.contains(&format!("damaged-{number}"))).unwrap_or_default();
            let aside = this.directory.join(format!("damaged-{number}"));
            tracing::error!(
                target: LOG_TARGET,
                kept = this.contents.names.len(), file = %shown(&aside).display(),
                "the subscription positions file is corrupt; the readable positions are used, and the other \
                 subscriptions start over. A copy of the file is kept"
            );
            let path = this.directory.join(FILE);
            this.disk.rename(&path, &aside).map_err(StorageError::at(&path, "rename"))?;
            this.write()?;
        }
        Ok(this)
    }

    pub(super) fn contents(&self) -> &Contents {
        &self.contents
    }

    pub(super) fn needs_upgrade(&self) -> bool {
        self.needs_upgrade
    }

    pub(super) fn runs(&self) -> Option<Arc<Runs>> {
        self.data_directory.as_ref()?.runs().cloned()
    }

    /// Takes over the changes of a batch, without writing them.
    pub(super) fn apply(&mut self, Batch { deleted, names, layouts, timelines, .. }: Batch) {
        let mut record = |contents: &mut Contents, entry: Entry| {
            self.unwritten.push(entry.clone());
            contents.apply(entry, true);
        };
        deleted.into_iter().for_each(|(kind, name)| record(&mut self.contents, Entry::Deleted(kind, name)));
        for saved in names {
            let entries = self.contents.cursor_changes(&saved).unwrap_or_else(|| vec![Entry::Name(saved)]);
            entries.into_iter().for_each(|entry| record(&mut self.contents, entry));
        }
        let others = layouts.map(Entry::Layouts).into_iter().chain(timelines.map(Entry::Timelines));
        others.for_each(|entry| record(&mut self.contents, entry));
    }

    /// Durably saves a batch, and the log's runs if they need it. After an error, the next save includes this batch.
    pub(super) fn save(&mut self, batch: Batch) -> Result<(), String> {
        self.runs().iter().for_each(|runs| runs.save_if_due());
        let copy_count = 1 + usize::from(batch.is_awaited);
        self.apply(batch);
        if self.unwritten.is_empty() { Ok(()) } else { self.append(copy_count).map_err(|error| error.to_string()) }
    }

    /// Saves the last batch, and leaves only whole records in the file, so that any later change to it is noticed.
    pub(super) fn close(&mut self, batch: Batch) -> Result<(), StorageError> {
        self.apply(batch);
        let has_appended = self.lengths.is_some_and(|(length, whole_bytes)| length > whole_bytes);
        if self.unwritten.is_empty() && !has_appended {
            return Ok(());
        }
        // A full disk may have space for a line, but not for a file.
        self.replace().or_else(|_| self.write())
    }

    pub(super) fn write(&mut self) -> Result<(), StorageError> {
        self.append(1)
    }

    fn append(&mut self, copy_count: usize) -> Result<(), StorageError> {
        let line = checked_line::encode(&self.unwritten).repeat(copy_count);
        let is_short =
            |(length, whole_bytes): &(u64, u64)| length + line.len() as u64 <= 2 * whole_bytes + APPENDED_BYTES_MIN;
        let path = self.directory.join(FILE);
        let file = self.disk.open(&path).ok();
        let usable = self.lengths.take().filter(is_short).zip(file);
        let Some(((length, whole_bytes), file)) =
            usable.filter(|((length, _), file)| file.length().ok() == Some(*length))
        else {
            // Only the last entry is needed, to remember that the file is outdated.
            self.unwritten.drain(..self.unwritten.len().saturating_sub(1));
            return self.replace();
        };
        file.pwrite_all(line.as_bytes(), length)
            .and_then(|()| file.fdatasync())
            .map_err(StorageError::at(&path, "append to"))?;
        self.lengths = Some((length + line.len() as u64, whole_bytes));
        // Losing the changes of a position only repeats events.
        if self.unwritten.drain(..).any(|entry| !matches!(entry, Entry::Cursor(..))) {
            expect_file(&path, length + line.len() as u64);
        }
        Ok(())
    }

    /// Replaces the file atomically and durably.
    fn replace(&mut self) -> Result<(), StorageError> {
        let Contents { names, layouts, timelines } = &self.contents;
        let timelines = vec![Entry::Timelines(timelines.clone()); if timelines.is_empty() { 0 } else { 2 }];
        let others = Vec::from_iter(layouts.clone().map(Entry::Layouts).into_iter().chain(timelines));
        let mut bytes = checked_line::encode(&PositionsHead { format: FORMAT, line_count: names.len() + others.len() })
            .into_bytes();
        others
            .into_iter()
            .chain(names.values().cloned().map(Entry::Name))
            .for_each(|it| checked_line::append(&mut bytes, &[it]));
        let path = self.directory.join(FILE);
        restore_directory(&*self.disk, &self.directory)?;
        if path.metadata().is_ok_and(|old| old.len() > bytes.len() as u64) {
            forget_file(&path);
        }
        let replaced = self.disk.replace(&path, &bytes);
        if path.exists() {
            expect_file(&path, 1);
        }
        // The rename may have taken place even if the result is an error.
        self.lengths.take_if(|_| replaced.as_ref().is_err_and(|error| error.kind() != ErrorKind::StorageFull));
        replaced.map_err(StorageError::at(&path, "write"))?;
        self.lengths = Some((bytes.len() as u64, bytes.len() as u64));
        self.unwritten.clear();
        self.needs_upgrade = false;
        // Leftovers are ignored, and a marker that remains only makes names read more streams.
        for path in format_1::SIDE_FILES.iter().map(|name| self.directory.join(name)) {
            forget_file(&path);
            let _ = path.exists().then(|| self.disk.remove(&path));
        }
        let _ = std::fs::remove_file(self.directory.join(MOVES_UNSAVED));
        Ok(())
    }

    /// Records that the saved layouts are outdated. This needs no free space.
    pub(super) fn mark_moves_unsaved(&self) -> io::Result<()> {
        file_options().create(true).truncate(true).open(self.directory.join(MOVES_UNSAVED))?;
        self.disk.sync_directory(&self.directory)
    }

    pub(super) fn are_moves_unsaved(&self) -> bool {
        self.directory.join(MOVES_UNSAVED).exists()
    }
}

#[cfg(test)]
mod tests;
