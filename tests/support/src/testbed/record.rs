//! Tracks testbed ownership across processes, including those that crash.
//!
//! Each testbed has a file that its owner keeps locked. The kernel releases the lock when the owner exits, so there is
//! no PID that could be reused. The file lists the resources to remove. A separate lock serializes creation and removal
//! across processes.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::{Error, Result};

pub const DIRECTORY: &str = "/run/eventstream/testbeds";

/// An exclusive lock for creating and removing testbeds, released on drop.
#[derive(Debug)]
pub struct Turn {
    dir: PathBuf,
    _lock: File,
}

/// A testbed's record file, which stays locked while the testbed is in use.
#[derive(Debug)]
pub struct Record {
    path: PathBuf,
    file: File,
}

impl Turn {
    pub fn wait_for(dir: &Path) -> Result<Self> {
        let text = |error| Error::of_io(&dir.display().to_string(), &error);
        fs::create_dir_all(dir).map_err(text)?;
        let lock = open(&dir.join("lock")).map_err(text)?;
        lock.lock().map_err(text)?;
        Ok(Turn { dir: dir.to_path_buf(), _lock: lock })
    }

    /// Claims a name. Returns `None` if it is in use or a dead owner left its record behind.
    pub fn claim(&self, name: &str) -> Result<Option<Record>> {
        let path = self.dir.join(format!("{name}.json"));
        if path.exists() {
            return Ok(None);
        }
        let text = |error| Error::of_io(&path.display().to_string(), &error);
        let file = open(&path).map_err(text)?;
        file.try_lock().map_err(|error| Error::failed(format!("{}: {error}", path.display())))?;
        Ok(Some(Record { path, file }))
    }

    /// Locks and returns the records whose owners have exited.
    pub fn leftovers(&self) -> Result<Vec<(Record, Value)>> {
        let mut found = Vec::new();
        for path in files(&self.dir) {
            let Ok(mut file) = open(&path) else { continue };
            match file.try_lock() {
                Ok(()) => {
                    let content = read(&mut file);
                    found.push((Record { path, file }, content));
                }
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => {
                    return Err(Error::of_io(&path.display().to_string(), &error));
                }
            }
        }
        Ok(found)
    }
}

impl Record {
    pub fn write(&mut self, content: &Value) -> Result<()> {
        write!(self.file, "{content}")
            .and_then(|()| self.file.flush())
            .map_err(|error| Error::of_io(&self.path.display().to_string(), &error))
    }

    /// Deletes the record. Call this only after the whole testbed has been removed.
    pub fn remove(self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the contents of the records whose owners are running.
pub fn living(dir: &Path) -> Vec<Value> {
    let mut found = Vec::new();
    for path in files(dir) {
        // A shared lock fails only while an owner holds the exclusive lock, so concurrent readers do not interfere.
        if let Ok(mut file) = File::open(&path)
            && matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
        {
            found.push(read(&mut file));
        }
    }
    found
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "json")).collect();
    paths.sort();
    paths
}

fn open(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Reads a record. The result is null if the owner died between creating and writing it.
fn read(file: &mut File) -> Value {
    let mut text = String::new();
    let _ = file.rewind().and_then(|()| file.read_to_string(&mut text));
    serde_json::from_str(&text).unwrap_or(Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_name_is_claimed_once_and_its_owner_is_seen_alive() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("records");
        let turn = Turn::wait_for(&dir).unwrap();
        let mut record = turn.claim("a").unwrap().unwrap();
        record.write(&json!({"iface": "x"})).unwrap();
        assert!(turn.claim("a").unwrap().is_none());
        assert!(turn.leftovers().unwrap().is_empty());
        assert_eq!(living(&dir), vec![json!({"iface": "x"})]);
        record.remove();
        assert!(living(&dir).is_empty());
        assert!(turn.claim("a").unwrap().is_some());
    }

    #[test]
    fn a_record_whose_owner_is_gone_is_left_over() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("records");
        let turn = Turn::wait_for(&dir).unwrap();
        let mut record = turn.claim("a").unwrap().unwrap();
        record.write(&json!(1)).unwrap();
        drop(record);
        drop(turn.claim("b").unwrap());
        assert!(living(&dir).is_empty());
        assert!(turn.claim("a").unwrap().is_none());
        let contents: Vec<Value> = turn.leftovers().unwrap().into_iter().map(|(_, content)| content).collect();
        assert_eq!(contents, vec![json!(1), Value::Null]);
    }
}
