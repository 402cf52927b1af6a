//! The table of benchmark cases. Each case defines a load, the receivers to compare and the metrics to report.

use std::time::Duration;

use super::candidate::{Backend, Candidate, Persistence, Receiver, Server, Writes};
use super::collector::{RSYSLOG, RSYSLOG_TUNED};
use super::decoding::{EXPORTERS, FILTERS, KEYS, STORE_SYSLOG, STORES, SUMS, TEMPLATES, Work, with_xdp};
use super::jobs::{EXTRACTS, LOOKUPS};
use super::metric::{self, Metric};

/// The content of each datagram.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Payload {
    /// The given number of 64-byte frames, in the engine's native protocol.
    Frames(u32),
    /// The same as a fleet sends them: with ids, at priorities up to medium, and in a burst every millisecond.
    Fleet(u32),
    /// A non-native format, described by its `blast` arguments and the number of events per datagram.
    Raw { arguments: &'static [&'static str], events: u32 },
}

/// A flood of datagrams that arrive as raw Ethernet frames.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RawFlood {
    /// Number of events per datagram.
    pub events: u32,
    /// The protocol, as `blast --devices` names it. Otherwise, the events are 64-byte frames of the native protocol.
    pub devices: Option<&'static str>,
    /// Whether all datagrams have the same source address. Otherwise, 64 senders alternate.
    pub has_one_sender: bool,
}

/// Message sizes and rate of a TCP load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stream {
    pub write_bytes: u32,
    pub payload_bytes: u32,
    /// Whether the payloads are cut from generated syslog. Otherwise, they are identical.
    pub is_varied: bool,
    /// The rate, or `None` to send as fast as the receiver accepts messages.
    pub events_per_s: Option<f64>,
}

/// Traffic that a receiver must store, and what happens to the receiver meanwhile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Overload {
    /// The protocol, as `blast --devices` names it, and its options.
    pub protocol: &'static str,
    pub records_per_s: u64,
    pub disturbance: Disturbance,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Disturbance {
    /// Nothing but the rate of the load.
    None,
    /// Freezes the receiver's file system, as a snapshot or a stalled cloud volume does.
    DiskPause(Duration),
    /// Stops the receiver's process, as a paused virtual CPU or cgroup throttling does.
    ProcessPause(Duration),
    /// Sends flows to another port throughout. The engine has a second input there, and a collector gets
    /// nfcapd beside it.
    Flood { flows_per_s: u64 },
}

/// The kind of load to generate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Load {
    /// Raw frames, sent as fast as the receiver processes them.
    Raw(RawFlood),
    /// Datagrams sent over the link, at a fixed rate or as a flood.
    Datagrams { payload: Payload, per_s: Option<u64> },
    /// Datagrams sent over the link at a fixed rate. Each contains one event, stamped with its actual send time.
    Timed { per_s: u64 },
    /// Raw frames from a program that then reads them from a broadcast buffer.
    Broadcast,
    /// The traffic of simulated devices, sent over the link at a fixed number of records per second.
    Records { work: Work, per_s: u64 },
    /// The same traffic, sent from a socket to a receiver that is overloaded or stalled.
    Overload(Overload),
    /// Messages sent over TCP on loopback.
    Stream(Stream),
}

/// A benchmark case. The first candidate is this project's receiver, and the others are baselines.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub name: &'static str,
    /// A sentence that describes the load.
    pub about: &'static str,
    pub load: Load,
    pub candidates: &'static [Candidate],
    pub metrics: &'static [Metric],
}

impl Case {
    /// Returns whether the case times single events, either directly or through clients that wait for each ack.
    pub fn is_about_latency(&self) -> bool {
        matches!(self.load, Load::Timed { .. } | Load::Broadcast) || self.candidates[0].outstanding == 1
    }
}

/// A syslog message of typical length (96 bytes).
const SYSLOG: Payload = Payload::Raw {
    arguments: &[
        "--text",
        "<134>Oct 11 22:14:15 edge-7 sshd[2114]: Accepted publickey for deploy from 198.18.0.2 port 51000",
    ],
    events: 1,
};
const SYSLOG_INPUT: &str = "format: datagram, topic: 'syslog/{source}'";

