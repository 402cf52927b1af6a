//! Records which lines have been written, so that a restarted gateway can skip them when their events come again.
//!
//! ```text
//! entry     the stored form
//! recovery  looks for the unsynced lines of a killed gateway in their files
//! synced    the events whose lines are synced, back to the group's saved position
//! ```
//!
//! Before a write, the journal gets the place and hash of each line. After the sync, it gets the events' positions,
//! which replace those entries and hold whatever happens to the files. The journal itself is synced only if those events
//! cannot be acked or a stream starts over, so it survives a killed process, but not always a power failure.
//!
//! - **Overload**: a restart reads one entry at a time, and keeps 8 bytes for each line that was not synced.
//! - **Invariant**: a lost, stale or corrupt journal can double lines, but never lose one.

mod entry;
mod recovery;
mod synced;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eventstream_text::replace::{self, Access};

pub use self::entry::Line;
use self::entry::{Entry, FOUND, Reader, SYNCED};
pub use self::recovery::History;
use self::recovery::Verifier;
use self::synced::Change;
pub use self::synced::SyncedLines;
use super::Output;
use crate::item::Item;

/// Minimum growth after which the journal is replaced by a summary, which takes two syncs. This is 400,000 lines.
const GROWTH_BYTES: u64 = 8 << 20;
/// How long after the first batch the lines that were found at startup can still be delivered again.
const HISTORY_LIFETIME: Duration = Duration::from_secs(600);

pub struct Journal {
    /// An empty file whose lock keeps other gateways out.
    lock: File,
    path: PathBuf,
    /// The files in which earlier releases kept the previous part of the journal, and the lines that they could not ack.
    former_paths: [PathBuf; 2],
    file: File,
    /// The size of the complete entries, and that from which the journal must be compacted.
    bytes: u64,
    bytes_max: u64,
    /// Whether the next commit must first compact the journal. It then has no unsynced writes.
    needs_compaction: bool,
    pub synced: SyncedLines,
    pub history: History,
    first_batch_at: Option<Instant>,
    /// The entries for the next [`commit`](Self::commit).
    buffer: Vec<u8>,
}

fn open_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).mode(0o600).open(path)
}

