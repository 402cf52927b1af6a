//! Builds the dispatchers, their backlogs, and the queues that lead to them.

use std::sync::Arc;

use eventstream_collect::senders::Loss;
use eventstream_config::Config;
use eventstream_core::acks::AckSender;
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, Priority, Transport};
use eventstream_core::memory::{Event, FramePool};
use eventstream_core::overload::BacklogGauges;
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::{
    BacklogSpec, Dispatcher, DispatcherSpec, DroppedEvents, InheritedEvents, Link, Sampler, SharedBacklog, SpillPool,
};
use eventstream_ingest::inputs::InputCell;

use super::cluster::Clustering;
use super::observe::Edge;
use super::reserved::Reserved;
use super::sources::Sources;
use super::{Assembly, Context, PlacedAgent};
use crate::engine::EngineError;
use crate::topology::{BACKLOG, DEAD_LETTERS, Plan, Role, backlog_slots};

pub(super) struct DispatcherParts<'a, 'c> {
    pub agents: Vec<(&'c PlacedAgent, AckSender)>,
    pub links: Vec<Vec<Link>>,
    pub reserved: Reserved,
    pub sources: &'a Sources<'c>,
    pub inputs: &'a Arc<InputCell>,
    pub clustering: Option<&'a mut Clustering>,
    /// The table that follows the numbers of frames, if gaps are tracked.
    pub gaps: Option<Claimer>,
}

/// A dispatcher, and one producer of its queue.
pub(super) type QueueEnd<'c> = (&'c PlacedAgent, mpsc::Producer<Event>);

/// The parts of the dispatchers that the stages before them use.
pub(super) struct Dispatchers<'c> {
    /// One end for each ingest agent, in data path order.
    pub ingest: Vec<QueueEnd<'c>>,
    /// The end for replayed dead letters, if they are stored on disk.
    pub replay: Option<QueueEnd<'c>>,
}

/// Returns the positions, in data path order, of the ingest agents that a dispatcher serves.
fn sources_of(plan: &Plan, dispatcher_index: usize) -> Vec<usize> {
    let (sources, name) =
        (plan.agents().filter(|agent| agent.role.is_ingest()), format!("dispatcher-{dispatcher_index}"));
    sources
        .enumerate()
        .filter_map(|(position, source)| plan.has_link(&source.name, &name).then_some(position))
        .collect()
}

fn receives_replays(config: &Config, dispatcher_index: usize) -> bool {
    dispatcher_index == 0 && config.storage.directory.is_some()
}

/// Returns the number of producers of a dispatcher's queue, which needs one even without sources.
pub(super) fn producer_count(config: &Config, plan: &Plan, index: usize) -> usize {
    (sources_of(plan, index).len() + usize::from(receives_replays(config, index))).max(1)
}

