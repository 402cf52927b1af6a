//! Records where each event's line is about to be written, so that a restarted gateway can tell which of the
//! redelivered events are already in their files, and can remove a partial line.
//!
//! The journal is not synced. It survives a killed process, but not always a power failure.
//!
//! **Invariant**: an event is skipped only if its file has its line, with the recorded hash, at the recorded position.
//! The path and the line must be the ones that the event gets now, because the configuration may have changed.
//! A lost, stale or corrupt journal can therefore double lines, but never lose one.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use foldhash::HashMap;
use rustix::fs::OFlags;
use xxhash_rust::xxh3::xxh3_64;

use super::unacked::Unacked;
use crate::config::IN_FLIGHT_MAX;
use crate::item::{FileLine, Item};
use crate::positions::LogPosition;

const LOG_TARGET: &str = "eventstream_gateway::target::file::journal";

/// Number of events that a part covers. A killed engine also redelivers those that were acked in its last half second.
const PART_EVENTS: usize = 4 * IN_FLIGHT_MAX;
/// Maximum number of lines in a part, which bounds the memory for a restart.
const PART_LINES_MAX: usize = 4 * PART_EVENTS;
/// Size of a stored [`Line`].
const LINE_BYTES: usize = 20;
/// The position of a line that belongs to no event, such as a CSV header.
const NO_EVENT: LogPosition = (u32::MAX, u64::MAX);
/// How long after the first batch the lines that were found at startup are trusted to be still there. Events that come
/// again much later are a deliberate replay.
const HISTORY_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Line {
    position: LogPosition,
    bytes: u32,
    hash: u32,
}

impl Line {
    pub fn new(position: Option<LogPosition>, text: &[u8]) -> Self {
        Self { position: position.unwrap_or(NO_EVENT), bytes: text.len() as u32, hash: xxh3_64(text) as u32 }
    }
}

/// One write to one file. It is stored as its length, its hash and these fields, with numbers in little-endian order.
struct Entry<'a> {
    log: &'a str,
    path: &'a str,
    start: u64,
    lines: Vec<Line>,
    /// It finds a file that has been renamed. Journals of earlier releases lack it.
    inode: Option<u64>,
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = u32::from_le_bytes(take(bytes)?) as usize;
    str::from_utf8(bytes.split_off(..length)?).ok()
}

impl<'a> Entry<'a> {
    /// Removes an entry from `journal`, unless it is incomplete.
    fn read(journal: &mut &'a [u8]) -> Option<Self> {
        let mut rest = *journal;
        let (length, hash) = (u32::from_le_bytes(take(&mut rest)?) as usize, u64::from_le_bytes(take(&mut rest)?));
        let body = &mut rest.split_off(..length).filter(|body| xxh3_64(body) == hash)?;
        let (log, path, start) = (take_text(body)?, take_text(body)?, u64::from_le_bytes(take(body)?));
        let inode = body.split_off(body.len() / LINE_BYTES * LINE_BYTES..).and_then(|mut rest| take(&mut rest));
        let line = || {
            let position = (u32::from_le_bytes(take(body)?), u64::from_le_bytes(take(body)?));
            Some(Line { position, bytes: u32::from_le_bytes(take(body)?), hash: u32::from_le_bytes(take(body)?) })
        };
        *journal = rest;
        Some(Self { log, path, start, lines: std::iter::from_fn(line).collect(), inode: inode.map(u64::from_le_bytes) })
    }

    /// Returns the file's current path, which a rotation may have changed. `directories` caches the paths by inode.
    fn locate(&self, directories: &mut HashMap<&'a Path, HashMap<u64, PathBuf>>) -> PathBuf {
        let path = Path::new(self.path);
        let is_moved = |inode: &u64| path.symlink_metadata().map_or(true, |file| file.ino() != *inode);
        let Some((inode, parent)) = self.inode.filter(is_moved).zip(path.parent()) else { return path.to_owned() };
        let files = || fs::read_dir(Path::new(".").join(parent)).into_iter().flatten().flatten();
        let paths = directories.entry(parent).or_insert_with(|| files().map(|it| (it.ino(), it.path())).collect());
        paths.get(&inode).map_or(path, PathBuf::as_path).to_owned()
    }

