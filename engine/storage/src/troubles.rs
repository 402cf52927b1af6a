//! What cannot be written to disk at the moment: for the log, which says it once, and for whoever asks how the engine is.
//!
//! - **Threads**: the log writer's notes failures; any thread reads them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::error::StorageError;

/// One thing that the disk does not take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTrouble {
    /// `event log STREAM`, or `dead letters`.
    pub what: String,
    pub disk_full: bool,
    pub error: String,
}

/// What has changed since the last attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Nothing,
    /// It fails, or it fails in another way.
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
        // The path may be that of another file each time.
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
    fn a_failure_is_news_once_and_again_when_it_is_another() {
        let troubles = DiskTroubles::default();
        let error = |file: &str, errno: Errno| StorageError::new(Path::new(file), "write", errno.into());
        assert_eq!(troubles.failed("log", &error("1", Errno::NOSPC)), Change::Fails);
        assert_eq!(troubles.failed("log", &error("2", Errno::NOSPC)), Change::Nothing);
        assert!(troubles.list()[0].disk_full && troubles.list()[0].error.starts_with("2: cannot write"));
        assert_eq!(troubles.failed("log", &error("2", Errno::IO)), Change::Fails);
        assert_eq!(troubles.note("other", &Ok(())), Change::Nothing);
        assert!(!troubles.list()[0].disk_full);
        assert_eq!((troubles.note("log", &Ok(())), troubles.list()), (Change::Works, vec![]));
    }
}
