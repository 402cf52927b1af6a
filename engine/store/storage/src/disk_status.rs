//! Tracks current disk write failures, so that each is logged only once and appears in status reports.
//!
//! - **Threads**: the log writer's thread records failures, and any thread can read them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_core::storage_report::DiskTrouble;
use rustix::io::Errno;

use super::error::StorageError;

/// The change in a component's status since the previous attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Nothing,
    /// The component started failing, or its error changed.
    Fails,
    Works,
}

#[derive(Clone, Debug, Default)]
pub struct DiskTroubles(Arc<Mutex<BTreeMap<String, (Errno, DiskTrouble)>>>);

impl DiskTroubles {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Errno, DiskTrouble)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn list(&self) -> Vec<DiskTrouble> {
        self.lock().values().map(|(_, trouble)| trouble.clone()).collect()
    }

    pub fn failed(&self, what: &str, error: &StorageError) -> Change {
        // Compare only the error code, because the path may differ between attempts.
        let errno = Errno::from_io_error(&error.error).unwrap_or(Errno::IO);
        let disk_full = error.is_disk_full();
        let trouble = DiskTrouble { what: what.to_owned(), disk_full, error: error.to_string() };
        let before = self.lock().insert(what.to_owned(), (errno, trouble));
        if before.is_some_and(|(before, _)| before == errno) { Change::Nothing } else { Change::Fails }
    }

    pub fn works(&self, what: &str) -> Change {
        if self.lock().remove(what).is_some() { Change::Works } else { Change::Nothing }
    }

    pub fn note(&self, what: &str, outcome: &Result<(), StorageError>) -> Change {
        match outcome {
            Ok(()) => self.works(what),
            Err(error) => self.failed(what, error),
        }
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
        assert_eq!(disk_errors.failed("log", &error("1", Errno::NOSPC)), Change::Fails);
        assert_eq!(disk_errors.failed("log", &error("2", Errno::NOSPC)), Change::Nothing);
        assert!(disk_errors.list()[0].disk_full && disk_errors.list()[0].error.starts_with("2: cannot write"));
        assert_eq!(disk_errors.failed("log", &error("2", Errno::IO)), Change::Fails);
        assert_eq!(disk_errors.note("other", &Ok(())), Change::Nothing);
        assert!(!disk_errors.list()[0].disk_full);
        assert_eq!((disk_errors.note("log", &Ok(())), disk_errors.list()), (Change::Works, vec![]));
    }
}
