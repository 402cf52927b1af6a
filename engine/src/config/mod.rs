//! Parses YAML text into a validated [`Config`].
//!
//! This runs at startup and on the control plane for each reload, never on the data path. A `Config` holds plain values
//! whose ranges and combinations have been checked, so later code does not check them again.

#![forbid(unsafe_code)]

mod access;
mod batch;
mod cluster;
mod decoding;
mod document;
mod error;
mod findings;
mod ids;
mod ingest;
mod inputs;
mod layout;
mod limit;
mod log;
mod memory;
mod multicast;
mod number;
mod operation;
mod partial;
mod pipeline;
mod places;
mod process;
mod reader;
mod reload;
mod rules;
mod search;
mod senders;
mod storage;
mod stream;
mod subscriptions;
mod tls;
mod topics;
mod tracing;
mod umem;
mod users;
mod validate;
mod warnings;
mod words;

#[cfg(test)]
mod tests;

use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::text;
use findings::Findings;
use limit::range;
use reader::Section;

pub use access::Access;
pub use batch::{Batch, Window, WindowMemory};
pub use cluster::{Cluster, ClusterNode, ClusterTls};
pub use decoding::{Decoding, Element, Keep, Summary, TimeZone};
pub use error::{ConfigError, ConfigErrors, Position};
pub use eventstream_protocol::FRAME_BYTES_MAX;
pub use ids::{IdOptions, InputId};
pub use ingest::{Limits, Listen, SOCKET_SLOT_BYTES, Tcp, Udp, Xdp, XdpQueues};
pub use inputs::{INPUT_TOPIC_BYTES_MAX, INPUTS_MAX, Input, InputTopics, TopicPattern};
pub use layout::{AgentPattern, Layout, Runner};
pub use log::{Log, ModuleLevel};
pub use operation::{Admin, Control, Drain, Threshold, Thresholds};
pub use pipeline::{Dedup, Dlq, GapTracking, Queues, Retry, Spill, Workers};
pub use places::Places;
pub use process::Process;
pub use reload::{ReloadDiff, diff_reload, refused_file, refused_move};
pub use search::Search;
pub use senders::{NETWORKS_MAX, Network, Senders};
pub use storage::{Storage, Stream, StreamPolicy};
pub use stream::StreamOptions;
pub use subscriptions::Subscriptions;
pub use tls::Tls;
pub use topics::{TOPICS_MAX, Topic, WINDOWS_MAX};
pub use tracing::Tracing;
pub(crate) use umem::UmemHost;
pub(crate) use users::{AdminRight, check_durable_name};
pub use users::{TokenHash, User, check_name, hex_of, load_users, parse_users};
pub(crate) use words::Word;
pub use words::{
    AdminAction, ChecksumPolicy, Class, Compression, Decoder, DedupScope, ElementType, Framing, FsyncPolicy, Gro,
    IdScope, Idle, InputFormat, LayoutMode, LogFormat, LogLevel, Priority, SequenceFormat, TlsVersion, TopicOrder,
    XdpMode, XdpRequire,
};

/// The engine's complete configuration. `configs/default.yaml` documents the unit, range and default of every key.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Addresses and ports for incoming events.
    pub listen: Listen,
    /// UDP ingest through AF_XDP, which bypasses the kernel's network stack.
    pub xdp: Xdp,
    /// UDP ingest through kernel sockets, and the sender limits that also apply to XDP.
    pub udp: Udp,
    /// TCP listener and its connection limits.
    pub tcp: Tcp,
    /// TLS for the TCP port of `listen`. A TCP input has its own `tls`.
    pub tls: Tls,
    /// Client authentication and permissions, for the TCP port and the admin port.
    pub access: Access,
    /// Ports that accept raw datagrams or lines instead of the engine's wire format.
    #[serde(serialize_with = "ids::serialize_inputs")]
    pub inputs: Vec<Input>,
    /// Maximum frame and topic sizes.
    pub limits: Limits,
    /// Capacities of the queues between pipeline stages.
    pub queues: Queues,
    /// Number of dispatchers. Each has its own queue and a fixed set of sources.
    pub dispatchers: u32,
    /// Topics with a fixed class. For all other topics, each event's priority determines its class.
    pub topics: Vec<Topic>,
    /// Windows that pass batch events to the handler in groups.
    pub batch: Batch,
    /// Number of workers per class, and their stall timeout.
    pub workers: Workers,
    /// Retry policy of the transactional and batch workers.
    pub retry: Retry,
    /// Memory for copies of events, used when a worker has used up its quota of frame pool slots.
    pub spill: Spill,
    /// Deduplication by event id.
    pub dedup: Dedup,
    /// Detection of missing, late and repeated sequence numbers per producer.
    pub gap_tracking: GapTracking,
    /// Size and rate limits of the dead letter queue.
    pub dlq: Dlq,
    /// Data directory and event log.
    pub storage: Storage,
    /// Replication of topics across several engines.
    pub cluster: Cluster,
    /// Limits for subscribers.
    pub subscriptions: Subscriptions,
    /// Limits for searches of the event log.
    pub search: Search,
    /// Assignment of agents to threads and CPUs.
    pub layout: Layout,
    /// Load shedding thresholds and the control socket.
    pub control: Control,
    /// HTTP server for metrics, health checks and the report.
    pub admin: Admin,
    /// Graceful shutdown.
    pub drain: Drain,
    /// Level and format of log messages.
    pub log: Log,
    /// User and sandbox settings for `eventstream run`. The library ignores them.
    pub process: Process,
    /// OpenTelemetry tracing of sampled events.
    pub tracing: Tracing,
    /// The source location of each value, for error messages.
    #[serde(skip)]
    pub places: Places,
}

