//! Stores consumer positions on disk, in one file with a line per consumer. Each save writes a complete new file and
//! renames it over the old one.
//!
//! ```text
//!   subscriptions/positions       one checksum and JSON object per line; the first line has the count
//!   subscriptions/positions.new   the new file, while it is being written
//!   subscriptions/added           consumers created since the last save, so that creating one appends only a line
//!   subscriptions/owners          one line for each consumer that belongs to a user, or that a file bridge created
//!   subscriptions/filters         one line for each consumer that has a `where` filter
//!   subscriptions/moves           the streams' topics, the positions in followed streams, and the bridges' boundaries
//!   subscriptions/moves-unsaved   an empty file that exists while `moves` lacks a change of the streams
//!   subscriptions/damaged-N       a copy of a positions file that had a corrupt line
//! ```
//!
//! - **Thread**: the delivery agent's runner, which may block on the disk. With a single file, each save needs one
//!   `fdatasync`, regardless of the number of consumers.
//! - **Invariant**: after a crash, the file is a complete snapshot from some earlier time. A record that it lists as
//!   unacknowledged may have been acknowledged since, and is redelivered. It never lists a record as acknowledged that
//!   was not.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use eventstream_storage::checked_line::{append as encode, decode};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk::{Disk, make_directory};
use eventstream_storage::inventory::{expect_file, forget_file, restore_directory};
use eventstream_storage::pinned::shown;
use eventstream_storage::runs::Runs;
use eventstream_storage::{StorageError, checked_line};
use eventstream_text::file_mode::file_options;
use serde::{Deserialize, Serialize};

const LOG_TARGET: &str = "eventstream::subscribe::durable::store";

const FILE: &str = "positions";
const ADDED: &str = "added";
const OWNERS: &str = "owners";
const FILTERS: &str = "filters";
const MOVES: &str = "moves";
const MOVES_UNSAVED: &str = "moves-unsaved";

/// The kind of a consumer: a durable subscription, which has one member at a time, or a group, which can have many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameKind {
    Durable,
    Group,
}

impl NameKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Durable => "durable",
            Self::Group => "group",
        }
    }
}

/// The saved definition and position of a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Saved {
    pub kind: NameKind,
    pub name: String,
    pub filter: String,
    /// The text of the `where` filter. It is stored separately, because older versions discard a position that has an
    /// unknown key.
    #[serde(skip)]
    pub payload_filter: Option<String>,
    pub classes: [bool; 3],
    pub stream: String,
    pub by_topic: bool,
    /// The stream's epoch at the time of saving.
    pub epoch: u32,
    /// The offset of the next record to read. All earlier records are acknowledged, except those in `undone`.
    pub next: u64,
    /// The UNIX time at which an operator last moved the consumer, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moved_ns: u64,
    /// The records in `undone` that wait for a retry, each with its UNIX time in milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delayed: Vec<(u64, u64)>,
    /// The records in `undone` that must be sent alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<u64>,
    /// The offsets of the unacknowledged records before `next`, each with the number of its current attempt, or 0 if it
    /// was never sent.
    pub undone: Vec<(u64, u8)>,
}

impl Saved {
    /// Returns the same consumer at a position without unacknowledged records.
    pub(super) fn at(self, stream: String, epoch: u32, next: u64) -> Self {
        Self { stream, epoch, next, delayed: Vec::new(), suspects: Vec::new(), undone: Vec::new(), ..self }
    }

    /// Keeps the oldest `count` unacknowledged records, and moves the position back to the next one.
    pub(super) fn shorten(&mut self, count: usize) {
        if self.undone.len() > count {
            self.undone.sort_unstable();
            self.next = self.undone[count].0;
            self.undone.truncate(count);
            self.delayed.retain(|(offset, _)| *offset < self.next);
            self.suspects.retain(|offset| *offset < self.next);
        }
    }
}

pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    format: u32,
    names: usize,
}

