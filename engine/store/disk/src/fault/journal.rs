//! The journal of a [`FaultyDisk`](super::FaultyDisk)'s operations. It is stored in a file that outlives the process,
//! and holds enough to undo all unsynced changes.
//!
//! A change is journaled before it is made, so that none is missed. A sync is journaled after it completes, so that no
//! incomplete sync is recorded. Reading stops at the first incomplete entry.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use super::Write;
use crate::pinned::shown;

/// An operation on a file or directory.
#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Created,
    /// The file exists, and is about to be replaced. It may be older than the journal.
    Existed,
    Removed,
    Renamed(PathBuf),
    Changed(Write),
    /// A successful sync. It covers the changes to this file in the first `covers` journal entries.
    Synced {
        covers: u64,
    },
    /// A failed sync. The changes that were pending at the time are not covered by any later sync.
    SyncFailed {
        covers: u64,
    },
    DirectorySynced,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    pub path: PathBuf,
    pub change: Change,
}

#[derive(Debug)]
pub(super) struct Journal {
    state: Mutex<(File, u64)>,
}

impl Journal {
    pub fn create(path: &Path) -> io::Result<Self> {
        let (entries, file) = match std::fs::metadata(path) {
            Ok(_) => (read(path)?.len() as u64, File::options().append(true).open(path)?),
            Err(_) => (0, File::create_new(path)?),
        };
        Ok(Self { state: Mutex::new((file, entries)) })
    }

    /// Returns the number of entries.
    pub fn count(&self) -> u64 {
        self.state.lock().expect("mutex poisoned").1
    }

    pub fn add(&self, path: &Path, change: Change) {
        let line = serde_json::to_string(&Entry { path: shown(path), change }).expect("the path is not UTF-8") + "\n";
        let mut state = self.state.lock().expect("mutex poisoned");
        state.0.write_all(line.as_bytes()).expect("failed to write the test journal");
        state.1 += 1;
    }
}

/// Reads all complete entries, in order.
pub(super) fn read(path: &Path) -> io::Result<Vec<Entry>> {
    let text = std::fs::read(path)?;
    let lines = text.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
    lines.map(|line| Ok(serde_json::from_slice(line)?)).collect()
}
