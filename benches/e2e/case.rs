//! The table of benchmark cases. Each case defines a load and the receivers to compare.

use eventstream_support::load::Kind;

use super::{FULL, RunLength};

/// The backend through which the engine receives events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    Xdp,
    Recvmmsg,
    Gro,
    Tcp,
}

/// Third-party servers, measured if they are installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    Nats,
    Redis,
}

/// Third-party syslog collectors, measured if they are installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Collector {
    Rsyslog,
    SyslogNg,
}

/// The receiver of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receiver {
    Engine(Backend),
    /// A minimal receiver with no pipeline, identified by its mode name in the `walk` binary.
    Walk(&'static str),
    Server(Server),
    Collector(Collector),
    /// No receiver. Writes a file as fast as the disk allows.
    Disk(Writes),
}

/// Write pattern of the disk baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// Writes megabyte-sized blocks and syncs every few milliseconds.
    Megabytes,
    /// Writes this many records at a time and syncs after each write.
    Synced(u32),
    /// Like `Synced`, but also zero-fills the next segment concurrently.
    Growing(u32),
}

/// The level of persistence that the engine applies to events received over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// Realtime events, which are not stored.
    Nothing,
    /// Transactional events, without an event log.
    Claims,
    /// Transactional events, with an event log that is synced every few milliseconds.
    Log,
    /// Transactional events, with an event log that is synced after every batch.
    Synced,
}

#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub name: &'static str,
    pub receiver: Receiver,
    /// Number of topics in a datagram load. A TCP load always uses one topic.
    pub topics: u32,
    /// Whether the topics are listed in the engine's configuration. Unlisted topics are routed by priority, regardless
    /// of their number.
    pub has_entries: bool,
    /// Event priorities, in the syntax of the generator's `--priorities` flag.
    pub priorities: &'static str,
    /// Whether the load is sent to an input port, where each datagram becomes one event regardless of its content.
    pub is_input: bool,
    /// Number of TCP connections.
    pub connections: u32,
    pub persistence: Persistence,
    /// Maximum number of unacknowledged messages. Zero disables acks.
    pub outstanding: u32,
    /// Whether messages are published with the Rust client library.
    pub by_library: bool,
    /// Number of subscribers that receive each message of a TCP load. With subscribers, all processes share all CPUs
    /// unless `bound` is set.
    pub subscribers: u32,
    /// Number of additional subscribers that never read.
    pub stopped: u32,
    pub bound: bool,
}

/// The kind of load to generate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Load {
    /// Datagrams sent over the link at the maximum rate. Falls back to the fastest working generator if live frames are
    /// unavailable. With ids, 1% of the events are duplicates.
    Datagrams { kind: Kind, ids: bool },
    /// Datagrams sent over the link at a fixed event rate. Each event carries its scheduled send time.
    Timed { events_per_s: u64 },
    /// Syslog messages sent over the link, either at the maximum rate or at the highest lossless rate.
    Messages { without_loss: bool },
    /// Messages sent over TCP in writes of `write_bytes`. If `events_per_s` is `None`, sends as fast as the receiver
    /// accepts them.
    Stream { write_bytes: u32, payload_bytes: u32, events_per_s: Option<f64> },
}

/// A benchmark case. The first candidate is ours, and the others are the baselines it is compared with.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub name: &'static str,
    pub load: Load,
    /// Number of events per datagram. Zero for a TCP load.
    pub events_per_datagram: u32,
    pub candidates: &'static [Candidate],
    /// Minimum number of rounds, for noisy cases such as those that write to disk.
    pub rounds_min: usize,
}

const fn candidate(name: &'static str, receiver: Receiver, topics: u32) -> Candidate {
    Candidate {
        name,
        receiver,
        topics,
        has_entries: false,
        priorities: "0-4",
        is_input: false,
        connections: 0,
        persistence: Persistence::Nothing,
        outstanding: 0,
        by_library: false,
        subscribers: 0,
        stopped: 0,
        bound: true,
    }
}

const fn over_tcp(name: &'static str, receiver: Receiver, connections: u32) -> Candidate {
    Candidate { connections, topics: 1, ..candidate(name, receiver, 1) }
}

const fn keeping(name: &'static str, persistence: Persistence) -> Candidate {
    Candidate { persistence, ..over_tcp(name, Receiver::Engine(Backend::Tcp), 1) }
}

/// Returns the candidates for a fan-out case, in which every subscriber receives and verifies every event.
const fn fan(subscribers: u32) -> [Candidate; 3] {
    let nats = Receiver::Server(Server::Nats);
    let ours = Receiver::Engine(Backend::Tcp);
    [
        Candidate { subscribers, bound: false, ..over_tcp("engine", ours, 1) },
        Candidate { subscribers, bound: false, ..over_tcp("NATS", nats, 1) },
        Candidate { subscribers, ..over_tcp("NATS, one CPU", nats, 1) },
    ]
}

const fn configured(name: &'static str, topics: u32) -> Candidate {
    Candidate { has_entries: true, ..candidate(name, Receiver::Engine(Backend::Xdp), topics) }
}

