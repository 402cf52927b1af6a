//! Predicts which stage of a layout limits its throughput.
//!
//! The load is a flood of small datagrams, spread evenly over the queues and topics. It goes to the input with the most
//! expensive decoder, if there is one. Each agent has the part of the load that its links bring, and the thread with
//! the largest sum saturates first. The costs are in nanoseconds per event, from `cargo xtask bench`. Only their ratios
//! matter.

use eventstream_config::{Config, Decoder, Input, Keep, Layout};
use eventstream_core::frame::{Class, Priority};
use eventstream_storage::is_logged;
use serde::Serialize;

use super::{AgentPlan, Machine, Nic, Plan, Role, RunnerPlan};

/// The busy time of `xdp_1ev`, divided among three stages in the proportions of `single_events` in `core.md`.
const XDP_NS: u32 = 62;
const DISPATCH_NS: u32 = 33;
const WORKER_NS: u32 = 30;
/// The kernel receive time of `xdp_1ev`. This is copy mode on veth; zero-copy has not been measured.
const KERNEL_NS: u32 = 1076;
/// The CPU time of `syslog_flood` through a socket, less the kernel receive time and the two later stages.
const SOCKET_NS: u32 = 2300 - 1213 - DISPATCH_NS - WORKER_NS;
/// The inverse of the throughput of `log_64b`.
const LOG_NS: u32 = 281;
/// The stages "receive to worker" and "order and write" of a stored flow, in `storage.md`.
const FLOW_NS: u32 = 303;
const FLOW_LOG_NS: u32 = 120;

/// The stage that is expected to limit throughput.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Bottleneck {
    /// One of `kernel`, `ingest`, `dispatch`, `workers` and `log`.
    pub stage: &'static str,
    /// The traffic that the prediction assumes.
    pub load: String,
    /// The change that raises the limit.
    pub advice: String,
}

struct Load {
    description: String,
    kernel_ns: u32,
    ingest_ns: u32,
    log_ns: u32,
    /// Share of the records that become events.
    kept: f64,
    class: Class,
}

impl Load {
    fn of(config: &Config, nic: &Nic) -> Self {
        let inputs = || config.inputs.iter().filter(|input| input.udp_port.is_some());
        let decoded = inputs().filter_map(|input| Self::decoded(config, input)).max_by_key(|load| load.ingest_ns);
        decoded.unwrap_or_else(|| Self {
            description: "one small event per datagram".into(),
            kernel_ns: KERNEL_NS,
            ingest_ns: if nic.queues.is_empty() { SOCKET_NS } else { XDP_NS },
            log_ns: LOG_NS,
            kept: 1.0,
            class: config.class_by(inputs().next().map_or(Priority::Medium, |input| input.priority)),
        })
    }

    fn decoded(config: &Config, input: &Input) -> Option<Self> {
        let decoding = input.decoding.as_ref()?;
        let kept = match decoding.keep {
            keep if decoding.decode.only_aggregates(keep) => 0.0,
            Keep::OneIn(count) => 1.0 / f64::from(count),
            _ => 1.0,
        };
        // The process times of the `decode_*` cases, and their records per datagram. Those of text include storing
        // the records, so they are upper bounds. JSON has no case of its own.
        let (ingest_ns, log_ns, records) = match decoding.decode {
            Decoder::Flow => (190 + (kept * f64::from(FLOW_NS - 190)) as u32, FLOW_LOG_NS, 28),
            Decoder::Statsd => (388, LOG_NS, 37),
            Decoder::Syslog | Decoder::Text | Decoder::Json => (1162, LOG_NS, 1),
        };
        let description = format!("records decoded by input {}", input.name);
        let class = config.class_by(input.priority);
        Some(Self { description, kernel_ns: KERNEL_NS / records, ingest_ns, log_ns, kept, class })
    }

