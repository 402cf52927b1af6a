//! The inputs that every step of the build can read. They are complete before the first step, and never change.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use eventstream_config::{Config, Window};
use eventstream_core::frame::{Limits, Parser, Priority, Transport};
use eventstream_core::runtime::agent::Agent;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{IdleStrategy, RunnerHandle, RunnerSpec, Shutdown};
use eventstream_dispatch::{ReplicatedTopics, TopicTableCell, UnlistedTopics};
use eventstream_storage::LingerDeadline;

use super::topics::{limits, topic_entries};
use crate::engine::{EngineError, Run};
use crate::topology::{LOG, Role, SUBSCRIBERS};

/// A runner that has not started yet. Agents can already be given its waker.
#[derive(Clone)]
pub(super) struct Runner {
    name: String,
    cpu: Option<u32>,
    idle: IdleStrategy,
    pub waker: Waker,
}

impl Runner {
    fn new(name: &str, cpu: Option<u32>, idle: IdleStrategy) -> Result<Self, EngineError> {
        let waker = Waker::new().map_err(|error| EngineError(format!("cannot create an eventfd: {error}")))?;
        Ok(Self { name: name.to_owned(), cpu, idle, waker })
    }

    pub fn spawn(&self, context: &Context<'_>, agents: Vec<Box<dyn Agent>>) -> Result<RunnerHandle, EngineError> {
        let Self { name, cpu, idle, waker } = self.clone();
        let (clock, shutdown) = (context.run.clock.clone(), context.shutdown.clone());
        let spec = RunnerSpec { name, cpu, idle, agents, waker, clock, shutdown };
        spec.spawn().map_err(|error| EngineError(format!("cannot start thread {}: {error}", self.name)))
    }
}

/// An agent of the plan, with its runner. Only [`Context::new`] creates these, so every agent that a step can refer to
/// has a runner.
pub(super) struct PlacedAgent {
    pub name: String,
    pub role: Role,
    /// The index among the agents with the same role.
    pub index: usize,
    pub runner_index: usize,
    /// The position in the runner's loop.
    pub position: usize,
    /// The time for which the agent may delay work to coalesce wakeups. Zero if its runner never blocks.
    pub coalescing_ns: Nanos,
    /// Shared by the sources and workers of one runner.
    pub linger_deadline: LingerDeadline,
    waker: Waker,
}

impl PlacedAgent {
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Returns the waker with which `sender` wakes this agent, or `None` if they share a runner.
    pub fn waker_for(&self, sender: &Self) -> Option<Waker> {
        (self.runner_index != sender.runner_index).then(|| self.waker())
    }
}

pub(super) struct Context<'a> {
    pub config: &'a Config,
    pub run: &'a Run,
    pub topics: Arc<TopicTableCell>,
    /// Number of claims that subscribers have to prompt syncs.
    pub follower_count: Arc<AtomicUsize>,
    pub shutdown: Shutdown,
    agents: Vec<PlacedAgent>,
    pub data_runners: Vec<Runner>,
    pub log_runner: Runner,
    pub delivery_runner: Runner,
    pub cluster_runner: Runner,
}

impl<'a> Context<'a> {
    pub fn new(config: &'a Config, run: &'a Run) -> Result<Self, EngineError> {
        let (mut agents, mut data_runners) = (Vec::new(), Vec::new());
        for (runner_index, plan) in run.plan.runners.iter().enumerate() {
            let runner = Runner::new(&plan.name, plan.cpu, plan.idle)?;
            let (blocks, linger_deadline) = (plan.idle == IdleStrategy::Backoff, LingerDeadline::default());
            agents.extend(plan.agents.iter().enumerate().map(|(position, agent)| PlacedAgent {
                name: agent.name.clone(),
                role: agent.role,
                index: agent.index,
                runner_index,
                position,
                coalescing_ns: if blocks { config.layout.coalesce.as_nanos() as Nanos } else { 0 },
                linger_deadline: linger_deadline.clone(),
                waker: runner.waker.clone(),
            }));
            data_runners.push(runner);
        }
        agents.sort_by_key(|agent| (agent.role, agent.index));
        let window = Some(config.batch.window).filter(Window::is_on).map(limits);
        let unlisted = UnlistedTopics { window, are_stored: config.storage.directory.is_some() };
        let filters = run.directory_in_use().map_or(&[][..], |_| config.cluster.filters()).to_vec();
        let spares_realtime = config.cluster.spares_realtime() && !filters.is_empty();
        let replicated = ReplicatedTopics { filters, spares_realtime };
        let parser = Parser::new(frame_limits(config), Transport::Tcp, Priority::Critical, run.hash_seed);
        Ok(Self {
            config,
            run,
            topics: TopicTableCell::in_cluster(replicated, &topic_entries(config), unlisted, parser),
            follower_count: Arc::default(),
            shutdown: Shutdown::default(),
            agents,
            data_runners,
            log_runner: Runner::new(LOG, run.plan.log_cpu, IdleStrategy::Backoff)?,
            delivery_runner: Runner::new(SUBSCRIBERS, None, IdleStrategy::Backoff)?,
            cluster_runner: Runner::new(eventstream_replication::NAME, None, IdleStrategy::Backoff)?,
        })
    }

    /// Returns the agents with a wanted role, in data path order.
    pub fn agents(&self, wanted: fn(Role) -> bool) -> Vec<&PlacedAgent> {
        self.agents.iter().filter(|agent| wanted(agent.role)).collect()
    }

    pub fn has_link(&self, from: &PlacedAgent, to: &PlacedAgent) -> bool {
        self.run.plan.has_link(&from.name, &to.name)
    }

    pub fn parser(&self, transport: Transport, max_priority: Priority) -> Parser {
        Parser::new(frame_limits(self.config), transport, max_priority, self.run.hash_seed)
    }
}

pub(super) const fn frame_limits(config: &Config) -> Limits {
    Limits { frame_bytes: config.limits.frame_bytes, topic_bytes: config.limits.topic_bytes }
}
