//! The configuration file, which specifies the engine and where to forward its events.

mod database;
mod engine_file;
mod files;
mod ineffective;
mod kafka;
mod kinds;
mod link;
mod log;
mod metrics;
mod mistakes;
mod outline;
mod properties;
mod serve;
mod shape;
mod snmp;
mod stores;
mod syslog;
mod target;
#[cfg(test)]
mod tests;
mod text_files;
mod tls;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eventstream_cgroup::{GATEWAY_SHARE, memory_limit_bytes};
use eventstream_client::{Endpoint, Start, Subscription};
use eventstream_decode::zone_database;
use eventstream_record::PayloadFilter;
use eventstream_settings::{
    Boolean, Computed, Limit, Settings, list, nullable, optional, parse_redacted, range, section, settings, words,
};
use eventstream_text::topic::filter_warning;
use eventstream_text::yaml;
use jiff::tz::TimeZone;

pub use self::database::SslMode;
use self::engine_file::Origin;
pub use self::engine_file::system_ca_paths;
pub use self::files::{FileVersion, NamedFile, file_version};
pub use self::kafka::{KafkaTarget, NO_KERBEROS, RecordKey};
use self::kinds::{ADDRESS, PATH, STRING};
pub use self::link::{Link, host_of};
pub use self::log::{Log, LogFormat};
pub use self::metrics::{GraphiteTarget, InfluxTarget, Precision};
pub use self::serve::{Certificate, EngineAddress, Limits, ServeConfig};
pub use self::shape::{Added, Shape};
pub use self::snmp::{Authentication, Privacy, Router, Snmp, User};
pub use self::stores::{BodyCompression, ClickHouseTarget, Encryption, ParquetTarget, S3};
pub use self::syslog::{Fingerprint, Framing, SYSLOG_FIELDS, SyslogTarget, Transport};
use self::target::OneTarget;
#[cfg(not(feature = "serve"))]
pub use self::target::missing_feature;
pub use self::target::{Format, HttpTarget, NatsTarget, PostgresTarget, Target};
pub use self::text_files::{FileRule, FileTarget, LineFormat, STANDARD_ERROR, is_standard_stream};
pub use self::tls::TlsFiles;
use crate::lane::Batch;
use crate::template::Source;

/// Maximum size of a configuration file, so that passing the wrong file cannot exhaust memory.
const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of lanes per bridge. Each lane has a thread and a connection.
const LANES_MAX: usize = 64;
/// The engine's upper limit on `max_in_flight` for a group member.
pub const IN_FLIGHT_MAX: usize = 65_536;
/// The least memory that a bridge plans with. Its held events get about a quarter, and its target the rest.
const MEMORY_BYTES_MIN: usize = 4 << 20;
/// Four times the size of an event that waits for a retry.
const EVENT_MEMORY_BYTES: usize = 4096;
const EVENTS: Limit = range(1, IN_FLIGHT_MAX as u64, "events");

