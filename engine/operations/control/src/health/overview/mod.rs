//! A summary of rates, queue levels and current problems, displayed by `eventstream top` and the web page.

mod decoders;
pub(super) mod stages;

use std::collections::HashMap;

pub use decoders::{DecoderRates, ExporterLoss};
use eventstream_metrics::{BridgeReport, ClusterReport, DiskTrouble, Finding, Report, Traffic};
use eventstream_storage::log::Position;
use eventstream_subscribe::{Listed, NameKind};
use serde::Serialize;
pub use stages::{Loss, Stage};

use super::bridges::is_failing;
use super::conditions;

/// A summary of the engine's activity between two reports.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Overview {
    /// Time since the engine started, in seconds.
    pub seconds: f64,
    pub state: String,
    /// Time since the engine entered that state, in seconds.
    pub state_seconds: f64,
    /// Current problems, most severe first. Empty if the engine is healthy.
    pub findings: Vec<Finding>,
    /// The pipeline stages, in processing order.
    pub stages: Vec<Stage>,
    pub bits_per_s: f64,
    pub in_flight: u64,
    pub dead_letters_held: u64,
    /// Median latency from an event's arrival to its handler call, in nanoseconds. Covers all events since the engine
    /// started.
    pub latency_p50_ns: u64,
    pub latency_p99_ns: u64,
    /// Label of the span that these latencies cover.
    pub latency_span: String,
    pub ingest: Vec<Ingest>,
    /// The inputs that have a decoder.
    pub decoders: Vec<DecoderRates>,
    /// The flow exporters that have lost data, in descending order of their losses.
    pub exporter_losses: Vec<ExporterLoss>,
    pub links: Vec<LinkLevel>,
    pub threads: Vec<ThreadLoad>,
    pub traffic: Traffic,
    pub consumers: Vec<Consumer>,
    pub bridges: Vec<BridgeReport>,
    pub disk_troubles: Vec<DiskTrouble>,
    /// The cluster's status, or `None` if no topic is replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterReport>,
}

/// Traffic statistics for one ingest agent: a NIC queue, a kernel socket or a set of TCP clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Ingest {
    /// The display name, such as `eth0:2`, `socket` or `TCP`. A number is appended if there are several agents of the
    /// same kind.
    pub name: String,
    /// The NIC queue's mode. Empty for other kinds of agent.
    pub mode: String,
    /// The reason why the queue is not using a faster mode.
    pub reason: String,
    pub datagrams_per_s: f64,
    pub events_per_s: f64,
    pub dropped_per_s: f64,
    pub busy_percent: f64,
}

/// The fill level of a queue between two agents.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LinkLevel {
    pub name: String,
    pub events: u64,
    pub percent: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ThreadLoad {
    pub name: String,
    pub cpu: Option<u32>,
    pub busy_percent: f64,
    /// Percentage of the thread's time spent in workers, which is mostly handler time.
    pub work_percent: f64,
    pub agents: Vec<String>,
}

/// A durable subscription or consumer group.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Consumer {
    pub name: String,
    pub kind: &'static str,
    /// The topic filter, which decides who may see `unseen_fields`.
    #[serde(skip)]
    pub filter: String,
    pub stream: String,
    pub members: usize,
    /// Number of members that have timed out.
    pub late_members: usize,
    /// The consumer's lag in events, or `None` if the stream no longer exists.
    pub lag: Option<u64>,
    pub in_flight: u64,
    /// Time for which the consumer has made no progress while events were waiting, in seconds.
    pub stands_for_s: f64,
    /// Time for which its members have announced that they hold events, in seconds.
    pub hold_s: f64,
    /// The streams that some of the topics have moved to, but that the members do not read.
    pub unread_streams: Vec<String>,
    /// The fields in its `where` that no event has had.
    pub unseen_fields: Vec<String>,
    /// Time since a bridge with this group was last failing, in seconds.
    #[serde(skip)]
    pub since_bridge_failure_s: Option<f64>,
}

