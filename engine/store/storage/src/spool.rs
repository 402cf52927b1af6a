//! A queue of records in a memory file, which carries them to the next run if the disk fails during a restart.
//! A stop [saves](saved) the events to the disk.
//!
//! ```text
//!   u64 version, u64 start, u64 end, u64 count │ hole │ inherited records │ records for the next run
//! ```
//!
//! Integers are big-endian. Records are encoded as in a segment, with a salt of zero. An empty file is an empty queue.
//! The version is 2 if a record may have a user, and otherwise 1.
//!
//! - **Thread**: the log writer's. The control thread decides through a [`SpoolControl`] when it is read and written.
//! - **Invariant**: a record leaves the file before it is written to disk, so a crash cannot store it twice.

mod saved;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use super::format::{Prefix, RecordView, encode};

const LOG_TARGET: &str = "eventstream::storage::spool";

const VERSION: u64 = 1;
const USERS_VERSION: u64 = 2;
const HEADER_BYTES: u64 = 32;
/// Amount that is read or written at once.
const CHUNK_BYTES: usize = 1 << 20;

/// The phase of a run, as far as its spools are concerned. Relaxed accesses publish no other data.
#[derive(Debug, Default)]
pub struct SpoolControl {
    is_serving: AtomicBool,
    limit_bytes: AtomicU64,
    is_stopping: AtomicBool,
    lost_count: AtomicU64,
    lost_letter_count: AtomicU64,
    /// Whether any inherited event has no outcome yet.
    is_inheriting: AtomicBool,
    /// Whether the run has spooled events or abandoned inherited ones. The ring of outcomes publishes it to workers.
    has_unstored: AtomicBool,
}

impl SpoolControl {
    /// Lets the run take the inherited records. Until then, a failed start leaves them to the next attempt.
    pub fn start_serving(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    /// Announces that no process will inherit the spools.
    pub fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Returns the number of dead letter records that a stop could not write.
    pub fn lost_letter_count(&self) -> u64 {
        self.lost_letter_count.load(Ordering::Relaxed)
    }

    /// Announces a stop or a restart. Events that cannot be written go to their spool while it is smaller than
    /// `limit_bytes`.
    pub fn start_spooling(&self, limit_bytes: u64) {
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
    }

    /// Returns whether all events that deduplication regards as complete are in the log, which spooled ones are not.
    /// Returns `None` while inherited events wait for the disk, and `Some(false)` only if the run is about to stop.
    pub fn are_originals_stored(&self) -> Option<bool> {
        // Acquire: pairs with the Release store in `Spool::set_inheriting`.
        let is_inheriting = self.is_inheriting.load(Ordering::Acquire);
        if self.has_unstored.load(Ordering::Relaxed) { Some(false) } else { (!is_inheriting).then_some(true) }
    }

    /// Returns the number of records that could not be written to a spool, or saved from it.
    pub fn lost_count(&self) -> u64 {
        self.lost_count.load(Ordering::Relaxed)
    }
}

/// The records of the event log, or those of the dead letter queues, that pass between runs.
pub struct Spool {
    file: Arc<File>,
    control: Arc<SpoolControl>,
    version: u64,
    start: u64,
    end: u64,
    count: u64,
    /// Number of leading records that earlier runs have left.
    inherited_count: u64,
    /// A copy of the file's bytes from `start` on.
    chunk: Vec<u8>,
    saved: Option<saved::SavedFiles>,
}

impl Spool {
    pub fn create_file() -> io::Result<File> {
        Ok(memfd_create("eventstream-spool", MemfdFlags::CLOEXEC)?.into())
    }

    /// Opens a spool without changing it.
    pub fn open(file: Arc<File>, control: Arc<SpoolControl>) -> io::Result<Self> {
        let mut header = [[0; 8]; 4];
        if file.metadata()?.len() > 0 {
            file.read_exact_at(header.as_flattened_mut(), 0)?;
        }
        let [version, start, end, count] = match header.map(u64::from_be_bytes) {
            [0, ..] => [VERSION, HEADER_BYTES, HEADER_BYTES, 0],
            fields @ [VERSION | USERS_VERSION, start, end, _] if start <= end => fields,
            [version, ..] => return Err(io::Error::other(format!("this release cannot read their format {version}"))),
        };
        Ok(Self { file, control, version, start, end, count, inherited_count: count, chunk: Vec::new(), saved: None })
    }

    /// Returns the number of records from earlier runs that have not been taken.
    pub fn inherited_count(&self) -> u64 {
        self.inherited_count
    }

    pub(crate) fn set_inheriting(&self, is_inheriting: bool) {
        // Release: pairs with the Acquire load in `SpoolControl::are_originals_stored`.
        self.control.is_inheriting.store(is_inheriting, Ordering::Release);
    }

