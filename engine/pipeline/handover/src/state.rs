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
use eventstream_core::dedup::{ClaimState, DedupTable, EventId, Outcome};
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::inputs::{CarriedFeed, CarriedSenders};
use eventstream_storage::version;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

pub const VERSION: u64 = 1;

/// Size of a saved id: the id, its claim time, and whether its event was dead-lettered.
const ID_BYTES: usize = 16 + 8 + 1;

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
    /// Present if the file contains the deduplication table.
    pub dedup: Option<SavedDedup>,
    #[serde(skip)]
    pub ids: SavedIds,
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

/// The settings under which the saved ids are valid.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedDedup {
    /// The key of the topic hash, if ids were scoped to their topic.
    pub topic_secret: Option<[u64; 2]>,
    /// The same for SipHash, which a run uses if it has inherited that key from 0.5.0.
    pub secret: Option<[u64; 2]>,
    /// The settings that determine which ids the table holds, in a form that is only compared.
    pub settings: String,
}

/// The entries of a deduplication table.
#[derive(Default)]
pub struct SavedIds(Vec<[u8; ID_BYTES]>);

impl SavedIds {
    /// Copies the ids of completed events. Dead-lettered ids are included only if the dead letters are on disk.
    pub fn of(table: &DedupTable, now: Nanos, has_dead_letters: bool) -> Self {
        let mut ids = Vec::new();
        if table.stats().occupied > 0 {
            table.visit(now, |id, state, claimed_ns| {
                let is_dead_lettered = state == ClaimState::DeadLettered;
                if state == ClaimState::Done || is_dead_lettered && has_dead_letters {
                    let mut entry = [u8::from(is_dead_lettered); ID_BYTES];
                    entry[..16].copy_from_slice(&id.0);
                    entry[16..24].copy_from_slice(&claimed_ns.to_le_bytes());
                    ids.push(entry);
                }
            });
        }
        Self(ids)
    }

    /// Returns each id with its claim time and outcome, oldest first.
    pub fn into_sorted(self) -> Vec<(EventId, Nanos, Outcome)> {
        let decode = |entry: &[u8; ID_BYTES]| {
            let (id, rest) = entry.split_first_chunk()?;
            let outcome = if entry[ID_BYTES - 1] == 0 { Outcome::Done } else { Outcome::DeadLettered };
            Some((EventId(*id), Nanos::from_le_bytes(*rest.first_chunk()?), outcome))
        };
        let mut ids: Vec<_> = self.0.iter().filter_map(decode).collect();
        // The table consists of a few sorted runs, which a stable sort merges quickly.
        ids.sort_by_key(|(_, claimed_ns, _)| *claimed_ns);
        ids
    }
}

impl State {
    pub fn create_file() -> io::Result<File> {
        Ok(memfd_create("eventstream-state", MemfdFlags::CLOEXEC)?.into())
    }

    /// Takes the deduplication table out of the state, if it was saved.
    pub fn take_ids(&mut self) -> Option<(SavedDedup, SavedIds)> {
        Some((self.dedup.take()?, std::mem::take(&mut self.ids)))
    }

    /// Fails with [`io::ErrorKind::Unsupported`] if the format is newer.
    pub fn read(file: &File) -> io::Result<Self> {
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let end = memchr::memchr(b'\n', &bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        version::check_json(&bytes[..end], VERSION)?;
        let mut state: Self = serde_json::from_slice(&bytes[..end])?;
        if state.dedup.is_some() {
            state.ids = SavedIds(bytes[end + 1..].as_chunks().0.to_vec());
        }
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
        let ids = self.ids.0.as_flattened();
        line.push(b'\n');
        file.write_all_at(&line, 0)?;
        file.write_all_at(ids, line.len() as u64)?;
        file.set_len((line.len() + ids.len()) as u64)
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
