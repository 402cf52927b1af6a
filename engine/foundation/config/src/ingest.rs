//! Ingest settings: listen addresses, the kernel UDP socket, XDP, TCP and frame size limits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use eventstream_protocol::FRAME_BYTES_MAX;
use eventstream_settings::{
    Boolean, Kind, Limit, convert, list, nullable, power_of_two, range, settings, text, unset_or, word_or, zero_is_none,
};
use eventstream_steer::senders::SourceRate;

use super::document::shown;
use super::kinds::{ADDRESS, OneOrList, all_or};
use super::multicast;
use super::senders::Senders;
use super::umem::{RX_RING_MAX, SIZE_MIN};
use super::words::{ChecksumPolicy, Gro, PRIORITY, Priority, UdpSpread, XdpMode, XdpRequire};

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
/// IFNAMSIZ minus the terminating NUL.
const INTERFACE_BYTES_MAX: usize = 15;
const INTERFACES_MAX: usize = 8;

settings! {
    /// Addresses and ports on which the engine receives events in its own wire format.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Listen: Default, Serialize {
        /// Address of listen.udp_port, and of UDP inputs without their own. `auto` means `::`, which accepts IPv6 and
        /// IPv4; `0.0.0.0` accepts only IPv4. XDP steers the same addresses, except loopback and those on which another
        /// socket has bound the port.
        pub udp_address: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED) => unset_or("auto", ADDRESS);
        /// UDP port, used by both XDP and the kernel socket. `auto` means 8082. udp.allow decides who may send.
        pub udp_port: u16 = 8082 => unset_or("auto", PORT);
        /// Address of the TCP listener. The default is loopback, because TCP clients can read events as well as publish
        /// them.
        pub tcp_address: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST) => ADDRESS;
        /// TCP port for publishers and subscribers.
        pub tcp_port: u16 = 8081 => PORT;
    }
}

settings! {
    /// Settings for the kernel UDP socket, which receives the datagrams that XDP does not steer, or all datagrams if
    /// XDP is not in use.
    ///
    /// The sender limits also apply to datagrams that XDP steers.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Udp: Default, Serialize {
        /// Networks that may send to listen.udp_port, through either XDP or the kernel socket. They can publish to any
        /// topic. `auto` means loopback only, or `all` while the option --iface is given and there are no users or
        /// inputs. A list admits local senders only if it includes 127.0.0.0/8 or ::1. Other datagrams are dropped and
        /// counted as `source_refused`. This list and those under `inputs` can have 1024 entries in total.
        pub allow: Option<Senders> = None => Senders::kind_or_auto(), live;
        /// Whether a steady sender to listen.udp_port that stops becomes a finding. Turn it off if senders come and go.
        pub report_silence: bool = true => Boolean, live;
        /// Rate limit for each sender address, across all UDP ports, so that one sender cannot starve the others.
        /// Excess datagrams are dropped and counted as `source_over_rate`.
        pub rate_per_source: u32 = 0 => RATE_PER_SOURCE;
        /// Number of datagrams that an address may send in one burst before the rate limit applies.
        pub burst_per_source: u32 = 0 => BURST_PER_SOURCE;
        /// Number of sockets on each port (SO_REUSEPORT), each with its own agent. With `auto`, inputs get one socket
        /// per two cores, up to 4: see docs/sizing.md. A statsd or multicast input always has one, and the first socket
        /// handles all broadcast datagrams.
        pub sockets: u32 = 1 => unset_or("auto", range(1, 64, "sockets"));
        /// How an input's datagrams are spread over its sockets. `address` keeps each host on one socket, and so in
        /// order. `port` also spreads the source ports of one host, such as a relay. `auto` means `address`.
        /// listen.udp_port always uses `port`.
        pub spread: UdpSpread = UdpSpread::Auto => UdpSpread::WORDS;
        /// Maximum number of datagrams per recvmmsg call.
        // The kernel accepts at most UIO_MAXIOV messages per call.
        pub batch: u32 = 64 => range(1, 1024, "datagrams");
        /// Whether the kernel coalesces datagrams from one sender into one buffer (UDP_GRO). This is faster, but the
        /// kernel counts a dropped buffer as one datagram, so `socket_dropped` becomes a lower bound. `auto` means off,
        /// so that every datagram is accounted for.
        pub gro: Gro = Gro::Auto => Gro::WORDS;
        /// Receive buffer size of each socket (SO_RCVBUF). Without CAP_NET_ADMIN, the kernel caps it at
        /// net.core.rmem_max. Datagrams wait here during a restart, so the systemd service's default is 128 MiB: see
        /// docs/restarts.md. Either default shrinks until all sockets fit the first value of net.ipv4.udp_mem, and an
        /// eighth of the memory limit.
        pub receive_buffer_bytes: u32 = 8 << 20 => range(4096, 1 << 30, "bytes");
        /// Number of slots in each socket's frame pool, at least twice `batch`. Only the parts of a slot that have been
        /// written to use physical memory.
        pub slots: u32 = 256 => SOCKET_SLOTS;
        /// Maximum priority of events received on the kernel socket. Higher priorities are lowered to this value.
        pub max_priority: Priority = Priority::Critical => PRIORITY;
    }
}

