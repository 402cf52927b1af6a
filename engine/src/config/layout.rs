//! Layout settings, which assign agents to threads and threads to CPUs.

use std::collections::HashSet;
use std::time::Duration;

use serde::{Serialize, Serializer};

use super::document::{Value, shown};
use super::limit::{Limit, range};
use super::reader::{Section, integer};
use super::words::{Idle, LayoutMode};

/// The kernel's largest NR_CPUS is 8192.
const CPU: Limit = range(0, 8191, "CPU number");
/// The kernel's largest NODES_SHIFT is 10.
const NODE: Limit = range(0, 1023, "NUMA node");
const RUNNERS_MAX: usize = 256;
const AGENTS_MAX: usize = 1024;
/// The kernel truncates thread names to this many bytes.
const NAME_BYTES_MAX: usize = 15;

/// Agent kinds that can have several instances, numbered from 0.
pub(super) const NUMBERED_KINDS: [&str; 7] = ["xdp", "udp", "tcp", "dispatcher", "realtime", "transactional", "batch"];
/// Agent kinds that have a single instance.
const SINGLE_AGENTS: [&str; 1] = ["dead-letter"];

/// Assignment of agents to threads, and of threads to CPUs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Layout {
    /// Strategy for distributing agents over threads.
    pub mode: LayoutMode,
    /// CPUs that the data path may use. If empty, it may use all CPUs available to the process.
    pub cpus: Vec<u32>,
    /// NUMA node of the interface. `None` uses the node reported by the firmware.
    pub numa_node: Option<u32>,
    /// CPUs for the interface's NAPI threads. If empty, the kernel polls in softirq context.
    pub napi_cpus: Vec<u32>,
    /// Default idle strategy for runners.
    pub idle: Idle,
    /// Polling interval for agents whose poll needs a system call, while other agents on the same thread are busy.
    #[serde(rename = "poll_interval_us", serialize_with = "super::micros")]
    pub poll_interval: Duration,
    /// Maximum time that a `backoff` thread delays datagrams so that it can read several per wakeup.
    #[serde(rename = "coalesce_us", serialize_with = "super::micros")]
    pub coalesce: Duration,
    /// The threads of an explicit layout. Empty in all other modes.
    pub runners: Vec<Runner>,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            mode: LayoutMode::Auto,
            cpus: Vec::new(),
            numa_node: None,
            napi_cpus: Vec::new(),
            idle: Idle::Auto,
            // An empty recvmmsg takes 0.4 µs and an empty epoll_wait 0.15 µs, so polling every 50 µs uses about 1 % of
            // a core.
            poll_interval: Duration::from_micros(50),
            coalesce: Duration::from_millis(1),
            runners: Vec::new(),
        }
    }
}

/// A data thread and the agents that it runs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Runner {
    /// Name of the thread, at most 15 bytes.
    pub name: String,
    /// The CPU to pin the thread to, or `None` to leave it unpinned.
    pub cpu: Option<u32>,
    /// Idle strategy. `Auto` uses `layout.idle`.
    pub idle: Idle,
    /// Patterns that select the agents on this thread. An agent goes to the runner with the most specific match.
    pub agents: Vec<AgentPattern>,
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

impl Layout {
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

impl Layout {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        let mode = s.word("mode", d.mode);
        let cpus = read_cpus(s, "cpus").unwrap_or_default();
        Self {
            mode,
            numa_node: optional_integer(s, "numa_node", NODE),
            napi_cpus: read_cpus(s, "napi_cpus").unwrap_or_default(),
            idle: s.word("idle", d.idle),
            poll_interval: s.micros("poll_interval_us", range(1, 10_000, "us"), d.poll_interval),
            coalesce: s.micros("coalesce_us", range(0, 10_000, "us, 0: off"), d.coalesce),
            runners: read_runners(s, &cpus).unwrap_or_default(),
            cpus,
        }
    }
}

/// Reads an integer that may be `null`.
fn optional_integer(s: &mut Section<'_, '_>, key: &'static str, limit: Limit) -> Option<u32> {
    s.value(
        key,
        None,
        || format!("null or {limit}"),
        |value| match value {
            Value::Null => Ok(None),
            number => integer(number, limit).map(|number| u32::try_from(number).ok()),
        },
    )
}

fn read_cpus(s: &mut Section<'_, '_>, key: &'static str) -> Option<Vec<u32>> {
    let mut cpus = Vec::new();
    s.list(key, RUNNERS_MAX, "CPU numbers", |item| {
        item.place();
        let cpu: u32 = item.integer(CPU)?;
        if cpus.contains(&cpu) {
            item.error(format!("CPU {cpu} is listed twice"));
        }
        cpus.push(cpu);
        Some(())
    })?;
    Some(cpus)
}

fn read_runners(s: &mut Section<'_, '_>, allowed: &[u32]) -> Option<Vec<Runner>> {
    let mut names = HashSet::new();
    let mut pinned = HashSet::new();
    let mut placed = HashSet::new();
    s.list("runners", RUNNERS_MAX, "runners", |item| {
        item.placed_section(|s| {
            let name = read_name(s);
            if !name.is_empty() && !names.insert(name.clone()) {
                s.error("name", format!("another runner is already named {name}"));
            }
            let cpu = optional_integer(s, "cpu", CPU);
            if let Some(cpu) = cpu {
                check_cpu(s, cpu, allowed, &mut pinned);
            }
            let idle = s.word("idle", Idle::Auto);
            let agents = read_agents(s, &mut placed);
            Runner { name, cpu, idle, agents }
        })
    })
}

fn check_cpu(s: &Section<'_, '_>, cpu: u32, allowed: &[u32], pinned: &mut HashSet<u32>) {
    if !allowed.is_empty() && !allowed.contains(&cpu) {
        s.error("cpu", format!("CPU {cpu} is not in layout.cpus"));
    }
    if !pinned.insert(cpu) {
        let instead = "move the agents of both runners to a single runner";
        s.error("cpu", format!("another runner is already pinned to CPU {cpu}: {instead}"));
    }
}

fn read_name(s: &mut Section<'_, '_>) -> String {
    if !s.has("name") {
        s.error("name", "is missing; each runner needs a name");
    }
    s.value(
        "name",
        String::new(),
        || "text".to_owned(),
        |value| match value {
            Value::Text(name)
                if (1..=NAME_BYTES_MAX).contains(&name.len())
                    && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') =>
            {
                Ok(name.to_string())
            }
            other => {
                Err(format!("expected a name of 1..={NAME_BYTES_MAX} characters from a-z, 0-9 and -, found {other}"))
            }
        },
    )
}

fn read_agents(s: &mut Section<'_, '_>, placed: &mut HashSet<String>) -> Vec<AgentPattern> {
    let agents = s.list("agents", AGENTS_MAX, "agent names", |item| {
        let pattern = AgentPattern::parse(item.text()?).map_err(|message| item.error(message)).ok()?;
        if !placed.insert(pattern.to_string()) {
            item.error(format!("{pattern} is already assigned to a runner"));
        }
        Some(pattern)
    });
    if !s.has("agents") || s.list_len("agents") == Some(0) {
        s.error("agents", "is empty; each runner needs at least one agent");
    }
    agents.unwrap_or_default()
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