const XDP: Candidate = Candidate::new("engine, AF_XDP", Receiver::Engine(Backend::Xdp));
const SOCKET: Candidate = Candidate::new("engine, socket", Receiver::Engine(Backend::Socket));
const TCP: Candidate = Candidate::new("engine", Receiver::Engine(Backend::Tcp));
const NATS: Candidate = Candidate::new("NATS, one CPU", Receiver::Server(Server::Nats));
const NATS_UNPINNED: Candidate = Candidate { name: "NATS, all CPUs", is_pinned: false, ..NATS };
const LOGGING: Candidate = Candidate { persistence: Persistence::Log, ..TCP };
/// Writes as many bytes as the disk loop. Compression would hide the speed of the disk.
const UNCOMPRESSED: Candidate = Candidate { name: "uncompressed", persistence: Persistence::Uncompressed, ..TCP };
const SYNCING: Candidate = Candidate { persistence: Persistence::Synced, outstanding: 1_024, ..TCP };
const CLUSTER: Candidate =
    Candidate { outstanding: 1_024, ..Candidate::new("three nodes", Receiver::Cluster(Backend::Tcp)) };
const DISK: Candidate = Candidate::new("disk loop", Receiver::Disk(Writes::Overlapped));
const WAITING: Candidate = Candidate { outstanding: 1, ..LOGGING };
/// The engine's log thread may use the sender's CPU, so Redis may too.
const WAITING_REDIS: Candidate =
    Candidate { outstanding: 1, is_pinned: false, ..Candidate::new("Redis", Receiver::Server(Server::RedisStream)) };

const FRAMES_TO_DISK: &[Candidate] = &[
    Candidate { persistence: Persistence::Log, ..SOCKET },
    Candidate { persistence: Persistence::Log, ..Candidate::new("zstd loop", Receiver::ZstdLoop) },
];

const SYSLOG_TO_DISK: &[Candidate] = &[
    Candidate { input: SYSLOG_INPUT, persistence: Persistence::Log, ..SOCKET },
    Candidate { persistence: Persistence::Log, ..Candidate::new("rsyslog", Receiver::Collector(&RSYSLOG)) },
    Candidate {
        persistence: Persistence::Log,
        ..Candidate::new("rsyslog, tuned", Receiver::Collector(&RSYSLOG_TUNED))
    },
];

const SYSLOG_DISCARDED: &[Candidate] = &[
    Candidate { input: SYSLOG_INPUT, ..XDP },
    Candidate { input: SYSLOG_INPUT, ..SOCKET },
    Candidate::new("rsyslog", Receiver::Collector(&RSYSLOG)),
    Candidate::new("rsyslog, tuned", Receiver::Collector(&RSYSLOG_TUNED)),
];

/// The floor of the floods of raw frames. Its time is that of the generator and the link.
pub const DROP: Candidate = Candidate::new("XDP_DROP", Receiver::Walk("drop"));
const SOCKET_LOOP: Candidate = Candidate::new("socket loop", Receiver::Walk("recvmmsg"));
const GRO_LOOP: Candidate = Candidate::new("socket loop, UDP_GRO", Receiver::Walk("gro"));
const LOOPS: &[Candidate] =
    &[XDP, SOCKET_LOOP, GRO_LOOP, SOCKET, Candidate::new("AF_XDP loop", Receiver::Walk("xdp")), DROP];

const FORMATS: &[Candidate] = &[
    Candidate { name: "input", input: "format: datagram, topic: 'load/{source}'", ..XDP },
    SOCKET_LOOP,
    GRO_LOOP,
    Candidate { name: "frames", ..XDP },
    DROP,
];

const TOPICS: &[Candidate] = &[
    Candidate { name: "100,000 topics", topics: 100_000, lists_topics: true, ..XDP },
    Candidate { name: "1 topic", topics: 1, lists_topics: true, ..XDP },
];

