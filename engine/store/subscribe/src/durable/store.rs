//! Stores consumer positions on disk, in one file with a line per consumer. Each save writes a complete new file and
//! renames it over the old one.
//!
//! ```text
//!   subscriptions/positions       one checksum and JSON object per line; the first line has the count
//!   subscriptions/positions.new   the new file, while it is being written
//!   subscriptions/added           consumers created since the last save, so that creating one appends only a line
//!   subscriptions/owners          one line for each consumer that a user has created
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
use serde::{Deserialize, Serialize};

const LOG_TARGET: &str = "eventstream::subscribe::durable::store";

const FILE: &str = "positions";
const ADDED: &str = "added";
const OWNERS: &str = "owners";
const FILTERS: &str = "filters";
pub(super) const MOVES: &str = "moves";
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
    /// The offsets of the unacknowledged records before `next`, each with its number of delivery attempts.
    pub undone: Vec<(u64, u8)>,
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
    pub(super) fn read_moves<T: serde::de::DeserializeOwned>(
        &self,
        is_valid: fn(&T) -> bool,
    ) -> Result<Option<T>, StorageError> {
        let corrupt = || StorageError::new(&self.directory.join(MOVES), "read", ErrorKind::InvalidData.into());
        match self.read(MOVES) {
            Err(error) if error.error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => decode(bytes?.trim_ascii_end()).filter(is_valid).map(Some).ok_or_else(corrupt),
        }
    }

    pub(super) fn write_moves(&self, moves: &impl Serialize) -> Result<(), StorageError> {
        let path = self.directory.join(MOVES);
        self.replace(&path, checked_line::encode(moves).as_bytes()).map_err(StorageError::at(&path, "write"))?;
        // A marker that remains only makes consumers read more streams.
        let _ = std::fs::remove_file(self.directory.join(MOVES_UNSAVED));
        Ok(())
    }

    /// Records that `moves` is outdated. This needs no free space.
    pub(super) fn mark_moves_unsaved(&self) -> std::io::Result<()> {
        std::fs::File::create(self.directory.join(MOVES_UNSAVED))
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
mod tests {
    use eventstream_storage::backup::back_up;
    use eventstream_storage::directory::Owner;
    use eventstream_storage::disk::{FaultyDisk, RealDisk, power_cut};

    use super::*;

    fn saved(name: &str, next: u64) -> Saved {
        Saved {
            kind: NameKind::Group,
            name: name.into(),
            filter: "a/#".into(),
            payload_filter: None,
            classes: [false, true, true],
            stream: "default".into(),
            by_topic: true,
            epoch: 3,
            next,
            undone: vec![(1, 2), (5, 0)],
        }
    }

    fn lines(all: &[Saved]) -> Vec<u8> {
        let mut bytes = Vec::new();
        all.iter().for_each(|one| encode(&mut bytes, one));
        bytes
    }

    #[test]
    fn a_corrupt_line_loses_only_one_position() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("names");
        let open = || Store::open(Arc::new(RealDisk), &directory, None).unwrap();
        let (store, none) = open();
        assert_eq!(none, []);
        let all = [saved("one", 9), saved("two", 10), saved("three", 11)];
        store.write(3, [&lines(&all)[..]]).unwrap();
        assert_eq!(open().1, all);
        let path = directory.join(FILE);
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            let (kept, is_intact) = parse(&bytes);
            assert!(!is_intact && !kept.is_empty(), "byte {at}: {kept:?}");
            assert!(kept.iter().all(|one| all.contains(one)), "byte {at}: {kept:?}");
            assert!(!parse(&whole[..at]).1, "cut at {at}");
        }
        let mut bytes = whole.clone();
        let last = bytes.len() - 5;
        bytes[last] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(open().1, all[..2]);
        assert_eq!(std::fs::read(directory.join("damaged-1")).unwrap(), bytes);
        // The previous open repaired the file.
        assert_eq!(open().1, all[..2]);
    }

    #[test]
    fn a_filter_is_stored_apart_from_its_position() {
        let scratch = tempfile::tempdir().unwrap();
        let open = || Store::open(Arc::new(RealDisk), scratch.path(), None).unwrap();
        let (mut store, filtered) = (open().0, [Saved { payload_filter: Some("n > 1".into()), ..saved("a", 9) }]);
        assert_eq!(lines(&filtered), lines(&[saved("a", 9)]), "older versions must be able to read the position");
        store.set_filter(NameKind::Group, "a", Some("n > 1")).unwrap();
        store.add(&filtered[0]).unwrap();
        assert_eq!(open().1, filtered);
        open().0.set_filter(NameKind::Group, "a", None).unwrap();
        assert_eq!(open().1, [saved("a", 9)]);
    }

    #[test]
    fn a_backup_follows_a_consumer_that_is_created_again_without_its_filter_and_owner() {
        let (scratch, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as Arc<dyn Disk>);
        let source = DataDirectory::lock_or_make(&scratch.path().join("data"), Owner::this("test", "")).unwrap();
        let mut store = Store::open(disk.clone(), &source.subscriptions(), None).unwrap().0;
        store.add(&saved("a", 9)).unwrap();
        for (filter, owner) in [(Some("n > 1"), Some(("owner group a".to_owned(), "user"))), (None, None)] {
            store.set_filter(NameKind::Group, "a", filter).unwrap();
            store.write_owners(owner.into_iter()).unwrap();
            assert_eq!(back_up(&disk, &source, &scratch.path().join("backup"), &|_| {}).unwrap().corruption, [""; 0]);
        }
    }

    #[test]
    fn added_names_are_kept_until_a_write_replaces_them() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("names");
        let open = || Store::open(Arc::new(RealDisk), &directory, None).unwrap();
        let (store, all) = (open().0, [saved("a", 9), saved("b", 10), saved("c", 11)]);
        all[..2].iter().for_each(|one| store.add(one).unwrap());
        let whole = std::fs::read(directory.join(ADDED)).unwrap();
        for torn in whole.len() / 2..whole.len() - 1 {
            let mut kept = Vec::new();
            assert_eq!((merge_added(&mut kept, &whole[..torn]), &kept[..]), (0, &all[..1]), "cut at {torn}");
        }
        std::fs::write(directory.join(ADDED), &whole[..whole.len() - 9]).unwrap();
        store.add(&all[2]).unwrap();
        assert_eq!(open().1, [saved("a", 9), saved("c", 11)]);

        let moved = [saved("a", 20)];
        store.write(1, [&lines(&moved)[..]]).unwrap();
        assert_eq!(open().1, moved, "a deleted consumer reappeared");
        // Simulate a crash before the `added` file was removed.
        std::fs::write(directory.join(ADDED), &whole).unwrap();
        assert_eq!(open().1, [saved("a", 20), saved("b", 10)]);
    }

    #[test]
    fn a_power_cut_keeps_names_that_were_added_and_none_that_was_deleted() {
        for seed in 0..20 {
            let scratch = tempfile::tempdir().unwrap();
            let root = scratch.path();
            let (journal, directory) = (root.join("journal"), root.join("names"));
            let (store, _) = Store::open(Arc::new(FaultyDisk::new(&journal).unwrap()), &directory, None).unwrap();
            let all = [saved("a", 9), saved("b", 10)];
            [&all[0], &saved("deleted", 9)].into_iter().for_each(|one| store.add(one).unwrap());
            store.write(1, [&lines(&all[..1])[..]]).unwrap();
            let count = 1 + seed as usize % 2;
            all[1..count].iter().for_each(|one| store.add(one).unwrap());
            power_cut(&journal, &directory, seed).unwrap();
            assert_eq!(Store::open(Arc::new(RealDisk), &directory, None).unwrap().1, all[..count], "seed {seed}");
        }
    }

    #[test]
    fn a_failed_write_leaves_the_old_file() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path();
        let disk = Arc::new(FaultyDisk::new(&directory.join("journal")).unwrap());
        let (store, _) = Store::open(disk.clone(), directory, None).unwrap();
        let (old, new) = ([saved("old", 9)], [saved("new", 9)]);
        store.write(1, [&lines(&old)[..]]).unwrap();
        disk.faults().fail_syncs(1);
        assert!(store.write(1, [&lines(&new)[..]]).is_err());
        assert_eq!(Store::open(Arc::new(RealDisk), directory, None).unwrap().1, old);
        store.write(1, [&lines(&new)[..]]).unwrap();
        assert_eq!(Store::open(Arc::new(RealDisk), directory, None).unwrap().1, new);
    }

    #[test]
    fn both_encoders_write_the_same_line() {
        let all = [(0, 1), (9, 1), (10, 1), (12, 1), (13, 255), (14, 0), (3, 1), (u64::MAX, 255)];
        for undone in (0..=all.len()).map(|count| all[..count].to_vec()) {
            let [mut expected, mut found] = [Vec::new(), Vec::new()];
            encode_with(&mut found, &Saved { undone: Vec::new(), ..saved("a", 7) }, undone.iter().copied());
            encode(&mut expected, &Saved { undone, ..saved("a", 7) });
            assert_eq!(String::from_utf8(found), String::from_utf8(expected));
        }
    }
}