    /// Returns an agent's time per record of the whole load.
    fn cost_ns(&self, config: &Config, nic: &Nic, plan: &Plan, agent: &AgentPlan) -> f64 {
        let (prefix, sources) =
            if nic.queues.is_empty() { ("udp-", config.udp.sockets as usize) } else { ("xdp-", nic.queues.len()) };
        let part_of_dispatcher = || {
            let name = format!("dispatcher-{}", agent.index);
            plan.links.iter().filter(|link| link.from.starts_with(prefix) && link.to == name).count() as f64
                / sources as f64
        };
        match agent.role {
            _ if agent.name.starts_with(prefix) => f64::from(self.ingest_ns) / sources as f64,
            Role::Dispatcher => self.kept * f64::from(DISPATCH_NS) * part_of_dispatcher(),
            Role::Worker(class) if class == self.class => {
                let part =
                    if plan.shards > 0 { part_of_dispatcher() } else { 1.0 / f64::from(config.workers.count(class)) };
                self.kept * f64::from(WORKER_NS) * part
            }
            _ => 0.0,
        }
    }
}

pub(super) fn predict(config: &Config, machine: &Machine, nic: &Nic, plan: &Plan) -> Bottleneck {
    let load = Load::of(config, nic);
    let mut limits =
        Vec::from_iter(plan.runners.iter().filter_map(|runner| of_runner(config, nic, plan, &load, runner)));
    limits.extend(of_kernel(config, machine, nic, &load));
    if config.storage.directory.is_some() && is_logged(load.class) {
        let advice = "one thread writes the log; use a faster disk, filter or summarize records, or add hosts".into();
        limits.push(Limit { cost_ns: load.kept * f64::from(load.log_ns), stage: "log", advice });
    }
    let slowest = limits.into_iter().rev().max_by(|one, other| one.cost_ns.total_cmp(&other.cost_ns));
    slowest.map(|Limit { stage, advice, .. }| Bottleneck { stage, load: load.description, advice }).unwrap_or_default()
}

/// A candidate for the bottleneck.
struct Limit {
    cost_ns: f64,
    stage: &'static str,
    advice: String,
}

fn of_runner(config: &Config, nic: &Nic, plan: &Plan, load: &Load, runner: &RunnerPlan) -> Option<Limit> {
    let cost = |agent: &AgentPlan| load.cost_ns(config, nic, plan, agent);
    let stage_of = |agent: &AgentPlan| match agent.role {
        role if role.is_ingest() => "ingest",
        Role::Dispatcher => "dispatch",
        _ => "workers",
    };
    let busy = || runner.agents.iter().filter(|agent| cost(agent) > 0.0);
    let stage_ns = |of: &AgentPlan| busy().filter(|agent| stage_of(agent) == stage_of(of)).map(cost).sum::<f64>();
    let agent = busy().max_by(|one, other| stage_ns(one).total_cmp(&stage_ns(other)))?;
    let advice = match (busy().filter(|other| stage_of(other) == stage_of(agent)).count(), agent.role) {
        (count @ 2.., _) => {
            let remedy = match plan.shards as u32 {
                Layout::SHARDS_MAX => "add hosts",
                1.. => "raise layout.shards if there are cores for more, or add hosts",
                0 => "list more cores in layout.cpus, or add hosts",
            };
            format!("thread {} runs {count} busy agents of this stage; {remedy}", runner.name)
        }
        (_, Role::Xdp { .. }) => MORE_QUEUES.into(),
        (_, Role::Udp) => "set xdp.interface, or raise udp.sockets".into(),
        (_, Role::Worker(class)) => format!("raise workers.{}", class.as_str()),
        _ => "raise dispatchers".into(),
    };
    Some(Limit { cost_ns: busy().map(cost).sum(), stage: stage_of(agent), advice })
}

const MORE_QUEUES: &str = "receive on more NIC queues (ethtool -L, xdp.queues)";

fn of_kernel(config: &Config, machine: &Machine, nic: &Nic, load: &Load) -> Option<Limit> {
    let cores = || machine.cpus.iter().filter(|cpu| cpu.thread == 0);
    let interrupted = cores().filter(|core| nic.interrupts_core(config, machine, core.number)).count();
    let possible = cores().count().min(nic.queue_count());
    let (used, advice) = match interrupted {
        1.. if interrupted < possible => {
            (interrupted, "spread the NIC's interrupts, or layout.napi_cpus, over more cores")
        }
        _ if possible < cores().count() => (possible, MORE_QUEUES),
        _ => (possible, "send several events per datagram, or add cores or hosts"),
    };
    let advice = format!("{advice}; this assumes the cost of copy mode");
    (used > 0).then(|| Limit { cost_ns: f64::from(load.kernel_ns) / used as f64, stage: "kernel", advice })
}
