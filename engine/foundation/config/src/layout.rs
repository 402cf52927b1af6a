//! Layout settings, which assign agents to threads and threads to CPUs.

use std::collections::HashSet;
use std::time::Duration;

use eventstream_settings::{Kind, Limit, list, nullable, range, scalar, section, settings, text, word_or};
use serde::{Serialize, Serializer};

use super::document::{Value, shown};
use super::words::{Idle, LayoutMode};

/// The kernel's largest NR_CPUS is 8192.
const CPU: Limit = range(0, 8191, "CPU number");
/// The kernel's largest NODES_SHIFT is 10.
const NODE: Limit = range(0, 1023, "NUMA node");
const RUNNERS_MAX: usize = 256;
const AGENTS_MAX: usize = 1024;
/// The kernel truncates thread names to this many bytes.
const NAME_BYTES_MAX: usize = 15;
const NO_AGENTS: &str = "is empty; each runner needs at least one agent";

/// Agent kinds that can have several instances, numbered from 0.
pub(super) const NUMBERED_KINDS: [&str; 7] = ["xdp", "udp", "tcp", "dispatcher", "realtime", "transactional", "batch"];
/// Agent kinds that have a single instance.
const SINGLE_AGENTS: [&str; 1] = ["dead-letter"];

settings! {
    /// Assignment of agents to threads, and of threads to CPUs.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Layout: Default, Serialize {
        /// How to assign agents to threads. `eventstream topology` shows the result, and docs/internals/tuning.md
        /// explains how CPUs are chosen.
        /// - `auto`: shards on the interface's NUMA node
        /// - `shared`: one thread, or up to one per CPU in `cpus`
        /// - `dedicated`: one thread and CPU per agent; the engine does not start if there are too few CPUs
        /// - `explicit`: the threads listed in `runners`
        pub mode: LayoutMode = LayoutMode::Auto => LayoutMode::WORDS;
        /// Number of threads that each run the whole pipeline for their own NIC queues or sockets. `auto` makes as many
        /// as the sources, cores and memory allow, but keeps one dispatcher with an application's handlers.
        /// Dedicated or explicit mode, and added dispatchers or workers, exclude shards.
        pub shards: u32 = Self::AUTO => word_or("auto", Self::AUTO, range(1, Self::SHARDS_MAX.into(), "shards"));
        /// CPUs for the data threads. If the list is empty, the engine chooses from all CPUs that the process may use.
        pub cpus: Vec<u32> => cpu_list();
        /// NUMA node of the interface. The UMEM is allocated on this node, and the XDP agents run on it. null: use the
        /// node that the firmware reports.
        pub numa_node: Option<u32> => nullable(NODE);
        /// CPUs for the interface's NAPI threads, in queue order. The list repeats if there are more queues than CPUs.
        /// Setting it turns on threaded NAPI (/sys/class/net/IFACE/threaded) until the engine exits. A spinning thread
        /// must not share these CPUs. If the list is empty, nothing changes: the kernel usually polls in softirqs on
        /// the interrupt's CPU, or for veth on the sender's CPU.
        pub napi_cpus: Vec<u32> => cpu_list();
        /// How a thread waits when its agents have no work. busy_spin has the lowest latency, but uses a whole CPU.
        /// backoff sleeps, and spins briefly first while that pays off. auto uses busy_spin if dedicated or explicit
        /// mode gives the thread its own CPU, and backoff otherwise.
        pub idle: Idle = Idle::Auto => Idle::WORDS;
        /// Polling interval for agents that need a system call to poll, while other agents on the same thread are busy.
        /// An empty poll takes up to 0.4 us, which is about 1% of a CPU at an interval of 50 us.
        // An empty recvmmsg takes 0.4 µs and an empty epoll_wait 0.15 µs, so polling every 50 µs uses about 1 % of a
        // core.
        pub poll_interval as "poll_interval_us": Duration = Duration::from_micros(50) => range(1, 10_000, "us");
        /// Maximum latency that a backoff thread adds to a busy source, so that one wakeup reads several messages. It
        /// applies to UDP sockets, NIC queues, and TCP and TLS inputs, but not to realtime events or the native TCP
        /// port. Inputs that are only logged or aggregated wait longer: see docs/internals/tuning.md. Events that need
        /// no ack are also collected for up to 25 ms before they are passed to the log. 0 turns both off.
        pub coalesce as "coalesce_us": Duration = Duration::from_millis(1) => range(0, 10_000, "us, 0: off");
        /// Threads for explicit mode, such as `{name: rx0, cpu: 2, idle: busy_spin, agents: [xdp-0]}`.
        pub runners using(cpus): Vec<Runner> => runners(cpus);
    }
}

settings! {
    /// A data thread and the agents that it runs.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Runner: Serialize {
        /// Name of the thread, at most 15 bytes.
        pub name: String => scalar("a name", runner_name), if_missing("is missing; each runner needs a name");
        /// The CPU to pin the thread to. null: not pinned.
        pub cpu: Option<u32> => nullable(CPU);
        /// Idle strategy. `auto` uses `layout.idle`.
        pub idle: Idle = Idle::Auto => Idle::WORDS;
        /// The agents on this thread. `xdp-*` matches all agents of one kind, and `*` matches all agents. An agent goes
        /// to the runner with the most specific match.
        pub agents: Vec<AgentPattern>
            => list(AGENTS_MAX, "agent names", text("a string", AgentPattern::parse)), if_missing(NO_AGENTS);
    }
}