impl Udp {
    /// Returns the rate limit for each source address.
    pub const fn source_rate(&self) -> SourceRate {
        let burst = if self.burst_per_source == 0 { self.rate_per_source } else { self.burst_per_source };
        SourceRate::new(self.rate_per_source, burst)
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

impl XdpQueues {
    fn kind() -> impl Kind<Self> {
        let queues = all_or::<u32>(
            list(NIC_QUEUES_MAX, "queues", NIC_QUEUE).unique("queue "),
            format!("all or a list of queues, each {NIC_QUEUE}"),
            "the list is empty: specify at least one queue, or `all`",
        );
        let listed = |queues: &Self| if let Self::These(queues) = queues { Some(queues.clone()) } else { None };
        convert(queues, |queues| queues.map_or(Self::All, Self::These), listed)
    }
}

settings! {
    /// Settings for receiving UDP through AF_XDP, which bypasses the kernel's network stack and firewall.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Xdp: Default, Serialize {
        /// Network interface to receive from with XDP, or a list such as `[eth0, eth1]`. The other keys of this section
        /// apply to each interface, and each enforces udp.rate_per_source separately. For a bond, the engine uses its
        /// members, so do not list those. null turns XDP off, so that only the kernel socket is used.
        pub interface: Vec<String> => interfaces();
        /// Receive queues of each interface that get an AF_XDP socket. Datagrams on other queues, and on those above
        /// 255, go to the kernel socket.
        pub queues: XdpQueues = XdpQueues::All => XdpQueues::kind();
        /// Slowest acceptable XDP mode. The engine does not start unless every queue supports it. With `any`, each
        /// queue uses the fastest mode available, and the engine prints the mode and the reason at startup.
        pub require: XdpRequire = XdpRequire::Any => XdpRequire::WORDS;
        /// Where to attach the XDP program: in the driver (native) or in the kernel's generic hook (generic). auto
        /// tries the driver first, unless it is known to lose packets with a native program.
        pub mode: XdpMode = XdpMode::Auto => XdpMode::WORDS;
        /// Whether to use zero-copy mode if the driver supports it. In that mode, all of the host's traffic on a queue
        /// passes through the engine's frames, and a restart resets the queue. `false` avoids that, at the cost of a
        /// copy per packet. ena and gve reset the whole NIC for each queue, so they also need `require: zerocopy`.
        pub zero_copy: bool = true => Boolean;
        /// Whether the data threads run the NIC's driver themselves, with its interrupts masked (preferred busy
        /// polling). The engine sets the interface's napi_defer_hard_irqs and gro_flush_timeout if they are 0, and
        /// restores them on exit.
        pub busy_poll: bool = false => Boolean;
        /// Maximum number of packets that the driver handles per busy poll.
        // The kernel's own budget for a NAPI poll.
        pub busy_poll_budget: u16 = 64 => range(1, 1024, "packets");
        /// Whether to receive a packet in several UMEM frames if the interface's MTU exceeds one frame. With `false`,
        /// such packets go to the kernel socket, and most drivers refuse native XDP at an MTU of 9000.
        pub multi_buffer: bool = true => Boolean;
        /// Size of one UMEM frame. The kernel reserves 256 bytes, so 2048 holds packets of up to 1792 bytes, which is
        /// enough for an MTU of 1500. For larger packets, see multi_buffer. With `frames: auto`, the engine uses 4096
        /// if the driver needs that for zero-copy mode. With a number of frames, it uses copy mode instead.
        pub frame_bytes: u32 = 2048 => power_of_two(2048, 4096, "bytes");
        /// Number of UMEM frames per queue, and the size of the queue's fill ring. With `auto`, the queues divide 256
        /// MiB, and get up to 32768 frames each. To give each 8192, they use up to 1 GiB or an eighth of the host's memory.
        /// They stay within an eighth of the cgroup's memory limit. More frames absorb longer bursts, but can lower the
        /// peak packet rate.
        pub frames: u32 = Self::AUTO => word_or("auto", Self::AUTO, power_of_two(SIZE_MIN.into(), 1 << 20, "frames"));
        /// Size of each queue's RX ring, at most `frames`. `auto` makes it as large as possible, so that the queue
        /// absorbs the longest possible pause in reading. In zero-copy mode, the ring is at most half of `frames`.
        pub rx_ring: u32 = Self::AUTO
            => word_or("auto", Self::AUTO, power_of_two(SIZE_MIN.into(), RX_RING_MAX.into(), "descriptors"));
        /// Whether XDP verifies UDP checksums. `always` drops datagrams with a bad checksum. `auto` passes them to the
        /// kernel, which drops them too, but accepts a checksum that a local sender has left incomplete. On veth, virtio,
        /// tap and Xen devices, `auto` accepts those in XDP.
        pub verify_udp_checksum: ChecksumPolicy = ChecksumPolicy::Auto => ChecksumPolicy::WORDS;
        /// Multicast groups to join on every interface in `interface`, so a datagram that arrives on two of them is
        /// received twice. They apply to listen.udp_port, and to inputs that have neither their own groups nor their
        /// own address.
        pub multicast_groups: Vec<IpAddr> => multicast::groups();
        /// Maximum priority of events received through XDP. Higher priorities are lowered to this value.
        pub max_priority: Priority = Priority::Critical => PRIORITY;
    }
}

impl Xdp {
    /// The default of `frames` and `rx_ring`, written as `auto` in a file. The engine chooses the size when it starts.
    pub const AUTO: u32 = 0;
    /// Number of frames with which a queue holds about as long a burst as a kernel socket. One sender uses one queue.
    pub const BURST_FRAMES: u32 = 8192;
    /// Number of agent numbers that belong to each interface. The agent of queue 2 is `xdp-2` on the first interface, and
    /// `xdp-1002` on the second. Its name therefore does not depend on the queues of another interface.
    pub const AGENT_NUMBERS: u32 = 1000;

