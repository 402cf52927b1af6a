//! Operational settings: overload thresholds, the control socket, the admin server and graceful shutdown.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use eventstream_settings::{
    Boolean, Described, Item, Key, Kind, Limit, Mapping, Shape, Written, list, nullable, optional, range, section,
    settings, text, word_or,
};
use serde::Serialize;

use super::access::host_name;
use super::kinds::{ADDRESS, file, path};
use super::memory::{BACKLOG_BYTES_MIN, BUDGET_BYTES};
use super::tls::Tls;

settings! {
    /// Control plane settings: the load shedding thresholds and the control socket.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Control: Default, Serialize {
        /// Path of the socket that commands such as `eventstream status` connect to. null:
        /// /run/eventstream/control.sock. If that directory is not writable, the socket goes under $XDG_RUNTIME_DIR, or
        /// under /tmp/runtime-UID if there is no login session.
        pub socket: Option<PathBuf> => nullable(path(socket_path));
        /// How often the engine updates its state. While it has no events to handle, it waits at least 500 ms. It
        /// also does so under a light load, unless you have changed this interval or a threshold.
        pub evaluate as "evaluate_ms": Duration = Duration::from_millis(100) => range(10, 10_000, "ms"), live;
        /// Minimum time in a state that a threshold has set.
        pub dwell as "dwell_ms": Duration = Duration::from_millis(1000) => range(0, 600_000, "ms"), live;
        /// How long the backlog may grow while work completes. After that, the engine sheds the excess and keeps about
        /// 100 ms of work. A stall does not count. This is also how long a measurement must stay above a threshold that
        /// you have set.
        pub burst as "burst_ms": Duration = Duration::from_millis(5000)
            => range(0, 600_000, "ms, 0: datagrams never wait");
        /// Memory for UDP events that wait for a stalled or slow disk, handler or cluster. It is used only while they
        /// wait. Under a cgroup memory limit, the default is at most an eighth of that limit.
        pub backlog_bytes: u64 = BUDGET_BYTES => range(BACKLOG_BYTES_MIN, 1 << 32, "bytes");
        /// The engine leaves a state that a threshold has set only if its busiest data thread would be at most this
        /// busy with the shed events added back. After 60 times dwell_ms, it tries anyway.
        pub readmit_percent: u32 = 80 => range(0, 100, "percent, 0: disabled"), live;
        /// Optional thresholds that set the dropping state, which sheds all UDP events of batch and low priority. A
        /// measurement is ignored if it is `off` or has the two values listed here, so by default the engine sheds only
        /// the excess. It enters the state when any measurement reaches its `enter` value, and leaves it when all are
        /// at or below their `leave` values. `leave` must be less than `enter`.
        pub dropping: Thresholds = Thresholds {
            queue_depth_percent: Some(Threshold { enter: 75, leave: 50 }),
            pool_used_percent: Some(Threshold { enter: 90, leave: 75 }),
            worker_latency_ms: Some(Threshold { enter: 100, leave: 50 }),
            loss_per_million: Some(Threshold { enter: 100_000, leave: 10_000 }),
        } => section(), live;
        /// Thresholds for the emergency state, which sheds all UDP events except critical ones. Each `enter` value must
        /// be higher than the corresponding value under `dropping`.
        pub emergency: Thresholds = Thresholds {
            queue_depth_percent: Some(Threshold { enter: 95, leave: 80 }),
            pool_used_percent: Some(Threshold { enter: 98, leave: 90 }),
            worker_latency_ms: Some(Threshold { enter: 2000, leave: 1000 }),
            loss_per_million: Some(Threshold { enter: 500_000, leave: 200_000 }),
        } => section(), live;
    }
}

/// `sun_path` holds 108 bytes, including the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;

impl Control {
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
    } else {
        file(path)
    }
}

settings! {
    /// Thresholds for an overload state. The engine enters the state when any measurement reaches its `enter` value,
    /// and leaves when all are at or below their `leave` values. A measurement whose threshold is `None`, or has its
    /// default values, is ignored.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Thresholds: Serialize {
        /// Fill level of the fullest queue between two stages.
        pub queue_depth_percent: Option<Threshold> => threshold(range(0, 100, "percent"));
        /// Percentage of slots held by events in flight, in the fullest frame pool. Packets are lost when a pool has no
        /// free slots.
        pub pool_used_percent: Option<Threshold> => threshold(range(0, 100, "percent"));
        /// Time from arrival to the handler for the slowest worker's most recent events. An idle worker counts as 0.
        pub worker_latency_ms: Option<Threshold> => threshold(range(0, 3_600_000, "ms"));
        /// Events lost or dead-lettered as `link_full`, per million accepted in the interval. This excludes shed
        /// events, and datagrams that the kernel dropped.
        pub loss_per_million: Option<Threshold> => threshold(range(0, 1_000_000, "per million"));
    }
}

