//! Operational settings: overload thresholds, the control socket, the admin server and graceful shutdown.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Serialize, Serializer};

use super::access::read_hosts;
use super::document::shown;
use super::limit::{Limit, range};
use super::memory::{BACKLOG_BYTES_MIN, BUDGET_BYTES};
use super::millis;
use super::reader::Section;
use super::tls::Tls;

/// Control plane settings: the load shedding thresholds and the control socket.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Control {
    /// Path of the control socket. Defaults to `/run/eventstream/control.sock`. If the user cannot write there,
    /// `$XDG_RUNTIME_DIR/eventstream/control.sock` is used, or a private directory if there is no login session.
    #[serde(serialize_with = "super::path")]
    pub socket: Option<PathBuf>,
    /// Interval at which the load measurements are compared with the thresholds.
    #[serde(rename = "evaluate_ms", serialize_with = "millis")]
    pub evaluate: Duration,
    /// Minimum time in a state before the engine can move to a less severe state.
    #[serde(rename = "dwell_ms", serialize_with = "millis")]
    pub dwell: Duration,
    /// How long a backlog may grow before it counts as an overload. If zero, datagram events never wait.
    #[serde(rename = "burst_ms", serialize_with = "millis")]
    pub burst: Duration,
    /// Memory for the datagram events that wait for their workers, in bytes.
    pub backlog_bytes: u64,
    /// Maximum projected utilization at which the engine leaves a state that a threshold selected, in percent. 0 disables this check.
    ///
    /// The projected utilization is the load that the busiest data thread would have if it also processed the events
    /// that are being shed.
    pub readmit_percent: u32,
    /// Thresholds of the `DROPPING` state, which sheds datagram events of batch and low priority.
    pub dropping: Thresholds,
    /// Thresholds of the `EMERGENCY` state, which sheds all datagram events except critical ones.
    pub emergency: Thresholds,
}

impl Default for Control {
    fn default() -> Self {
        Self {
            socket: None,
            evaluate: Duration::from_millis(100),
            dwell: Duration::from_millis(1000),
            burst: Duration::from_millis(5000),
            backlog_bytes: BUDGET_BYTES,
            readmit_percent: 80,
            dropping: Thresholds {
                queue_depth_percent: Some(Threshold { enter: 75, leave: 50 }),
                pool_used_percent: Some(Threshold { enter: 90, leave: 75 }),
                worker_latency_ms: Some(Threshold { enter: 100, leave: 50 }),
                loss_per_million: Some(Threshold { enter: 100_000, leave: 10_000 }),
            },
            emergency: Thresholds {
                queue_depth_percent: Some(Threshold { enter: 95, leave: 80 }),
                pool_used_percent: Some(Threshold { enter: 98, leave: 90 }),
                worker_latency_ms: Some(Threshold { enter: 2000, leave: 1000 }),
                loss_per_million: Some(Threshold { enter: 500_000, leave: 200_000 }),
            },
        }
    }
}

/// `sun_path` holds 108 bytes, including the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;

impl Control {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            socket: s.optional_text("socket", "an absolute path", socket_path),
            evaluate: s.millis("evaluate_ms", range(10, 10_000, "ms"), d.evaluate),
            dwell: s.millis("dwell_ms", range(0, 600_000, "ms"), d.dwell),
            burst: s.millis("burst_ms", range(0, 600_000, "ms, 0: datagrams never wait"), d.burst),
            backlog_bytes: s.integer("backlog_bytes", range(BACKLOG_BYTES_MIN, 1 << 32, "bytes"), d.backlog_bytes),
            readmit_percent: s.integer("readmit_percent", range(0, 100, "percent, 0: disabled"), d.readmit_percent),
            dropping: s.section("dropping", |s| Thresholds::read(s, d.dropping)),
            emergency: s.section("emergency", |s| Thresholds::read(s, d.emergency)),
        }
    }

    /// Returns the candidate control socket paths in order of preference. The system's runtime directory comes first,
    /// followed by the user's directories, which are only looked up when needed.
    pub fn socket_paths(&self, user_directories: impl IntoIterator<Item = PathBuf>) -> impl Iterator<Item = PathBuf> {
        let named = self.socket.clone();
        let directories = std::iter::once(PathBuf::from("/run")).chain(user_directories);
        // An explicitly configured path has no fallbacks.
        let usual = named.is_none().then(|| directories.map(|directory| directory.join("eventstream/control.sock")));
        named.into_iter().chain(usual.into_iter().flatten())
    }
}

fn socket_path(path: &str) -> Result<PathBuf, String> {
    if path.len() > SOCKET_PATH_BYTES_MAX {
        Err(format!(
            "the path is {} bytes long, but a socket path can have at most {SOCKET_PATH_BYTES_MAX} bytes",
            path.len()
        ))
    } else if !path.starts_with('/') || path.ends_with('/') || path.contains('\0') {
        Err(format!("value `{}` is not an absolute file path", shown(path)))
    } else {
        Ok(PathBuf::from(path))
    }
}

