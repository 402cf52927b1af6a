//! Collects ordered disk operations into jobs that any thread can run.
//!
//! The log plans the operations and the disk thread runs them, so that a slow disk never delays heartbeats. Only one
//! job runs at a time. All operations planned in the meantime share the next sync.

use std::io;
use std::sync::Arc;

use crate::Directory;
use crate::format::{HEADER_BYTES, VOTE_COPY_POSITIONS, VOTE_FILE, Vote};
use crate::safeguard::{Safeguard, is_enabled};

#[derive(Clone, Debug)]
enum Operation {
    Create { file: Arc<str>, preallocate_bytes: u64 },
    Write { file: Arc<str>, position: u64, bytes: Vec<u8> },
    WriteCache { file: Arc<str>, position: u64, bytes: Vec<u8> },
    Truncate { file: Arc<str>, length: u64 },
    Sync { file: Arc<str> },
    SyncNames,
    Remove { file: Arc<str> },
}

/// A sequence of disk operations. If any of them fails, the node must be reopened.
#[derive(Debug)]
pub struct Job {
    pub number: u64,
    operations: Vec<Operation>,
}

impl Job {
    pub fn perform(&self, disk: &mut Directory) -> io::Result<()> {
        self.operations.iter().try_for_each(|operation| match operation {
            Operation::Create { file, preallocate_bytes } => disk.create(file, *preallocate_bytes),
            Operation::Write { file, position, bytes } => disk.write(file, *position, bytes),
            Operation::WriteCache { file, position, bytes } => {
                let _ = disk.create(file, 0).and_then(|()| disk.write(file, *position, bytes));
                Ok(())
            }
            Operation::Truncate { file, length } => disk.truncate(file, *length),
            Operation::Sync { file } => disk.sync(file),
            Operation::SyncNames => disk.sync_names(),
            Operation::Remove { file } => disk.remove(file),
        })
    }
}

/// Operations in the order in which they run.
#[derive(Debug, Default)]
pub(super) struct Operations(Vec<Operation>);

impl Operations {
    /// Writes and syncs an entire small file.
    pub fn write_file(&mut self, file: &str, bytes: Vec<u8>) {
        self.0.push(Operation::Create { file: file.into(), preallocate_bytes: 0 });
        self.write_and_sync(file, 0, bytes);
    }

    fn write_and_sync(&mut self, file: &str, position: u64, bytes: Vec<u8>) {
        self.0.push(Operation::Write { file: file.into(), position, bytes });
        self.0.push(Operation::Sync { file: file.into() });
    }

    /// Writes and syncs each copy of the vote, one after the other, so that a power failure can corrupt at most one.
    pub fn write_vote(&mut self, vote: &Vote) {
        for (copy, position) in (0..).zip(VOTE_COPY_POSITIONS) {
            if is_enabled(Safeguard::BothVoteCopies) || vote.number % 2 == copy {
                self.write_and_sync(VOTE_FILE, position, vote.encode());
            }
        }
    }

    /// Overwrites the start of a file without a sync.
    pub fn overwrite(&mut self, file: &str, bytes: Vec<u8>) {
        self.0.push(Operation::Write { file: file.into(), position: 0, bytes });
    }

    /// Writes to a file that only shortens the next startup. It is not synced, and a failure does not stop the node.
    pub fn write_cache(&mut self, file: &str, position: u64, bytes: Vec<u8>) {
        self.0.push(Operation::WriteCache { file: file.into(), position, bytes });
    }

    pub fn truncate(&mut self, file: &str, length: u64) {
        self.0.push(Operation::Truncate { file: file.into(), length });
    }

    pub fn remove(&mut self, file: &str) {
        self.0.push(Operation::Remove { file: file.into() });
    }

    /// Syncs the directory. Between two removals, this keeps a power failure from undoing only the first.
    pub fn sync_names(&mut self) {
        self.0.push(Operation::SyncNames);
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub main: Operations,
    /// The segment that has pending writes but no sync scheduled yet.
    unsynced: Option<Arc<str>>,
    /// The pending header of a segment created by this plan.
    header: Option<(Arc<str>, Vec<u8>)>,
    /// Operations that run once the rest of the job is durable: cleanup, and a segment's index file, which must not be
    /// written until the job has created the following segment.
    pub afterwards: Operations,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.main.0.is_empty() && self.afterwards.0.is_empty()
    }

    /// Starts a new segment. The header is written only after the first entries are durable. This ensures that a
    /// partial segment left by a power failure never supersedes existing entries.
    pub fn begin_segment(&mut self, file: Arc<str>, preallocate_bytes: u64, header: Vec<u8>) {
        self.finish_segment();
        self.main.0.push(Operation::Create { file: file.clone(), preallocate_bytes });
        self.header = Some((file, header));
    }

    /// Plans a sync of everything written to the current segment so far.
    pub fn finish_segment(&mut self) {
        if let Some(file) = self.unsynced.take() {
            self.main.0.push(Operation::Sync { file });
        }
        if let Some((file, bytes)) = self.header.take() {
            debug_assert_eq!(bytes.len(), HEADER_BYTES);
            self.main.sync_names();
            self.main.write_and_sync(&file, 0, bytes);
        }
    }

    /// Plans a write of the bytes that `encode` appends, merging it with the previous write if they are contiguous.
    pub fn write<T>(&mut self, file: &Arc<str>, position: u64, encode: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        self.unsynced = Some(file.clone());
        if let Some(Operation::Write { file: last, position: start, bytes }) = self.main.0.last_mut()
            && last == file
            && *start + bytes.len() as u64 == position
        {
            return encode(bytes);
        }
        let mut bytes = Vec::new();
        let encoded = encode(&mut bytes);
        self.main.0.push(Operation::Write { file: file.clone(), position, bytes });
        encoded
    }

    pub fn into_job(mut self, number: u64) -> Job {
        self.finish_segment();
        self.main.0.append(&mut self.afterwards.0);
        Job { number, operations: self.main.0 }
    }
}
