//! Ingest settings: listen addresses, the kernel UDP socket, XDP, TCP and frame size limits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use eventstream_protocol::FRAME_BYTES_MAX;
use eventstream_steer::senders::SourceRate;
use serde::{Serialize, Serializer};

use super::document::{Value, shown};
use super::limit::{Limit, power_of_two, range};
use super::millis;
use super::reader::{Section, ip_address};
use super::senders::Senders;
use super::umem::{RX_RING_MAX, SIZE_MIN, read_size, serialize_size};
use super::words::{ChecksumPolicy, Gro, Priority, XdpMode, XdpRequire};

/// Size of a slot in a socket's frame pool, in bytes. This fits the largest UDP datagram.
pub const SOCKET_SLOT_BYTES: u32 = 64 * 1024;

/// Allowed port numbers. 0 selects any free port, which the engine prints at startup.
const PORT: Limit = range(0, 65_535, "port, 0: any free port");
/// Allowed slot counts. The minimum holds two full batches, and the maximum takes 1 GiB of address space.
const SOCKET_SLOTS: Limit = power_of_two(16, 16_384, "slots of 64 KiB");
/// Allowed per-source rates. The maximum is more than one NIC queue can deliver.
const RATE_PER_SOURCE: Limit = range(0, 10_000_000, "datagrams per second, 0: unlimited");
const BURST_PER_SOURCE: Limit = range(0, 10_000_000, "datagrams, 0: one second's worth");
/// Allowed NIC queue indexes. The kernel's own limit is far higher than any real NIC needs.
const NIC_QUEUE: Limit = range(0, 1023, "receive queue");
const NIC_QUEUES_MAX: usize = 256;
const MULTICAST_GROUPS_MAX: usize = 256;
/// IFNAMSIZ minus the terminating NUL.
const INTERFACE_BYTES_MAX: usize = 15;

/// Addresses and ports on which the engine receives events in its own wire format.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Listen {
    /// Bind address of the kernel UDP socket. `::` accepts IPv6 and IPv4, `0.0.0.0` only IPv4.
    pub udp_address: IpAddr,
    /// UDP port for both XDP and the kernel socket. 0 selects any free port.
    pub udp_port: u16,
    /// Bind address of the TCP listener.
    pub tcp_address: IpAddr,
    /// Port of the TCP listener. 0 selects any free port.
    pub tcp_port: u16,
}

impl Default for Listen {
    fn default() -> Self {
        Self {
            udp_address: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            udp_port: 8082,
            tcp_address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            tcp_port: 8081,
        }
    }
}

impl Listen {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            udp_address: s.address("udp_address", d.udp_address),
            udp_port: s.integer("udp_port", PORT, d.udp_port),
            tcp_address: s.address("tcp_address", d.tcp_address),
            tcp_port: s.integer("tcp_port", PORT, d.tcp_port),
        }
    }
}

/// Settings for the kernel UDP socket, which receives the datagrams that XDP does not steer, or all datagrams if XDP is
/// not in use.
///
/// The sender limits also apply to datagrams that XDP steers.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Udp {
    /// Networks allowed to send to `listen.udp_port`. Each input has its own list.
    pub allow: Senders,
    /// Maximum number of datagrams per second from one address, across all ports. 0 means unlimited.
    pub rate_per_source: u32,
    /// Maximum burst of datagrams from one address. If 0, the burst is one second's worth of datagrams at the rate
    /// limit.
    pub burst_per_source: u32,
    /// Number of sockets that share the port through SO_REUSEPORT. Each has its own agent.
    pub sockets: u32,
    /// Maximum number of datagrams per `recvmmsg` call.
    pub batch: u32,
    /// Whether the sockets use `UDP_GRO` to receive several datagrams from one sender at once.
    pub gro: Gro,
    /// Receive buffer size (SO_RCVBUF) of each socket, in bytes.
    pub receive_buffer_bytes: u32,
    /// Number of slots of [`SOCKET_SLOT_BYTES`] in each socket's frame pool.
    pub slots: u32,
    /// Maximum priority of events from the kernel socket. Higher priorities are lowered to it.
    pub max_priority: Priority,
}

