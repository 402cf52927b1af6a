//! A simulated disk. Synced data survives a power failure, and unsynced data survives at random.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;

use fastrand::Rng;

use crate::disk::{Disk, read_all};
use crate::format::{Index, SYNCED_FILE, SegmentHeader, VOTE_COPY_POSITIONS, VOTE_FILE, Vote};

/// Sector size, smaller than on any real device so that even small entries can be torn.
const SECTOR: usize = 64;

/// The previous contents of a range changed by an unsynced write.
#[derive(Clone, Debug)]
struct Undo {
    position: usize,
    old: Vec<u8>,
    /// Whether a sync has failed since the write. If so, the data stays in the page cache, but later syncs do not make
    /// it durable.
    is_forgotten: bool,
}

impl Undo {
    fn range(&self) -> Range<usize> {
        self.position..self.position + self.old.len()
    }
}

#[derive(Clone, Debug, Default)]
struct File {
    bytes: Vec<u8>,
    undo: Vec<Undo>,
    is_name_synced: bool,
}

#[derive(Debug, Default)]
struct Contents {
    files: BTreeMap<String, File>,
    /// Removed files, which may reappear after a power failure until the directory is synced.
    removed: Vec<(String, File)>,
    /// Byte ranges of the latest segment writes. Corruption there is indistinguishable from a torn write.
    recent: Vec<(String, Range<usize>)>,
    job: u64,
    recent_job: u64,
    read_bytes: usize,
    is_full: bool,
    failing_syncs: u32,
    /// Number of operations remaining until the machine stops.
    stops_in: Option<u32>,
}

/// An in-memory disk, shared by the node, which reads from it, and the simulator, which runs the node's jobs.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Rc<RefCell<Contents>>);

impl SimulatedDisk {
    /// Copies all files from another disk and treats them as durable.
    pub(crate) fn clone_from_disk(&self, other: &dyn Disk) {
        let file =
            |name: &String| File { bytes: read_all(other, name).unwrap(), undo: Vec::new(), is_name_synced: true };
        self.0.borrow_mut().files = other.list().unwrap().iter().map(|name| (name.clone(), file(name))).collect();
    }

    /// Returns a listing of the files, with their decoded indexes and headers.
    pub fn describe(&self) -> String {
        let contents = self.0.borrow();
        let line = |(name, file): (&String, &File)| {
            let tip = Index::decode(&file.bytes).map(|index| (index.resets, index.state.tip));
            let header = SegmentHeader::decode(&file.bytes).map(|header| header.before);
            format!("{name}: {} bytes, {} not synced, {tip:?}, {header:?}\n", file.bytes.len(), file.undo.len())
        };
        contents.files.iter().map(line).collect()
    }

    pub fn read_bytes(&self) -> usize {
        self.0.borrow().read_bytes
    }

    pub(crate) fn begin_job(&self) {
        self.0.borrow_mut().job += 1;
    }

    pub fn fill(&self, is_full: bool) {
        self.0.borrow_mut().is_full = is_full;
    }

    pub(crate) fn fail_sync(&self) {
        self.0.borrow_mut().failing_syncs += 1;
    }

    /// Makes all operations fail after the given number of further operations. `None` restores normal behavior.
    pub(crate) fn stop_in(&self, operations: Option<u32>) {
        self.0.borrow_mut().stops_in = operations;
    }

    /// Simulates a power failure by reverting some or all unsynced changes.
    pub fn power_cut(&self, random: &mut Rng) {
        let contents = &mut *self.0.borrow_mut();
        for (name, file) in std::mem::take(&mut contents.removed) {
            if random.bool() {
                contents.files.entry(name).or_insert(file);
            }
        }
        contents.files.retain(|_, file| file.is_name_synced || random.bool());
        for file in contents.files.values_mut().filter(|file| !file.undo.is_empty()) {
            file.undo_some(random);
        }
    }

    /// Corrupts the newer copy of the vote, unless a copy is already corrupt.
    pub(crate) fn flip_vote(&self) {
        let contents = &mut *self.0.borrow_mut();
        let Some(file) = contents.files.get_mut(VOTE_FILE) else { return };
        let vote_at = |at: u64| Vote::decode(file.bytes.get(at as usize..)?);
        let copies = VOTE_COPY_POSITIONS.map(vote_at);
        if copies.iter().all(Option::is_some) {
            let newer = VOTE_COPY_POSITIONS[usize::from(copies[1] > copies[0])];
            file.bytes[newer as usize] ^= 1;
        }
    }

    /// Flips a bit of durable data outside the vote file. Returns whether a bit was flipped.
    pub fn flip(&self, random: &mut Rng) -> bool {
        let contents = &mut *self.0.borrow_mut();
        // A power failure may have left a file empty.
        let files = contents
            .files
            .iter_mut()
            .filter(|(name, file)| *name != VOTE_FILE && *name != SYNCED_FILE && !file.bytes.is_empty());
        let mut files: Vec<_> = files.collect();
        if files.is_empty() {
            return false;
        }
        let chosen = random.usize(..files.len());
        let (name, file) = &mut files[chosen];
        let written = file.bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let position = random.usize(..=written);
        let is_recent = contents.recent.iter().any(|(recent, range)| recent == *name && range.contains(&position));
        if is_recent || !file.undo.is_empty() {
            return false;
        }
        file.bytes[position] ^= 1 << random.u64(..8);
        true
    }