/// Default number of dispatchers. One dispatcher can keep up with several NIC queues.
const DISPATCHERS: u32 = 1;

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: Listen::default(),
            xdp: Xdp::default(),
            udp: Udp::default(),
            tcp: Tcp::default(),
            tls: Tls::default(),
            access: Access::default(),
            inputs: Vec::new(),
            limits: Limits::default(),
            queues: Queues::default(),
            dispatchers: DISPATCHERS,
            topics: Vec::new(),
            batch: Batch::default(),
            workers: Workers::default(),
            retry: Retry::default(),
            spill: Spill::default(),
            dedup: Dedup::default(),
            gap_tracking: GapTracking::default(),
            dlq: Dlq::default(),
            storage: Storage::default(),
            cluster: Cluster::default(),
            subscriptions: Subscriptions::default(),
            search: Search::default(),
            layout: Layout::default(),
            control: Control::default(),
            admin: Admin::default(),
            drain: Drain::default(),
            log: Log::default(),
            process: Process::default(),
            tracing: Tracing::default(),
            places: Places::default(),
        }
    }
}

impl Config {
    /// Reads and validates a file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigErrors> {
        with_text(path.as_ref(), Self::parse)
    }

    /// Parses and validates `text`, expanding environment variables in its values. `file_name` is used in error
    /// messages.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigErrors> {
        Self::parse_with(text, file_name, &text::yaml::environment)
    }

    fn parse_with(text: &str, file_name: &str, lookup: text::yaml::Lookup<'_>) -> Result<Self, ConfigErrors> {
        let refuse = |error| ConfigErrors { file: file_name.to_owned(), errors: vec![error], omitted: 0 };
        let text = text.trim_start_matches('\u{feff}');
        let mut document = document::parse(text).map_err(refuse)?;
        let warnings = text::yaml::expand(&mut document, lookup);
        let findings = Findings::default();
        let mut config = reader::read_root(&document, &findings, Self::read);
        // Only run cross-key rules if all values are valid. Otherwise they could blame a default that replaced an
        // invalid value.
        if findings.is_clean() {
            rules::check(&config, &findings);
        }
        if !findings.is_clean() {
            return Err(findings.into_errors(file_name).with_hints(text));
        }
        config.places = findings.into_places(file_name);
        config.places.warnings = warnings.into_iter().map(|warning| warnings::located(file_name, &warning)).collect();
        Ok(config)
    }

    /// Returns the window limits for `topic`, or `None` if it does not use windows.
    pub fn window_of(&self, topic: &Topic) -> Option<Window> {
        let window = topic.window.unwrap_or(self.batch.window);
        (topic.class == Class::Batch && window.is_on()).then_some(window)
    }

    /// Returns a one-line description of where an input listens.
    pub fn describe_input(&self, input: &Input) -> String {
        let (protocol, default) = match (input.tcp_port, &input.stream.tls) {
            (None, _) => ("udp", self.listen.udp_address),
            (Some(_), None) => ("tcp", self.listen.tcp_address),
            (Some(_), Some(_)) => ("tls", self.listen.tcp_address),
        };
        let address = std::net::SocketAddr::new(input.address.unwrap_or(default), input.port());
        let is_local = input.address.is_none() && default.is_loopback();
        let hint = if is_local {
            " (this host only; to accept traffic from other hosts, change the address under `listen` or in the \
             input's settings)"
        } else {
            ""
        };
        format!("input {} listens on {protocol} {address}{hint}", input.name)
    }

    /// Returns the UDP ports that XDP steers: `listen.udp_port`, and the ports of inputs without their own address.
    pub fn steered_ports(&self) -> Vec<u16> {
        let inputs = self.inputs.iter().filter(|input| input.address.is_none() && input.takes_unicast(&self.inputs));
        std::iter::once(self.listen.udp_port).chain(inputs.filter_map(|input| input.udp_port)).collect()
    }

    /// Returns the allowed senders for each port that XDP steers.
    pub fn senders_of_steered_ports(&self) -> Vec<(u16, &Senders)> {
        let inputs = self.inputs.iter().filter(|input| input.address.is_none() && input.takes_unicast(&self.inputs));
        let inputs = inputs.filter_map(|input| Some((input.udp_port?, &input.allow)));
        std::iter::once((self.listen.udp_port, &self.udp.allow)).chain(inputs).collect()
    }

    /// Returns all multicast groups to join, from `xdp.multicast_groups` and from the inputs.
    pub fn multicast_groups(&self) -> Vec<IpAddr> {
        let mut groups = self.xdp.multicast_groups.clone();
        for group in self.inputs.iter().flat_map(|input| &input.multicast_groups) {
            if !groups.contains(group) {
                groups.push(*group);
            }
        }
        groups
    }

    /// Returns whether any topic uses windows.
    pub fn has_windows(&self) -> bool {
        self.batch.window.is_on() || self.topics.iter().any(|topic| self.window_of(topic).is_some())
    }

    fn read(s: &mut Section<'_, '_>) -> Self {
        let limits = s.section("limits", Limits::read);
        let batch = s.section("batch", Batch::read);
        Self {
            listen: s.section("listen", Listen::read),
            xdp: s.section("xdp", Xdp::read),
            udp: s.section("udp", Udp::read),
            tcp: s.section("tcp", Tcp::read),
            tls: s.section("tls", Tls::read),
            access: s.section("access", Access::read),
            inputs: inputs::read(s, limits.topic_bytes),
            queues: s.section("queues", Queues::read),
            dispatchers: s.integer("dispatchers", range(1, 8, "dispatchers"), DISPATCHERS),
            topics: topics::read(s, limits.topic_bytes, &batch),
            limits,
            batch,
            workers: s.section("workers", Workers::read),
            retry: s.section("retry", Retry::read),
            spill: s.section("spill", Spill::read),
            dedup: s.section("dedup", Dedup::read),
            gap_tracking: s.section("gap_tracking", GapTracking::read),
            dlq: s.section("dlq", Dlq::read),
            storage: s.section("storage", Storage::read),
            cluster: s.section("cluster", Cluster::read),
            subscriptions: s.section("subscriptions", Subscriptions::read),
            search: s.section("search", Search::read),
            layout: s.section("layout", Layout::read),
            control: s.section("control", Control::read),
            admin: s.section("admin", Admin::read),
            drain: s.section("drain", Drain::read),
            log: s.section("log", Log::read),
            process: s.section("process", Process::read),
            tracing: s.section("tracing", Tracing::read),
            places: Places::default(),
        }
    }
}