impl Default for Udp {
    fn default() -> Self {
        Self {
            allow: Senders::All,
            rate_per_source: 0,
            burst_per_source: 0,
            sockets: 1,
            batch: 64,
            gro: Gro::Auto,
            receive_buffer_bytes: 8 << 20,
            slots: 256,
            max_priority: Priority::Critical,
        }
    }
}

impl Udp {
    /// Returns the rate limit for each source address.
    pub const fn source_rate(&self) -> SourceRate {
        let burst = if self.burst_per_source == 0 { self.rate_per_source } else { self.burst_per_source };
        SourceRate::new(self.rate_per_source, burst)
    }

    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            allow: Senders::read(s),
            rate_per_source: s.integer("rate_per_source", RATE_PER_SOURCE, d.rate_per_source),
            burst_per_source: s.integer("burst_per_source", BURST_PER_SOURCE, d.burst_per_source),
            sockets: s.integer("sockets", range(1, 64, "sockets"), d.sockets),
            // The kernel accepts at most UIO_MAXIOV messages per call.
            batch: s.integer("batch", range(1, 1024, "datagrams"), d.batch),
            gro: s.word("gro", d.gro),
            receive_buffer_bytes: s.integer(
                "receive_buffer_bytes",
                range(4096, 1 << 30, "bytes"),
                d.receive_buffer_bytes,
            ),
            slots: s.integer("slots", SOCKET_SLOTS, d.slots),
            max_priority: s.word("max_priority", d.max_priority),
        }
    }
}

/// Which receive queues of the interface get an AF_XDP socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum XdpQueues {
    /// Every receive queue of the interface.
    All,
    /// Only the queues with these indexes. Datagrams on other queues go to the kernel socket.
    These(Vec<u32>),
}

impl Serialize for XdpQueues {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::All => serializer.serialize_str("all"),
            Self::These(queues) => queues.serialize(serializer),
        }
    }
}

/// Settings for receiving UDP through AF_XDP, which bypasses the kernel's network stack and firewall.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Xdp {
    /// The interface to attach to. `None` disables XDP, so only the kernel socket serves the port.
    pub interface: Option<String>,
    /// Receive queues that get an AF_XDP socket.
    pub queues: XdpQueues,
    /// The slowest acceptable XDP mode. The engine fails to start if any queue falls back to a slower one.
    pub require: XdpRequire,
    /// Attach point of the XDP program: the driver or the generic hook.
    pub mode: XdpMode,
    /// Whether to use zero-copy mode if the driver supports it.
    pub zero_copy: bool,
    /// Whether the data threads run the driver themselves, instead of being woken by interrupts.
    pub busy_poll: bool,
    /// Maximum number of packets that the driver handles per busy poll.
    pub busy_poll_budget: u16,
    /// Whether packets larger than a UMEM frame are received in several frames.
    pub multi_buffer: bool,
    /// Size of a UMEM frame in bytes, including the driver's headroom.
    pub frame_bytes: u32,
    /// Number of frames in each queue's UMEM, or [`AUTO`](Self::AUTO).
    #[serde(serialize_with = "serialize_size")]
    pub frames: u32,
    /// Number of descriptors in each queue's rx ring, or [`AUTO`](Self::AUTO). The fill ring has one entry per frame.
    #[serde(serialize_with = "serialize_size")]
    pub rx_ring: u32,
    /// Whether the XDP program verifies UDP checksums, and how it treats a mismatch.
    pub verify_udp_checksum: ChecksumPolicy,
    /// Multicast groups to join and steer.
    pub multicast_groups: Vec<IpAddr>,
    /// Maximum priority of events received through XDP. Higher priorities are lowered to it.
    pub max_priority: Priority,
}

impl Default for Xdp {
    fn default() -> Self {
        Self {
            interface: None,
            queues: XdpQueues::All,
            require: XdpRequire::Any,
            mode: XdpMode::Auto,
            zero_copy: true,
            busy_poll: false,
            // The kernel's own budget for a NAPI poll.
            busy_poll_budget: 64,
            multi_buffer: true,
            frame_bytes: 2048,
            frames: Self::AUTO,
            rx_ring: Self::AUTO,
            verify_udp_checksum: ChecksumPolicy::Auto,
            multicast_groups: Vec::new(),
            max_priority: Priority::Critical,
        }
    }
}

