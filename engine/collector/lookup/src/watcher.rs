//! The `lookups` thread, which reads a table's file again when it changes.
//!
//! It polls, because notifications miss replaced links and network file systems. A slow disk delays only this thread.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use crate::TableFile;

/// A file must also stay the same for this long, so that it is not read while it is being written.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A handle to the thread. Dropping it stops the thread, without waiting for it.
#[derive(Default)]
pub struct Watcher {
    files: Vec<Arc<TableFile>>,
    stop: Option<Sender<()>>,
}

impl Watcher {
    /// Watches `files` instead of the previous ones. The thread inherits the caller's CPUs.
    pub fn follow(&mut self, files: Vec<Arc<TableFile>>, confine: fn()) -> io::Result<()> {
        if files == self.files {
            return Ok(());
        }
        let ((stop, stopped), own) = (mpsc::channel(), files.clone());
        let run = move || {
            confine();
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                own.iter().for_each(|file| file.poll());
            }
        };
        if !files.is_empty() {
            std::thread::Builder::new().name("lookups".into()).spawn(run)?;
        }
        (self.files, self.stop) = (files, Some(stop));
        Ok(())
    }
}
