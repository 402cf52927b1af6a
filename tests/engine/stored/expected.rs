//! The file `expected.json`, which `write.py` puts beside each data directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

/// The contents of a data directory. An unknown key is an error, so that no expectation is silently ignored.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expected {
    #[serde(skip)]
    pub directory: PathBuf,
    /// Unix time at which the release stopped.
    pub written_s: i64,
    /// The configuration's `inputs`, `bridges` and `cluster`.
    pub config: BTreeMap<String, Value>,
    /// The configuration's `storage.streams`.
    pub routes: Vec<Value>,
    /// Each stream's events in the form of `tail --json`, by offset.
    pub streams: BTreeMap<String, Vec<Value>>,
    pub searches: Vec<Search>,
    pub letters: Vec<Value>,
    pub consumers: Vec<Consumer>,
    /// The log's id.
    pub identity: Option<String>,
    /// The first offset and the id of each run in the stream `site`.
    pub runs: Vec<Value>,
    pub probes: Vec<Probe>,
    /// Number of messages of the only syslog sender.
    pub syslog_messages: Option<u64>,
    /// Name of the active alert.
    pub alert: Option<String>,
    /// The text of each file, once the bridges have caught up.
    pub files: BTreeMap<String, String>,
    /// The bridges of a gateway that has its own configuration file.
    pub gateway_bridges: Vec<Value>,
    /// Name of a bridge that may continue one in the roster.
    pub waiting_bridge: Option<String>,
}

#[derive(Deserialize)]
pub struct Search {
    pub stream: String,
    pub arguments: Vec<String>,
    pub offsets: Vec<usize>,
}

#[derive(Deserialize)]
pub struct Consumer {
    /// Either `durable` or `group`.
    pub kind: String,
    pub name: String,
    pub stream: String,
    /// The offsets that it has acknowledged or rejected.
    pub done: Vec<usize>,
}

/// A datagram that gives a matching event only with the saved state of its input, such as a template or a gauge.
#[derive(Deserialize)]
pub struct Probe {
    pub input: String,
    pub datagram: Vec<u8>,
    pub filter: String,
    #[serde(rename = "where")]
    pub condition: String,
}

impl Expected {
    pub fn of(directory: &Path) -> Self {
        let expected: Self = serde_json::from_slice(&fs::read(directory.join("expected.json")).unwrap()).unwrap();
        assert!(!expected.streams.is_empty());
        Self { directory: directory.to_owned(), ..expected }
    }

    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }
}

pub fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

/// Compares events in order. They may have keys that the release did not print.
pub fn assert_events(found: &[Value], wanted: &[Value], what: &str) {
    for (found, wanted) in found.iter().zip(wanted) {
        for (key, value) in wanted.as_object().unwrap() {
            assert_eq!(&found[key], value, "{what}: `{key}` of {found}");
        }
    }
    assert_eq!(found.len(), wanted.len(), "{what}: the number of events");
}
