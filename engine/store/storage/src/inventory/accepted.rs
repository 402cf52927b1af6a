//! The losses that the operator has accepted. Only `log accept-loss` writes the file, so an engine may be running.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::locate;
use crate::state_file::StateFile;

pub(crate) const ACCEPTED: StateFile<AcceptedLosses> = StateFile::ACCEPTED_LOSSES;

/// The keys are paths within the data directory.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AcceptedLosses {
    pub version: u64,
    pub streams: BTreeMap<String, AcceptedOffsets>,
    /// The CRC32C of each corrupt state file.
    pub files: BTreeMap<String, u32>,
}

impl AcceptedLosses {
    /// Accepts nothing if the file is missing or corrupt.
    pub fn read(root: &Path) -> Self {
        ACCEPTED.read(root).ok().flatten().unwrap_or_default()
    }
}

/// The offsets of one stream whose loss has been accepted. An empty range stands for corruption between two records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AcceptedOffsets(Vec<Range<u64>>);

impl AcceptedOffsets {
    /// Reads the accepted losses of the stream in `directory`.
    pub fn of(directory: &Path) -> Self {
        locate(directory).and_then(|(root, name)| AcceptedLosses::read(root).streams.remove(&name)).unwrap_or_default()
    }

    pub fn covers(&self, offsets: &Range<u64>) -> bool {
        self.0.iter().any(|range| range.start <= offsets.start && offsets.end <= range.end)
    }

    /// Returns whether `offsets` contains an accepted loss, and all its other records are `readable`.
    pub(crate) fn explains(&self, offsets: &Range<u64>, readable: &[Range<u64>]) -> bool {
        self.0.iter().any(|range| offsets.contains(&range.start) || range.contains(&offsets.start))
            && Self::merged([&self.0, readable].concat()).covers(offsets)
    }

    pub(crate) fn merged(mut ranges: Vec<Range<u64>>) -> Self {
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let is_joined = next.start <= last.end;
            if is_joined {
                last.end = last.end.max(next.end);
            }
            is_joined
        });
        Self(ranges)
    }
}
