//! Cluster settings: which topics are replicated, and on which nodes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use eventstream_protocol::TopicFilter;
use serde::Serialize;

use super::document::{Value, shown};
use super::findings::Findings;
use super::limit::{Limit, range};
use super::reader::Section;
use super::storage::{check_name, read_filters};
use super::tls::file;
use super::{Config, TopicOrder, millis};

/// Maximum number of nodes. More nodes would make every event wait for more disks, with little gain in fault tolerance.
const NODES_MAX: usize = 7;
const NODE: Limit = range(1, 65_535, "node id");

/// Replication settings: the replicated topics and the nodes that store them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cluster {
    /// Topics stored in the replicated stream. If empty, the engine runs standalone.
    pub topics: Vec<TopicFilter>,
    /// This host's id in `nodes`.
    pub node: Option<u64>,
    /// Initial members of the cluster. The list must be the same on every node.
    ///
    /// After bootstrap, the list can be used to change a node's address: the address given here overrides the one that
    /// the node joined with.
    pub nodes: Vec<ClusterNode>,
    /// Address to listen on for other nodes. Defaults to the address in this host's entry in `nodes`.
    pub listen: Option<SocketAddr>,
    /// Name of the replicated stream.
    pub stream: Box<str>,
    /// Size of the replicated stream in bytes above which the oldest segments are deleted. Segments that contain events
    /// newer than the deduplication window (`dedup.window_ms`) are kept.
    pub retention_bytes: u64,
    /// Size of the buffer for events waiting for the leader, in bytes.
    pub buffer_bytes: u64,
    /// Minimum time without contact with a leader before a node starts an election. The wait can be up to twice as
    /// long.
    #[serde(rename = "election_timeout_ms", serialize_with = "millis")]
    pub election_timeout: Duration,
    /// Mutual TLS between the nodes. Without it, anything that can reach the cluster port can modify the stream.
    pub tls: ClusterTls,
}

/// An initial member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterNode {
    /// Node id, unique in the cluster and permanently tied to one data directory.
    pub id: u64,
    /// Host and port that other nodes use to reach this node.
    pub address: Box<str>,
}

/// Mutual TLS settings for connections between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClusterTls {
    /// PEM file with this node's certificate, issued for the host in its address. `None` disables TLS.
    #[serde(serialize_with = "super::path")]
    pub cert_file: Option<PathBuf>,
    /// PEM file with the certificate's unencrypted private key.
    #[serde(serialize_with = "super::path")]
    pub key_file: Option<PathBuf>,
    /// The CA that issues the nodes' certificates. It must not issue any other certificates.
    #[serde(serialize_with = "super::path")]
    pub ca_file: Option<PathBuf>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            topics: Vec::new(),
            node: None,
            nodes: Vec::new(),
            listen: None,
            stream: "replicated".into(),
            retention_bytes: 10 << 30,
            buffer_bytes: 64 << 20,
            election_timeout: Duration::from_secs(1),
            tls: ClusterTls::default(),
        }
    }
}

impl Cluster {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            topics: read_filters(s).unwrap_or_default(),
            node: s.value(
                "node",
                None,
                || format!("null or {NODE}"),
                |value| match value {
                    Value::Null => Ok(None),
                    value => super::reader::integer(value, NODE).map(Some),
                },
            ),
            nodes: read_nodes(s),
            listen: s.optional_text("listen", "an address with a port, such as 10.0.0.1:7400", |text| {
                text.parse().map_err(|_| format!("value `{}` is not an address such as 10.0.0.1:7400", shown(text)))
            }),
            stream: s.value(
                "stream",
                d.stream,
                || "the name of a stream".to_owned(),
                |value| match value {
                    Value::Text(name) => check_name(name).map(|()| Box::from(name.as_ref())),
                    other => {
                        Err(format!("expected the name of a stream, found {other} (quote it to use it as a string)"))
                    }
                },
            ),
            retention_bytes: s.integer("retention_bytes", range(2 << 20, 1 << 50, "bytes"), d.retention_bytes),
            buffer_bytes: s.integer("buffer_bytes", range(1 << 20, 4 << 30, "bytes"), d.buffer_bytes),
            election_timeout: s.millis("election_timeout_ms", range(100, 60_000, "ms"), d.election_timeout),
            tls: s.section("tls", |s| ClusterTls {
                cert_file: s.optional_text("cert_file", "an absolute path", file),
                key_file: s.optional_text("key_file", "an absolute path", file),
                ca_file: s.optional_text("ca_file", "an absolute path", file),
            }),
        }
    }

    /// Returns whether this engine is a cluster node.
    pub fn is_on(&self) -> bool {
        !self.topics.is_empty()
    }

    /// Returns the address that other nodes use to reach this node.
    pub fn own_address(&self) -> Option<&str> {
        self.nodes.iter().find(|node| Some(node.id) == self.node).map(|node| &*node.address)
    }
}

fn read_nodes(s: &mut Section<'_, '_>) -> Vec<ClusterNode> {
    let mut nodes: Vec<ClusterNode> = Vec::new();
    s.list("nodes", NODES_MAX, "nodes", |item| {
        let read = item.placed_section(|s| {
            let (id, address) = (s.integer("id", NODE, 0), s.optional_text("address", "host:port", address));
            for key in ["id", "address"].into_iter().filter(|key| !s.has(key)) {
                s.error(key, "is missing; each node needs an id and an address");
            }
            Some(ClusterNode { id, address: address? })
        });
        let node = read.flatten()?;
        if let Some(other) = nodes.iter().find(|other| other.id == node.id || other.address == node.address) {
            item.error(format!("node {} at {} is already listed", other.id, other.address));
        }
        nodes.push(node);
        Some(())
    });
    nodes
}

