//! A simulated disk. Synced data survives a power failure, and unsynced data survives at random.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use eventstream_disk::fault::{Faults, Undo, Unsynced, Write};
use eventstream_disk::{Disk, DiskFile};
use fastrand::Rng;

use crate::Directory;
use crate::format::{Index, SYNCED_FILE, SegmentHeader, VOTE_COPY_POSITIONS, VOTE_FILE, Vote};

/// Sector size, smaller than on any real device so that even small entries can be torn.
const SECTOR_BYTES: u64 = 64;
/// Number of later writes after which one to the file `synced` has reached the disk. A job makes about two.
const WRITEBACK_DISTANCE: u64 = 8;

#[derive(Clone, Debug, Default)]
struct File {
    bytes: Vec<u8>,
    unsynced: Unsynced,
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
    write_count: u64,
    faults: Faults,
}

/// An in-memory disk, shared by the node, which reads from it, and the simulator, which runs the node's jobs.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Arc<Mutex<Contents>>);

impl SimulatedDisk {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    /// Returns the files as a process that has just started sees them.
    pub fn directory(&self) -> Directory {
        Directory::on(Arc::new(self.clone()), Path::new(""))
    }

    /// Copies all files from another disk and treats them as durable.
    pub(crate) fn copy_of(other: &Directory) -> Self {
        let file =
            |name: &String| File { bytes: other.read_all(name).unwrap(), is_name_synced: true, ..File::default() };
        let files = other.list().unwrap().iter().map(|name| (name.clone(), file(name))).collect();
        Self(Arc::new(Mutex::new(Contents { files, ..Contents::default() })))
    }

    /// Returns a listing of the files, with their decoded indexes and headers.
    pub fn describe(&self) -> String {
        let contents = self.lock();
        let line = |(name, file): (&String, &File)| {
            let tip = Index::decode(&file.bytes).map(|index| (index.resets, index.state.tip));
            let header = SegmentHeader::decode(&file.bytes).map(|header| header.before);
            format!("{name}: {} bytes, {} not synced, {tip:?}, {header:?}\n", file.bytes.len(), file.unsynced.count())
        };
        contents.files.iter().map(line).collect()
    }

    pub fn read_bytes(&self) -> usize {
        self.lock().read_bytes
    }

    pub(crate) fn begin_job(&self) {
        self.lock().job += 1;
    }

    pub fn fill(&self, is_full: bool) {
        self.lock().faults.fill(is_full);
    }

    pub(crate) fn fail_sync(&self) {
        self.lock().faults.fail_syncs(1);
    }

    /// Makes all operations fail after the given number of further operations. `None` restores normal behavior.
    pub(crate) fn stop_in(&self, operations: Option<u32>) {
        self.lock().faults.halt_after(operations.map(u64::from));
    }

    /// Simulates a power failure by reverting some or all unsynced changes.
    pub fn power_cut(&self, random: &mut Rng) {
        let contents = &mut *self.lock();
        for (name, file) in std::mem::take(&mut contents.removed) {
            if random.bool() {
                contents.files.entry(name).or_insert(file);
            }
        }
        contents.files.retain(|_, file| file.is_name_synced || random.bool());
        for file in contents.files.values_mut().filter(|file| file.unsynced.count() > 0) {
            for step in std::mem::take(&mut file.unsynced).cut_power(SECTOR_BYTES, random) {
                if let Undo::Write(position, old) = step {
                    // The file may have been truncated since.
                    file.bytes.iter_mut().skip(position as usize).zip(old).for_each(|(byte, old)| *byte = old);
                }
            }
        }
    }

    /// Corrupts the newer copy of the vote, unless a copy is already corrupt.
    pub(crate) fn flip_vote(&self) {
        let contents = &mut *self.lock();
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
        let contents = &mut *self.lock();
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
        if is_recent || file.unsynced.count() > 0 {
            return false;
        }
        file.bytes[position] ^= 1 << random.u64(..8);
        true
    }

    /// Truncates or deletes the last segment, and returns whether there was one. The machine must be off.
    pub(crate) fn lose_tail(&self, random: &mut Rng) -> bool {
        let files = &mut self.lock().files;
        let Some((name, file)) = files.iter_mut().rfind(|(name, _)| name.ends_with("segment")) else { return false };
        let written = file.bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        file.unsynced = Unsynced::default();
        file.bytes.truncate(random.usize(..=written));
        if random.u64(..8) == 0 {
            let name = name.clone();
            files.remove(&name);
        }
        true
    }