/// Reads a file, and calls `parse` with its text and the file name to use in error messages.
fn with_text<T>(path: &Path, parse: impl FnOnce(&str, &str) -> Result<T, ConfigErrors>) -> Result<T, ConfigErrors> {
    let file = path.display().to_string();
    let refuse = |at, message| ConfigErrors {
        file: file.clone(),
        errors: vec![ConfigError { at, key: String::new(), message }],
        omitted: 0,
    };
    let bytes = read_bounded(path).map_err(|error| refuse(None, format!("cannot be read: {error}")))?;
    let text = text::decode(&bytes).map_err(|error| refuse(Some(end_of(&error.before)), error.message))?;
    parse(&text, &file)
}

/// Reads a file, stopping one byte past the size limit. This prevents a device file or a huge file from exhausting
/// memory.
fn read_bounded(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    file.take(document::TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the position after the last character of `text`.
fn end_of(text: &str) -> Position {
    let last_line = text.rsplit('\n').next().unwrap_or_default();
    let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX).saturating_add(1);
    Position { line: number(text.matches('\n').count()), column: number(last_line.chars().count()) }
}

fn millis<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Like [`millis`], with 0 for `None`.
fn optional_millis<S: Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    millis(&duration.unwrap_or_default(), serializer)
}

/// Serializes a path as a string, or `None` as `null`.
fn path<S: Serializer>(path: &Option<PathBuf>, serializer: S) -> Result<S::Ok, S::Error> {
    path.as_ref().map(|path| path.to_string_lossy()).serialize(serializer)
}

fn micros<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
}
