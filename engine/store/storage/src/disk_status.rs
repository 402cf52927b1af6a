//! Tracks current disk write failures, so that each is logged only once and appears in status reports.
//!
//! - **Threads**: the log writer's thread records failures, and any thread can read them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use eventstream_core::runtime::lock;
use eventstream_core::storage_report::DiskTrouble;
use rustix::io::Errno;

use super::error::StorageError;

#[derive(Clone, Debug, Default)]
pub struct DiskTroubles(Arc<Mutex<BTreeMap<String, (Errno, DiskTrouble)>>>);

impl DiskTroubles {
    pub fn list(&self) -> Vec<DiskTrouble> {
        lock(&self.0).values().map(|(_, trouble)| trouble.clone()).collect()
    }

    /// Records a failure. Returns whether it is new: the component worked before, or had another error.
    pub fn failed(&self, what: &str, error: &StorageError) -> bool {
        // Compare only the error code, because the path may differ between attempts.
        let errno = Errno::from_io_error(&error.error).unwrap_or(Errno::IO);
        let disk_full = error.is_disk_full();
        let trouble = DiskTrouble { what: what.to_owned(), disk_full, error: error.to_string() };
        let before = lock(&self.0).insert(what.to_owned(), (errno, trouble));
        before.is_none_or(|(before, _)| before != errno)
    }

    pub fn works(&self, what: &str) {
        lock(&self.0).remove(what);
    }

    /// Records the outcome of an attempt, and returns its error if that is new.
    pub fn note(&self, what: &str, outcome: Result<(), StorageError>) -> Option<StorageError> {
        outcome.inspect(|()| self.works(what)).err().filter(|error| self.failed(what, error))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn failure_is_reported_once_per_error_code() {
        let disk_errors = DiskTroubles::default();
        let error = |file: &str, errno: Errno| StorageError::new(Path::new(file), "write", errno.into());
        assert!(disk_errors.failed("log", &error("1", Errno::NOSPC)));
        assert!(!disk_errors.failed("log", &error("2", Errno::NOSPC)));
        assert!(disk_errors.list()[0].disk_full && disk_errors.list()[0].error.starts_with("2: cannot write"));
        assert!(disk_errors.note("log", Err(error("2", Errno::IO))).is_some());
        assert!(disk_errors.note("other", Ok(())).is_none());
        assert!(!disk_errors.list()[0].disk_full);
        assert!(disk_errors.note("log", Ok(())).is_none() && disk_errors.list().is_empty());
    }
}
