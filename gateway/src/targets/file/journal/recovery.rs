//! Finds out which of the lines that a killed gateway had not synced are in their files, and removes a partial one.
//!
//! **Invariant**: a line counts as found only if its file has it, with the recorded hash, at the recorded position, and
//! is synced. The path and the line must be the ones that the event gets now, because the configuration may have changed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use foldhash::{HashMap, HashSet};
use rustix::fs::OFlags;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::entry::{Line, NO_EVENT, Write};
use crate::item::{FileLine, Item};
use crate::positions::LogPosition;

const LOG_TARGET: &str = "eventstream_gateway::target::file::journal";

/// The unsynced writes of earlier runs of the gateway.
#[derive(Default)]
pub struct History {
    /// The sorted [`fingerprint`] of each line that is in its file.
    pub found: Vec<u64>,
    /// The highest position in the journal, for each log and each of the subscription's streams.
    newest: BTreeMap<String, BTreeMap<u64, LogPosition>>,
}

fn fingerprint(log: &str, path: &str, line: Line) -> u64 {
    let Line { position: (epoch, offset), bytes, hash } = line;
    let words = [epoch.into(), offset, bytes.into(), hash.into(), xxh3_64(path.as_bytes())];
    xxh3_64_with_seed(words.map(u64::to_le_bytes).as_flattened(), xxh3_64(log.as_bytes()))
}

impl History {
    pub fn note_position(&mut self, log: &str, position: LogPosition) {
        let streams = self.newest.entry(log.to_owned()).or_default();
        let newest = streams.entry(position.1 >> FOLLOWED_STREAM_SHIFT).or_default();
        *newest = position.max(*newest);
    }

    pub fn has(&self, item: &Item<'_>, line: &FileLine<'_>) -> bool {
        let wanted = || fingerprint(item.log, line.path, Line::new(Some(item.position()), line.text));
        !self.found.is_empty() && self.found.binary_search(&wanted()).is_ok()
    }

    /// Returns whether an event whose line is not known may still have been written. `reread_count` is the number of
    /// times that this run has had its events delivered again, after a failed sync.
    pub fn may_have(&self, item: &Item<'_>, reread_count: u8) -> bool {
        let newest = self.newest.get(&**item.log).and_then(|it| it.get(&(item.offset() >> FOLLOWED_STREAM_SHIFT)));
        newest.map_or(item.event.delivery_count.saturating_sub(reread_count) > 1, |newest| *newest >= item.position())
    }
}

/// Compares writes with their files, from the newest to the oldest.
pub struct Verifier {
    /// The time of the journal's last entry, and the files of its unsynced writes.
    written_at: SystemTime,
    pub own_inodes: HashSet<u64>,
    /// The start of the oldest write so far to each file. The bytes from there on belong to later writes, even if their
    /// text is the same.
    ends: HashMap<PathBuf, u64>,
    /// The paths in each directory that has had a rotation, by inode.
    directories: HashMap<PathBuf, HashMap<u64, PathBuf>>,
}

impl Verifier {
    pub fn new(written_at: SystemTime) -> Self {
        Self { written_at, own_inodes: HashSet::default(), ends: HashMap::default(), directories: HashMap::default() }
    }

    pub fn verify(&mut self, write: &Write<'_>, history: &mut History) {
        let path = self.locate(write);
        let end = self.ends.entry(path.clone()).or_insert(u64::MAX);
        let found_count = count_found(write, &path, *end);
        *end = if found_count.is_ok() { write.start.min(*end) } else { 0 };
        let found = write.lines().take(found_count.unwrap_or(0)).filter(|line| line.position != NO_EVENT);
        history.found.extend(found.map(|line| fingerprint(write.log, write.path, line)));
        let newest = write.lines().map(|line| line.position).filter(|position| *position != NO_EVENT).max();
        newest.into_iter().for_each(|position| history.note_position(write.log, position));
    }

    /// Returns the path of the file that has the write now, because a rotation may have renamed or copied it.
    fn locate(&mut self, write: &Write<'_>) -> PathBuf {
        let path = Path::new(write.path);
        let Some((inode, parent)) = write.inode.zip(path.parent()) else { return path.to_owned() };
        let in_place = path.symlink_metadata().ok().filter(|file| file.ino() == inode);
        if in_place.as_ref().is_some_and(|file| file.len() > write.start) {
            return path.to_owned();
        }
        let files = || fs::read_dir(Path::new(".").join(parent)).into_iter().flatten().flatten();
        let list = || files().map(|file| (file.ino(), file.path())).collect();
        let paths = self.directories.entry(parent.to_owned()).or_insert_with(list);
        // An earlier rotation, or another file of the bridge, can have equal lines at the same position.
        let stem = path.file_stem().unwrap_or_default().as_encoded_bytes();
        let is_copy = |(inode, other): &(&u64, &PathBuf)| {
            let is_later = |file: fs::Metadata| file.modified().is_ok_and(|time| time >= self.written_at);
            other.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(stem))
                && !self.own_inodes.contains(*inode)
                && other.symlink_metadata().is_ok_and(|file| file.len() > write.start && is_later(file))
        };
        let found = match in_place {
            Some(_) => paths.iter().filter(is_copy).map(|(_, copy)| copy).min(),
            None => paths.get(&inode),
        };
        found.map_or(path, PathBuf::as_path).to_owned()
    }
}

/// Returns the number of a write's leading lines that are in the file before the position `end`. For the file's newest
/// write, `end` is unlimited. The file is then synced, and if it ends within the next line, that part is removed. A file
/// at another path must have one of the lines for that, because an unrelated file can get the same inode.
fn count_found(write: &Write<'_>, path: &Path, end: u64) -> io::Result<usize> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    let open = |may_write| File::options().read(true).write(may_write).custom_flags(flags).open(path);
    let mut file = &open(false)?;
    if end == u64::MAX {
        file.sync_all()?;
    }
    file.seek(SeekFrom::Start(write.start))?;
    let mut rest = BufReader::new(file.take(end.saturating_sub(write.start)));
    let mut text = Vec::new();
    let mut count = 0;
    for line in write.lines() {
        text.clear();
        if rest.by_ref().take(line.bytes.into()).read_to_end(&mut text)? < line.bytes as usize {
            let may_repair = end == u64::MAX && (count > 0 || *path == *write.path);
            if may_repair
                && text.last().is_some_and(|last| *last != b'\n')
                && let Ok(writable) = open(true)
            {
                writable.set_len(file.stream_position()? - text.len() as u64)?;
                tracing::info!(target: LOG_TARGET, path = write.path, "removed a partial line; its event will be written again");
            }
            break;
        }
        if Line::new(None, &text).hash != line.hash {
            break;
        }
        count += 1;
    }
    Ok(count)
}
