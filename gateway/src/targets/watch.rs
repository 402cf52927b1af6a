//! Detects rotated credentials for the clients that keep them. The other targets read theirs for each connection or
//! request.

use std::path::{Path, PathBuf};

use crate::config::{FileVersion, file_version};

const LOG_TARGET: &str = "eventstream_gateway::target::watch";
pub const UNUSABLE_FILES: &str = "the changed credentials are unusable, so the previous ones stay in use";

pub struct FileWatch(Vec<(PathBuf, FileVersion)>);

impl FileWatch {
    /// Call this before reading the files, so that no change is missed.
    pub fn new<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Self {
        Self(paths.into_iter().map(|path| (path.to_owned(), file_version(path))).collect())
    }

    /// Returns whether any file has changed since the last call. This costs one system call for each file.
    pub fn has_changed(&mut self) -> bool {
        let mut has_changed = false;
        for (path, known) in &mut self.0 {
            let current = file_version(path);
            has_changed |= std::mem::replace(known, current) != current;
        }
        has_changed
    }
}

/// This also happens briefly during a rotation, between the replacement of a certificate and that of its key.
pub fn warn_of_unusable_files(error: &str) {
    tracing::warn!(target: LOG_TARGET, error, "{UNUSABLE_FILES}");
}
