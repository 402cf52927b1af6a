//! Reaches a data directory by its identity, so that a later mount or rename cannot send writes to another one.
//!
//! The engine keeps the directory open, and all its paths start with `/proc/self/fd/N`. That covers every file
//! operation, in whichever crate it is. Messages use [`shown`] to name the configured path instead.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use eventstream_core::runtime::lock;

/// The configured path and the directory of each pinned path. An entry outlives its pin, for errors that are printed
/// later.
static PINS: Mutex<BTreeMap<PathBuf, (PathBuf, Weak<File>)>> = Mutex::new(BTreeMap::new());

/// An open directory. Its path is valid until this is dropped.
#[derive(Debug)]
pub struct PinnedDirectory {
    path: PathBuf,
    _directory: Arc<File>,
}

impl PinnedDirectory {
    /// Pins the directory at `configured`, which must contain the open file `lock`. Fails without `/proc`.
    pub fn open(configured: &Path, lock_file: &File) -> io::Result<Self> {
        let directory = Arc::new(File::open(configured)?);
        let path = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        if !is_same_file(&path.join("lock").metadata()?, &lock_file.metadata()?) {
            return Err(io::Error::other("it was replaced during the start"));
        }
        lock(&PINS).insert(path.clone(), (configured.to_owned(), Arc::downgrade(&directory)));
        Ok(Self { path, _directory: directory })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns `path` as the operator knows it.
pub fn shown(path: &Path) -> PathBuf {
    let translate = |(pinned, (configured, _)): (&PathBuf, &(PathBuf, _))| {
        Some(configured.iter().chain(path.strip_prefix(pinned).ok()?).collect())
    };
    lock(&PINS).iter().find_map(translate).unwrap_or_else(|| path.to_owned())
}

/// Splits a pinned path into its directory and the rest, for a frequent call: resolving `/proc` takes microseconds.
pub fn split(path: &Path) -> Option<(Arc<File>, PathBuf)> {
    let pins = lock(&PINS);
    pins.iter()
        .find_map(|(pinned, (_, directory))| Some((directory.upgrade()?, path.strip_prefix(pinned).ok()?.into())))
}

pub fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}