    pub(crate) fn set_unstored(&self) {
        self.control.has_unstored.store(true, Ordering::Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.end - self.start
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.control.is_stopping()
    }

    pub(crate) fn count_lost_letters(&self, count: u64) {
        self.control.lost_letter_count.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn is_spooling(&self) -> bool {
        self.control.limit_bytes.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.bytes() < self.control.limit_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether there are inherited records, and the run may take them.
    pub(crate) fn is_readable(&self) -> bool {
        self.inherited_count > 0 && self.control.is_serving.load(Ordering::Relaxed)
    }

    /// Removes up to one chunk of inherited records, for as long as `accept` returns `true`. Returns the number of
    /// records that were lost because the file is unreadable.
    pub(crate) fn take(&mut self, accept: impl FnMut(&RecordView<'_>) -> bool) -> u64 {
        let Err(error) = self.try_take(accept) else { return 0 };
        let lost = std::mem::take(&mut self.inherited_count);
        tracing::error!(target: LOG_TARGET, %error, lost, "cannot read the records that the previous run handed over");
        self.control.lost_count.fetch_add(std::mem::take(&mut self.count) - lost, Ordering::Relaxed);
        // The error has been reported.
        let _ = self.save();
        lost
    }

    fn try_take(&mut self, mut accept: impl FnMut(&RecordView<'_>) -> bool) -> io::Result<()> {
        while first_record(&self.chunk).is_none() {
            let known = self.chunk.len();
            self.chunk.resize((known + CHUNK_BYTES).min(self.bytes() as usize), 0);
            if self.chunk.len() == known {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.file.read_exact_at(&mut self.chunk[known..], self.start + known as u64)?;
        }
        let mut taken = 0;
        while let Some(bytes) = first_record(&self.chunk[taken..]).filter(|_| self.inherited_count > 0) {
            if !accept(&RecordView::decode(bytes, 0).ok_or(io::ErrorKind::InvalidData)?) {
                break;
            }
            taken += bytes.len();
            self.inherited_count -= 1;
            self.count -= 1;
        }
        self.chunk.drain(..taken);
        self.start += taken as u64;
        self.save()?;
        // A failure only delays the release of the memory.
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&self.file, flags, HEADER_BYTES, self.start - HEADER_BYTES);
        Ok(())
    }

    /// Appends records for the next run. A failure is logged, and counted in [`SpoolControl::lost_count`].
    pub(crate) fn push<'a>(&mut self, records: impl Iterator<Item = RecordView<'a>>) {
        let (mut records, mut bytes) = (records.peekable(), Vec::new());
        while records.peek().is_some() {
            let mut count = 0;
            bytes.clear();
            while let Some(record) = records.next_if(|_| bytes.len() < CHUNK_BYTES) {
                encode(&mut bytes, &record.to_record(), record.offset, record.epoch, 0);
                if !record.user.is_none() {
                    self.version = USERS_VERSION;
                }
                count += 1;
            }
            let written = self.file.write_all_at(&bytes, self.end).and_then(|()| {
                self.end += bytes.len() as u64;
                self.count += count;
                self.save()
            });
            if let Err(error) = written {
                tracing::error!(target: LOG_TARGET, %error, lost = count, "cannot keep records for the next run");
                self.control.lost_count.fetch_add(count, Ordering::Relaxed);
            }
        }
    }

    fn save(&mut self) -> io::Result<()> {
        if self.count == 0 {
            (self.start, self.end, self.chunk) = (HEADER_BYTES, HEADER_BYTES, Vec::new());
            return self.file.set_len(0);
        }
        self.file.write_all_at([self.version, self.start, self.end, self.count].map(u64::to_be_bytes).as_flattened(), 0)
    }
}

fn first_record(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(..Prefix::parse(bytes)?.bytes)
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;
    use eventstream_core::user::UserTag;

    use super::*;
    use crate::format::Record;
    use crate::testing::frame;

    fn push(spool: &mut Spool, offset: u64, size: usize) {
        let mut bytes = Vec::new();
        let frame = frame("t", &vec![7; size]);
        encode(&mut bytes, &Record { user: UserTag(offset), ..Record::event(1, Class::Batch, &frame) }, offset, 1, 9);
        spool.push(RecordView::parse(&bytes).into_iter());
    }

    #[test]
    fn each_record_reaches_one_later_run_in_order() {
        let file = Arc::new(Spool::create_file().unwrap());
        let next_run = || Spool::open(file.clone(), Arc::default()).unwrap();
        let mut spool = next_run();
        (0..).zip([10, CHUNK_BYTES, 10]).for_each(|(offset, size)| push(&mut spool, offset, size));
        assert!(!next_run().is_readable(), "the run does not serve yet");
        next_run().take(|record| record.offset == 0);
        let (mut spool, mut offsets) = (next_run(), Vec::new());
        push(&mut spool, 3, 10);
        while spool.inherited_count() > 0 {
            spool.take(|record| {
                assert_eq!(record.user, UserTag(record.offset));
                offsets.push(record.offset);
                true
            });
        }
        assert_eq!((offsets, next_run().inherited_count()), (vec![1, 2], 1));
        next_run().take(|_| true);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    fn corruption_is_counted_and_a_newer_format_is_refused() {
        let file = Arc::new(Spool::create_file().unwrap());
        let next_run = || Spool::open(file.clone(), Arc::default());
        push(&mut next_run().unwrap(), 0, 100);
        file.write_all_at(b"x", 100).unwrap();
        assert_eq!(next_run().unwrap().take(|_| true), 1);
        file.write_all_at([USERS_VERSION + 1, 0, 0, 0].map(u64::to_be_bytes).as_flattened(), 0).unwrap();
        assert!(next_run().is_err());
    }
}