    /// Makes the `synced` file durable, as kernel writeback eventually does.
    pub(crate) fn write_back_synced(&self) {
        self.lock().files.get_mut(SYNCED_FILE).into_iter().for_each(|file| file.unsynced = Unsynced::default());
    }

    pub(crate) fn wipe(&self) {
        *self.lock() = Contents::default();
    }
}

struct OpenFile {
    disk: SimulatedDisk,
    name: String,
}

fn name_of(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn found<T>(file: Option<T>) -> io::Result<T> {
    file.ok_or_else(|| ErrorKind::NotFound.into())
}

impl Disk for SimulatedDisk {
    fn create_directory(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(self.lock().files.keys().cloned().collect())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut contents = self.lock();
        if contents.files.contains_key(name_of(path)) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        contents.faults.before_growing(path)?;
        contents.files.insert(name_of(path).to_owned(), File::default());
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenFile { disk: self.clone(), name: name_of(path).to_owned() }))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }

    fn open_briefly(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }

    fn stat(&self, path: &Path) -> io::Result<(u64, u64)> {
        found(self.lock().files.get(name_of(path))).map(|file| (0, file.bytes.len() as u64))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut contents = self.lock();
        contents.faults.before_step()?;
        let removed = contents.files.remove_entry(name_of(path));
        contents.removed.extend(removed.filter(|(_, file)| file.is_name_synced));
        Ok(())
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        unreachable!("the replicated log renames no files")
    }

    fn sync_directory(&self, _: &Path) -> io::Result<()> {
        let mut contents = self.lock();
        contents.faults.before_step()?;
        contents.removed.clear();
        contents.files.values_mut().for_each(|file| file.is_name_synced = true);
        Ok(())
    }
}

impl OpenFile {
    fn with<T>(&self, operation: impl FnOnce(&mut File, &Faults, &Path) -> io::Result<T>) -> io::Result<T> {
        let Contents { files, faults, .. } = &mut *self.disk.lock();
        operation(found(files.get_mut(&self.name))?, faults, Path::new(&self.name))
    }
}

impl DiskFile for OpenFile {
    fn pwrite_all(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let contents = &mut *self.disk.lock();
        let file = found(contents.files.get_mut(&self.name))?;
        let range = position as usize..position as usize + bytes.len();
        contents.faults.before_write(Path::new(&self.name), range.end as u64, file.bytes.len() as u64)?;
        file.bytes.resize(file.bytes.len().max(range.end), 0);
        let (old, length) = (file.bytes[range.clone()].to_vec(), file.bytes.len() as u64);
        file.bytes[range.clone()].copy_from_slice(bytes);
        contents.write_count += 1;
        let write = Write { position, bytes: bytes.len() as u64, old, old_length: length, new_length: length };
        file.unsynced.add(contents.write_count, write);
        if self.name == SYNCED_FILE {
            // Simulate kernel writeback of older changes.
            file.unsynced.sync(contents.write_count.saturating_sub(WRITEBACK_DISTANCE));
        }
        if self.name.ends_with("segment") {
            if std::mem::replace(&mut contents.recent_job, contents.job) != contents.job {
                contents.recent.clear();
            }
            contents.recent.push((self.name.clone(), range));
        }
        Ok(())
    }

    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let count = self
            .with(|file, _, _| io::Read::read(&mut file.bytes.get(position as usize..).unwrap_or_default(), buffer))?;
        self.disk.lock().read_bytes += count;
        Ok(count)
    }

    fn fdatasync(&self) -> io::Result<()> {
        self.with(|file, faults, path| {
            let synced = faults.before_sync(path);
            if synced.is_ok() {
                file.unsynced.sync(u64::MAX)
            } else if faults.before_step().is_ok() {
                file.unsynced.fail_sync(u64::MAX)
            }
            synced
        })
    }

    /// Truncation removes only zeros or superseded entries, so it does not matter whether a power cut restores them.
    fn truncate(&self, length: u64) -> io::Result<()> {
        self.with(|file, faults, _| faults.before_step().map(|()| file.bytes.truncate(length as usize)))
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.with(|file, faults, path| {
            if file.bytes.len() < length as usize {
                faults.before_growing(path)?;
                file.bytes.resize(length as usize, 0);
            }
            Ok(())
        })
    }

    fn write_zeros(&self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        self.with(|file, _, _| Ok(file.bytes.len() as u64))
    }
}