pub(super) fn build<'c>(
    context: &Context<'_>,
    assembly: &mut Assembly,
    parts: DispatcherParts<'_, 'c>,
) -> Result<Dispatchers<'c>, EngineError> {
    let DispatcherParts { agents, links, mut reserved, sources, inputs, mut clustering, gaps } = parts;
    clustering.iter_mut().for_each(|clustering| clustering.gaps = gaps.clone());
    let (config, plan) = (context.config, &context.run.plan);
    let (mut ingest, mut replay) = (Vec::new(), None);
    let shared = SharedBacklog::new(backlog_slots(config, agents.len()) as usize, agents.len());
    for ((agent, acks), links) in agents.into_iter().zip(links) {
        let (name, served) = (&agent.name, sources_of(plan, agent.index));
        let (producers, queue) = reserved.take_queue(config, producer_count(config, plan, agent.index));
        let mut ends = producers.into_iter().rev().map(|producer| (agent, producer));
        ingest.extend(served.iter().copied().zip(&mut ends));
        if receives_replays(config, agent.index) {
            replay = ends.next();
        }
        let probe = queue.depth();
        assembly.observers.queue(Edge::Ingest, format!("ingest -> {name}"), probe.capacity(), move || {
            (probe.len(), probe.item_count())
        });
        let [realtime, transactional, batch] = Class::ALL.map(|class| assembly.pool(&format!("{name} spill {class}")));
        let route = clustering.as_mut().map(|clustering| clustering.route(context, assembly, agent));
        let (sampler, samples) = Sampler::new(assembly.frames.clone());
        assembly.samples.push(samples);
        let dispatcher = Dispatcher::new(DispatcherSpec {
            name: name.clone(),
            queue,
            links,
            spill: [realtime?, transactional?, batch?].map(SpillPool::new),
            frames: assembly.frames.clone(),
            topics: context.topics.clone(),
            state: context.run.state.clone(),
            dead_letters: assembly.letter_sender(context, agent),
            acks,
            dedup: config.dedup.by_class(),
            gaps: gaps.clone(),
            accounts: served.iter().filter_map(|position| sources.account(*position)).collect(),
            clock: context.run.clock.clone(),
        })
        .with_sampler(sampler)
        .with_inherited(inherited_events(context, assembly).filter(|_| agent.index == 0))
        .with_shed_senders(dropped_events(inputs, Loss::Shed))
        .with_replicated(route.transpose()?)
        .with_umems(context.agents(|role| matches!(role, Role::Xdp { .. })).len(), config.xdp.frames)
        .with_backlog(backlog(context, assembly, agent)?, shared.clone())
        // The plan has this pool only if dead letters wait for a disk.
        .with_dead_letter_pool(overflow_pool(assembly, agent, DEAD_LETTERS).ok().map(SpillPool::new));
        assembly.observers.blocks.push(dispatcher.counters().block());
        assembly.observers.stalled_links.push(dispatcher.stalled_links_gauge());
        assembly.observers.spans.extend(dispatcher.spans());
        assembly.add(agent, Box::new(dispatcher));
    }
    ingest.sort_by_key(|(position, _)| *position);
    let ingest = ingest.into_iter().map(|(_, end)| end).collect();
    Ok(Dispatchers { ingest, replay })
}

/// Returns an agent's counts of the events that it drops for this `reason`, which go to the lists of senders.
pub(super) fn dropped_events(inputs: &Arc<InputCell>, reason: Loss) -> Box<DroppedEvents> {
    let inputs = inputs.clone();
    DroppedEvents::new(move |run| inputs.count_dropped(run, reason))
}

fn inherited_events(context: &Context<'_>, assembly: &Assembly) -> Option<InheritedEvents> {
    let spools = &assembly.observers.spools;
    let parser = context.parser(Transport::Udp, Priority::Critical);
    Some(InheritedEvents { events: spools.unhandled.clone()?, control: spools.control.clone(), parser })
}

fn overflow_pool(assembly: &mut Assembly, agent: &PlacedAgent, kind: &str) -> Result<FramePool, EngineError> {
    let owner = format!("{} {kind}", agent.name);
    assembly.take_pool(&owner).inspect(|pool| assembly.observers.overflow_pool(&owner, pool))
}

fn backlog(context: &Context<'_>, assembly: &mut Assembly, agent: &PlacedAgent) -> Result<BacklogSpec, EngineError> {
    let (pool, gauges) = (overflow_pool(assembly, agent, BACKLOG)?, Arc::<BacklogGauges>::default());
    assembly.observers.backlog_bytes = (pool.slots() * pool.slot_bytes()) as u64;
    assembly.observers.backlogs.push(gauges.clone());
    let workers = context.agents(|role| matches!(role, Role::Worker(_)));
    Ok(BacklogSpec {
        pool,
        burst_ns: context.config.control.burst.as_nanos() as Nanos,
        threads: workers
            .iter()
            .filter(|worker| context.has_link(agent, worker))
            .map(|worker| worker.runner_index)
            .collect(),
        gauges,
        notes: assembly.shed_notes(),
    })
}
