//! Saves a state file, once or whenever it changes.
//!
//! - **Thread**: the owner decides when to save. A short-lived thread writes, because the disk may hang.
//! - **Overload**: after a failed write, the old file stays, and the write is repeated. A large file is written less
//!   often, so that it does not take the disk from the event log.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::runtime::threads::{self, ThreadWork};
use serde::Serialize;

use crate::directory::DataDirectory;
use crate::error::StorageError;
use crate::inventory::expect_file;
use crate::state_file::StateFile;

impl<T: Serialize> StateFile<T> {
    /// Replaces the file, and returns its size.
    pub fn save(&self, directory: &DataDirectory, contents: &T) -> Result<usize, StorageError> {
        self.save_text(directory, &self.encode(contents))
    }

    fn save_text(&self, directory: &DataDirectory, text: &str) -> Result<usize, StorageError> {
        directory.replace(self.name, text)?;
        if self.is_irreplaceable {
            expect_file(&directory.path().join(self.name), 1);
        }
        Ok(text.len())
    }
}

/// `V` identifies a version of the contents.
pub struct Saver<V> {
    file: StateFile,
    pub directory: Arc<DataDirectory>,
    /// The average rate of writing.
    bytes_per_s: f64,
    /// The version in the file.
    pub saved: V,
    /// The reason why the last write failed.
    pub error: Option<String>,
    started: Option<Instant>,
    /// The time after `started` for which the size of the file rules out another write.
    pause: Duration,
    writer: Option<(V, JoinHandle<Result<usize, StorageError>>)>,
}

impl<V: PartialEq> Saver<V> {
    pub fn new(file: StateFile, directory: Arc<DataDirectory>, bytes_per_s: f64, saved: V) -> Self {
        Self { file, directory, bytes_per_s, saved, error: None, started: None, pause: Duration::ZERO, writer: None }
    }

    /// Returns whether a write may start, at least `interval` after the previous one.
    pub fn is_due(&mut self, interval: Duration) -> bool {
        self.is_idle() && self.started.is_none_or(|started| started.elapsed() >= interval.max(self.pause))
    }

    /// Returns whether no write is running.
    pub fn is_idle(&mut self) -> bool {
        if self.writer.as_ref().is_some_and(|(_, writer)| writer.is_finished()) {
            self.join();
        }
        self.writer.is_none()
    }

    /// Returns whether the file may lack this version.
    pub fn lacks(&self, version: &V) -> bool {
        *version != self.saved || self.error.is_some()
    }

    /// Starts to write the text that `encode` returns. No write may be running.
    pub fn start(&mut self, version: V, encode: impl FnOnce() -> io::Result<String> + Send + 'static) {
        let (file, directory) = (self.file, self.directory.clone());
        let write = move || {
            threads::begin(ThreadWork::Files);
            let text = encode().map_err(StorageError::at(&directory.path().join(file.name), "write"))?;
            file.save_text(&directory, &text)
        };
        (self.started, self.pause) = (Some(Instant::now()), Duration::ZERO);
        match std::thread::Builder::new().name(self.file.name.into()).spawn(write) {
            Ok(writer) => self.writer = Some((version, writer)),
            Err(error) => self.fail(StorageError::new(Path::new(self.file.name), "write", error)),
        }
    }

    /// Waits for the running write.
    pub fn join(&mut self) {
        let Some((version, writer)) = self.writer.take() else { return };
        let panicked = |_| Err(StorageError::invalid(Path::new(self.file.name), "write", "the writer panicked"));
        match writer.join().unwrap_or_else(panicked) {
            Ok(bytes) => {
                self.pause = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s);
                (self.saved, self.error) = (version, None);
            }
            Err(error) => self.fail(error),
        }
    }

    fn fail(&mut self, error: StorageError) {
        if self.error.replace(error.to_string()).is_none() {
            self.file.warn_unsaved(&error);
        }
    }
}
