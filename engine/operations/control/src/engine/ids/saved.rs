//! The form in which event ids pass to the next run, in a takeover and in the file `ids`.
//!
//! ```text
//!   a checked line with the header │ the snapshot of the workers' table │ that of the cluster's, if any
//! ```

use std::collections::BTreeMap;

use eventstream_config::Config;
use eventstream_core::dedup::Scope;
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::checked_line;
use eventstream_storage::log::Position;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    /// The secret of the hashes in the snapshots.
    pub secret: [u64; 2],
    pub settings: String,
    pub unix_ns: u64,
    /// Whether the run had drained.
    pub is_final: bool,
    /// The end of each stream before and after the snapshot. The snapshot has the ids of all records before the first
    /// position, and none of an event that was stored from the second on.
    pub streams: BTreeMap<String, [Position; 2]>,
    /// The log time up to which the cluster's table has followed numbers.
    pub followed_ns: u64,
    local_bytes: usize,
    /// The CRC32C of both snapshots.
    checksum: u32,
}

pub(crate) struct SavedIds {
    pub header: Header,
    /// This is empty if the run has had no ids.
    pub local: Vec<u8>,
    pub cluster: Vec<u8>,
}

/// Returns the settings that determine which ids a table holds, in a form that is only compared.
pub(crate) fn settings(config: &Config) -> String {
    let inputs: Vec<_> = config.inputs.iter().filter(|input| input.id.is_some()).collect();
    let all = (&config.dedup, &config.topics, inputs, &config.storage.directory);
    without_capacity(&serde_json::to_string(&all).unwrap_or_default())
}

/// Removes the limit from such settings, because it does not change the meaning of the ids.
pub(crate) fn without_capacity(settings: &str) -> String {
    let mut all: Value = serde_json::from_str(settings).unwrap_or_default();
    all.pointer_mut("/0/capacity").map(Value::take);
    all.to_string()
}

impl SavedIds {
    pub fn new(settings: &str, local: Vec<u8>) -> Self {
        let header = Header {
            secret: Scope::secret(),
            settings: settings.to_owned(),
            unix_ns: unix_now(),
            is_final: false,
            streams: BTreeMap::new(),
            followed_ns: 0,
            local_bytes: local.len(),
            checksum: 0,
        };
        Self { header, local, cluster: Vec::new() }
    }

    pub fn encode(self) -> Vec<u8> {
        let Self { header, local: mut bytes, cluster } = self;
        bytes.extend(cluster);
        let line = checked_line::encode(&Header { checksum: crc32c::crc32c(&bytes), ..header });
        bytes.splice(..0, line.into_bytes());
        bytes
    }

    /// Returns `None` if the bytes are damaged.
    pub fn decode(mut bytes: Vec<u8>) -> Option<Self> {
        let end = bytes.iter().position(|byte| *byte == b'\n')?;
        let header: Header = checked_line::decode(&bytes[..end])?;
        bytes.drain(..=end);
        let is_intact = header.local_bytes <= bytes.len() && crc32c::crc32c(&bytes) == header.checksum;
        is_intact.then(|| Self { cluster: bytes.split_off(header.local_bytes), local: bytes, header })
    }
}