const IN_KERNEL: &[Candidate] = &[
    candidate("engine, AF_XDP", Receiver::Engine(Backend::Xdp), 1_000),
    candidate("AF_XDP walk", Receiver::Walk("xdp"), 1_000),
    candidate("AF_XDP bare", Receiver::Walk("bare"), 1_000),
    candidate("engine, recvmmsg", Receiver::Engine(Backend::Recvmmsg), 1_000),
    candidate("recvmmsg walk", Receiver::Walk("recvmmsg"), 1_000),
];

/// Candidates for load sent from a socket. GRO only coalesces datagrams that have a checksum, which frames generated in
/// the kernel lack.
const FROM_SOCKET: &[Candidate] = &[
    candidate("engine, AF_XDP", Receiver::Engine(Backend::Xdp), 1_000),
    candidate("AF_XDP walk", Receiver::Walk("xdp"), 1_000),
    candidate("engine, recvmmsg", Receiver::Engine(Backend::Recvmmsg), 1_000),
    candidate("engine, UDP_GRO", Receiver::Engine(Backend::Gro), 1_000),
    candidate("recvmmsg walk", Receiver::Walk("recvmmsg"), 1_000),
    candidate("UDP_GRO walk", Receiver::Walk("gro"), 1_000),
];

const TOPICS: &[Candidate] =
    &[configured("100 k topics", 100_000), configured("1 topic", 1), configured("1 k topics", 1_000)];

/// Compares the same datagrams received as raw input events and as single-event frames.
const FORMATS: [Candidate; 2] = {
    let frames = candidate("frames", Receiver::Engine(Backend::Xdp), 1);
    let frames = Candidate { priorities: "2", ..frames };
    [Candidate { name: "input", is_input: true, ..frames }, frames]
};

const COLLECTORS: &[Candidate] = &[
    candidate("engine, AF_XDP", Receiver::Engine(Backend::Xdp), 1),
    candidate("engine, recvmmsg", Receiver::Engine(Backend::Recvmmsg), 1),
    candidate("rsyslog", Receiver::Collector(Collector::Rsyslog), 1),
    candidate("syslog-ng", Receiver::Collector(Collector::SyslogNg), 1),
];

const SERVERS: &[Candidate] = &[
    over_tcp("engine, TCP", Receiver::Engine(Backend::Tcp), 1),
    over_tcp("NATS", Receiver::Server(Server::Nats), 1),
    over_tcp("Redis", Receiver::Server(Server::Redis), 1),
];

const CONNECTIONS: &[Candidate] = &[
    over_tcp("10 k connections", Receiver::Engine(Backend::Tcp), 10_000),
    over_tcp("1 connection", Receiver::Engine(Backend::Tcp), 1),
    over_tcp("100 connections", Receiver::Engine(Backend::Tcp), 100),
];

const FAN_1: [Candidate; 3] = fan(1);
const FAN_10: [Candidate; 3] = fan(10);
const FAN_100: [Candidate; 3] = fan(100);

/// Measures how much one stalled subscriber slows down ten others.
const STOPPED: [Candidate; 2] =
    [Candidate { name: "one stopped", stopped: 1, ..FAN_10[0] }, Candidate { name: "all read", ..FAN_10[0] }];

const KEEPING: &[Candidate] = &[
    keeping("engine, logging", Persistence::Log),
    keeping("engine, no log", Persistence::Claims),
    over_tcp("pwrite, fdatasync", Receiver::Disk(Writes::Megabytes), 1),
];

/// Candidates that sync every batch. Half of the outstanding messages are being written while the other half are
/// acknowledged and replaced.
const SYNCED: &[Candidate] = &[
    Candidate { outstanding: 1_024, ..keeping("1,024 outstanding", Persistence::Synced) },
    Candidate { outstanding: 1, ..keeping("1 outstanding", Persistence::Synced) },
    over_tcp("pwrite 512, fdatasync", Receiver::Disk(Writes::Synced(512)), 1),
    over_tcp("pwrite 512, growing", Receiver::Disk(Writes::Growing(512)), 1),
    over_tcp("pwrite 1, fdatasync", Receiver::Disk(Writes::Synced(1)), 1),
];

const CLIENTS: &[Candidate] = &[
    Candidate { outstanding: 1_024, by_library: true, ..keeping("Rust client", Persistence::Claims) },
    Candidate { outstanding: 1_024, ..keeping("prepared batches", Persistence::Claims) },
];

const SPINNING: &[Candidate] = &[
    candidate("engine, AF_XDP", Receiver::Engine(Backend::Xdp), 1_000),
    candidate("recv()", Receiver::Walk("recv-spin"), 1_000),
    candidate("AF_XDP loop", Receiver::Walk("xdp-spin"), 1_000),
];

