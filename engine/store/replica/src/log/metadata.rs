//! Checks and restores the small files that a node needs in order to start.
//!
//! Other nodes have no copy of these files, but a running node has their contents in memory.

use std::{fmt, io};

use super::Log;
use crate::Directory;
use crate::format::{IDENTITY_FILE, Identity, Index, SegmentName, VOTE_COPY_POSITIONS, VOTE_FILE, Vote};

/// Number of consecutive failed checks after which a file counts as corrupt. A single check can overlap with a write or
/// with retention.
const CHECKS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataFile {
    Identity,
    Vote,
    /// The index file that stores the state before the first segment.
    OldestIndex,
}

impl fmt::Display for MetadataFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Identity => "the identity file",
            Self::Vote => "the vote file",
            Self::OldestIndex => "the oldest index file",
        })
    }
}

impl MetadataFile {
    /// Returns the files that are corrupt or missing. The log may be open on another thread.
    pub fn find_corrupt(disk: &Directory) -> io::Result<Vec<Self>> {
        let mut suspects = vec![Self::Identity, Self::Vote, Self::OldestIndex];
        for _ in 0..CHECKS {
            for file in std::mem::take(&mut suspects) {
                if !file.is_intact(disk)? {
                    suspects.push(file);
                }
            }
        }
        Ok(suspects)
    }

    fn is_intact(self, disk: &Directory) -> io::Result<bool> {
        let read = |file: &str| match disk.read_all(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => bytes,
        };
        match self {
            Self::Identity => Ok(Identity::decode(&read(IDENTITY_FILE)?).is_some()),
            Self::Vote => {
                let bytes = read(VOTE_FILE)?;
                Ok(VOTE_COPY_POSITIONS.iter().all(|at| bytes.get(*at as usize..).and_then(Vote::decode).is_some()))
            }
            Self::OldestIndex => {
                let files = disk.list()?;
                let segments = files.iter().filter_map(|file| SegmentName::of_file(file));
                let first = segments.map(|name| name.number).min().unwrap_or(u64::MAX);
                let indexes = files.iter().filter_map(|file| Index::number_of_file(file));
                let Some(base) = indexes.filter(|number| *number < first).max() else { return Ok(false) };
                Ok(Index::decode(&read(&Index::file(base))?).is_some())
            }
        }
    }
}

impl Log {
    /// Plans creating the file of a deleted segment, so that a repair can fill it. This is ordered with retention,
    /// which may be deleting the same segment.
    pub fn recreate_segment(&mut self, number: u64) {
        if let Some(segment) = self.segments.iter().find(|segment| segment.name.number == number) {
            // Writes that still go to the deleted file must fail at their sync.
            self.plan.finish_segment();
            self.plan.main.write_file(&segment.file, Vec::new());
            self.plan.main.sync_names();
        }
    }

    /// Plans rewriting a corrupt file from memory.
    pub fn restore_file(&mut self, file: MetadataFile) {
        match file {
            MetadataFile::Identity => {
                let bytes = self.identity.encode();
                self.plan.afterwards.truncate(IDENTITY_FILE, bytes.len() as u64);
                self.plan.main.write_file(IDENTITY_FILE, bytes);
            }
            MetadataFile::Vote => {
                // Create the file in case it is missing.
                self.plan.main.write_file(VOTE_FILE, Vec::new());
                self.plan.main.write_vote(&self.vote);
            }
            MetadataFile::OldestIndex => {
                let index = Index { resets: true, state: self.base.clone(), ..Index::default() };
                self.plan.afterwards.remove(&Index::file(self.base_number));
                self.plan.afterwards.write_file(&Index::file(self.base_number), index.encode());
            }
        }
        self.plan.afterwards.sync_names();
    }
}
