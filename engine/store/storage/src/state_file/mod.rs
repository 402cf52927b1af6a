//! The small files in which a run leaves state for the next one. Most are one [checked line](crate::checked_line).
//!
//! - **Invariant**: a data directory does not open if a file has a newer format, so no such file is deleted or replaced.

mod table;

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::marker::PhantomData;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{StorageError, read_if_present};
use crate::{checked_line, version};

const LOG_TARGET: &str = "eventstream::storage::state";

/// A file in the data directory that holds a `T`.
#[derive(Clone, Copy)]
pub struct StateFile<T = ()> {
    pub name: &'static str,
    /// The value of the key `format`. A file without that key has version 1.
    format: Option<u64>,
    /// Whether the engine cannot rebuild the file. The inventory then reports its loss.
    pub(crate) is_irreplaceable: bool,
    /// Whether a backup copies the file as it is.
    pub(crate) is_in_backups: bool,
    /// The contents, and the consequence of losing them, for messages.
    subject: &'static str,
    loss: &'static str,
    contents: PhantomData<fn() -> T>,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    #[serde(alias = "version")]
    format: u64,
    #[serde(flatten)]
    contents: T,
}

impl<T: DeserializeOwned> StateFile<T> {
    /// Returns `None` if the file is missing.
    pub fn read(&self, root: &Path) -> Result<Option<T>, StorageError> {
        let path = root.join(self.name);
        let Some(bytes) = read_if_present(&path)? else { return Ok(None) };
        let contents = checked_line::decode(bytes.trim_ascii_end());
        contents.map(Some).ok_or_else(|| StorageError::invalid(&path, "read", "it is corrupt"))
    }

    /// Like [`read`](Self::read), but logs an error with its consequence.
    pub fn load(&self, root: &Path) -> Option<T> {
        self.read(root).unwrap_or_else(|error| {
            self.warn_unreadable(&error);
            None
        })
    }
}

impl<T: Serialize> StateFile<T> {
    pub fn encode(&self, contents: &T) -> String {
        match self.format {
            Some(format) => checked_line::encode(&Versioned { format, contents }),
            None => checked_line::encode(contents),
        }
    }
}

impl<T> StateFile<T> {
    pub fn warn_unreadable(&self, error: &StorageError) {
        tracing::warn!(target: LOG_TARGET, %error, "cannot read {}; {}", self.subject, self.loss);
    }

    pub fn warn_unsaved(&self, error: &StorageError) {
        tracing::warn!(target: LOG_TARGET, %error, "cannot save {}; after a restart, {}", self.subject, self.loss);
    }

    /// Returns the version of an intact file that does not start with the known one.
    fn other_version(&self, path: &Path) -> Option<u64> {
        let mut file = BufReader::new(File::open(path).ok()?);
        let known = format!("{{\"format\":{},", self.format.unwrap_or(1));
        if file.fill_buf().ok()?.get("checksum ".len()..)?.starts_with(known.as_bytes()) {
            return None;
        }
        let line = file.split(b'\n').next()?.ok()?;
        checked_line::decode::<Versioned<()>>(line.trim_ascii_end()).map(|line| line.format)
    }
}

/// Fails if a newer release has written one of the files in a format that this one does not know.
pub(crate) fn refuse_newer(root: &Path) -> Result<(), StorageError> {
    // An engine starts without `templates` if they are newer.
    StateFile::ALL.iter().filter(|file| file.name != <StateFile>::TEMPLATES.name).try_for_each(|file| {
        let path = root.join(file.name);
        version::check(file.other_version(&path).unwrap_or(0), file.format.unwrap_or(1)).map_err(|error| {
            let message = format!("{error}, or move the file away, in which case {}", file.loss);
            StorageError::new(&path, "read", std::io::Error::new(error.kind(), message))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;
    use crate::directory::{DataDirectory, Owner};

    #[test]
    fn a_directory_with_a_newer_file_does_not_open() {
        for name in StateFile::ALL.iter().map(|file| file.name).filter(|name| *name != "templates") {
            let root = tempfile::tempdir().unwrap();
            let open = || DataDirectory::lock_or_make(root.path(), Owner::this("a test", "")).map(drop);
            open().unwrap();
            fs::create_dir(root.path().join("subscriptions")).unwrap();
            let newer = checked_line::encode(&json!({"a": [7], "format": 8}));
            fs::write(root.path().join(name), &newer).unwrap();
            for error in [open(), DataDirectory::open_read_only(root.path()).map(drop)].map(Result::unwrap_err) {
                assert!(error.path.ends_with(name) && error.to_string().contains("format version 8"), "{error}");
            }
            // A flipped bit is corruption, which the file's reader reports.
            fs::write(root.path().join(name), newer.replace(":8", ":9")).unwrap();
            open().unwrap();
        }
    }

    #[test]
    fn the_version_is_the_first_key_of_the_files_that_have_one() {
        assert!(StateFile::<Value>::SENDERS.encode(&json!({"a": 1})).ends_with(" {\"format\":1,\"a\":1}\n"));
        assert!(StateFile::<u64>::TOPIC_SEED.encode(&7).ends_with(" 7\n"));
    }
}