/// Builds overviews by comparing each report with the previous one.
#[derive(Default)]
pub struct Watcher {
    before: Option<Report>,
    /// Each consumer's progress and the time at which it last changed, keyed by kind and name.
    positions: HashMap<(&'static str, String), (Progress, f64)>,
    /// The last time at which a bridge was failing, by its group.
    bridge_failures: HashMap<String, f64>,
}

/// A consumer's position, and whether it has events waiting and in flight. The time of its last response shows progress
/// too, if a retry holds the position back, or in a group. A bridge, however, keeps responding while its target hangs.
type Progress = (Position, bool, bool, Option<u64>);

impl Watcher {
    /// Returns the overview for the interval since the previous call. The first call reports rates since the engine
    /// started.
    pub fn look(&mut self, now: &Report, names: Vec<Listed>) -> Overview {
        // Discard the previous report if the engine has restarted.
        let before = self.before.take().filter(|before| before.run_id == now.run_id).unwrap_or_default();
        let step = Step::between(&before, now);
        let overview = self.measure(&step, names);
        // An older engine does not report its findings.
        let findings = now.findings.clone().unwrap_or_else(|| conditions::detect(now, &step, &overview));
        self.before = Some(now.clone());
        Overview { findings, ..overview }
    }

    /// Returns the overview of `step`, without findings.
    pub(super) fn measure(&mut self, step: &Step<'_>, names: Vec<Listed>) -> Overview {
        let now = step.now;
        let (span, latency_p50_ns, latency_p99_ns) = now.latency_ns.headline();
        Overview {
            seconds: now.seconds,
            state: now.state.clone(),
            state_seconds: now.state_seconds,
            findings: Vec::new(),
            stages: stages::between(step),
            bits_per_s: step.rate(|report| report.counters.get("bytes_received").copied().unwrap_or(0)) * 8.0,
            in_flight: now.ledger.events.in_flight,
            dead_letters_held: now.ledger.dlq.held,
            latency_p50_ns,
            latency_p99_ns,
            latency_span: span.into(),
            ingest: step.ingest(),
            decoders: step.decoders(),
            exporter_losses: step.exporter_losses(),
            links: links(now),
            threads: step.threads(),
            traffic: now.traffic.clone(),
            consumers: self.consumers(now, names),
            bridges: now.bridges.clone(),
            disk_troubles: now.disk_troubles.clone(),
            cluster: now.cluster.clone(),
        }
    }

    fn consumers(&mut self, now: &Report, names: Vec<Listed>) -> Vec<Consumer> {
        let seconds = now.seconds;
        let failing_groups = now.bridges.iter().filter(|bridge| is_failing(bridge)).flat_map(|bridge| &bridge.groups);
        self.bridge_failures.extend(failing_groups.map(|group| (group.clone(), seconds)));
        self.bridge_failures.retain(|group, _| names.iter().any(|listed| listed.name == *group));
        let mut positions = HashMap::new();
        let consumers = names.into_iter().map(|name| {
            let kind = if name.kind == NameKind::Group { "group" } else { "durable" };
            let key = (kind, name.name);
            let waits = name.lag.is_some_and(|lag| lag > 0);
            let is_responsive = name.delayed > 0 || (kind == "group" && name.bridges.is_empty() && !name.is_of_bridge);
            let progress = (name.position, waits, name.in_flight > 0, is_responsive.then_some(name.responded_at));
            let seen = self.positions.remove(&key).filter(|(before, _)| *before == progress);
            let since = seen.map_or(seconds, |(_, since)| since);
            positions.insert(key.clone(), (progress, since));
            Consumer {
                since_bridge_failure_s: self.bridge_failures.get(&key.1).map(|failed_s| seconds - failed_s),
                name: key.1,
                kind,
                filter: name.filter,
                stream: name.stream,
                members: name.members,
                late_members: name.late_members,
                lag: name.lag,
                unread_streams: name.unread_streams,
                unseen_fields: name.unseen_fields,
                in_flight: name.in_flight,
                hold_s: name.hold_ms as f64 / 1e3,
                stands_for_s: if waits { seconds - since } else { 0.0 },
            }
        });
        let consumers = consumers.collect();
        self.positions = positions;
        consumers
    }
}

/// Two consecutive reports from the same run.
pub(super) struct Step<'a> {
    pub before: &'a Report,
    pub now: &'a Report,
    seconds: f64,
}