const SPINNING: &[Candidate] = &[
    Candidate { name: "engine, `busy_spin`", config: "layout: {idle: busy_spin, coalesce_us: 0}", ..XDP },
    Candidate::new("socket loop", Receiver::Walk("recv-spin")),
    Candidate::new("AF_XDP loop", Receiver::Walk("xdp-spin")),
    Candidate { name: "engine, not spinning", ..XDP },
];

const BUFFERS: &[Candidate] = &[
    Candidate {
        name: "a buffer",
        config: "layout: {idle: busy_spin, coalesce_us: 0}\n\
                 broadcast: [{name: bench, filter: 'md/#', directory: /dev/shm}]",
        ..XDP
    },
    Candidate { name: "no buffer", ..SPINNING[0] },
];

const SINGLE_EVENTS: RawFlood = RawFlood { events: 1, devices: None, has_one_sender: false };

const FAN: Candidate = Candidate { subscribers: 10, ..TCP };
/// Messages of 64 bytes, including the 18 bytes of frame header and topic.
const SMALL: Stream = Stream { write_bytes: 64 << 10, payload_bytes: 46, is_varied: false, events_per_s: None };
/// Every write has the same payloads, so it is much larger than a compressed block.
const VARIED: Stream = Stream { write_bytes: 16 << 20, is_varied: true, ..SMALL };

