//! Finds out which of the lines that a killed gateway had not synced are in their files, and removes a partial one.
//!
//! **Invariant**: a line counts as found only if its file has it, with the recorded hash, at the recorded position, and
//! is synced. The path and the line must be the ones that the event gets now, because the configuration may have changed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use foldhash::HashMap;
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
#[derive(Default)]
pub struct Verifier {
    /// The start of the oldest write so far to each file. The bytes from there on belong to later writes, even if their
    /// text is the same.
    ends: HashMap<PathBuf, u64>,
    /// The paths in each directory that has had a rotation, by inode.
    directories: HashMap<PathBuf, HashMap<u64, PathBuf>>,
}

impl Verifier {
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

    /// Returns the file's current path, which a rotation may have changed.
    fn locate(&mut self, write: &Write<'_>) -> PathBuf {
        let path = Path::new(write.path);
        let is_moved = |inode: &u64| path.symlink_metadata().map_or(true, |file| file.ino() != *inode);
        let Some((inode, parent)) = write.inode.filter(is_moved).zip(path.parent()) else { return path.to_owned() };
        let files = || fs::read_dir(Path::new(".").join(parent)).into_iter().flatten().flatten();
        let list = || files().map(|file| (file.ino(), file.path())).collect();
        let paths = self.directories.entry(parent.to_owned()).or_insert_with(list);
        paths.get(&inode).map_or(path, PathBuf::as_path).to_owned()
    }
}

/// Returns the number of a write's leading lines that are in the file before the position `end`. For the file's newest
/// write, `end` is unlimited. The file is then synced, and if it ends within the next line and has its original path,
/// that part is removed.
fn count_found(write: &Write<'_>, path: &Path, end: u64) -> io::Result<usize> {
    let may_repair = end == u64::MAX && *path == *write.path;
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    let mut file = &File::options().read(true).write(may_repair).custom_flags(flags).open(path)?;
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
            if may_repair && text.last().is_some_and(|last| *last != b'\n') {
                file.set_len(file.stream_position()? - text.len() as u64)?;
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