impl Xdp {
    /// The default of `frames` and `rx_ring`, written as `auto` in a file. The engine chooses the size when it starts.
    pub const AUTO: u32 = 0;

    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            interface: s.optional_text("interface", "the name of a network interface", interface_name),
            queues: read_queues(s, d.queues),
            require: s.word("require", d.require),
            mode: s.word("mode", d.mode),
            zero_copy: s.boolean("zero_copy", d.zero_copy),
            busy_poll: s.boolean("busy_poll", d.busy_poll),
            busy_poll_budget: s.integer("busy_poll_budget", range(1, 1024, "packets"), d.busy_poll_budget),
            multi_buffer: s.boolean("multi_buffer", d.multi_buffer),
            frame_bytes: s.integer("frame_bytes", power_of_two(2048, 4096, "bytes"), d.frame_bytes),
            frames: read_size(s, "frames", power_of_two(SIZE_MIN.into(), 1 << 20, "frames")),
            rx_ring: read_size(s, "rx_ring", power_of_two(SIZE_MIN.into(), RX_RING_MAX.into(), "descriptors")),
            verify_udp_checksum: s.word("verify_udp_checksum", d.verify_udp_checksum),
            multicast_groups: read_multicast_groups(s).unwrap_or_default(),
            max_priority: s.word("max_priority", d.max_priority),
        }
    }
}

pub(super) fn interface_name(name: &str) -> Result<String, String> {
    // These are the rules of the kernel's dev_valid_name.
    let is_valid = (1..=INTERFACE_BYTES_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && !name.chars().any(|c| c == '/' || c == ':' || c == '\0' || c.is_whitespace());
    if is_valid {
        Ok(name.to_owned())
    } else {
        let bound = format!("1..={INTERFACE_BYTES_MAX} bytes without `/`, `:` or whitespace");
        Err(format!("value `{}` is not a valid interface name: {bound}", shown(name)))
    }
}

fn read_queues(s: &mut Section<'_, '_>, default: XdpQueues) -> XdpQueues {
    let Some(count) = s.list_len("queues") else {
        let allowed = || format!("all | [queue, ...], each {NIC_QUEUE}");
        return s.value("queues", default, allowed, |value| match value {
            Value::Text(text) if text == "all" => Ok(XdpQueues::All),
            other => Err(format!("expected all or a list of queues, each {NIC_QUEUE}, found {other}")),
        });
    };
    let mut queues = Vec::new();
    s.list("queues", NIC_QUEUES_MAX, "queues", |item| {
        let queue: u32 = item.integer(NIC_QUEUE)?;
        if queues.contains(&queue) {
            item.error(format!("queue {queue} is listed twice"));
        }
        queues.push(queue);
        Some(())
    });
    if count == 0 {
        s.error("queues", "the list is empty: specify at least one queue, or `all`");
    }
    XdpQueues::These(queues)
}

pub(super) fn read_multicast_groups(s: &mut Section<'_, '_>) -> Option<Vec<IpAddr>> {
    let mut groups = Vec::new();
    s.list("multicast_groups", MULTICAST_GROUPS_MAX, "multicast addresses", |item| {
        match ip_address(item.text()?) {
            Err(message) => item.error(message),
            Ok(group) if !group.is_multicast() => item.error(format!("value {group} is not a multicast address")),
            Ok(group) if groups.contains(&group) => item.error(format!("{group} is listed twice")),
            Ok(group) => groups.push(group),
        }
        Some(())
    })?;
    Some(groups)
}

/// Settings of the TCP listener and its connections.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Tcp {
    /// Whether the engine listens for TCP clients. In-process publishers and subscribers also require it.
    pub enabled: bool,
    /// Number of ingest agents that share the connections.
    pub agents: u32,
    /// Maximum number of open connections, across all agents.
    pub max_connections: u32,
    /// Maximum number of bytes read from one connection before moving on to the next.
    pub connection_budget_bytes: u32,
    /// Number of slots of [`SOCKET_SLOT_BYTES`] in each agent's frame pool. Each class gets a quarter of them, shared
    /// among its workers.
    pub slots: u32,
    /// Number of slots of `limits.frame_bytes` per agent, for frames larger than [`SOCKET_SLOT_BYTES`]. One is reserved
    /// for each class.
    pub large_slots: u32,
    /// How long a connection waits for a large slot before it is closed with an error.
    #[serde(rename = "large_wait_ms", serialize_with = "millis")]
    pub large_wait: Duration,
    /// Time allowed to receive each 64 KiB of a frame while the connection is using a large slot.
    #[serde(rename = "large_fill_ms", serialize_with = "millis")]
    pub large_fill: Duration,
    /// How long a client may leave its acknowledgements unread before its connection is closed with an error.
    #[serde(rename = "ack_wait_ms", serialize_with = "millis")]
    pub ack_wait: Duration,
    /// Memory per agent for incomplete frames and frames waiting for credit, in bytes.
    pub carry_bytes: u64,
    /// Time after which a connection that has sent nothing is closed. `None` disables the timeout.
    #[serde(rename = "idle_timeout_ms", serialize_with = "super::optional_millis")]
    pub idle_timeout: Option<Duration>,
    /// Maximum priority of events from TCP clients. Higher priorities are lowered to it.
    pub max_priority: Priority,
}

