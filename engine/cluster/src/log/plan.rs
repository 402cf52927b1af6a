//! What is to be done on disk, in order, as a job that any thread can perform.
//!
//! The log plans and the disk thread performs, so that a slow disk never stops heartbeats. Only one job is performed at a time: what is
//! planned in the meantime shares the next sync.

use std::io;
use std::sync::Arc;

use crate::disk::Disk;
use crate::format::{HEADER_BYTES, VOTE_COPY_POSITIONS, VOTE_FILE, Vote};
use crate::mend::{Mend, in_place};

#[derive(Clone, Debug)]
enum Operation {
    Create { file: Arc<str>, room: u64 },
    Write { file: Arc<str>, position: u64, bytes: Vec<u8> },
    Truncate { file: Arc<str>, length: u64 },
    Sync { file: Arc<str> },
    SyncNames,
    Remove { file: Arc<str> },
}

/// Operations that succeed or fail together. After a failure the node has to be opened again.
#[derive(Debug)]
pub struct Job {
    pub number: u64,
    operations: Vec<Operation>,
}

impl Job {
    pub fn perform(&self, disk: &mut dyn Disk) -> io::Result<()> {
        self.operations.iter().try_for_each(|operation| match operation {
            Operation::Create { file, room } => disk.create(file, *room),
            Operation::Write { file, position, bytes } => disk.write(file, *position, bytes),
            Operation::Truncate { file, length } => disk.truncate(file, *length),
            Operation::Sync { file } => disk.sync(file),
            Operation::SyncNames => disk.sync_names(),
            Operation::Remove { file } => disk.remove(file),
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    operations: Vec<Operation>,
    /// The segment that has bytes which no sync covers yet.
    unsynced: Option<Arc<str>>,
    /// The header of a segment that this plan begins.
    header: Option<(Arc<str>, Vec<u8>)>,
    /// What becomes needless by this job, and so is done last.
    afterwards: Vec<Operation>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty() && self.afterwards.is_empty()
    }

    /// Begins a segment. Its header is written once its first entries are durable: until then it supersedes nothing, whatever a power cut
    /// leaves of it.
    pub fn begin_segment(&mut self, file: Arc<str>, room: u64, header: Vec<u8>) {
        self.finish_segment();
        self.operations.push(Operation::Create { file: file.clone(), room });
        self.header = Some((file, header));
    }

    /// Makes everything durable that is written to the segment so far.
    pub fn finish_segment(&mut self) {
        if let Some(file) = self.unsynced.take() {
            self.operations.push(Operation::Sync { file });
        }
        if let Some((file, bytes)) = self.header.take() {
            debug_assert_eq!(bytes.len(), HEADER_BYTES);
            self.operations.push(Operation::SyncNames);
            self.operations.push(Operation::Write { file: file.clone(), position: 0, bytes });
            self.operations.push(Operation::Sync { file });
        }
    }

    /// Writes what `encode` appends, in one piece with what was written before it.
    pub fn write<T>(&mut self, file: &Arc<str>, position: u64, encode: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        self.unsynced = Some(file.clone());
        if let Some(Operation::Write { file: last, position: start, bytes }) = self.operations.last_mut()
            && last == file
            && *start + bytes.len() as u64 == position
        {
            return encode(bytes);
        }
        let mut bytes = Vec::new();
        let encoded = encode(&mut bytes);
        self.operations.push(Operation::Write { file: file.clone(), position, bytes });
        encoded
    }

    /// A small file, whole and durable.
    pub fn write_file(&mut self, file: Arc<str>, bytes: Vec<u8>) {
        self.operations.extend(whole_file(file, bytes));
    }

    /// The same for a file that says something of a segment whose successor may be begun by this job.
    pub fn write_file_afterwards(&mut self, file: Arc<str>, bytes: Vec<u8>) {
        self.afterwards.extend(whole_file(file, bytes));
    }

    pub fn sync_names(&mut self) {
        self.operations.push(Operation::SyncNames);
    }

    /// Both copies, one after the other: a power cut damages one at most.
    pub fn write_vote(&mut self, vote: &Vote) {
        let file: Arc<str> = VOTE_FILE.into();
        for (copy, position) in (0..).zip(VOTE_COPY_POSITIONS) {
            if in_place(Mend::BothVoteCopies) || vote.number % 2 == copy {
                self.operations.push(Operation::Write { file: file.clone(), position, bytes: vote.encode() });
                self.operations.push(Operation::Sync { file: file.clone() });
            }
        }
    }

    pub fn remove(&mut self, file: Arc<str>) {
        self.operations.push(Operation::Remove { file });
    }

    /// Overwrites the start of a file without a sync, once everything else is durable.
    pub fn overwrite_afterwards(&mut self, file: Arc<str>, bytes: Vec<u8>) {
        self.afterwards.push(Operation::Write { file, position: 0, bytes });
    }

    pub fn truncate_afterwards(&mut self, file: Arc<str>, length: u64) {
        self.afterwards.push(Operation::Truncate { file, length });
    }

    pub fn remove_afterwards(&mut self, file: Arc<str>) {
        self.afterwards.push(Operation::Remove { file });
    }

    /// Between two removals: the first must not be undone by a power cut while the second is not.
    pub fn sync_names_afterwards(&mut self) {
        self.afterwards.push(Operation::SyncNames);
    }

    pub fn into_job(mut self, number: u64) -> Job {
        self.finish_segment();
        self.operations.append(&mut self.afterwards);
        Job { number, operations: self.operations }
    }
}

fn whole_file(file: Arc<str>, bytes: Vec<u8>) -> [Operation; 3] {
    [
        Operation::Create { file: file.clone(), room: 0 },
        Operation::Write { file: file.clone(), position: 0, bytes },
        Operation::Sync { file },
    ]
}