const FORMAT: u32 = 1;

pub struct Store {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The `where` filters that may be on disk. `None` marks one whose removal has failed.
    filters: BTreeMap<(NameKind, String), Option<String>>,
    /// The last content of the positions file. Faulting in a large buffer at each save would double its cost.
    buffer: RefCell<Vec<u8>>,
    /// Keeps the data directory locked for as long as the store can be written.
    data_directory: Option<Arc<DataDirectory>>,
}

/// Like [`encode`], for a `saved` whose records are in `undone` instead. A relay has tens of thousands, which serde writes three times slower.
pub(super) fn encode_with(out: &mut Vec<u8>, saved: &Saved, undone: impl Iterator<Item = (u64, u8)>) {
    checked_line::append_json(out, |out| {
        let _ = serde_json::to_writer(&mut *out, saved);
        out.truncate(out.len() - "]}".len());
        // Entries with the same tens and attempts differ only in one digit.
        let (mut entry, mut shared, mut digit_index, mut length) = ([0; 32], None, 0, 0);
        undone.for_each(|(offset, attempts)| {
            if shared.replace((offset / 10, attempts)) != shared {
                length = 0;
                let [mut first, mut second] = [itoa::Buffer::new(); 2];
                for part in ["[", first.format(offset), ",", second.format(attempts), "],"] {
                    digit_index = if part == "," { length - 1 } else { digit_index };
                    entry[length..][..part.len()].copy_from_slice(part.as_bytes());
                    length += part.len();
                }
            }
            let start = out.len();
            out.extend_from_slice(&entry);
            out[start + digit_index] = b'0' + (offset % 10) as u8;
            out.truncate(start + length);
        });
        out.pop_if(|last| *last == b',');
        out.extend_from_slice(b"]}");
    });
}

