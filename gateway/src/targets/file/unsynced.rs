//! The changes since the last sync. They keep their descriptors, so a rotation does not affect them.

use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use foldhash::HashMap;

/// Maximum number of files and directories that are synced one by one, each with a disk flush. Beyond it, one `syncfs`
/// for each file system is cheaper, although it also waits for the data of other programs.
const SINGLE_SYNCS_MAX: usize = 32;

pub type SyncResult = Arc<OnceLock<Result<(), String>>>;

#[derive(Default)]
pub struct Unsynced {
    /// The first of the files and directories that have changed.
    changed: Vec<Arc<File>>,
    /// One changed file on each device.
    file_systems: HashMap<u64, Arc<File>>,
    /// The writes whose events have left their lane, and the number of those events.
    pub writes: Vec<(Arc<File>, Range<u64>)>,
    pub event_count: usize,
    /// The targets of all nodes that have written lines wait for this.
    pub result: SyncResult,
}

impl Unsynced {
    pub fn add(&mut self, file: Arc<File>, device: u64) {
        self.file_systems.entry(device).or_insert_with(|| file.clone());
        if self.changed.len() <= SINGLE_SYNCS_MAX && !self.changed.iter().any(|known| Arc::ptr_eq(known, &file)) {
            self.changed.push(file);
        }
    }

    pub fn sync(&self) -> Result<(), String> {
        let sync = || match self.changed.len() {
            ..=SINGLE_SYNCS_MAX => self.changed.iter().try_for_each(|file| file.sync_all()),
            _ => Ok(self.file_systems.values().try_for_each(rustix::fs::syncfs)?),
        };
        self.result.get_or_init(|| sync().map_err(|error| error.to_string())).clone()
    }
}

/// Removes the bytes that were appended, unless another program has changed the file. Returns whether it did.
pub fn undo(file: &File, written: &Range<u64>) -> bool {
    written.is_empty()
        || (file.metadata().is_ok_and(|now| now.len() == written.end) && file.set_len(written.start).is_ok())
}