pub const CASES: &[Case] = &[
    collectors("syslog_disk_1k", "1,000 syslog messages/s, written to disk.", SYSLOG, Some(1_000), SYSLOG_TO_DISK),
    collectors("syslog_disk_10k", "10,000 syslog messages/s, written to disk.", SYSLOG, Some(10_000), SYSLOG_TO_DISK),
    collectors("syslog_disk_50k", "50,000 syslog messages/s, written to disk.", SYSLOG, Some(50_000), SYSLOG_TO_DISK),
    collectors("syslog_100k", "100,000 syslog messages/s, not stored.", SYSLOG, Some(100_000), SYSLOG_DISCARDED),
    collectors("syslog_flood", "A flood of syslog messages, not stored.", SYSLOG, None, SYSLOG_DISCARDED),
    decoding(
        "decode_flow_sums",
        "200,000 flows/s, summed by source AS, of which there are 16,384.",
        Work::SumFlows,
        SUMS,
    ),
    decoding("decode_flow_log", "200,000 flows/s, written to disk.", Work::StoreFlows, STORES),
    decoding(
        "decode_syslog",
        "100,000 messages/s. 10 % pass the filter and are written to disk.",
        Work::FilterSyslog,
        FILTERS,
    ),
    decoding("decode_10x_exporters", "200,000 flows/s, summed by source AS.", Work::SumFlows, EXPORTERS),
    decoding(
        "decode_10x_templates",
        "200,000 flows/s from 10 exporters, summed by source AS.",
        Work::SumFlows,
        TEMPLATES,
    ),
    decoding("decode_10x_keys", "200,000 flows/s, summed by source network.", Work::SumFlows, KEYS),
    decoding("job_extract", "50,000 messages/s with 20 pairs each, written to disk.", Work::ExtractPairs, EXTRACTS),
    decoding("job_lookup", "200,000 flows/s, summed by a table of 109,056 networks.", Work::SumNetworks, LOOKUPS),
    raw("xdp_1ev", "Raw frames from 64 senders, with one 64-byte event per datagram.", SINGLE_EVENTS, LOOPS),
    raw(
        "xdp_1sender",
        "Raw frames from one sender, which GRO can merge, with one 64-byte event per datagram.",
        RawFlood { has_one_sender: true, ..SINGLE_EVENTS },
        LOOPS,
    ),
    raw(
        "xdp_23ev",
        "Raw frames from 64 senders, with 23 events of 64 bytes per datagram.",
        RawFlood { events: 23, ..SINGLE_EVENTS },
        LOOPS,
    ),
    raw("input_1ev", "Raw frames from 64 senders, with 64-byte datagrams for an input.", SINGLE_EVENTS, FORMATS),
    Case {
        name: "xdp_syslog",
        about: "Raw frames from 64 senders, with syslog messages that are decoded, stored and compressed.",
        load: Load::Raw(RawFlood { devices: Some("syslog"), ..SINGLE_EVENTS }),
        candidates: &[with_xdp(STORE_SYSLOG), STORE_SYSLOG, DROP],
        metrics: &[metric::JOB_COST, metric::THROUGHPUT, metric::DELIVERED],
    },
    Case {
        name: "topics_23ev",
        about: "A flood with 23 events per datagram, spread evenly over configured topics.",
        // Raw frames repeat each datagram, which would keep its topics in the cache.
        load: Load::Datagrams { payload: Payload::Frames(23), per_s: None },
        candidates: TOPICS,
        metrics: &[metric::THROUGHPUT, metric::DELIVERED, metric::CPU, metric::KERNEL, metric::BUSY],
    },
    Case {
        name: "latency_100k",
        about: "100,000 events/s, one per datagram. The kernel receives them on the sender's CPU.",
        load: Load::Timed { per_s: 100_000 },
        candidates: SPINNING,
        metrics: &[metric::DELIVERED, metric::P50, metric::P99],
    },
    Case {
        name: "broadcast",
        about: "32-byte payloads in raw frames, for a reader in C: single events for the latency from the send call, and \
                datagrams of 32 for the times. The writer's time is what the buffer adds to the worker's.",
        load: Load::Broadcast,
        candidates: BUFFERS,
        metrics: &[],
    },
    stored_frames(
        "stored_23ev",
        "500,000 events/s of 64 bytes, 23 per datagram, with ids, on 1,000 topics.",
        23,
        21_740,
    ),
    stored_frames("stored_1ev", "30,000 events/s of 64 bytes, one per datagram, with ids, on 1,000 topics.", 1, 30_000),
    Case {
        candidates: &[
            Candidate::new("three nodes", Receiver::Cluster(Backend::Socket)),
            Candidate { name: "one engine", ..FRAMES_TO_DISK[0] },
        ],
        ..stored_frames(
            "stored_cluster",
            "100,000 events/s of 64 bytes, 23 per datagram, with ids, to one node.",
            23,
            4_348,
        )
    },
    waiting(
        "waiting_1conn",
        "One client that waits for a durable ack after each 100-byte payload.",
        &[WAITING, WAITING_REDIS],
    ),
    waiting(
        "waiting_32conn",
        "32 clients that each wait for a durable ack after each 100-byte payload.",
        &[Candidate { connections: 32, ..WAITING }, Candidate { connections: 32, ..WAITING_REDIS }],
    ),
    stream(
        "tcp_1conn",
        "46-byte payloads over one connection, without acks or subscribers.",
        &[TCP, NATS, NATS_UNPINNED, Candidate::new("Redis", Receiver::Server(Server::Redis))],
    ),
    Case {
        // The rate is low enough that the engine reads each write separately.
        load: Load::Stream(Stream { write_bytes: 16 << 10, events_per_s: Some(2e6), ..SMALL }),
        metrics: &[metric::CPU, metric::MEMORY],
        ..stream(
            "tcp_10k",
            "2 million events/s, in writes of 16 KiB.",
            &[
                Candidate { name: "10,000 connections", connections: 10_000, ..TCP },
                Candidate { name: "1 connection", ..TCP },
            ],
        )
    },
    stream(
        "fan_10",
        "46-byte payloads, each delivered to ten subscribers. Throughput counts published events.",
        &[FAN, Candidate { subscribers: 10, ..NATS }, Candidate { subscribers: 10, ..NATS_UNPINNED }],
    ),
    stream(
        "fan_stopped",
        "Ten subscribers, with and without another one that never reads.",
        &[Candidate { name: "one stalled", stopped: 1, ..FAN }, Candidate { name: "all reading", ..FAN }],
    ),
    Case {
        load: Load::Stream(VARIED),
        ..stream(
            "log_64b",
            "64-byte events of varied syslog text, written to the event log.",
            &[LOGGING, UNCOMPRESSED, DISK],
        )
    },
    Case {
        load: Load::Stream(Stream { payload_bytes: 1_006, ..VARIED }),
        ..stream(
            "log_1k",
            "1,024-byte events of varied syslog text, written to the event log.",
            &[LOGGING, UNCOMPRESSED, DISK],
        )
    },
    acknowledged(
        "log_always",
        "64-byte events, each acknowledged after it is synced.",
        // The engine syncs half of the events in flight while the other half are acknowledged and replaced.
        &[
            SYNCING,
            Candidate { name: "1 in flight", outstanding: 1, ..SYNCING },
            Candidate { receiver: Receiver::Disk(Writes::Synced(512)), ..DISK },
        ],
    ),
    acknowledged(
        "cluster_1024",
        "64-byte events, published to the leader and acknowledged after a majority has synced them.",
        &[CLUSTER, Candidate { name: "one node, `fsync: always`", ..SYNCING }],
    ),
    acknowledged(
        "cluster_single",
        "One 64-byte event at a time, published to the leader and acknowledged after a majority has synced it.",
        &[
            Candidate { outstanding: 1, ..CLUSTER },
            Candidate { name: "one node, `fsync: always`", outstanding: 1, ..SYNCING },
        ],
    ),
];