/// Validates a `host:port` address. The host name is not resolved here, but on each connection attempt.
fn address(text: &str) -> Result<Box<str>, String> {
    let parts = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let is_host = |host: &str| !host.is_empty() && !host.contains(char::is_whitespace) && !host.contains(['/', '@']);
    match parts {
        Some((host, 1..)) if is_host(host) => Ok(text.into()),
        _ => Err(format!("value `{}` is not a host with a port, such as 10.0.0.1:7400", shown(text))),
    }
}

/// Validates the cluster settings against the other sections.
pub(super) fn check(config: &Config, findings: &Findings) {
    let Config { cluster, storage, topics, .. } = config;
    let tls = &cluster.tls;
    let files = [&tls.cert_file, &tls.key_file, &tls.ca_file];
    if files.iter().any(|file| file.is_some()) && files.iter().any(|file| file.is_none()) {
        let message = "TLS between nodes requires cert_file, key_file and ca_file, but not all of them are set";
        findings.conflict(&["cluster.tls.cert_file", "cluster.tls.key_file", "cluster.tls.ca_file"], message);
    }
    if !cluster.is_on() {
        return;
    }
    if storage.directory.is_none() {
        findings.conflict(
            &["cluster.topics", "storage.directory"],
            "replicated topics are stored on disk, so you must set storage.directory",
        );
    }
    if cluster.own_address().is_none() {
        let message = "cluster.node must be set to this host's id in cluster.nodes";
        findings.conflict(&["cluster.node", "cluster.nodes", "cluster.topics"], message);
    }
    if storage.streams.iter().any(|stream| stream.name == cluster.stream) {
        let message = format!(
            "storage.streams already contains a stream named {}; rename one of the two streams",
            cluster.stream
        );
        findings.conflict(&["cluster.stream", "storage.streams", "cluster.topics"], message);
    }
    let segment_bytes = storage.segment_bytes;
    if cluster.retention_bytes < segment_bytes * 2 {
        let message = format!(
            "retention_bytes ({}) must be large enough for at least two segments of {segment_bytes} bytes",
            cluster.retention_bytes
        );
        findings.conflict(&["cluster.retention_bytes", "storage.segment_bytes", "cluster.topics"], message);
    }
    if cluster.buffer_bytes < 2 * u64::from(config.limits.frame_bytes) {
        let message = "buffer_bytes must be large enough for at least two frames of the maximum size";
        findings.conflict(&["cluster.buffer_bytes", "limits.frame_bytes", "cluster.topics"], message);
    }
    for topic in topics {
        let is_replicated = || cluster.topics.iter().any(|filter| filter.matches(topic.name.as_bytes()));
        let unsupported = match (topic.order, topic.window) {
            (TopicOrder::Strict, _) => "order: strict",
            (_, Some(window)) if window.is_on() => "windows",
            _ => continue,
        };
        if is_replicated() {
            let message =
                format!("topic `{}` is replicated, and replicated topics cannot have {unsupported}", topic.name);
            findings.conflict(&["topics", "cluster.topics"], message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str =
        "nodes: [{id: 1, address: 'a:1'}, {id: 2, address: '[::1]:7400'}, {id: 3, address: 10.0.0.3:7400}]";

    fn parse(cluster: &str, rest: &str) -> Result<Config, String> {
        Config::parse(&format!("cluster: {{{cluster}}}\n{rest}"), "c.yaml").map_err(|errors| errors.to_string())
    }

    #[test]
    fn a_valid_cluster_is_parsed() {
        let config = parse(&format!("topics: ['orders/#'], node: 2, {NODES}"), "storage: {directory: /data}").unwrap();
        assert!(config.cluster.is_on() && config.cluster.own_address() == Some("[::1]:7400"));
        assert_eq!((config.validate(), config.warnings()), (Ok(()), Vec::new()));
    }

    #[test]
    fn a_cluster_of_two_gets_a_warning() {
        let two = "topics: [a], node: 1, nodes: [{id: 1, address: 'a:1'}, {id: 2, address: 'b:1'}]";
        let warnings = parse(two, "storage: {directory: /data}").unwrap().warnings();
        assert!(matches!(&warnings[..], [only] if only.contains("cluster.nodes has two nodes")), "{warnings:?}");
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_location() {
        let whole = format!("topics: ['o/#'], node: 1, {NODES}");
        let storage = "storage: {directory: /data}";
        for (cluster, rest, words) in [
            (&whole[..], "", "set storage.directory"),
            (&format!("topics: [o], {NODES}"), storage, "cluster.node must be"),
            (&format!("topics: [o], node: 4, {NODES}"), storage, "cluster.node must be"),
            ("nodes: [{id: 1, address: a}]", "", "a host with a port"),
            ("nodes: [{id: 1, address: 'a:0'}]", "", "a host with a port"),
            ("nodes: [{address: 'a:1'}]", "", "needs an id"),
            ("nodes: [{id: 1, address: 'a:1'}, {id: 1, address: 'b:1'}]", "", "already listed"),
            ("node: 0", "", "1..=65535"),
            ("tls: {cert_file: /a}", "", "not all of them are set"),
            (
                &whole,
                "storage: {directory: /data, streams: [{name: replicated, topics: [a]}]}",
                "rename one of the two",
            ),
            (
                &whole,
                "storage: {directory: /data}\ntopics: [{name: o/1, class: batch, order: strict}]",
                "order: strict",
            ),
            (
                &whole,
                "storage: {directory: /data}\ntopics: [{name: o/1, class: batch, window: {max_events: 5}}]",
                "windows",
            ),
        ] {
            let error = parse(cluster, rest).unwrap_err();
            assert!(error.starts_with("c.yaml:") && error.contains(words), "{cluster} {rest}: {error}");
        }
    }
}