    /// Returns the number of leading lines that are in the file before the position `end`. If the file ends within the
    /// next line, and `end` is unlimited because nothing was written later, that part is removed, but only
    /// from a file that has its original path.
    fn verify(&self, path: &Path, end: u64) -> io::Result<usize> {
        let may_repair = end == u64::MAX && *path == *self.path;
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let file = File::options().read(true).write(may_repair).custom_flags(flags).open(path)?;
        let (size, wanted) = (file.metadata()?.len(), self.lines.iter().map(|line| u64::from(line.bytes)).sum::<u64>());
        let mut text = vec![0; size.min(end).saturating_sub(self.start).min(wanted) as usize];
        file.read_exact_at(&mut text, self.start)?;
        let mut rest = &text[..];
        for (index, line) in self.lines.iter().enumerate() {
            match rest.split_off(..line.bytes as usize) {
                Some(found) if Line::new(None, found).hash == line.hash => continue,
                None if may_repair && rest.last().is_some_and(|last| *last != b'\n') => {
                    file.set_len(size - rest.len() as u64)?;
                    tracing::info!(target: LOG_TARGET, path = self.path, "removed a partial line; its event will be written again");
                }
                _ => {}
            }
            return Ok(index);
        }
        Ok(self.lines.len())
    }
}

/// The events of one log that earlier runs of the gateway have written.
#[derive(Default)]
pub struct History {
    /// Each line with the hash of its path, and whether its file has been renamed.
    written: HashMap<(Line, u64), bool>,
    /// The highest position in the journal, for each of the subscription's streams.
    newest: BTreeMap<u64, LogPosition>,
    /// Number of times that this run has had its events delivered again, after a failed sync.
    reread_count: u8,
}

impl History {
    fn newest(&self, (_, offset): LogPosition) -> Option<LogPosition> {
        self.newest.get(&(offset >> FOLLOWED_STREAM_SHIFT)).copied()
    }

    /// A renamed file does not count for a first delivery, which is a replay into new files.
    pub fn is_written(&self, item: &Item<'_>, line: &FileLine<'_>) -> bool {
        let key = || (Line::new(Some(item.position()), line.text), xxh3_64(line.path.as_bytes()));
        self.newest(item.position()) >= Some(item.position())
            && self.written.get(&key()).is_some_and(|is_renamed| !is_renamed || item.event.delivery_count > 1)
    }

    /// Returns whether an event whose line was not found may be in a rotated file, or be older than the journal.
    pub fn may_be_written(&self, item: &Item<'_>) -> bool {
        self.newest(item.position())
            .map_or(item.event.delivery_count.saturating_sub(self.reread_count) > 1, |newest| newest >= item.position())
    }
}

pub struct Journal {
    /// The first field, so that it is saved before the lock is released.
    pub unacked: Unacked,
    /// An empty file whose lock keeps other gateways out.
    lock: File,
    /// The paths of the previous and the current part. Each full part covers all events that can be unacknowledged.
    paths: [PathBuf; 2],
    file: File,
    /// The size of the complete entries. A failed write can leave other bytes after them.
    bytes: u64,
    line_count: usize,
    lines_max: usize,
    histories: HashMap<String, History>,
    first_batch_at: Option<Instant>,
    /// The entries for the next [`commit`](Self::commit), and their number of lines.
    buffer: Vec<u8>,
    buffered_line_count: usize,
}

fn open_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).mode(0o600).open(path)
}

