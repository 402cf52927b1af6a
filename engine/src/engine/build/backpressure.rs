//! Sets up backpressure from each dispatcher to its datagram sources.

use std::collections::HashMap;
use std::sync::Arc;

use super::{Context, linger};
use crate::dispatch::{BurstLimits, Dispatcher, TopicTableCell};
use crate::ingest::Intake;
use crate::queue::{Backpressure, Lane};
use crate::runtime::agent::Agent;
use crate::runtime::clock::Nanos;
use crate::topology::{AgentPlan, Role};

/// The datagram sources that have been built but are not yet attached to their dispatchers.
pub(crate) struct DatagramSources {
    topics: Arc<TopicTableCell>,
    /// The frame pool index and backpressure signals of each source, keyed by dispatcher name.
    by_dispatcher: HashMap<String, Vec<(u8, Arc<Backpressure>)>>,
    /// The indexes of the frame pool and the jumbo pool of each source that has both.
    jumbo_pools: Vec<(u8, u8)>,
}

impl DatagramSources {
    pub fn new(topics: Arc<TopicTableCell>) -> Self {
        Self { topics, by_dispatcher: HashMap::new(), jumbo_pools: Vec::new() }
    }

    /// Enables backpressure on a datagram source. TCP agents are left unchanged, because they use credits instead.
    pub fn connect(
        &mut self,
        context: &mut Context<'_>,
        source: &AgentPlan,
        dispatcher: &AgentPlan,
        intake: Intake,
    ) -> Intake {
        if source.role == Role::Tcp {
            return intake;
        }
        let topics = self.topics.clone();
        let class_of = move |hash, shape, topic: &[u8]| topics.class_of(hash, shape, topic);
        let log = linger::log_wait(context, &source.name, &self.topics);
        let intake = intake.with_coalescing(context.coalescing_ns(&source.name), Box::new(class_of), log);
        if context.config.control.burst.is_zero() {
            return intake;
        }
        let signals = Arc::<Backpressure>::default();
        context.observers.backpressure.push(signals.clone());
        self.by_dispatcher.entry(dispatcher.name.clone()).or_default().push((intake.pool.index(), signals.clone()));
        self.jumbo_pools.extend(intake.jumbo_pool_index().map(|jumbo| (intake.pool.index(), jumbo)));
        let (topics, replicated) = (self.topics.clone(), context.replicated.clone());
        let lane_of = move |hash, shape, topic: &[u8]| {
            let class = topics.class_of(hash, shape, topic);
            let is_replicated = replicated.as_ref().is_some_and(|replicated| replicated.have(topic));
            if is_replicated { Lane::Replicated } else { Lane::Class(class) }
        };
        intake.with_backpressure(signals, Box::new(lane_of), source.role != Role::Udp)
    }

    /// Attaches a dispatcher to the backpressure signals of its sources.
    pub fn attach(&mut self, context: &mut Context<'_>, dispatcher: Dispatcher) -> Dispatcher {
        let limits = BurstLimits {
            blocking_ns: context.config.control.burst.as_nanos() as Nanos,
            drain_ns: (context.config.drain.timeout / 2).as_nanos() as Nanos,
        };
        context.observers.pending.push(dispatcher.parked_gauge());
        let sources = self.by_dispatcher.remove(dispatcher.name()).unwrap_or_default();
        let mut dispatcher = dispatcher.with_backpressure(sources, limits);
        self.jumbo_pools.iter().for_each(|(pool, jumbo)| dispatcher.add_jumbo_pool(*pool, *jumbo));
        dispatcher
    }
}