    /// Truncates or deletes the last segment, and returns whether there was one. The machine must be off.
    pub(crate) fn lose_tail(&self, random: &mut Rng) -> bool {
        let files = &mut self.0.borrow_mut().files;
        let Some((name, file)) = files.iter_mut().rfind(|(name, _)| name.ends_with("segment")) else { return false };
        let written = file.bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        file.undo.clear();
        file.bytes.truncate(random.usize(..=written));
        if random.u64(..8) == 0 {
            let name = name.clone();
            files.remove(&name);
        }
        true
    }

    /// Makes the `synced` file durable, as kernel writeback eventually does.
    pub(crate) fn write_back_synced(&self) {
        self.0.borrow_mut().files.get_mut(SYNCED_FILE).into_iter().for_each(|file| file.undo.clear());
    }

    pub(crate) fn wipe(&self) {
        *self.0.borrow_mut() = Contents::default();
    }

    fn operate<T>(&self, operation: impl FnOnce(&mut Contents) -> io::Result<T>) -> io::Result<T> {
        let contents = &mut *self.0.borrow_mut();
        match &mut contents.stops_in {
            Some(0) => return Err(io::ErrorKind::Interrupted.into()),
            Some(left) => *left -= 1,
            None => {}
        }
        operation(contents)
    }
}

impl File {
    fn write(&mut self, position: usize, bytes: &[u8]) {
        let end = position + bytes.len();
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.undo.push(Undo { position, old: self.bytes[position..end].to_vec(), is_forgotten: false });
        self.bytes[position..end].copy_from_slice(bytes);
    }

    fn undo_some(&mut self, random: &mut Rng) {
        let (kind, salt) = (random.u64(..4), random.u64(..));
        let undo = std::mem::take(&mut self.undo);
        let first_lost = random.usize(..undo.len());
        for (number, change) in undo.iter().enumerate().rev() {
            for start in (0..change.old.len()).step_by(SECTOR) {
                let at = change.position + start;
                let is_lost = match kind {
                    0 => false,
                    1 => true,
                    2 => number >= first_lost,
                    _ => Rng::with_seed(salt ^ (at / SECTOR) as u64).bool(),
                };
                if is_lost {
                    let until = change.old.len().min(start + SECTOR);
                    self.bytes[at..change.position + until].copy_from_slice(&change.old[start..until]);
                }
            }
        }
    }

    fn sync(&mut self) {
        let covered: Vec<Range<usize>> = self.undo.iter().filter(|undo| !undo.is_forgotten).map(Undo::range).collect();
        let is_covered = |undo: &Undo| {
            let range = undo.range();
            covered.iter().any(|covered| covered.start <= range.start && range.end <= covered.end)
        };
        self.undo.retain(|undo| undo.is_forgotten && !is_covered(undo));
    }
}

fn found<T>(file: Option<T>) -> io::Result<T> {
    file.ok_or_else(|| io::ErrorKind::NotFound.into())
}

impl Disk for SimulatedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.borrow().files.keys().cloned().collect())
    }

    fn create(&mut self, name: &str, preallocate_bytes: u64) -> io::Result<()> {
        self.operate(|contents| {
            if contents.is_full
                && contents.files.get(name).is_none_or(|file| file.bytes.len() < preallocate_bytes as usize)
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let file = contents.files.entry(name.to_owned()).or_default();
            file.bytes.resize(file.bytes.len().max(preallocate_bytes as usize), 0);
            Ok(())
        })
    }

    fn write(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.operate(|contents| {
            let file = found(contents.files.get_mut(name))?;
            let position = position as usize;
            if contents.is_full && position + bytes.len() > file.bytes.len() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.write(position, bytes);
            if name == SYNCED_FILE && file.undo.len() > 4 {
                // Simulate kernel writeback of older changes.
                file.undo.remove(0);
            }
            if name.ends_with("segment") {
                if contents.recent_job != contents.job {
                    contents.recent.clear();
                    contents.recent_job = contents.job;
                }
                contents.recent.push((name.to_owned(), position..position + bytes.len()));
            }
            Ok(())
        })
    }

    fn read(&self, name: &str, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let contents = &mut *self.0.borrow_mut();
        let file = found(contents.files.get(name))?;
        let rest = file.bytes.get(position as usize..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        contents.read_bytes += count;
        Ok(count)
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        found(self.0.borrow().files.get(name)).map(|file| file.bytes.len() as u64)
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        self.operate(|contents| {
            let file = found(contents.files.get_mut(name))?;
            // Truncation removes only zeros or superseded entries, so it does not matter whether a power failure
            // restores them.
            file.bytes.truncate(length as usize);
            let end = file.bytes.len();
            file.undo.iter_mut().for_each(|undo| undo.old.truncate(end.saturating_sub(undo.position)));
            Ok(())
        })
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.operate(|contents| {
            let file = found(contents.files.get_mut(name))?;
            if contents.failing_syncs > 0 {
                contents.failing_syncs -= 1;
                file.undo.iter_mut().for_each(|undo| undo.is_forgotten = true);
                return Err(io::Error::other("the device has failed"));
            }
            file.sync();
            Ok(())
        })
    }

    fn sync_names(&mut self) -> io::Result<()> {
        self.operate(|contents| {
            contents.removed.clear();
            contents.files.values_mut().for_each(|file| file.is_name_synced = true);
            Ok(())
        })
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.operate(|contents| {
            if let Some(file) = contents.files.remove(name).filter(|file| file.is_name_synced) {
                contents.removed.push((name.to_owned(), file));
            }
            Ok(())
        })
    }
}
