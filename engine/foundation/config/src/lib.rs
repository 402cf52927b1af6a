//! Parses YAML text into a validated [`Config`].
//!
//! This runs at startup and on the control plane for each reload, never on the data path. A `Config` holds plain values
//! whose ranges and combinations have been checked, so later code does not check them again.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod access;
mod alerts;
mod application;
mod batch;
mod broadcast;
mod cluster;
mod copies;
mod decoder_memory;
mod decoding;
mod document;
mod error;
mod extract;
mod gateway;
mod ids;
mod ingest;
mod inputs;
mod key;
mod kinds;
mod layout;
mod log;
mod lookup;
mod memory;
mod multicast;
mod native_port;
mod operation;
mod partial;
mod pipeline;
mod places;
mod process;
mod prometheus;
mod reload;
mod replicated_streams;
mod rules;
mod search;
mod sender_tracking;
mod senders;
mod sockets;
mod storage;
pub mod storage_options;
mod stream;
mod subscriptions;
mod time_zone;
mod tls;
mod topics;
mod tracing;
mod umem;
mod unreachable;
mod users;
mod validate;
mod warnings;
mod words;

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::Path;

pub use access::Access;
pub use alerts::Alert;
pub use batch::{Batch, Window, WindowMemory};
pub use broadcast::Broadcast;
pub use cluster::{Cluster, ClusterNode, ClusterTls};
pub use copies::CopyReceiver;
pub use decoding::{Decoding, Element, ExporterRate, Keep, NetworkZone, Percentile, Summary};
pub use error::{ConfigError, ConfigErrors, Position};
pub use eventstream_protocol::FRAME_BYTES_MAX;
pub use eventstream_settings::log::{LogFormat, LogLevel, ModuleLevel};
use eventstream_settings::{Computed, Findings, Reference, range, section, settings};
pub use extract::{ExtractFormat, ExtractRule};
pub use gateway::OpaqueSection;
pub use ids::{CountField, IdOptions, InputId};
pub use ingest::{Limits, Listen, SOCKET_SLOT_BYTES, Tcp, Udp, Xdp, XdpQueues};
pub use inputs::{INPUT_TOPIC_BYTES_MAX, Input, InputTopics, TopicPattern};
pub use key::{InputKey, KEY_BYTES_MAX, KEY_PLACEHOLDER};
pub use layout::{AgentPattern, Layout, Runner};
pub use log::Log;
pub use lookup::{Lookup, LookupFrom};
pub use operation::{Admin, Control, Drain, Threshold, Thresholds};
pub use pipeline::{Dedup, Dlq, GapTracking, Queues, Retry, Spill, Workers};
pub use places::Places;
pub use process::Process;
pub use prometheus::StatsdPrometheus;
pub use reload::{ReloadDiff, diff_reload, refused_file, refused_move};
pub use search::Search;
pub use sender_tracking::SenderTracking;
pub use senders::{Network, Senders};
pub use sockets::{SocketLayout, UdpMemory};
pub use storage::{Storage, Stream, StreamPolicy};
pub use stream::StreamOptions;
pub use subscriptions::Subscriptions;
pub use time_zone::TimeZone;
pub use tls::Tls;
pub use topics::{Topic, WINDOWS_MAX};
pub use tracing::Tracing;
pub use umem::UmemHost;
pub use users::{TokenHash, User, load_users, parse_users};
pub use users::{check_durable_name, check_name, hex_of};
pub use words::PRIORITY;
pub use words::{
    AdminAction, ChecksumPolicy, Class, Compression, Decoder, DedupScope, Framing, FsyncPolicy, Gro, IdScope, Idle,
    InputFormat, KeyFormat, LayoutMode, Priority, SequenceFormat, TlsVersion, TopicOrder, UdpSpread, XdpMode,
    XdpRequire,
};

