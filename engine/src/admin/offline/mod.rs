//! Commands on a data directory that no engine uses: inspect, verify, export and import.
//!
//! Each command is a process of its own and holds the directory's lock while it runs; it refuses a directory that is locked. Exit
//! codes: 0, done; 1, something is damaged or missing; 2, the command failed.

mod dlq;
mod dlq_running;
pub(super) mod json;
mod log;
mod log_export;
mod log_import;
mod progress;
mod recover;
mod time;
mod unfinished;

pub use dlq::DlqCommand;
pub use log::LogCommand;
pub(super) use recover::recover;

use std::path::Path;

use crate::storage::directory::{DataDirectory, Owner};

/// The result of a command that could run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Whole,
    Damaged,
}

impl Verdict {
    const fn of(damaged: bool) -> Self {
        if damaged { Self::Damaged } else { Self::Whole }
    }
}

fn locked(directory: &Path, command: &str) -> Result<DataDirectory, String> {
    DataDirectory::lock(directory, Owner::this(format!("eventstream {command}"), "")).map_err(|error| error.to_string())
}

fn is_of_cluster(directory: &DataDirectory) -> bool {
    directory.path().join(crate::cluster::NAME).is_dir()
}

/// Keeps the output of a `log` command from being taken for all that a cluster's node has.
fn note_replicated(directory: &DataDirectory) {
    if is_of_cluster(directory) {
        eprintln!(
            "eventstream: the replicated stream is left out. While the engine runs, `eventstream tail` reads it and `eventstream cluster verify` checks it"
        );
    }
}

/// A reader that closes early, such as `head`, is no error.
fn printed(result: std::io::Result<()>) -> Result<(), String> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        result => result.map_err(|error| format!("standard output: {error}")),
    }
}