    /// Returns whether any interface is configured.
    pub const fn is_on(&self) -> bool {
        !self.interface.is_empty()
    }

    /// Returns each interface with the number of the agent for its queue 0.
    pub fn numbered_interfaces(&self) -> impl Iterator<Item = (&str, u32)> {
        self.interface.iter().map(String::as_str).zip((0..).map(|position| position * Self::AGENT_NUMBERS))
    }

    /// Returns the interface that the agent `xdp-NUMBER` reads.
    pub fn interface_of_agent(&self, number: u32) -> Option<&str> {
        self.interface.get((number / Self::AGENT_NUMBERS) as usize).map(String::as_str)
    }
}

fn interfaces() -> impl Kind<Vec<String>> {
    let name = || text("the name of a network interface", interface_name);
    let names = OneOrList(name(), list(INTERFACES_MAX, "interfaces", name()).unique("interface "));
    convert(nullable(names), Option::unwrap_or_default, |names: &Vec<String>| {
        (!names.is_empty()).then(|| names.clone())
    })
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

settings! {
    /// Settings of the TCP listener and its connections.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Tcp: Default, Serialize {
        /// Whether to listen for TCP connections.
        pub enabled: bool = true => Boolean;
        /// Number of agents that share the connections. One agent can serve thousands of connections. If an input
        /// uses TCP, the `auto` layout defaults to one for every 8 cores, up to 4, unless there is a memory limit. Inputs
        /// get as many threads for TLS.
        pub agents: u32 = 1 => range(1, 16, "agents");
        /// Maximum number of open connections, across all agents. Further connections are closed immediately. Each
        /// connection needs a file descriptor, so the engine raises its open file limit as far as it is allowed to.
        pub max_connections: u32 = 16_384 => range(1, 1_000_000, "connections");
        /// Maximum number of bytes to read from one connection before moving to the next, so that a fast sender cannot
        /// starve the others.
        pub connection_budget_bytes: u32 = SOCKET_SLOT_BYTES => range(4096, 16 << 20, "bytes");
        /// Number of slots in each agent's frame pool. Idle connections use none. Each class can hold a quarter of the
        /// slots, divided evenly among its workers, and each worker needs at least four. While a worker holds its full
        /// share, the engine stops reading connections whose next frame is in that worker's class.
        pub slots: u32 = 256 => SOCKET_SLOTS;
        /// Number of frames larger than 64 KiB that each agent can have in progress. Each needs a slot of
        /// limits.frame_bytes. With 3 or more, one slot is reserved for each class that holds none. 0 is allowed only
        /// if limits.frame_bytes is at most 64 KiB. Large slots can use up to 4 GiB in total.
        pub large_slots: u32 = 8 => range(0, 1024, "slots");
        /// How long a connection waits for a large slot before the engine closes it with an error. Keep this above
        /// large_fill_ms, so that a stalled connection loses its slot before the waiting connections time out.
        // Longer than a stalled connection can hold its slot, so that a few stalled connections do not make the others
        // time out.
        pub large_wait as "large_wait_ms": Duration = Duration::from_millis(10_000) => range(1, 60_000, "ms");
        /// Time limit for receiving each 64 KiB of a large frame. The engine closes a slower connection with an error,
        /// and frees its slot. At 5000 (13 kB/s), a 1 MiB frame can take 80 s, and a 16 MiB frame 21 minutes. Unused
        /// time does not carry over to the next 64 KiB. The timer pauses while the engine is not reading.
        // This is 13 kB/s, which leaves a normal sender several seconds for retransmissions.
        pub large_fill as "large_fill_ms": Duration = Duration::from_millis(5000) => range(10, 600_000, "ms");
        /// How long a client may leave acknowledgements unread once its socket buffer is full. The engine stops reading
        /// from the client during this time. It then closes the connection with an error, and counts the unsent
        /// acknowledgements as acks_undeliverable. During a graceful shutdown, the limit is half of drain.timeout_ms.
        // Long enough for a client that is briefly paused by its disk or a debugger.
        pub ack_wait as "ack_wait_ms": Duration = Duration::from_millis(10_000) => range(1, 600_000, "ms");
        /// Size of each agent's buffer for data that has been read but not yet published: incomplete frames, and up to
        /// 64 KiB per connection of frames that are waiting for credit. It is allocated at startup. When it is full,
        /// further data stays in the kernel.
        pub carry_bytes: u64 = 16 << 20 => range(64 << 10, 4 << 30, "bytes");
        /// The engine closes connections that have sent nothing for this long. Subscribers are exempt.
        pub idle_timeout as "idle_timeout_ms": Option<Duration> => zero_is_none(range(0, 86_400_000, "ms, 0: never"));
        /// Maximum priority of events received over TCP. Higher priorities are lowered to this value.
        pub max_priority: Priority = Priority::Critical => PRIORITY;
    }
}

settings! {
    /// Size limits for frames. A frame that exceeds them is malformed.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Limits: Default, Serialize {
        /// Maximum value of a frame's length field. Over UDP, the datagram size is the tighter limit. The spill pools
        /// and both parts of the dead letter queue must each be able to hold two frames of this size.
        pub frame_bytes: u32 = 1 << 20 => range(64, FRAME_BYTES_MAX as u64, "bytes");
        /// Maximum length of a topic.
        pub topic_bytes: u16 = 255 => range(1, 65_535, "bytes");
    }
}

impl crate::Config {
    /// Raises the default of `tcp.agents` on a large host. The limits that the agents divide must have their defaults too.
    pub fn choose_tcp_agents(&mut self, core_count: usize) {
        let is_default = !self.places.has("tcp.agents")
            && self.tcp.agents == 1
            && self.tcp.max_connections >= Tcp::default().max_connections
            && self.queues.spsc_depth >= Self::default().queues.spsc_depth;
        if is_default
            && self.layout.mode == crate::LayoutMode::Auto
            && self.inputs.iter().any(|input| input.tcp_port.is_some())
        {
            (self.tcp.agents, self.places.has_chosen_tcp_agents) = ((core_count as u32 / 8).clamp(1, 4), true);
        }
    }

    /// Returns the `tcp` section as it was before [`choose_tcp_agents`](Self::choose_tcp_agents).
    pub(crate) fn tcp_as_configured(&self) -> Tcp {
        Tcp { agents: if self.places.has_chosen_tcp_agents { 1 } else { self.tcp.agents }, ..self.tcp.clone() }
    }
}