settings! {
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The connection to the engine.
        pub engine: Engine = Engine::initial() => section(), required;
        /// The HTTP endpoint for metrics and readiness.
        pub status: Option<Status> => nullable(section());
        /// Logging to standard error.
        pub log: Log => section();
        /// The bridges, each of which writes the events of some topics to one target.
        pub bridges: Vec<Bridge> => list(usize::MAX, "bridges", ineffective::with_warnings());
        /// Polling of routers for the names and speeds of their interfaces. See docs/lookups.md.
        pub snmp: Option<Snmp> => nullable(section());
        /// Warnings about the text of the file.
        yaml_warnings: Vec<String> => Computed;
        /// For the engine's file, the hash of all settings but the bridges.
        pub fingerprint: u64 => Computed;
        /// The groups of the bridges that were removed from the engine's file, but must still reach their boundaries.
        pub finishing: Vec<String> => Computed;
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct Engine {
        /// The engine's host and TCP port. For a cluster, list all nodes, separated by commas.
        pub address: String => STRING, required;
        /// File containing the token that the gateway uses to authenticate to the engine.
        pub token_file: Option<PathBuf> => nullable(PATH);
        /// TLS for the connection, if the engine's port uses it.
        pub tls: Option<TlsFiles> => nullable(section());
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct Status {
        /// Address that serves `/metrics`, `/livez` and `/readyz`.
        pub address: SocketAddr = ([0; 4], 0).into() => ADDRESS, required;
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct Bridge {
        /// The name used in log messages and metrics. It is also the default consumer group name.
        pub name: String => STRING, required;
        /// Topic filter. `+` matches one level, and `#` matches all remaining levels.
        pub filter: String => STRING, required;
        /// A condition on the fields of events. See docs/filters.md.
        pub payload_filter as "where": Option<String> => optional(STRING);
        /// The consumer group under which the engine stores the position.
        group: Option<String> => nullable(STRING), defaults_to("`name`");
        /// The only stream to read. A separate gateway needs it if the filter matches topics in several streams.
        pub stream: Option<String> => nullable(STRING), defaults_to("derived from `filter`");
        /// The start position of a new consumer group.
        start: From = From::Earliest => From::WORDS;
        /// Limits of a batch.
        batch: BatchLimits => section();
        /// Number of batches written in parallel, each on its own connection. Parquet and text files always have one lane.
        lanes: Option<usize>
            => nullable(range(1, LANES_MAX as u64, "lanes")), defaults_to("4, but 2 for ClickHouse and 1 for Graphite and syslog");
        /// How long the engine waits for an ack before it redelivers the event to another gateway.
        ack_wait_ms: u32 = 30_000 => range(100, 86_400_000, "ms");
        /// Maximum number of events that the bridge holds. A memory limit can lower the default.
        max_in_flight: Option<usize>
            => nullable(EVENTS), defaults_to("four batches for each lane, or 65536 for Graphite and syslog with `settle_ms`");
        /// Maximum percentage of events that may be dead-lettered. If the target rejects more than this, the bridge
        /// keeps the rejected events and retries them. The limit applies after 10 consecutive rejections. If at most
        /// 1,000 events are held, and they are at most a tenth of the recent ones, the bridge waits 65 seconds before
        /// it reports an outage.
        pub max_rejected_percent: usize = 90 => range(1, 100, "percent");
        /// Whether to keep reading when refused topics or unconfirmed syslog messages fill `max_in_flight`.
        pub read_ahead: bool = true => Boolean;
        /// Maximum number of combinations of field values in the target's names, labels and paths. Beyond it, the
        /// values of the sender with the most become `other`. The sender is the address in `source` or in the topic, or
        /// in `sender` for statsd. Without an address, the topic stands for the sender, or the first word of a metric's
        /// name.
        max_field_values: Option<usize>
            => optional(range(1, 1_000_000, "combinations")), defaults_to("1000, or 100000 for text files and for metrics' series");
        /// Whether `max_field_values` also limits the names that come from topics, senders' dates, and metrics' names and
        /// tags. Otherwise, too many of those only cause a warning.
        pub limit_all_names: bool => Boolean;
        /// The zone of the dates in templates, and of times without an offset: a name such as `Europe/Berlin`, an offset
        /// such as `+05:30`, or `local`.
        time_zone: Option<(String, TimeZone)> => optional(shape::TIME_ZONE), defaults_to("`local`");
        /// The host's zone when the configuration was loaded. As in the C library, an invalid one is UTC.
        local_zone: TimeZone = zone_database::local().unwrap_or(TimeZone::UTC) => Computed;
        /// Changes to the records that the target receives. See docs/shaping.md.
        pub shape: Shape => section();
        /// The destination of the events.
        pub target: Target = Target::Http(HttpTarget::initial().into()) => OneTarget, required;
        /// Its share of the memory limit, which the defaults of its buffers fit.
        pub memory_bytes: usize = usize::MAX => Computed;
        /// Whether the bridge is in the engine's file.
        pub is_in_engine_file: bool => Computed;
        /// Further facts, if it is.
        pub origin: Origin => Computed;
        /// Whether the target is a syslog relay that leaves out the key `raw`.
        relays_original: bool => Computed;
        /// Warnings about settings that cannot have their effect.
        warnings: Vec<String> => Computed;
    }
}

words! {
    From {
        Earliest = "earliest",
        Latest = "latest",
    }
}

settings! {
    /// The defaults depend on the target. A memory limit can lower them.
    #[derive(Clone, Copy, Debug)]
    struct BatchLimits: Default {
        /// Maximum number of events.
        events: Option<usize> => nullable(EVENTS), defaults_to("1000, but 10000 for InfluxDB, and 32768 for ClickHouse and text files");
        /// Maximum size.
        bytes: Option<usize> => nullable(range(1, 1 << 30, "bytes")), defaults_to("4 MiB, or 32 MiB for ClickHouse and text files");
        /// How long to wait for a full batch.
        wait_ms: Option<u64> => nullable(range(0, 60_000, "ms")), defaults_to("20, but 1000 for ClickHouse and 500 for text files");
    }
}

impl Engine {
    pub fn nodes(&self) -> Vec<&str> {
        self.address.split(',').map(str::trim).collect()
    }

    /// Returns the endpoint of one of the [`nodes`](Self::nodes), or of whichever responds.
    pub fn endpoint(&self, node: Option<&str>) -> Endpoint {
        // A client with several addresses detects a hung engine sooner, and reconnects more often.
        let mut endpoint = Endpoint::new(node.map_or_else(|| self.address.clone(), |node| format!("{node},{node}")));
        if let Some(path) = &self.token_file {
            endpoint = endpoint.token_file(path);
        }
        match &self.tls {
            Some(tls) => endpoint.tls(tls.settings()),
            None => endpoint,
        }
    }
}

impl Bridge {
    pub fn group(&self) -> &str {
        self.group.as_ref().unwrap_or(&self.name)
    }

    pub fn time_zone(&self) -> TimeZone {
        self.time_zone.as_ref().map_or(&self.local_zone, |(_, zone)| zone).clone()
    }

    pub fn condition(&self) -> Option<PayloadFilter> {
        PayloadFilter::new(self.payload_filter.as_ref()?).ok()
    }

    /// Returns whether the gateway evaluates `where`. Otherwise the engine does, which spares the network, but it knows
    /// only JSON fields.
    pub fn filters_in_gateway(&self) -> bool {
        let is_built_in = |(_, name): &(_, String)| match Source::parse(name) {
            Ok(Source::Field(field)) => field != *name || ["message", "raw"].contains(&&*field),
            other => other.is_ok(),
        };
        self.condition().is_some_and(|filter| self.is_in_engine_file || filter.tested_fields().iter().any(is_built_in))
    }

    /// Returns a subscription to the bridge's events, outside its consumer group.
    pub fn selection(&self, filters_in_gateway: bool) -> Subscription {
        let condition = self.payload_filter.iter().filter(|_| !filters_in_gateway);
        condition.fold(Subscription::new(&self.filter), |all, text| all.where_(text))
    }

    pub fn is_exclusive(&self) -> bool {
        self.target.delivery().is_exclusive
    }

    /// Returns the subscription to the bridge's group. `replicated` limits it to one of a node's two logs.
    pub fn subscription(&self, filters_in_gateway: bool, replicated: Option<bool>) -> Subscription {
        let Origin { plan, holder, .. } = &self.origin;
        let claim = serde_json::json!({
            "name": self.name,
            "holder": holder,
            "replicated": replicated,
            "since_ns": holder.and(Some(plan.since_ns)),
            "former_filter": plan.former_filter,
            "known_filters": plan.known_filters,
            "condition": self.payload_filter.as_deref().map_or(Some(""), |text| filters_in_gateway.then_some(text)),
            // An engine of 0.5.0 sends the `selections` only if this is set.
            "knows_boundaries": true,
            "writes_ahead": self.target.delivery().is_buffering && (self.read_ahead || self.is_exclusive()),
            "has_journal": self.target.is_file(),
        });
        let start = match self.start {
            From::Earliest => Start::Earliest,
            From::Latest => Start::Latest,
        };
        let subscription =
            self.selection(filters_in_gateway).start(start).max_in_flight(self.in_flight() as u32).with_runs();
        // Without the claim, the engine refuses the second filter, instead of taking it for an edit.
        let subscription = if self.origin.rival.is_some() { subscription } else { subscription.bridge(claim) };
        let subscription = subscription.hold_ms(self.hold_time().as_millis() as u64);
        let subscription = match self.is_exclusive() {
            true => subscription.durable(self.group()),
            false => subscription.group(self.group()).ack_wait_ms(self.ack_wait_ms),
        };
        match &self.stream {
            Some(stream) => subscription.stream(stream),
            None => subscription,
        }
    }

    /// Returns the maximum number of unacknowledged events.
    ///
    /// The default is four batches per lane. A lane needs one batch in flight and one being filled, and that is doubled
    /// because topics are spread unevenly across lanes.
    pub fn in_flight(&self) -> usize {
        // An event that settles stays unacknowledged for seconds.
        let wanted =
            if self.target.delivery().settles { IN_FLIGHT_MAX } else { 4 * self.lanes() * self.batch().events };
        let fitting = (self.memory_bytes / EVENT_MEMORY_BYTES).max(self.lanes() * self.batch().events);
        self.max_in_flight.unwrap_or(wanted.min(IN_FLIGHT_MAX).min(fitting))
    }

    pub fn lanes(&self) -> usize {
        self.target.delivery().lanes.map_or(1, |default| self.lanes.unwrap_or(default))
    }

    pub fn max_field_values(&self) -> usize {
        self.max_field_values.unwrap_or(if self.target.is_file() { 100_000 } else { 1000 })
    }

    pub fn max_series(&self) -> usize {
        self.max_field_values.unwrap_or(100_000)
    }

    /// Returns the time for which the bridge holds an event before it acks it, if nothing fails.
    pub fn hold_time(&self) -> Duration {
        self.batch().wait + self.target.delivery().hold_time
    }

    pub fn ack_wait(&self) -> Duration {
        Duration::from_millis(self.ack_wait_ms.into())
    }

    pub fn batch(&self) -> Batch {
        let Batch { events, bytes, wait } = self.target.delivery().batch;
        // Each lane fills one batch while it sends another.
        let share_bytes = self.memory_bytes / (2 * self.lanes());
        let (events, bytes) = ((share_bytes / EVENT_MEMORY_BYTES).clamp(1, events), (share_bytes / 4).min(bytes));
        let wait = self.batch.wait_ms.map_or(wait, Duration::from_millis);
        Batch { events: self.batch.events.unwrap_or(events), bytes: self.batch.bytes.unwrap_or(bytes), wait }
    }

    /// Validates the consumer group name, which defaults to the bridge's name.
    pub fn check_group(&self) -> Result<(), String> {
        let name = self.group();
        let refused = |rule| format!("the engine will refuse the group name {name:?}: `group` must consist of {rule}");
        eventstream_protocol::check_durable_name(name).map_err(refused)
    }

    fn check(&self) -> Result<(), String> {
        eventstream_protocol::TopicFilter::parse(&self.filter).map_err(|error| format!("filter: {error}"))?;
        self.payload_filter
            .as_deref()
            .map(PayloadFilter::new)
            .transpose()
            .map_err(|error| format!("where: {error}"))?;
        self.shape.check(&self.target).map_err(|error| format!("shape.{error}"))?;
        self.target.check()
    }
}

/// Fails with the message of the first rule that is broken.
fn check_rules(rules: &[(bool, &str)]) -> Result<(), String> {
    rules.iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, message)| Err((*message).to_owned()))
}

