//! Cluster settings: which topics are replicated, and on which nodes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use eventstream_protocol::TopicFilter;
use eventstream_settings::{Findings, Item, Limit, list, nullable, range, section, settings, text};

use super::document::shown;
use super::kinds::{FILE, topic_filters};
use super::storage::STREAM_NAME;
use super::{Config, Input, Stream, TopicOrder};

/// Maximum number of nodes. More nodes would make every event wait for more disks, with little gain in fault tolerance.
const NODES_MAX: usize = 7;
const NODE: Limit = range(1, 65_535, "node id");
const INCOMPLETE: &str = "is missing; each node needs an id and an address";

settings! {
    /// Replication settings: the replicated topics and the nodes that store them.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Cluster: Default, Serialize {
        /// Filters for the topics to replicate. Their events are always logged and deduplicated. null: with `nodes`,
        /// all topics except the realtime ones.
        pub topics: Option<Vec<TopicFilter>> => nullable(topic_filters());
        /// This host's id in `nodes`.
        pub node: Option<u64> => nullable(NODE);
        /// The initial members, identical on every node. Use three nodes, or five to survive the loss of two. An id is
        /// permanently tied to one data directory. After bootstrap, an entry overrides the address that its node joined
        /// with. For example: {id: 1, address: 10.0.0.1:7400}
        pub nodes: Vec<ClusterNode> => list(NODES_MAX, "nodes", section()).each(check_node);
        /// Address to listen on for other nodes. null: this host's address in `nodes`.
        pub listen: Option<SocketAddr>
            => nullable(text("an address with a port, such as 10.0.0.1:7400", listen_address));
        /// Name of the replicated stream, as subscribers see it.
        pub stream: Box<str> = "replicated".into() => STREAM_NAME;
        /// Maximum size of that stream. null: storage.retention_bytes.
        pub retention_bytes: Option<u64> => nullable(range(2 << 20, 1 << 50, "bytes")), live;
        /// Memory for events that the leader has not yet acknowledged. When it is full, TCP clients wait and UDP events
        /// are dead-lettered.
        pub buffer_bytes: u64 = 64 << 20 => range(1 << 20, 4 << 30, "bytes");
        /// A node starts an election if it receives nothing from a leader for between one and two times this timeout.
        pub election_timeout as "election_timeout_ms": Duration = Duration::from_secs(1) => range(100, 60_000, "ms");
        /// TLS between nodes. Without it, the cluster port serves only callers from the members' addresses that prove
        /// the cluster's secret, and its traffic is not encrypted. A reload rereads the files.
        pub tls: ClusterTls
            => section::<ClusterTls>().reload_if(|old, new| old.cert_file.is_some() == new.cert_file.is_some()), live;
    }
}

settings! {
    /// An initial member of the cluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ClusterNode: Serialize {
        /// Node id, unique in the cluster and permanently tied to one data directory.
        pub id: u64 => NODE, if_missing(INCOMPLETE);
        /// Host and port that other nodes use to reach this node.
        pub address: Box<str> => text("host:port", address), if_missing(INCOMPLETE);
    }
}

settings! {
    /// Mutual TLS settings for connections between nodes.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ClusterTls: Default, Serialize {
        /// PEM file with this node's certificate, which must be valid for the host in the node's address.
        pub cert_file: Option<PathBuf> => nullable(FILE);
        /// PEM file with the certificate's private key, which must not be encrypted.
        pub key_file: Option<PathBuf> => nullable(FILE);
        /// The CA that signed all node certificates. Do not use this CA to sign anything else.
        pub ca_file: Option<PathBuf> => nullable(FILE);
    }
}

impl Cluster {
    /// Returns whether this engine is a cluster node.
    pub fn is_on(&self) -> bool {
        !self.filters().is_empty()
    }

    /// Returns the filters for the replicated topics.
    pub fn filters(&self) -> &[TopicFilter] {
        static ALL: LazyLock<Vec<TopicFilter>> = LazyLock::new(|| Vec::from_iter(TopicFilter::parse("#")));
        self.topics.as_deref().unwrap_or(if self.nodes.is_empty() { &[] } else { &ALL })
    }

    /// Returns whether the cluster replicates every stored topic, so that the filters do not apply to realtime ones.
    pub fn spares_realtime(&self) -> bool {
        self.topics.is_none() && self.is_on()
    }

    /// Returns whether a stream has only replicated topics.
    pub fn replicates_stream(&self, stream: &Stream) -> bool {
        stream.topics.iter().all(|filter| self.filters().iter().any(|replicated| replicated.covers(filter)))
    }

    /// Returns whether `input` may publish to a replicated topic.
    pub fn replicates(&self, input: &Input) -> bool {
        let example = input.topic.around_source(input.port(), &input.name).join("192.0.2.1");
        let names_a_sender = |filter: &TopicFilter| input.topics().may_have(filter.as_str().as_bytes());
        self.filters().iter().any(|filter| filter.matches(example.as_bytes()) || names_a_sender(filter))
    }

    /// Returns the address that other nodes use to reach this node.
    pub fn own_address(&self) -> Option<&str> {
        self.nodes.iter().find(|node| Some(node.id) == self.node).map(|node| &*node.address)
    }
}

fn check_node(node: &mut ClusterNode, item: &Item<'_>, earlier: &[ClusterNode]) {
    if let Some(other) = earlier.iter().find(|other| other.id == node.id || other.address == node.address) {
        item.error(format!("node {} at {} is already listed", other.id, other.address));
    }
}

fn listen_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("value `{}` is not an address such as 10.0.0.1:7400", shown(text)))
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
            &["cluster.topics", "cluster.nodes", "storage.directory"],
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
    if let Some(bytes) = cluster.retention_bytes.filter(|bytes| *bytes < segment_bytes * 2) {
        let message = format!(
            "retention_bytes ({bytes}) must be large enough for at least two segments of {segment_bytes} bytes"
        );
        findings.conflict(&["cluster.retention_bytes", "storage.segment_bytes", "cluster.topics"], message);
    }
    if cluster.buffer_bytes < 2 * u64::from(config.limits.frame_bytes) {
        let message = "buffer_bytes must be large enough for at least two frames of the maximum size";
        findings.conflict(&["cluster.buffer_bytes", "limits.frame_bytes", "cluster.topics"], message);
    }
    for (index, stream) in storage.streams.iter().enumerate().filter(|(_, stream)| !cluster.replicates_stream(stream)) {
        for filter in stream.topics.iter().filter(|filter| cluster.filters().iter().any(|it| it.covers(filter))) {
            let message = format!(
                "`{filter}` is replicated, but other topics of this stream are not; move it to a stream of its own, or \
                 remove it. Stored events stay readable"
            );
            findings.conflict(&[&format!("storage.streams[{index}].topics"), "cluster.topics"], message);
        }
    }
    for topic in topics {
        let is_replicated = || cluster.filters().iter().any(|filter| topic.overlaps(filter));
        let unsupported = match (topic.order, topic.window) {
            (TopicOrder::Strict, _) => "order: strict",
            (_, Some(window)) if window.is_on() => "windows",
            _ => continue,
        };
        if is_replicated() {
            let message = format!(
                "topic `{}` is replicated, and replicated topics cannot have {unsupported}; list only other topics in cluster.topics",
                topic.name
            );
            findings.conflict(&["topics", "cluster.topics", "cluster.nodes"], message);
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