settings! {
    /// The engine's complete configuration. `configs/default.yaml` documents the unit, range and default of every key.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config: Default, Serialize {
        /// Addresses and ports for events in the engine's own protocol. For syslog and other formats, see `inputs`.
        pub listen: Listen => section();
        /// Receives UDP through AF_XDP, bypassing the kernel's network stack. Firewall rules and tcpdump do not see
        /// these datagrams.
        pub xdp: Xdp => section();
        /// The kernel UDP socket. It is always open, and receives fragments, datagrams on queues that are not steered,
        /// and all datagrams if XDP is off.
        pub udp: Udp => section();
        /// The TCP server for publishers and subscribers.
        pub tcp: Tcp => section();
        /// TLS for listen.tcp_port. If you set a certificate, the port accepts only TLS connections. A reload rereads
        /// the files without closing connections, and keeps the current certificate if a file is invalid. Each TCP
        /// input has its own `tls`.
        pub tls: Tls => Tls::kind(), live;
        /// Authentication and permissions for the TCP port and the admin port. See docs/access.md. A reload rereads the
        /// users file and applies it immediately, even to open connections. Turning the users file on or off needs a
        /// restart, and so does turning allow_anonymous off without users.
        // The restart ensures that deleting a line by accident cannot disable authentication.
        pub access: Access => section::<Access>().reload_if(Access::can_become), live;
        /// Ports that turn raw datagrams or lines into events, for syslog, flow records, metrics and feeds. See
        /// docs/inputs.md for examples.
        pub inputs using(limits): Vec<Input> => inputs::kind(limits.topic_bytes), live;
        /// Outputs, each of which writes the stored events of some topics to files or to another system. They need the
        /// binary eventstream-gateway. See docs/bridges.md, and docs/reference/gateway-bridge.md for their keys.
        pub bridges: OpaqueSection => gateway::Opaque("a list of bridges"), live;
        /// The keys `engine`, `status`, `log` and `snmp` of the process that runs the bridges. Its address for the
        /// engine defaults to that under `listen`.
        pub gateway: OpaqueSection => gateway::Opaque("a mapping"), live;
        /// The settings of an application that is built on the engine; see docs/embedding.md. The `eventstream` binary
        /// ignores them.
        pub application: OpaqueSection => gateway::Opaque("the application's settings");
        /// Size limits. A frame that exceeds them is counted as malformed.
        pub limits: Limits => section(), early;
        /// Capacity of the rings between stages. Deeper rings absorb longer bursts, but can be slower on CPUs with
        /// small caches.
        pub queues: Queues => section();
        /// Number of dispatchers. Each has its own queue and a fixed set of sources. More than one excludes
        /// layout.shards, which is usually faster.
        pub dispatchers: u32 = 1 => range(1, 8, "dispatchers");
        /// Topics with a fixed class, such as `{name: orders/new, class: transactional, order: strict}`. For all other
        /// topics, each event's priority determines its class.
        pub topics using(limits, batch): Vec<Topic> => topics::kind(limits.topic_bytes, batch), live;
        /// Windows, which pass several batch events to the handler in one call. A window closes when it reaches
        /// max_events, max_bytes or max_ms. Events are copied to window memory, which is allocated only if some topic
        /// uses windows. Topics that are not listed under `topics` are hashed to shared windows.
        pub batch: Batch => section(), early;
        /// Number of workers for each class. Events with the same topic, class and source always go to the same worker.
        pub workers: Workers => section();
        /// Retries in the transactional and batch workers.
        pub retry: Retry => section();
        /// Spill pools, to which events are copied when their worker already holds its share of a frame pool. When a
        /// spill pool is full, UDP events wait in the backlog. TCP events stay in their slots, and the engine stops
        /// reading events of that class. TCP events are dead-lettered only if their worker has stalled.
        pub spill: Spill => section();
        /// Deduplication by event id. Events without an id are never duplicates.
        pub dedup: Dedup => section();
        /// Counts missing, late and repeated sequence numbers, for event ids that consist of an 8-byte producer number
        /// and an 8-byte sequence number.
        pub gap_tracking: GapTracking => section();
        /// The dead letter queue. Failed events and shed events have separate limits, so that a flood of one kind
        /// cannot evict the other. At a limit, the engine evicts the oldest dead letters and counts them.
        pub dlq: Dlq => section();
        /// On-disk storage for the event log (all transactional and batch events), dead letters, and the positions of
        /// durable subscriptions.
        pub storage: Storage => Storage::kind();
        /// Replicates topics across several engines, so that events acknowledged as replicated survive the loss of a
        /// host. See docs/cluster.md. Nodes refuse to connect to each other if their topics, stream, `dedup` or
        /// `limits` differ.
        pub cluster: Cluster => section();
        /// Limits for subscribers on the TCP port.
        pub subscriptions: Subscriptions => section();
        /// Buffers in shared memory, from which other processes on this host read events without a system call, such as
        /// `{name: prices, filter: 'md/#'}`. See docs/subscriptions.md.
        pub broadcast: Vec<Broadcast> => broadcast::buffers();
        /// Limits for searches of the event log; see docs/search.md.
        pub search: Search => section();
        /// Lists the senders of each input, and reports those that go silent; see docs/monitoring.md.
        pub senders: SenderTracking => section();
        /// Assigns agents to threads. The agents are xdp-N (one per steered queue, from xdp-1000 on the second
        /// interface), udp-N, tcp-N, dispatcher-N, realtime-N, transactional-N, batch-N and dead-letter. See
        /// configs/dedicated.yaml for an example.
        pub layout: Layout => section();
        /// The control socket, and the response to stalls and overloads. See docs/flow-control.md.
        pub control: Control => section();
        /// The HTTP server for metrics, health checks, the ledger and the monitoring page.
        pub admin: Admin => section();
        /// Graceful shutdown: the engine stops accepting events, and completes the events in flight.
        pub drain: Drain => section();
        /// Logging to standard error. The engine never logs individual events.
        pub log: Log => section(), live;
        /// Privileges of the process after startup. docs/access.md lists the capabilities that it keeps. These settings
        /// do not affect an application that embeds the engine.
        pub process: Process => section();
        /// Exports OpenTelemetry traces for a sample of events.
        pub tracing: Tracing => section();
        /// The source location of each value, for error messages.
        pub places: Places => Computed;
    }
}

