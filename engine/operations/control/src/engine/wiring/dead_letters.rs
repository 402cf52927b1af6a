//! Builds the rings that lead to the dead letter queue, and the agent that reads them if there is no data directory.

use eventstream_config::Config;
use eventstream_core::dead_letter::{ByteRing, DeadLetter, DeadLetterAgent, DeadLetterSender, Refusing, ShedBudget};
use eventstream_core::memory::Frames;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::waker::Waker;
use eventstream_storage::letters::OmittedPayloads;

use super::observe::Edge;
use super::{Assembly, Context, PlacedAgent};
use crate::topology::{DEAD_LETTER, DEAD_LETTER_LINK_DEPTH, Role};

/// Creates the rings to the dead letter queue and collects their consumers.
pub(super) struct DeadLetterLinks<'c> {
    /// One budget for each dispatcher. Other agents use the first.
    budgets: Vec<ShedBudget>,
    /// The agent that stores dead letters in memory. Without one, they go to the log's thread.
    in_memory: Option<&'c PlacedAgent>,
    log: &'c Waker,
    pub refusing: Refusing,
    pub consumers: Vec<spsc::Consumer<DeadLetter>>,
}

impl<'c> DeadLetterLinks<'c> {
    pub fn new(context: &'c Context<'_>) -> Self {
        Self {
            budgets: ShedBudget::shared(
                context.config.dlq.shed_bytes_per_s,
                context.run.plan.count(Role::Dispatcher) as u64,
            ),
            in_memory: context.agents(|role| role == Role::DeadLetter).pop(),
            log: &context.log_runner.waker,
            refusing: Refusing::default(),
            consumers: Vec::new(),
        }
    }

    pub fn sender(&mut self, assembly: &mut Assembly, from: &PlacedAgent) -> DeadLetterSender {
        let sender = match self.in_memory {
            Some(agent) => self.link(assembly, &from.name, agent.waker_for(from)),
            None => self.disk_sender(assembly, &from.name),
        };
        if from.role == Role::Dispatcher { sender.with_budget(self.budgets[from.index].clone()) } else { sender }
    }

    /// Creates a sender for the on-disk queues. `label` names it in reports.
    pub fn disk_sender(&mut self, assembly: &mut Assembly, label: &str) -> DeadLetterSender {
        self.link(assembly, label, Some(self.log.clone())).to_disk(self.refusing.clone())
    }

    fn link(&mut self, assembly: &mut Assembly, label: &str, waker: Option<Waker>) -> DeadLetterSender {
        let (producer, consumer) = spsc::ring(DEAD_LETTER_LINK_DEPTH as usize);
        let (name, probe) = (format!("{label} -> {DEAD_LETTER}"), producer.depth());
        assembly
            .observers
            .queue(Edge::DeadLetter, name, DEAD_LETTER_LINK_DEPTH, move || (probe.len(), probe.item_count()));
        self.consumers.push(consumer);
        DeadLetterSender::new(producer, self.budgets[0].clone(), waker)
    }

    /// Builds the agent that stores dead letters in memory.
    pub fn store_in_memory(self, Config { dlq, .. }: &Config, assembly: &mut Assembly, frames: &Frames) {
        let Some(placed) = self.in_memory else { return };
        // Size the record limit for an average record of 64 bytes.
        let ring = |bytes: u64| ByteRing::new(bytes as usize, (bytes / 64) as usize);
        let (failed, shed) = (ring(dlq.failed_memory_bytes), ring(dlq.shed_memory_bytes));
        let agent = DeadLetterAgent::new(placed.name.clone(), self.consumers, failed, shed, frames.clone());
        assembly.observers.blocks.push(agent.counters().block());
        assembly.observers.dead_letters = Some(agent.gauges());
        assembly.add(placed, Box::new(agent));
    }
}

/// Omits the payloads that any of the `configs` omits. The first one is in effect.
pub(crate) fn omit_payloads(omitted: &OmittedPayloads, configs: &[&Config]) {
    let filters = Vec::from_iter(configs.iter().flat_map(|config| config.dlq.omit_payloads.clone()));
    let inputs = configs.iter().flat_map(|config| &config.inputs);
    let inputs = inputs.filter(|input| filters.iter().any(|filter| input.topics().may_match(filter)));
    let samples = Vec::from_iter(inputs.map(|input| format!("undecodable/{}", input.name)));
    // Small limits truncate the topic of a sample, but not to less than this.
    let limits = &configs[0].limits;
    let kept_bytes = usize::from(limits.topic_bytes).min(limits.frame_bytes as usize / 2);
    let is_used = !filters.is_empty();
    let has_topic = move |topic: &[u8]| {
        let is_sample = |name: &String| name.as_bytes().starts_with(topic) && topic.len() >= kept_bytes.min(name.len());
        filters.iter().any(|filter| filter.matches(topic)) || samples.iter().any(is_sample)
    };
    omitted.set(is_used.then(|| Box::new(has_topic) as _));
}