impl<'a> Step<'a> {
    pub fn between(before: &'a Report, now: &'a Report) -> Self {
        Self { before, now, seconds: (now.seconds - before.seconds).max(1e-3) }
    }

    /// Returns the increase in `count` per second.
    pub fn rate(&self, count: impl Fn(&Report) -> u64) -> f64 {
        count(self.now).saturating_sub(count(self.before)) as f64 / self.seconds
    }

    fn threads(&self) -> Vec<ThreadLoad> {
        let threads = self.now.runners.iter().map(|thread| {
            let before = self.before.runners.iter().find(|before| before.name == thread.name);
            let (busy, elapsed) = before.map_or((0, 0), |before| (before.busy_ns, before.elapsed_ns));
            let elapsed = thread.elapsed_ns.saturating_sub(elapsed).max(1);
            let percent = |ns: u64| (ns as f64 * 100.0 / elapsed as f64).min(100.0);
            let worked = |report: &Report| -> u64 {
                let own = report.workers.iter().filter(|worker| thread.agents.contains(&worker.agent));
                own.map(|worker| worker.busy_ns).sum()
            };
            ThreadLoad {
                name: thread.name.clone(),
                cpu: thread.cpu,
                busy_percent: percent(thread.busy_ns.saturating_sub(busy)),
                work_percent: percent(worked(self.now).saturating_sub(worked(self.before))),
                agents: thread.agents.clone(),
            }
        });
        threads.collect()
    }

    fn ingest(&self) -> Vec<Ingest> {
        let threads = self.threads();
        let each = self.now.ingest.iter().map(|agent| {
            let of = |report: &Report| report.ingest.iter().find(|other| other.agent == agent.agent).cloned();
            let count = |count: fn(&eventstream_metrics::IngestReport) -> u64| {
                self.rate(|report| of(report).as_ref().map_or(0, count))
            };
            let (kind, number) = agent.agent.rsplit_once('-').unwrap_or((&agent.agent, "0"));
            let queue = self.now.queues.iter().find(|queue| queue.agent == agent.agent);
            let alone = self.now.ingest.iter().filter(|other| other.agent.starts_with(kind)).count() == 1;
            let named = |name: &str| if alone { name.to_owned() } else { format!("{name} {number}") };
            let thread = threads.iter().find(|thread| thread.agents.contains(&agent.agent));
            Ingest {
                name: match (queue, kind) {
                    (Some(queue), _) => format!("{}:{}", queue.iface, queue.queue),
                    (None, "udp") => named("socket"),
                    (None, "tcp") => named("TCP"),
                    (None, _) => agent.agent.clone(),
                },
                mode: queue.map(|queue| queue.mode.clone()).unwrap_or_default(),
                reason: queue.map(|queue| queue.reason.clone()).unwrap_or_default(),
                datagrams_per_s: count(|agent| agent.datagrams),
                events_per_s: count(|agent| agent.events),
                dropped_per_s: count(|agent| agent.dropped),
                busy_percent: thread.map_or(0.0, |thread| thread.busy_percent),
            }
        });
        each.collect()
    }
}

fn links(report: &Report) -> Vec<LinkLevel> {
    let level = |(name, events): (&String, &u64)| {
        let capacity = report.capacities.get(name).copied().unwrap_or(0);
        let percent = *events as f64 * 100.0 / capacity.max(1) as f64;
        LinkLevel { name: name.clone(), events: *events, percent: percent.min(100.0) }
    };
    report.depths.iter().map(level).collect()
}

/// Abbreviates a number, for example `1234567` as `1.23M`.
pub fn short(value: f64) -> String {
    match value {
        v if v >= 1e15 => format!("{v:.2e}"),
        v if v >= 1e12 => format!("{:.2}T", v / 1e12),
        v if v >= 1e9 => format!("{:.2}G", v / 1e9),
        v if v >= 1e6 => format!("{:.2}M", v / 1e6),
        v if v >= 1e4 => format!("{:.1}k", v / 1e3),
        v => format!("{v:.0}"),
    }
}