impl Journal {
    /// Opens the journal of a consumer group, and compares it with the files.
    pub fn open(directory: &Path, group: &str, lines_per_event: usize) -> io::Result<Self> {
        let [lock, previous, current] =
            ["lock", "journal.old", "journal"].map(|extension| directory.join(format!("{group}.{extension}")));
        let lock = open_private(&lock)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::Error::other(format!("another gateway is writing the files of the group `{group}`")));
        }
        let read = |path| match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            content => content,
        };
        let (older, newer) = (read(&previous)?, read(&current)?);
        let (mut older_rest, mut rest) = (&older[..], &newer[..]);
        let older_entries: Vec<_> = std::iter::from_fn(|| Entry::read(&mut older_rest)).collect();
        let entries: Vec<_> = std::iter::from_fn(|| Entry::read(&mut rest)).collect();
        Ok(Self {
            unacked: Unacked::load(directory.join(format!("{group}.unacked"))),
            lock,
            file: open_private(&current)?,
            paths: [previous, current],
            bytes: (newer.len() - rest.len()) as u64,
            line_count: entries.iter().map(|entry| entry.lines.len()).sum(),
            lines_max: PART_LINES_MAX.min(PART_EVENTS * lines_per_event),
            histories: recover(older_entries.iter().chain(&entries).rev()),
            first_batch_at: None,
            buffer: Vec::new(),
            buffered_line_count: 0,
        })
    }

    /// Returns `false` if the journal has been deleted.
    pub fn exists(&self) -> bool {
        [&self.lock, &self.file].iter().all(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0))
    }

    pub fn history(&mut self, log: &str, reread_count: u8) -> &History {
        let is_expired = self.first_batch_at.get_or_insert_with(Instant::now).elapsed() > HISTORY_LIFETIME;
        let history = self.histories.entry(log.to_owned()).or_default();
        history.reread_count = reread_count;
        if is_expired {
            history.written = HashMap::default();
        }
        history
    }

    /// Records that `lines` are about to be appended to the file with this inode, whose size is `start`.
    pub fn record(&mut self, log: &str, path: &str, (inode, start): (u64, u64), lines: impl Iterator<Item = Line>) {
        const HEADER_BYTES: usize = 12;
        let (entry_start, entry) = (self.buffer.len(), &mut self.buffer);
        entry.resize(entry_start + HEADER_BYTES, 0);
        for text in [log, path] {
            entry.extend_from_slice(&(text.len() as u32).to_le_bytes());
            entry.extend_from_slice(text.as_bytes());
        }
        entry.extend_from_slice(&start.to_le_bytes());
        for Line { position: (epoch, offset), bytes, hash } in lines {
            entry.extend_from_slice(&epoch.to_le_bytes());
            entry.extend_from_slice(&offset.to_le_bytes());
            entry.extend_from_slice(&bytes.to_le_bytes());
            entry.extend_from_slice(&hash.to_le_bytes());
            self.buffered_line_count += 1;
        }
        entry.extend_from_slice(&inode.to_le_bytes());
        let (header, body) = entry[entry_start..].split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());
    }

    /// Writes an entry without a path. Losing it only makes a restart look for more renamed files.
    pub fn record_sync(&mut self) {
        self.record("", "", (0, 0), std::iter::empty());
        let _ = self.commit();
    }

    /// Writes the recorded entries, or else discards them. Their lines may be appended only after it has succeeded.
    pub fn commit(&mut self) -> io::Result<()> {
        let line_count = std::mem::take(&mut self.buffered_line_count);
        let appended = self.append(line_count);
        self.buffer.clear();
        appended.map_err(|error| io::Error::other(format!("its journal {}: {error}", self.paths[1].display())))
    }

    fn append(&mut self, line_count: usize) -> io::Result<()> {
        if self.line_count >= self.lines_max {
            match fs::rename(&self.paths[1], &self.paths[0]) {
                // An earlier attempt renamed it, but could not create the new part.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            (self.file, self.bytes, self.line_count) = (open_private(&self.paths[1])?, 0, 0);
        }
        // A failed write must leave no complete entries, which a restart would take for the newest.
        self.file.write_all_at(&self.buffer, self.bytes).inspect_err(|_| _ = self.file.set_len(self.bytes))?;
        self.bytes += self.buffer.len() as u64;
        self.line_count += line_count;
        Ok(())
    }
}

fn recover<'a>(newest_first: impl Iterator<Item = &'a Entry<'a>>) -> HashMap<String, History> {
    let (mut histories, mut ends) = (HashMap::<String, History>::default(), HashMap::default());
    let (mut directories, mut is_unsynced) = (HashMap::default(), true);
    for entry in newest_first {
        // The bytes from a later entry's start on belong to that entry, even if their text is the same.
        // An older entry's inode may have gone to another file, or its events may be in a replay.
        is_unsynced &= !entry.path.is_empty();
        let path = if is_unsynced { entry.locate(&mut directories) } else { entry.path.into() };
        let end = ends.entry(path.clone()).or_insert(u64::MAX);
        let found_count = entry.verify(&path, *end).unwrap_or(0);
        *end = entry.start.min(*end);
        let history = histories.entry(entry.log.to_owned()).or_default();
        for (index, line) in entry.lines.iter().enumerate().filter(|(_, line)| line.position != NO_EVENT) {
            let newest = history.newest.entry(line.position.1 >> FOLLOWED_STREAM_SHIFT).or_default();
            *newest = line.position.max(*newest);
            if index < found_count {
                history.written.insert((*line, xxh3_64(entry.path.as_bytes())), path != *entry.path);
            }
        }
    }
    histories
}