impl Store {
    /// Opens the store's directory and loads the saved consumers. If the positions file is corrupt, logs an error and
    /// keeps a copy of it.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        data_directory: Option<Arc<DataDirectory>>,
    ) -> Result<(Self, Vec<Saved>), StorageError> {
        make_directory(&*disk, directory)?;
        let names = disk.list(directory).map_err(StorageError::at(directory, "list"))?;
        let mut this = Self {
            disk,
            directory: directory.to_owned(),
            filters: BTreeMap::new(),
            buffer: RefCell::default(),
            data_directory,
        };
        let read = |file| names.iter().any(|name| name == file).then(|| this.read(file)).transpose();
        let (mut saved, is_intact) = read(FILE)?.map_or((Vec::new(), true), |bytes| parse(&bytes));
        if let Some(added) = read(ADDED)? {
            let damaged = merge_added(&mut saved, &added);
            if damaged > 0 {
                tracing::error!(
                    target: LOG_TARGET,
                    damaged, file = %shown(&directory.join(ADDED)).display(),
                    "the saved entries of some new subscriptions are corrupt; these subscriptions will start over"
                );
            }
        }
        if !is_intact {
            let number = (1u32..).find(|number| !names.contains(&format!("damaged-{number}"))).unwrap_or_default();
            let aside = directory.join(format!("damaged-{number}"));
            tracing::error!(
                target: LOG_TARGET,
                kept = saved.len(), file = %shown(&aside).display(),
                "the subscription positions file is corrupt; the readable positions are used, and the other \
                 subscriptions start over. A copy of the file is kept"
            );
            let path = directory.join(FILE);
            this.disk.rename(&path, &aside).map_err(StorageError::at(&path, "rename"))?;
            let mut lines = Vec::new();
            saved.iter().for_each(|saved| encode(&mut lines, saved));
            this.write(saved.len(), [&lines[..]])?;
        }
        let filters = read(FILTERS)?.unwrap_or_default();
        for line in filters.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            match decode(line) {
                Some((key, text)) => _ = this.filters.insert(key, Some(text)),
                None => tracing::error!(
                    target: LOG_TARGET,
                    file = %shown(&directory.join(FILTERS)).display(),
                    "a subscription's saved filter is corrupt; the subscription keeps its position, but has no filter"
                ),
            }
        }
        for one in &mut saved {
            one.payload_filter = this.filters.get(&(one.kind, one.name.clone())).cloned().flatten();
        }
        Ok((this, saved))
    }

    pub(super) fn runs(&self) -> Option<Arc<Runs>> {
        self.data_directory.as_ref()?.runs().cloned()
    }

    /// Durably sets or removes a consumer's `where` filter. Call this before adding a consumer, and after deleting one.
    pub(super) fn set_filter(&mut self, kind: NameKind, name: &str, text: Option<&str>) -> Result<(), StorageError> {
        let key = (kind, name.to_owned());
        if text.is_none() && !self.filters.contains_key(&key) {
            return Ok(());
        }
        self.filters.insert(key, text.map(str::to_owned));
        let (path, mut bytes) = (self.directory.join(FILTERS), Vec::new());
        self.filters.iter().filter(|(_, text)| text.is_some()).for_each(|filter| encode(&mut bytes, &filter));
        self.replace_list(&path, bytes)?;
        self.filters.retain(|_, text| text.is_some());
        Ok(())
    }

    fn read(&self, file: &str) -> Result<Vec<u8>, StorageError> {
        let path = self.directory.join(file);
        let read = || {
            let file = self.disk.open_to_read(&path)?;
            let mut bytes = vec![0; file.length()? as usize];
            let count = file.pread(&mut bytes, 0)?;
            bytes.truncate(count);
            Ok(bytes)
        };
        read().map_err(StorageError::at(&path, "read"))
    }

    /// Durably adds one consumer. After an error, the next change must be a full [`write`](Self::write), because a file
    /// must not be synced again after a failed sync.
    pub(super) fn add(&self, saved: &Saved) -> Result<(), StorageError> {
        // Start with a newline, because a crash may have left an unterminated line.
        let (path, mut line) = (self.directory.join(ADDED), vec![b'\n']);
        encode(&mut line, saved);
        let added = || {
            let file = match self.disk.open(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => self.disk.create(&path),
                opened => opened,
            }?;
            let end = file.length()?;
            let synced = file.pwrite_all(&line, end).and_then(|()| file.fdatasync());
            synced.and_then(|()| self.disk.sync_directory(&self.directory)).inspect_err(|_| _ = file.truncate(end))?;
            expect_file(&path, end + line.len() as u64);
            Ok(())
        };
        added().map_err(StorageError::at(&path, "append to"))
    }

    /// Durably replaces all saved consumers with `lines`, which describe `names` consumers.
    pub fn write<'l>(&self, names: usize, lines: impl IntoIterator<Item = &'l [u8]>) -> Result<(), StorageError> {
        let path = self.directory.join(FILE);
        let bytes = &mut *self.buffer.borrow_mut();
        bytes.clear();
        encode(bytes, &Head { format: FORMAT, names });
        lines.into_iter().for_each(|line| bytes.extend_from_slice(line));
        bytes.shrink_to(4 * bytes.len());
        let written = || {
            self.replace(&path, bytes)?;
            // Remove `added` only after the rename is durable, because new consumers are stored nowhere else until
            // then. If it stayed, it would bring back deleted consumers.
            forget_file(&self.directory.join(ADDED));
            match self.disk.remove(&self.directory.join(ADDED)) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| self.disk.sync_directory(&self.directory)),
            }
        };
        written().map_err(StorageError::at(&path, "write"))
    }

    /// Replaces a file atomically and durably.
    fn replace(&self, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
        restore_directory(&*self.disk, &self.directory).map_err(|failed| failed.error)?;
        self.disk.replace(path, bytes).inspect(|()| expect_file(path, 1))
    }

    /// Returns the key and owner of each consumer. Skips corrupt lines.
    pub(super) fn read_owners(&self) -> Result<Vec<(String, String)>, StorageError> {
        let files = self.disk.list(&self.directory).map_err(StorageError::at(&self.directory, "list"))?;
        let bytes = if files.iter().any(|file| file == OWNERS) { self.read(OWNERS)? } else { Vec::new() };
        Ok(bytes.split(|byte| *byte == b'\n').filter_map(decode).collect())
    }

    pub(super) fn write_owners<'u>(&self, owners: impl Iterator<Item = (String, &'u str)>) -> Result<(), StorageError> {
        let (path, mut bytes) = (self.directory.join(OWNERS), Vec::new());
        owners.for_each(|owner| encode(&mut bytes, &owner));
        self.replace_list(&path, bytes)
    }

    /// Returns the content of the `moves` file, if there is one.
    pub(super) fn read_moves<T: serde::de::DeserializeOwned>(&self) -> Result<Option<T>, StorageError> {
        let corrupt = || StorageError::new(&self.directory.join(MOVES), "read", ErrorKind::InvalidData.into());
        match self.read(MOVES) {
            Err(error) if error.error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => decode(bytes?.trim_ascii_end()).map(Some).ok_or_else(corrupt),
        }
    }

    pub(super) fn write_moves(&self, line: &str) -> Result<(), StorageError> {
        let path = self.directory.join(MOVES);
        self.replace(&path, line.as_bytes()).map_err(StorageError::at(&path, "write"))?;
        // A marker that remains only makes consumers read more streams.
        let _ = std::fs::remove_file(self.directory.join(MOVES_UNSAVED));
        Ok(())
    }

    /// Records that `moves` is outdated. This needs no free space.
    pub(super) fn mark_moves_unsaved(&self) -> std::io::Result<()> {
        file_options()
            .create(true)
            .truncate(true)
            .open(self.directory.join(MOVES_UNSAVED))
            .and_then(|_| self.disk.sync_directory(&self.directory))
    }

    pub(super) fn are_moves_unsaved(&self) -> bool {
        self.directory.join(MOVES_UNSAVED).exists()
    }

    /// Replaces a file that has no count. An empty last line lets a backup distinguish a removal from a truncation.
    fn replace_list(&self, path: &Path, mut lines: Vec<u8>) -> Result<(), StorageError> {
        lines.push(b'\n');
        self.replace(path, &lines).map_err(StorageError::at(path, "write"))
    }
}

