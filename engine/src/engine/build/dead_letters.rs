//! Builds the rings that lead to the dead letter queue, and the agent that reads them.

use super::Context;
use super::logging::Logging;
use super::observe::{DepthProbe, Edge};
use crate::config::Config;
use crate::memory::Frames;
use crate::queue::spsc;
use crate::runtime::agent::Agent;
use crate::storage::{ByteRing, DeadLetter, DeadLetterAgent, DeadLetterSender, ShedBudget};
use crate::topology::DEAD_LETTER_LINK_DEPTH;

/// Creates the rings to the dead letter queue and collects their consumers.
pub(crate) struct DeadLetterLinks {
    budget: ShedBudget,
    consumers: Vec<spsc::Consumer<DeadLetter>>,
}

impl DeadLetterLinks {
    pub fn new(config: &Config) -> Self {
        let per_dispatcher = config.dlq.shed_bytes_per_s / u64::from(config.dispatchers);
        Self { budget: ShedBudget::new(per_dispatcher), consumers: Vec::new() }
    }

    pub fn sender(&mut self, context: &mut Context<'_>, log: Option<&Logging>, from: &str) -> DeadLetterSender {
        let (producer, consumer) = spsc::ring(DEAD_LETTER_LINK_DEPTH as usize);
        let probe = producer.depth();
        context.observers.depths.push(DepthProbe {
            edge: Edge::DeadLetter,
            name: format!("{from} -> dead-letter"),
            capacity: DEAD_LETTER_LINK_DEPTH,
            read: Box::new(move || probe.len()),
            waits: None,
        });
        self.consumers.push(consumer);
        match log {
            Some(log) => log.dead_letters(producer, self.budget),
            None => DeadLetterSender::new(producer, self.budget, context.waker(from, "dead-letter")),
        }
    }

    /// Returns the ring consumers, for the agent that writes dead letters to disk.
    pub fn into_consumers(self) -> Vec<spsc::Consumer<DeadLetter>> {
        self.consumers
    }

    /// Builds the agent that stores dead letters in memory.
    pub fn agent(self, context: &mut Context<'_>, frames: &Frames) -> Box<dyn Agent> {
        // Size the record limit for an average record of 64 bytes.
        let ring = |bytes: u64| ByteRing::new(bytes as usize, (bytes / 64) as usize);
        let dlq = &context.config.dlq;
        let (failed, shed) = (ring(dlq.failed_memory_bytes), ring(dlq.shed_memory_bytes));
        let agent = DeadLetterAgent::new("dead-letter".into(), self.consumers, failed, shed, frames.clone());
        context.observers.blocks.push(agent.counters().block());
        context.observers.dead_letters = Some(agent.gauges());
        Box::new(agent)
    }
}
