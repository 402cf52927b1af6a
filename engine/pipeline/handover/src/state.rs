//! The state that a run leaves to the next one, in a memory file that is passed along with the sockets.
//!
//! The file holds one line of JSON, followed by the deduplication ids. A run rewrites the line as a checkpoint, and
//! writes everything once it has drained. Unknown fields are ignored and missing ones are empty, so that any two
//! releases with the same [`VERSION`] can follow each other. A release refuses a newer state.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use eventstream_collect::decoding::CarriedInput;
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::inputs::{CarriedFeed, CarriedSenders};
use eventstream_storage::version;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

pub const VERSION: u64 = 1;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub run_id: String,
    /// Whether the run drained. If not, this is its last checkpoint before it crashed.
    pub is_final: bool,
    /// The last time at which the run is known to have read its sockets, on the monotonic clock.
    pub stopped_ns: Nanos,
    /// Events that the drain could not write to the log or did not complete in time.
    pub lost_events: u64,
    /// The part of `lost_events` that is in the spool, and is lost only if the next release does not know spools.
    pub spooled_events: u64,
    /// Another such part, which no handler has seen. It has its own file.
    pub unhandled_events: u64,
    /// Whether the run had an application's handlers.
    pub has_custom_handlers: bool,
    /// Whether a handler may not have saved its state.
    pub has_unsaved_handlers: bool,
    /// Whether `storage.directory` no longer led to the directory in use.
    pub is_directory_replaced: bool,
    /// The number of times that each device with XDP had lost its carrier.
    pub carrier_losses: BTreeMap<String, u32>,
    /// For each input that is down, the Unix time since which its sockets have not been read.
    pub backlogs: BTreeMap<String, i64>,
    /// The seed of the topic hash that selects a worker.
    pub hash_seed: Option<u64>,
    /// Whether an operator had paused the run.
    pub is_paused: bool,
    /// The interface and number of each queue in zero-copy mode.
    pub zero_copy_queues: BTreeSet<(String, u32)>,
    /// The interface index and name of each offload that XDP has turned off, and that the last run must restore.
    pub suspended_offloads: Vec<(u32, String)>,
    /// The time at which the run stopped using AF_XDP, if it used it.
    pub xdp_stopped_ns: Option<Nanos>,
    /// The kernel's drop count of each UDP socket, as far as the run's ledger has counted it.
    pub counted_drops: BTreeMap<String, u32>,
    pub connections: ConnectionCounts,
    /// The templates, held data and gauges of each decoding input.
    pub inputs: BTreeMap<String, CarriedInput>,
    /// The sequence numbers of each input that has them.
    pub feeds: Vec<CarriedFeed>,
    /// The senders of each input.
    pub senders: Vec<CarriedSenders>,
    /// The cache of reverse DNS names.
    pub dns_names: Vec<(std::net::IpAddr, String)>,
    /// Present if `ids` is the table of release 0.6.0.
    pub dedup: Option<FormerDedup>,
    /// The bytes after the line, which are the run's event ids.
    #[serde(skip)]
    pub ids: Vec<u8>,
}

/// The outcomes of a run's TCP senders.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionCounts {
    /// Connections that are queued for the next run.
    pub passed: u64,
    /// Connections that were closed although their senders were still using them.
    pub interrupted: u64,
}

/// The settings under which the ids of release 0.6.0 are valid.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerDedup {
    /// The key of the topic hash, if ids were scoped to their topic.
    pub topic_secret: Option<[u64; 2]>,
    /// The settings that determine which ids the table holds, as JSON.
    pub settings: String,
}

impl State {
    pub fn create_file() -> io::Result<File> {
        Ok(memfd_create("eventstream-state", MemfdFlags::CLOEXEC)?.into())
    }

    /// Fails with [`io::ErrorKind::Unsupported`] if the format is newer.
    pub fn read(file: &File) -> io::Result<Self> {
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let end = memchr::memchr(b'\n', &bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        version::check_json(&bytes[..end], VERSION)?;
        let mut state: Self = serde_json::from_slice(&bytes[..end])?;
        bytes.drain(..=end);
        state.ids = bytes;
        Ok(state)
    }

    pub fn write(&self, file: &File) -> io::Result<()> {
        #[derive(Serialize)]
        struct Versioned<'s> {
            version: u64,
            #[serde(flatten)]
            state: &'s State,
        }
        let mut line = serde_json::to_vec(&Versioned { version: VERSION, state: self })?;
        line.push(b'\n');
        file.write_all_at(&line, 0)?;
        file.write_all_at(&self.ids, line.len() as u64)?;
        file.set_len((line.len() + self.ids.len()) as u64)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn read(line: &str) -> io::Result<State> {
        let file = State::create_file()?;
        file.write_all_at(format!("{line}\n").as_bytes(), 0)?;
        State::read(&file)
    }

    fn assert_includes(new: &Value, old: &Value) {
        match old {
            Value::Object(old) => old.iter().for_each(|(key, old)| assert_includes(&new[key], old)),
            Value::Array(old) => old.iter().enumerate().for_each(|(index, old)| assert_includes(&new[index], old)),
            old => assert_eq!(new, old),
        }
    }

    #[test]
    fn a_released_state_is_written_back_with_all_its_fields() {
        let (released, file) = (include_str!("state-0.1.0.json"), State::create_file().unwrap());
        read(released).unwrap().write(&file).unwrap();
        let written: Value = serde_json::from_reader(file).unwrap();
        assert_includes(&written, &serde_json::from_str(released).unwrap());
        assert_eq!(written["version"], VERSION);
    }

    #[test]
    fn fields_may_be_missing_or_unknown_but_the_format_may_not_be_newer() {
        assert!(read(r#"{"version":1,"is_final":true,"dedup":{},"inputs":{"a":{"x":1}},"x":[]}"#).unwrap().is_final);
        assert!(read(r#"{"inputs":7,"version":2}"#).is_err_and(|error| error.kind() == io::ErrorKind::Unsupported));
    }
}