/// Checks a range that depends on another key.
fn within(key: &str, value: u64, (least, most): (u64, u64)) -> Result<(), String> {
    let is_within = (least..=most).contains(&value);
    if is_within { Ok(()) } else { Err(format!("{key}: value {value} is outside the range {least}..={most}")) }
}

/// Reads a file that the operator has named. Errors are prefixed with the path.
pub fn read_text(path: &Path) -> Result<String, String> {
    eventstream_text::file::read_text(path, FILE_BYTES_MAX)
}

/// Reads and parses a file. Errors are prefixed with the path.
fn load<T>(path: &Path, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, String> {
    parse(&read_text(path)?).map_err(|error| format!("{}: {error}", path.display()))
}

/// Reads YAML with units and environment variables. Returns the value and any warnings.
fn from_yaml<T: Settings>(text: &str) -> Result<(T, Vec<String>), String> {
    let (value, warnings) = parse_redacted(text, &yaml::environment).map_err(|error| error.to_string())?;
    Ok((value, warnings.iter().map(ToString::to_string).collect()))
}

impl Config {
    pub fn load(path: &Path) -> Result<Self, String> {
        load(path, Self::parse)
    }

    /// Returns warnings about settings that are valid but probably mistakes.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.yaml_warnings.clone();
        for (index, bridge) in self.bridges.iter().enumerate() {
            let (name, group) = (&bridge.name, bridge.group());
            warnings.extend(filter_warning(&bridge.filter).map(|warning| format!("bridge {name}: filter: {warning}")));
            warnings.extend(bridge.shape.warning(&bridge.target).map(|text| format!("bridge {name}: shape: {text}")));
            warnings.extend(bridge.warnings.iter().map(|warning| format!("bridge {name}: {warning}")));
            if let Some(first) = self.bridges[..index].iter().find(|other| other.group() == group) {
                warnings.push(format!(
                    "bridges {} and {name} have the same group {group:?}, so each receives only some of the \
                     events: give each its own `group` if both need all events",
                    first.name
                ));
            }
        }
        warnings
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        let mut config = from_yaml(text).and_then(Self::complete)?;
        config.find_rivals();
        Ok(config)
    }

    fn complete((config, yaml_warnings): (Self, Vec<String>)) -> Result<Self, String> {
        let mut config = Self { yaml_warnings, ..config };
        let parts = GATEWAY_SHARE * config.bridges.len() as u64;
        for bridge in &mut config.bridges {
            bridge.shape.configure(&mut bridge.target);
            bridge.memory_bytes =
                memory_limit_bytes().map_or(usize::MAX, |it| MEMORY_BYTES_MIN.max((it / parts) as usize));
        }
        config.engine.tls.as_ref().map_or(Ok(()), TlsFiles::check).map_err(|error| format!("engine.{error}"))?;
        config.log.directives()?;
        if config.bridges.is_empty() && config.snmp.is_none() {
            return Err("bridges: at least one bridge is required".to_owned());
        }
        let mut names = HashSet::new();
        for bridge in &config.bridges {
            bridge.check().map_err(|error| format!("bridge {}: {error}", bridge.name))?;
            if !names.insert(&bridge.name) {
                return Err(format!("two bridges are named {}", bridge.name));
            }
        }
        Ok(config)
    }
}