/// All benchmark cases. With a standard MTU, a datagram holds 23 events of 64 bytes.
pub const CASES: &[Case] = &[
    in_kernel("xdp_23ev", 23, false, IN_KERNEL),
    in_kernel("xdp_23ev_ids", 23, true, IN_KERNEL),
    in_kernel("xdp_1ev", 1, false, IN_KERNEL),
    in_kernel("topics_23ev", 23, false, TOPICS),
    in_kernel("input_1ev", 1, false, &FORMATS),
    messages("syslog", false),
    messages("syslog_lossless", true),
    Case {
        load: Load::Datagrams { kind: Kind::Gso, ids: false },
        rounds_min: MANY_ROUNDS,
        ..in_kernel("gso_23ev", 23, false, FROM_SOCKET)
    },
    stream("tcp_1conn", Load::Stream { write_bytes: 64 << 10, payload_bytes: 44, events_per_s: None }, SERVERS),
    // The rate is low enough that the engine reads each write separately.
    stream("tcp_10k", Load::Stream { write_bytes: 16 << 10, payload_bytes: 44, events_per_s: Some(2e6) }, CONNECTIONS),
    fanned("fan_1", &FAN_1),
    fanned("fan_10", &FAN_10),
    fanned("fan_100", &FAN_100),
    Case { rounds_min: 9, ..fanned("fan_stopped", &STOPPED) },
    logged("log_64b", 46, KEEPING),
    logged("log_1k", 1_006, KEEPING),
    logged("log_always", 46, SYNCED),
    stream("client_rust", Load::Stream { write_bytes: 64 << 10, payload_bytes: 46, events_per_s: None }, CLIENTS),
    timed("latency_10k", 10_000, 1),
    Case { rounds_min: MANY_ROUNDS, ..timed("latency_100k", 100_000, 1) },
    // With one event per datagram, a single CPU could not send at this rate.
    timed("latency_1m", 1_000_000, 23),
];

/// Number of rounds for cases whose baseline is too noisy for the median of a few rounds to be meaningful.
const MANY_ROUNDS: usize = 21;

const fn in_kernel(name: &'static str, events_per_datagram: u32, ids: bool, candidates: &'static [Candidate]) -> Case {
    let load = Load::Datagrams { kind: Kind::TestRun, ids };
    Case { name, load, events_per_datagram, candidates, rounds_min: 0 }
}

const fn messages(name: &'static str, without_loss: bool) -> Case {
    Case { name, load: Load::Messages { without_loss }, events_per_datagram: 1, candidates: COLLECTORS, rounds_min: 0 }
}

const fn stream(name: &'static str, load: Load, candidates: &'static [Candidate]) -> Case {
    Case { name, load, events_per_datagram: 0, candidates, rounds_min: 0 }
}

/// Builds a fan-out case with 64-byte messages.
const fn fanned(name: &'static str, candidates: &'static [Candidate]) -> Case {
    stream(name, Load::Stream { write_bytes: 64 << 10, payload_bytes: 46, events_per_s: None }, candidates)
}

/// Builds an event log case. Each frame is 18 bytes larger than its payload.
const fn logged(name: &'static str, payload_bytes: u32, candidates: &'static [Candidate]) -> Case {
    let load = Load::Stream { write_bytes: 64 << 10, payload_bytes, events_per_s: None };
    Case { rounds_min: 7, ..stream(name, load, candidates) }
}

const fn timed(name: &'static str, events_per_s: u64, events_per_datagram: u32) -> Case {
    Case { name, load: Load::Timed { events_per_s }, events_per_datagram, candidates: SPINNING, rounds_min: 0 }
}

impl Case {
    /// Returns the rounds and duration for this case. Quick runs ignore `rounds_min`.
    pub fn run_length(&self, asked: RunLength) -> RunLength {
        let rounds = if asked.rounds < FULL.rounds { asked.rounds } else { asked.rounds.max(self.rounds_min) };
        RunLength { rounds, ..asked }
    }
}

/// Returns the cases whose names contain `only`.
pub fn select(only: &str) -> Vec<&'static Case> {
    CASES.iter().filter(|case| case.name.contains(only)).collect()
}

#[cfg(test)]
pub fn by_name(name: &str) -> &'static Case {
    CASES.iter().find(|case| case.name == name).expect("unknown case name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_compares_the_engine_with_baselines() {
        for case in CASES {
            let is_stream = matches!(case.load, Load::Stream { .. });
            let expected = if is_stream { Backend::Tcp } else { Backend::Xdp };
            assert_eq!(case.candidates[0].receiver, Receiver::Engine(expected), "{}", case.name);
            assert_eq!(case.events_per_datagram == 0, is_stream, "{}", case.name);
            for candidate in case.candidates {
                assert_eq!(candidate.connections > 0, is_stream, "{}: {}", case.name, candidate.name);
            }
            let mut names: Vec<_> = case.candidates.iter().map(|candidate| candidate.name).collect();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), case.candidates.len(), "{}", case.name);
            assert!(names.len() > 1, "{}", case.name);
        }
    }

    #[test]
    fn cases_are_selected_by_a_part_of_their_names() {
        assert_eq!(select("").len(), CASES.len());
        assert_eq!(select("xdp_23ev").iter().map(|case| case.name).collect::<Vec<_>>(), ["xdp_23ev", "xdp_23ev_ids"]);
        assert!(select("none").is_empty());
    }
}
