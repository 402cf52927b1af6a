//! Builds the rings that lead to the dead letter queue, and the agent that reads them if there is no data directory.

use eventstream_config::Config;
use eventstream_core::dead_letter::{ByteRing, DeadLetter, DeadLetterAgent, DeadLetterSender, Refusing, ShedBudget};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::waker::Waker;
use eventstream_storage::letters::OmittedPayloads;

use super::observe::Edge;
use super::{Assembly, Context, PlacedAgent};
use crate::topology::{DEAD_LETTER, DEAD_LETTER_LINK_DEPTH, Role};

/// The state that the rings to the dead letter queue share, and their consumers.
pub(super) struct DeadLetterLinks {
    /// One budget for each dispatcher. Other agents use the first.
    budgets: Vec<ShedBudget>,
    pub refusing: Refusing,
    pub consumers: Vec<spsc::Consumer<DeadLetter>>,
}

impl DeadLetterLinks {
    pub fn new(Context { config, run, .. }: &Context<'_>) -> Self {
        let budgets = ShedBudget::shared(config.dlq.shed_bytes_per_s, run.plan.count(Role::Dispatcher) as u64);
        Self { budgets, refusing: Refusing::default(), consumers: Vec::new() }
    }
}

/// Returns the agent that stores dead letters in memory. Without one, they go to the log's thread.
fn memory_agent<'c>(context: &'c Context<'_>) -> Option<&'c PlacedAgent> {
    context.agents(|role| role == Role::DeadLetter).pop()
}

impl Assembly {
    pub fn letter_sender(&mut self, context: &Context<'_>, from: &PlacedAgent) -> DeadLetterSender {
        let sender = match memory_agent(context) {
            Some(agent) => self.letter_link(&from.name, agent.waker_for(from)),
            None => self.disk_letter_sender(context, &from.name),
        };
        match from.role {
            Role::Dispatcher => sender.with_budget(self.letters.budgets[from.index].clone()),
            _ => sender,
        }
    }

    /// Creates a sender for the on-disk queues. `label` names it in reports.
    pub fn disk_letter_sender(&mut self, context: &Context<'_>, label: &str) -> DeadLetterSender {
        self.letter_link(label, Some(context.log_runner.waker.clone())).to_disk(self.letters.refusing.clone())
    }

    fn letter_link(&mut self, label: &str, waker: Option<Waker>) -> DeadLetterSender {
        let (producer, consumer) = spsc::ring(DEAD_LETTER_LINK_DEPTH as usize);
        let name = format!("{label} -> {DEAD_LETTER}");
        self.observers.ring(Edge::DeadLetter, name, DEAD_LETTER_LINK_DEPTH, producer.depth());
        self.letters.consumers.push(consumer);
        DeadLetterSender::new(producer, self.letters.budgets[0].clone(), waker)
    }

    /// Builds the agent that stores dead letters in memory.
    pub fn store_letters_in_memory(&mut self, context: &Context<'_>) {
        let Some(placed) = memory_agent(context) else { return };
        // Size the record limit for an average record of 64 bytes.
        let ring = |bytes: u64| ByteRing::new(bytes as usize, (bytes / 64) as usize);
        let failed = ring(context.config.dlq.failed_memory_bytes);
        let shed = ring(context.config.dlq.shed_memory_bytes);
        let links = std::mem::take(&mut self.letters.consumers);
        let agent = DeadLetterAgent::new(placed.name.clone(), links, failed, shed, self.frames.clone());
        self.observers.blocks.push(agent.counters().block());
        self.observers.dead_letters = Some(agent.gauges());
        self.add(placed, Box::new(agent));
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
