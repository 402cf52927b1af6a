//! A single measurement: starts a receiver, sends load to it, and collects its counts and resource usage.

mod cluster;
mod datagrams;
mod overload;
mod records;
mod stream;

use std::fs;
use std::path::{Path, PathBuf};

use eventstream_support::process::{Process, child_command};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::Link;
use eventstream_support::{Error, Result};
use serde_json::Value;

pub use self::datagrams::of_walk;
use super::candidate::{Candidate, Persistence, Receiver};
use super::case::{Load, Payload};
use super::engine::{Engine, LOG_FILE};
use super::metric::Round;
use super::{Cpus, Programs, child};

/// The environment shared by all measurements of a run.
#[derive(Debug)]
pub struct Environment<'a> {
    pub programs: &'a Programs,
    pub link: &'a Link,
    pub cpus: Cpus,
    /// Directory for the receiver's files. It is recreated for each measurement.
    pub directory: PathBuf,
    pub stop: &'a Stop,
}

impl Environment<'_> {
    pub fn measure(&self, load: Load, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let failed = |error| Error::of_io(&self.directory.to_string_lossy(), &error);
        fs::create_dir(&self.directory).map_err(failed)?;
        let round = match (load, candidate.receiver) {
            (Load::Datagrams { payload, per_s }, _) => self.datagrams(payload, per_s, false, candidate, seconds),
            (Load::Raw(_) | Load::Broadcast, _) => {
                Err(Error::failed("this load is measured for all candidates at once"))
            }
            (Load::Timed { per_s }, _) => self.datagrams(Payload::Frames(1), Some(per_s), true, candidate, seconds),
            (Load::Records { work, per_s }, _) => self.records(work, per_s, candidate, seconds),
            (Load::Overload(overload), _) => self.overload(overload, candidate, seconds),
            (Load::Stream(stream), Receiver::Disk(writes)) => self.disk(writes, &stream, seconds),
            (Load::Stream(stream), _) => self.stream(&stream, candidate, seconds),
        };
        let round = round.and_then(Round::checked).map_err(|error| with_log(&self.directory, error));
        fs::remove_dir_all(&self.directory).map_err(failed)?;
        if candidate.persistence != Persistence::Nothing
            || matches!(candidate.receiver, Receiver::Disk(_) | Receiver::Cluster(_))
        {
            // Flush the deletion now, so that it does not affect the next measurement.
            let _ =
                fs::File::open(self.directory.parent().unwrap_or(Path::new("/"))).and_then(|parent| parent.sync_all());
        }
        round
    }

    /// Starts a minimal receiver on the receiver's CPU. Only the mode `store` writes a file.
    pub fn walk(&self, mode: &str, iface: &str, port: u16) -> Result<Process> {
        let mut command = child_command(&self.programs.walk);
        command.args([mode, "--iface", iface, "--cpu", &self.cpus.receiver.to_string(), "--port", &port.to_string()]);
        command.arg("--file").arg(self.directory.join("datagrams"));
        child::start(command, self.stop)
    }

    /// Returns the parameters of an engine whose data thread runs on the receiver's CPU.
    pub fn engine<'a>(&'a self, candidate: &'a Candidate, port: u16) -> Engine<'a> {
        Engine {
            program: &self.programs.eventstream,
            directory: self.directory.clone(),
            iface: self.link.iface.clone(),
            cpu: self.cpus.receiver,
            port,
            candidate,
            cluster: String::new(),
            other_input: None,
            is_confined: false,
        }
    }
}

/// Appends the last lines that an engine logged in `directory`, if one was the receiver.
pub fn with_log(directory: &Path, error: Error) -> Error {
    let Ok(log) = fs::read_to_string(directory.join(LOG_FILE)) else { return error };
    let lines: Vec<&str> = log.lines().collect();
    Error::failed(format!(
        "{error}; the engine's last messages:\n{}",
        lines[lines.len().saturating_sub(5)..].join("\n")
    ))
}

/// Returns the number of events that were read back. Fails if the engine's ledger has another number.
pub fn same_count(processed: u64, read_back: u64) -> Result<u64> {
    if processed == read_back {
        return Ok(read_back);
    }
    Err(Error::failed(format!("the ledger has {processed} processed events, but {read_back} can be read back")))
}

/// The JSON report that `blast`, `walk` and `publish` print as their last line.
pub struct Report(Value);

impl Report {
    pub fn of(output: &[String]) -> Self {
        Self(output.last().and_then(|line| serde_json::from_str(line).ok()).unwrap_or_default())
    }

    pub fn number(&self, key: &str) -> Result<f64> {
        self.0[key].as_f64().ok_or_else(|| Error::failed(format!("`{key}` is missing from the report {}", self.0)))
    }

    pub fn count(&self, key: &str) -> Result<u64> {
        self.number(key).map(|number| number as u64)
    }
}