impl Journal {
    /// Opens the journal of a consumer group, and compares it with the files.
    pub fn open(directory: &Path, group: &str) -> io::Result<Self> {
        let [lock, path, previous, unacked] = ["lock", "journal", "journal.old", "unacked"]
            .map(|extension| directory.join(format!("{group}.{extension}")));
        let lock = open_private(&lock)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::Error::other(format!("another gateway is writing the files of the group `{group}`")));
        }
        let mut journal = Self {
            lock,
            file: open_private(&path)?,
            bytes: 0,
            bytes_max: GROWTH_BYTES,
            needs_compaction: previous.exists() || unacked.exists(),
            synced: SyncedLines::load_unacked(&unacked),
            history: History::default(),
            first_batch_at: None,
            buffer: Vec::new(),
            former_paths: [previous, unacked],
            path,
        };
        journal.recover()?;
        // This keeps the found lines through a rotation and another kill. The first commit reports any error.
        let _ = journal.compact_if_needed();
        Ok(journal)
    }

    fn recover(&mut self) -> io::Result<()> {
        let mut verifier = Verifier::new(self.file.metadata()?.modified()?);
        // Each part with the positions of its unsynced writes.
        let mut parts = Vec::<(Reader, Vec<u64>)>::new();
        for path in [&self.former_paths[0], &self.path] {
            let mut reader = match File::open(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => Reader::new(file?)?,
            };
            let mut writes = Vec::new();
            self.bytes = 0;
            while let Some((entry, end)) = reader.entry_at(self.bytes)? {
                match entry {
                    Entry::Write(write) => {
                        verifier.own_inodes.extend(write.inode);
                        writes.push(self.bytes);
                    }
                    Entry::Synced(json) => {
                        self.synced.merge(serde_json::from_slice(json).unwrap_or_default());
                        verifier.own_inodes.clear();
                        parts.clear();
                        writes.clear();
                    }
                    Entry::Found(bytes) => {
                        self.history.found.extend(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes));
                    }
                    Entry::Other => {}
                }
                self.bytes = end;
            }
            self.needs_compaction |= !writes.is_empty();
            parts.push((reader, writes));
        }
        for (mut reader, writes) in parts.into_iter().rev() {
            for position in writes.into_iter().rev() {
                if let Some((Entry::Write(write), _)) = reader.entry_at(position)? {
                    verifier.verify(&write, &mut self.history);
                }
            }
        }
        self.history.found.sort_unstable();
        self.history.found.dedup();
        self.synced.end_recovery();
        self.synced.newest().for_each(|(log, position)| self.history.note_position(log, position));
        self.file.set_len(self.bytes)
    }

    /// Returns `false` if the journal has been deleted.
    pub fn exists(&self) -> bool {
        [&self.lock, &self.file].iter().all(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0))
    }

    /// Marks the lines of a batch that are already synced. Returns whether a stream is new or has started over. The next
    /// commit then saves that before any line is written, and all earlier writes must be synced first.
    pub fn begin_batch(&mut self, items: &[Item<'_>], outputs: &[Output]) -> bool {
        let change = self.synced.follow(items);
        if change == Change::Replay {
            self.history = History::default();
        }
        self.needs_compaction |= change != Change::None;
        if self.first_batch_at.get_or_insert_with(Instant::now).elapsed() > HISTORY_LIFETIME {
            self.history.found = Vec::new();
        }
        self.synced.mark(items, outputs);
        change != Change::None
    }

    /// Records that `lines` are about to be appended to the file with this inode and size.
    pub fn record(&mut self, log: &str, path: &str, file: (u64, u64), lines: impl Iterator<Item = Line>) {
        entry::append_write(&mut self.buffer, log, path, file, lines);
    }

    /// Records that of all writes so far, only `lines` count. They are empty after a failed sync.
    pub fn record_sync(&mut self, lines: SyncedLines) {
        entry::append_kind(&mut self.buffer, SYNCED, |out| lines.write_json(out));
        let appended = self.append().and_then(|()| if lines.are_blocked() { self.file.sync_data() } else { Ok(()) });
        self.buffer.clear();
        self.synced.merge(lines);
        self.needs_compaction |= appended.is_err() || self.bytes >= self.bytes_max;
    }

    /// Writes the recorded entries, or else discards them. Their lines may be appended only after it has succeeded.
    pub fn commit(&mut self) -> io::Result<()> {
        let appended = self.compact_if_needed().and_then(|()| self.append());
        self.buffer.clear();
        if appended.is_err() {
            // The journal may have filled its disk, so the next sync compacts it.
            self.bytes_max = 0;
        }
        appended.map_err(|error| io::Error::other(format!("its journal {}: {error}", self.path.display())))
    }

    fn append(&mut self) -> io::Result<()> {
        // A failed write must leave no complete entries, which a restart would take for the newest.
        self.file.write_all_at(&self.buffer, self.bytes).inspect_err(|_| _ = self.file.set_len(self.bytes))?;
        self.bytes += self.buffer.len() as u64;
        Ok(())
    }

    /// Replaces the journal with one that has only the current state.
    fn compact_if_needed(&mut self) -> io::Result<()> {
        if !self.needs_compaction {
            return Ok(());
        }
        let mut summary = Vec::new();
        entry::append_kind(&mut summary, SYNCED, |out| self.synced.write_json(out));
        entry::append_kind(&mut summary, FOUND, |out| {
            out.extend(self.history.found.iter().flat_map(|fingerprint| fingerprint.to_le_bytes()));
        });
        let replaced = replace::replace(&Access::Private, &self.path, &summary);
        self.file = open_private(&self.path)?;
        if replaced.is_err() && summary.len() as u64 <= self.bytes {
            // A full disk has no space for a second file. A crash in here can corrupt the journal, which only doubles lines.
            self.file.write_all_at(&summary, 0)?;
            self.file.set_len(summary.len() as u64)?;
            self.file.sync_data()?;
        } else {
            replaced?;
        }
        self.bytes = summary.len() as u64;
        self.bytes_max = self.bytes + GROWTH_BYTES.max(4 * self.bytes);
        self.needs_compaction = false;
        self.former_paths.iter().for_each(|path| _ = fs::remove_file(path));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_writes_cost_a_restart_nothing_and_are_compacted_away() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        let text = b"line\n";
        fs::write(&path, text).unwrap();
        let line = Line::new(Some((3, 0)), text);
        let write = |journal: &mut Journal, line_count| {
            journal.record("log", path.to_str().unwrap(), (0, 0), std::iter::repeat_n(line, line_count));
            journal.commit().unwrap();
            journal.record_sync(SyncedLines::default());
        };
        write(&mut Journal::open(directory.path(), "g").unwrap(), 1);
        let mut journal = Journal::open(directory.path(), "g").unwrap();
        assert!(journal.history.found.is_empty(), "the line is in its file, but needs no fingerprint");
        // A line takes 20 bytes.
        write(&mut journal, GROWTH_BYTES as usize / 20);
        write(&mut journal, 1);
        assert!(journal.path.metadata().unwrap().len() < 1000);
    }

    #[test]
    fn a_failed_commit_compacts_the_journal_even_without_space_for_a_second_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(directory.path(), "g").unwrap();
        fs::create_dir(journal.path.with_added_extension(<Access as replace::Steps>::TEMPORARY)).unwrap();
        let write = |journal: &mut Journal, line_count| {
            journal.record("log", "f", (0, 0), std::iter::repeat_n(Line::new(Some((3, 0)), b"line\n"), line_count));
            let is_committed = journal.commit().is_ok();
            journal.record_sync(SyncedLines::default());
            is_committed
        };
        assert!(write(&mut journal, 1000));
        let writable = std::mem::replace(&mut journal.file, File::open(&journal.path).unwrap());
        journal.record("log", "f", (0, 0), std::iter::empty());
        assert!(journal.commit().is_err());
        journal.file = writable;
        journal.record_sync(SyncedLines::default());
        assert!(write(&mut journal, 1) && journal.path.metadata().unwrap().len() < 1000);
    }
}