/// A pattern that matches either a single agent or a set of agents by name prefix. If several patterns match an agent,
/// the most specific one wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentPattern {
    /// A single agent, such as `xdp-0` or `dead-letter`.
    One(String),
    /// A name prefix. `xdp-*` is stored as `xdp-`, and `*` as the empty string.
    Rest(String),
}

impl AgentPattern {
    /// Returns how specifically the pattern matches `agent` (higher is more specific), or `None` if it does not match.
    fn specificity(&self, agent: &str) -> Option<u8> {
        match self {
            Self::One(name) => (name == agent).then_some(2),
            Self::Rest(prefix) => agent.starts_with(prefix.as_str()).then_some(u8::from(!prefix.is_empty())),
        }
    }
}

impl std::fmt::Display for AgentPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::One(name) => f.write_str(name),
            Self::Rest(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl Serialize for AgentPattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl crate::Config {
    /// Returns a key whose value excludes shards.
    pub fn key_against_shards(&self) -> Option<&'static str> {
        let keys = [
            ("layout.mode", matches!(self.layout.mode, LayoutMode::Dedicated | LayoutMode::Explicit)),
            ("dispatchers", self.dispatchers > 1),
            ("workers.realtime", self.workers.realtime > 1),
            ("workers.transactional", self.workers.transactional > 1),
            ("workers.batch", self.workers.batch > 1),
        ];
        keys.into_iter().find_map(|(key, excludes)| excludes.then_some(key))
    }
}

impl Layout {
    /// The default of `shards`, written as `auto` in a file.
    pub const AUTO: u32 = 0;
    /// Maximum number of shards. Each needs up to nine of the engine's 255 frame pools.
    pub const SHARDS_MAX: u32 = 16;

    /// Returns the index of the runner whose pattern matches `agent` most specifically, in an explicit layout.
    pub fn runner_of(&self, agent: &str) -> Option<usize> {
        let specificity = |runner: &Runner| runner.agents.iter().filter_map(|pattern| pattern.specificity(agent)).max();
        self.runners
            .iter()
            .enumerate()
            .filter_map(|(index, runner)| Some((specificity(runner)?, index)))
            .max()
            .map(|(_, index)| index)
    }
}

fn cpu_list() -> impl Kind<Vec<u32>> {
    list::<u32, _>(RUNNERS_MAX, "CPU numbers", CPU).unique("CPU ")
}

fn runners(cpus: &[u32]) -> impl Kind<Vec<Runner>> {
    let mut placed = HashSet::new();
    list(RUNNERS_MAX, "runners", section::<Runner>()).each(move |runner, item, earlier| {
        if earlier.iter().any(|other| other.name == runner.name) {
            item.key("name").error(format!("another runner is already named {}", runner.name));
        }
        if let Some(cpu) = runner.cpu.filter(|cpu| !cpus.is_empty() && !cpus.contains(cpu)) {
            item.key("cpu").error(format!("CPU {cpu} is not in layout.cpus"));
        }
        if let Some(cpu) = runner.cpu.filter(|_| earlier.iter().any(|other| other.cpu == runner.cpu)) {
            let instead = "move the agents of both runners to a single runner";
            item.key("cpu").error(format!("another runner is already pinned to CPU {cpu}: {instead}"));
        }
        let agents = item.key("agents");
        if agents.items().next().is_none() {
            agents.error(NO_AGENTS);
        }
        for agent in agents.items() {
            if let Some(pattern) = agent.text().filter(|pattern| !placed.insert((*pattern).to_owned())) {
                agent.error(format!("{} is already assigned to a runner", shown(pattern)));
            }
        }
    })
}

fn runner_name(value: &Value<'_>) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match value {
        Value::Text(name) if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) => {
            Ok(name.to_string())
        }
        other => Err(format!("expected a name of 1..={NAME_BYTES_MAX} characters from a-z, 0-9 and -, found {other}")),
    }
}

impl AgentPattern {
    fn parse(text: &str) -> Result<Self, String> {
        let parsed = match text.strip_suffix('*') {
            Some("") => Some(Self::Rest(String::new())),
            Some(prefix) => {
                let kind = prefix.strip_suffix('-').filter(|kind| NUMBERED_KINDS.contains(kind));
                kind.map(|_| Self::Rest(prefix.to_owned()))
            }
            None if SINGLE_AGENTS.contains(&text) => Some(Self::One(text.to_owned())),
            None => text
                .rsplit_once('-')
                .filter(|(kind, number)| NUMBERED_KINDS.contains(kind) && is_number(number))
                .map(|_| Self::One(text.to_owned())),
        };
        parsed.ok_or_else(|| {
            let kinds = NUMBERED_KINDS.map(|kind| format!("{kind}-N")).join(", ");
            let single = SINGLE_AGENTS.join(", ");
            format!("value `{}` is not an agent name; use {kinds} (N: a number or *), {single} or *", shown(text))
        })
    }

    /// Returns the kind and number of the agent, if the pattern selects a single numbered agent.
    pub(super) fn numbered(&self) -> Option<(&str, u32)> {
        let Self::One(name) = self else { return None };
        let (kind, number) = name.rsplit_once('-')?;
        Some((kind, number.parse().ok()?))
    }
}

/// Returns whether `text` is a number without leading zeros. Agents are matched by name, so `01` would not match `1`.
fn is_number(text: &str) -> bool {
    (text == "0" || !text.starts_with('0'))
        && text.len() <= 4
        && text.bytes().all(|b| b.is_ascii_digit())
        && !text.is_empty()
}
