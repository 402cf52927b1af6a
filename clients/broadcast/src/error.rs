//! The reasons why a buffer cannot be read.

use std::path::PathBuf;
use std::{fmt, io};

/// A buffer that cannot be read.
#[derive(Debug)]
#[non_exhaustive]
pub struct Error {
    /// The buffer's file.
    pub path: PathBuf,
    /// The reason.
    pub cause: Cause,
}

/// The reason for an [`Error`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Cause {
    /// The file cannot be opened or mapped.
    Io(io::Error),
    /// The file is shorter than its header requires.
    Truncated,
    /// The file is not a broadcast buffer.
    Foreign,
    /// The file has this format version, which is newer than the reader.
    Newer(u32),
    /// The file contains a size or a position that no engine writes.
    Corrupt,
    /// The path leads through a mount of a deleted file or directory, so the engine's next file cannot appear there.
    StaleMount,
}

impl From<io::Error> for Cause {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read the broadcast buffer {}: ", self.path.display())?;
        match &self.cause {
            Cause::Io(error) => match error.kind() {
                io::ErrorKind::NotFound => write!(f, "{error}; start an engine that lists it under `broadcast`"),
                io::ErrorKind::PermissionDenied => write!(f, "{error}; the user must be in the file's group"),
                _ => error.fmt(f),
            },
            Cause::Truncated => f.write_str("the file is truncated"),
            Cause::Foreign => f.write_str("the file is not a broadcast buffer"),
            Cause::Newer(version) => write!(f, "the file has the newer format version {version}; upgrade this reader"),
            Cause::Corrupt => f.write_str("the file is corrupt"),
            Cause::StaleMount => f.write_str(
                "the file or its directory was replaced, but the old one is still mounted here; mount a directory that \
                 stays, and not the file, and restart this reader",
            ),
        }
    }
}

impl std::error::Error for Error {}