impl Thresholds {
    /// Returns the thresholds that differ from `defaults`. The others count as unset, because files that were copied
    /// from `default.yaml` list them all.
    pub fn without(self, defaults: Self) -> Self {
        let set = |own: Option<Threshold>, default| own.filter(|_| own != default);
        Self {
            queue_depth_percent: set(self.queue_depth_percent, defaults.queue_depth_percent),
            pool_used_percent: set(self.pool_used_percent, defaults.pool_used_percent),
            worker_latency_ms: set(self.worker_latency_ms, defaults.worker_latency_ms),
            loss_per_million: set(self.loss_per_million, defaults.loss_per_million),
        }
    }

    /// Returns each threshold with its key name.
    pub(crate) fn by_input(&self) -> [(&'static str, Option<Threshold>); 4] {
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

fn threshold(limit: Limit) -> impl Kind<Option<Threshold>> {
    word_or("off", None, optional(ThresholdKind(limit)))
}

/// The kind of a [`Threshold`], whose range depends on its measurement.
struct ThresholdKind(Limit);

const ENTER: &Key = &Key::new("enter", "Value at which the engine enters the state.");
const LEAVE: &Key = &Key::new("leave", "Value at which it can leave the state. Keep it well below `enter`.");

impl Kind<Threshold> for ThresholdKind {
    fn read(&self, item: &Item<'_>, default: Option<&Threshold>) -> Option<Threshold> {
        let (mut enter, mut leave) = default.map_or((0, 0), |default| (default.enter, default.leave));
        let mapping = Mapping::open(item)?;
        mapping.read(ENTER, &self.0, &mut enter);
        mapping.read(LEAVE, &self.0, &mut leave);
        if leave >= enter {
            item.key(if item.has("leave") { "leave" } else { "enter" }).error(format!(
                "the `leave` threshold ({leave}) must be below the `enter` threshold ({enter}), or the state would flap"
            ));
        }
        mapping.finish().map(|()| Threshold { enter, leave })
    }

    fn write(&self, threshold: &Threshold) -> Written {
        Written::Map(vec![("enter", self.0.write(&threshold.enter)), ("leave", self.0.write(&threshold.leave))])
    }

    fn shape(&self, default: Option<&Threshold>) -> Shape {
        let mut keys = Vec::new();
        Described::add(&mut keys, ENTER, &self.0, &default.map_or(0, |default| default.enter));
        Described::add(&mut keys, LEAVE, &self.0, &default.map_or(0, |default| default.leave));
        Shape::section(keys)
    }
}

settings! {
    /// The HTTP server for metrics, health and the live ledger.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Admin: Default, Serialize {
        /// Whether the engine serves HTTP.
        pub enabled: bool = true => Boolean;
        /// Address to listen on. If access.users_file is set, clients need a token and the permission for each
        /// endpoint.
        pub address: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST) => ADDRESS;
        /// Port of the HTTP server.
        pub port: u16 = 8080 => range(0, 65_535, "port, 0: any free port");
        /// Host names under which a reverse proxy serves this port. If the port is on loopback and has no TLS, a
        /// request without a token is rejected unless its Host header is localhost, an IP address or one of these names.
        pub hosts: Vec<String> => list(64, "host names", text("a string", host_name));
        /// TLS for the admin port. The keys are the same as in the top-level `tls` section.
        pub tls: Tls => Tls::kind(), live;
    }
}

settings! {
    /// Graceful shutdown settings. During a drain, the engine accepts no new events and completes those in flight.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Drain: Default, Serialize {
        /// Time that a graceful shutdown gives to handlers and to busy TCP senders. Events that a handler has not reached
        /// by then become dead letters. Waiting for the disk does not count, and has no limit.
        pub timeout as "timeout_ms": Duration = Duration::from_millis(5000) => range(100, 600_000, "ms");
    }
}