/// Thresholds for an overload state. The engine enters the state when any measurement reaches its `enter` value, and
/// leaves when all are at or below their `leave` values. A measurement whose threshold is `None`, or has its
/// default values, is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Thresholds {
    /// Threshold for the occupancy of the fullest queue between two stages, in percent.
    #[serde(serialize_with = "or_off")]
    pub queue_depth_percent: Option<Threshold>,
    /// Threshold for the share of slots held by in-flight events in the fullest frame pool, in percent.
    #[serde(serialize_with = "or_off")]
    pub pool_used_percent: Option<Threshold>,
    /// Threshold for the slowest worker's latency from event arrival to handler call, in milliseconds.
    #[serde(serialize_with = "or_off")]
    pub worker_latency_ms: Option<Threshold>,
    /// Threshold for the loss rate, per million events accepted in the evaluation interval. Counts events that were
    /// lost or dead-lettered as `link_full`, but not shed events.
    #[serde(serialize_with = "or_off")]
    pub loss_per_million: Option<Threshold>,
}

impl Thresholds {
    fn read(s: &mut Section<'_, '_>, d: Self) -> Self {
        const PERCENT: Limit = range(0, 100, "percent");
        const LATENCY: Limit = range(0, 3_600_000, "ms");
        const PER_MILLION: Limit = range(0, 1_000_000, "per million");
        Self {
            queue_depth_percent: Threshold::read(s, "queue_depth_percent", PERCENT, d.queue_depth_percent),
            pool_used_percent: Threshold::read(s, "pool_used_percent", PERCENT, d.pool_used_percent),
            worker_latency_ms: Threshold::read(s, "worker_latency_ms", LATENCY, d.worker_latency_ms),
            loss_per_million: Threshold::read(s, "loss_per_million", PER_MILLION, d.loss_per_million),
        }
    }

    /// Returns the thresholds that differ from `defaults`. The others count as unset, because files that were copied
    /// from `default.yaml` list them all.
    pub(crate) fn without(self, defaults: Self) -> Self {
        let set = |own: Option<Threshold>, default| own.filter(|_| own != default);
        Self {
            queue_depth_percent: set(self.queue_depth_percent, defaults.queue_depth_percent),
            pool_used_percent: set(self.pool_used_percent, defaults.pool_used_percent),
            worker_latency_ms: set(self.worker_latency_ms, defaults.worker_latency_ms),
            loss_per_million: set(self.loss_per_million, defaults.loss_per_million),
        }
    }

    /// Returns each threshold with its key name.
    pub fn by_input(&self) -> [(&'static str, Option<Threshold>); 4] {
        [
            ("queue_depth_percent", self.queue_depth_percent),
            ("pool_used_percent", self.pool_used_percent),
            ("worker_latency_ms", self.worker_latency_ms),
            ("loss_per_million", self.loss_per_million),
        ]
    }
}

/// The values at which the engine enters and leaves a state. `leave` must be below `enter`, or the state would flap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Threshold {
    /// Value at or above which the engine enters the state.
    pub enter: u32,
    /// Value that the measurement must fall to before the engine can leave the state.
    pub leave: u32,
}

impl Threshold {
    fn read(s: &mut Section<'_, '_>, key: &'static str, limit: Limit, default: Option<Self>) -> Option<Self> {
        s.section_or_off(key, |s| {
            let d = default.unwrap_or(Self { enter: 0, leave: 0 });
            let read = Self { enter: s.integer("enter", limit, d.enter), leave: s.integer("leave", limit, d.leave) };
            if read.leave >= read.enter && (s.has("enter") || s.has("leave")) {
                let Self { enter, leave } = read;
                let blamed = if s.has("leave") { "leave" } else { "enter" };
                s.error(
                    blamed,
                    format!(
                        "the `leave` threshold ({leave}) must be below the `enter` threshold ({enter}), or the state \
                 would flap"
                    ),
                );
            }
            read
        })
    }
}

fn or_off<S: Serializer>(threshold: &Option<Threshold>, serializer: S) -> Result<S::Ok, S::Error> {
    match threshold {
        Some(threshold) => threshold.serialize(serializer),
        None => serializer.serialize_str("off"),
    }
}

/// The HTTP server for metrics, health and the live ledger.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Admin {
    /// Whether the HTTP server runs.
    pub enabled: bool,
    /// Bind address of the HTTP server.
    pub address: IpAddr,
    /// TCP port of the HTTP server. 0 selects any free port.
    pub port: u16,
    /// Host names to accept in addition to `localhost` and IP addresses. Applies when the port is bound to loopback and
    /// no users are configured.
    pub hosts: Vec<String>,
    /// TLS settings. If a certificate is set, the port only accepts TLS connections.
    pub tls: Tls,
}

impl Default for Admin {
    fn default() -> Self {
        Self {
            enabled: true,
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 8080,
            hosts: Vec::new(),
            tls: Tls::default(),
        }
    }
}

impl Admin {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            enabled: s.boolean("enabled", d.enabled),
            address: s.address("address", d.address),
            port: s.integer("port", range(0, 65_535, "port, 0: any free port"), d.port),
            hosts: read_hosts(s),
            tls: s.section("tls", Tls::read),
        }
    }
}

/// Graceful shutdown settings. During a drain, the engine accepts no new events and completes those in flight.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Drain {
    /// Maximum duration of the drain. Events that have not completed by then are reported as in flight.
    #[serde(rename = "timeout_ms", serialize_with = "millis")]
    pub timeout: Duration,
}

impl Default for Drain {
    fn default() -> Self {
        Self { timeout: Duration::from_millis(5000) }
    }
}

impl Drain {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        Self { timeout: s.millis("timeout_ms", range(100, 600_000, "ms"), Self::default().timeout) }
    }
}