impl Default for Tcp {
    fn default() -> Self {
        Self {
            enabled: true,
            agents: 1,
            max_connections: 16_384,
            connection_budget_bytes: SOCKET_SLOT_BYTES,
            slots: 256,
            large_slots: 8,
            // Longer than a stalled connection can hold its slot, so that a few stalled connections do not make the
            // others time out.
            large_wait: Duration::from_millis(10_000),
            // This is 13 kB/s, which leaves a normal sender several seconds for retransmissions.
            large_fill: Duration::from_millis(5000),
            // Long enough for a client that is briefly paused by its disk or a debugger.
            ack_wait: Duration::from_millis(10_000),
            carry_bytes: 16 << 20,
            idle_timeout: None,
            max_priority: Priority::Critical,
        }
    }
}

impl Tcp {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            enabled: s.boolean("enabled", d.enabled),
            agents: s.integer("agents", range(1, 16, "agents"), d.agents),
            max_connections: s.integer("max_connections", range(1, 1_000_000, "connections"), d.max_connections),
            connection_budget_bytes: s.integer(
                "connection_budget_bytes",
                range(4096, 16 << 20, "bytes"),
                d.connection_budget_bytes,
            ),
            slots: s.integer("slots", SOCKET_SLOTS, d.slots),
            large_slots: s.integer("large_slots", range(0, 1024, "slots"), d.large_slots),
            large_wait: s.millis("large_wait_ms", range(1, 60_000, "ms"), d.large_wait),
            large_fill: s.millis("large_fill_ms", range(10, 600_000, "ms"), d.large_fill),
            ack_wait: s.millis("ack_wait_ms", range(1, 600_000, "ms"), d.ack_wait),
            carry_bytes: s.integer("carry_bytes", range(64 << 10, 4 << 30, "bytes"), d.carry_bytes),
            idle_timeout: Some(s.millis(
                "idle_timeout_ms",
                range(0, 86_400_000, "ms, 0: never"),
                d.idle_timeout.unwrap_or_default(),
            ))
            .filter(|timeout| !timeout.is_zero()),
            max_priority: s.word("max_priority", d.max_priority),
        }
    }
}

/// Size limits for frames. A frame that exceeds them is malformed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Limits {
    /// Maximum value of a frame's length field, in bytes.
    pub frame_bytes: u32,
    /// Maximum length of a topic in bytes.
    pub topic_bytes: u16,
}

impl Default for Limits {
    fn default() -> Self {
        Self { frame_bytes: 1 << 20, topic_bytes: 255 }
    }
}

impl Limits {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            frame_bytes: s.integer("frame_bytes", range(64, FRAME_BYTES_MAX as u64, "bytes"), d.frame_bytes),
            topic_bytes: s.integer("topic_bytes", range(1, 65_535, "bytes"), d.topic_bytes),
        }
    }
}