impl Config {
    /// Reads and validates a file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigErrors> {
        let mut config = with_text(path.as_ref(), Self::parse)?;
        let file = std::path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned());
        config.resolve_table_paths(file.parent().unwrap_or(Path::new("")));
        Ok(config)
    }

    /// Parses and validates `text`, expanding environment variables in its values. `file_name` is used in error
    /// messages.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigErrors> {
        Self::parse_with(text, file_name, &eventstream_text::yaml::environment)
    }

    fn parse_with(
        text: &str,
        file_name: &str,
        lookup: eventstream_text::yaml::Lookup<'_>,
    ) -> Result<Self, ConfigErrors> {
        let text = text.trim_start_matches('\u{feff}');
        let (mut document, tag_warning) =
            document::parse(text).map_err(|error| ConfigErrors::single(file_name, error))?;
        let valueless_lists = reload::valueless_lists(&document);
        let sections =
            ["bridges", "gateway", application::KEY].map(|key| OpaqueSection::take(&mut document, key, text, lookup));
        let warnings = eventstream_text::yaml::expand(&mut document, lookup).into_iter().chain(tag_warning);
        let findings = Findings::default();
        let mut config: Self = eventstream_settings::read(&document, text, &findings);
        [config.bridges, config.gateway, config.application] = sections;
        config.set_snmp_file();
        // Only run cross-key rules if all values are valid. Otherwise they could blame a default that replaced an
        // invalid value.
        if findings.is_clean() {
            rules::check(&config, &findings);
        }
        let mapping_warnings = config.read_mapping_files(file_name, &findings);
        if !findings.is_clean() {
            return Err(ConfigErrors::of(findings, file_name).with_hints(text));
        }
        let mut positions = findings.into_positions();
        valueless_lists.into_iter().for_each(|key| _ = positions.remove(key));
        config.places = Places::of_file(file_name, positions);
        config.places.warnings = warnings.map(|warning| warnings::located(file_name, &warning)).collect();
        config.places.warnings.extend(mapping_warnings);
        Ok(config)
    }

    /// Returns the window limits for `topic`, or `None` if it does not use windows.
    pub fn window_of(&self, topic: &Topic) -> Option<Window> {
        let window = topic.window.unwrap_or(self.batch.window);
        (topic.class == Class::Batch && window.is_on()).then_some(window)
    }

    /// Returns a one-line description of where an input listens.
    pub fn describe_input(&self, input: &Input) -> String {
        let protocol = match (input.tcp_port, &input.stream.tls) {
            (None, _) => "udp",
            (Some(_), None) => "tcp",
            (Some(_), Some(_)) => "tls",
        };
        let address = input.socket_address(&self.listen);
        let is_local = input.address.is_none() && address.ip().is_loopback();
        let hint = if is_local {
            " (this host only; to accept traffic from other hosts, change the address under `listen` or in the \
             input's settings)"
        } else if input.udp_port.is_some() && input.address.is_some() && self.xdp.is_on() {
            " (without XDP, because it has its own address)"
        } else {
            ""
        };
        format!("input {} listens on {protocol} {address}{hint}", input.name)
    }

    /// Returns the UDP ports that XDP steers: `listen.udp_port`, and the ports of inputs without their own address.
    pub fn steered_ports(&self) -> Vec<u16> {
        self.senders_of_steered_ports().into_iter().map(|(port, _)| port).collect()
    }

    /// Returns the allowed senders for each port that XDP steers.
    pub fn senders_of_steered_ports(&self) -> Vec<(u16, Senders)> {
        let inputs = self.inputs.iter().filter(|input| input.address.is_none() && input.takes_unicast(&self.inputs));
        let inputs = inputs.filter_map(|input| Some((input.udp_port?, input.allow.clone())));
        std::iter::once((self.listen.udp_port, self.native_senders())).chain(inputs).collect()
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
}

/// Returns the JSON Schema of the configuration file.
pub fn json_schema() -> String {
    Reference::of::<Config>().schema()
}

/// Returns the JSON Schema of the users file.
pub fn users_json_schema() -> String {
    Reference::of::<users::UsersFile>().schema()
}

/// Reads a file, and calls `parse` with its text and the file name to use in error messages.
fn with_text<T>(path: &Path, parse: impl FnOnce(&str, &str) -> Result<T, ConfigErrors>) -> Result<T, ConfigErrors> {
    let file = path.display().to_string();
    let bytes = eventstream_text::file::read(path, eventstream_settings::TEXT_BYTES_MAX);
    let bytes = bytes.map_err(|error| ConfigErrors::without_position(&file, format!("cannot be read: {error}")))?;
    let text = eventstream_text::file::decode(&bytes, None).map_err(|error| ConfigErrors::single(&file, error))?;
    parse(&text, &file)
}