/// Builds a case that compares the engine with third-party collectors, either at `per_s` datagrams per second or at the
/// maximum rate.
const fn collectors(
    name: &'static str,
    about: &'static str,
    payload: Payload,
    per_s: Option<u64>,
    candidates: &'static [Candidate],
) -> Case {
    use metric::{BUSY, CPU, DELIVERED, IDLE_MEMORY, KERNEL, MEMORY, PROCESS_CPU, THROUGHPUT};
    let metrics = &[THROUGHPUT, DELIVERED, CPU, KERNEL, PROCESS_CPU, IDLE_MEMORY, MEMORY, BUSY];
    Case { name, about, load: Load::Datagrams { payload, per_s }, candidates, metrics }
}

const fn decoding(name: &'static str, about: &'static str, work: Work, candidates: &'static [Candidate]) -> Case {
    let per_s = match work {
        Work::SumFlows | Work::StoreFlows | Work::SumNetworks => 200_000,
        Work::FilterSyslog => 100_000,
        Work::ExtractPairs => 50_000,
    };
    let metrics = &[metric::PROCESS_TIME, metric::CPU, metric::DELIVERED, metric::MEMORY];
    Case { name, about, load: Load::Records { work, per_s }, candidates, metrics }
}

const fn raw(name: &'static str, about: &'static str, flood: RawFlood, candidates: &'static [Candidate]) -> Case {
    let metrics = &[metric::RECEIVE_COST, metric::THROUGHPUT, metric::DELIVERED];
    Case { name, about, load: Load::Raw(flood), candidates, metrics }
}

/// Builds a case that stores `per_s` datagrams per second, with `events` frames in each.
const fn stored_frames(name: &'static str, about: &'static str, events: u32, per_s: u64) -> Case {
    let load = Load::Datagrams { payload: Payload::Fleet(events), per_s: Some(per_s) };
    Case { name, about, load, candidates: FRAMES_TO_DISK, metrics: &[metric::PROCESS_TIME, metric::CPU, metric::LOST] }
}

const fn waiting(name: &'static str, about: &'static str, candidates: &'static [Candidate]) -> Case {
    let metrics = &[metric::ACK_RATE, metric::CPU, metric::P50, metric::P99];
    Case { name, about, load: Load::Stream(Stream { payload_bytes: 100, ..SMALL }), candidates, metrics }
}

const fn stream(name: &'static str, about: &'static str, candidates: &'static [Candidate]) -> Case {
    let metrics = &[metric::THROUGHPUT, metric::CPU];
    Case { name, about, load: Load::Stream(SMALL), candidates, metrics }
}

const fn acknowledged(name: &'static str, about: &'static str, candidates: &'static [Candidate]) -> Case {
    Case { metrics: &[metric::THROUGHPUT, metric::CPU, metric::P50, metric::P99], ..stream(name, about, candidates) }
}