/// Parses the positions file. Returns the readable entries, and whether the whole file was valid.
fn parse(bytes: &[u8]) -> (Vec<Saved>, bool) {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let head = lines.next().and_then(decode::<Head>).filter(|head| head.format == FORMAT);
    let mut is_intact = bytes.ends_with(b"\n");
    let mut saved = Vec::new();
    for line in lines.filter(|line| !line.is_empty()) {
        match decode::<Saved>(line).filter(|saved| saved.undone.iter().all(|(offset, _)| *offset < saved.next)) {
            Some(one) => saved.push(one),
            None => is_intact = false,
        }
    }
    is_intact &= head.is_some_and(|head| head.names == saved.len());
    (saved, is_intact)
}

/// Adds the consumers from the `added` file that are missing from `saved`. Returns the number of corrupt lines.
///
/// A corrupt last line is not counted, because it may be a torn write from a crash. In that case, the subscription was
/// never confirmed to the client.
fn merge_added(saved: &mut Vec<Saved>, bytes: &[u8]) -> usize {
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let lines: Vec<Option<Saved>> = lines.map(decode).collect();
    let damaged = lines.iter().rev().skip(1).filter(|line| line.is_none()).count();
    let all = lines.into_iter().flatten().chain(saved.drain(..));
    let by_name: BTreeMap<_, _> = all.map(|one| ((one.kind, one.name.clone()), one)).collect();
    saved.extend(by_name.into_values());
    damaged
}

#[cfg(test)]
mod tests;
