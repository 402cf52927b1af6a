//! Hands out the plan's frame pools, collects the finished agents, and starts the data threads if nothing is missing.

use std::collections::BTreeMap;

use eventstream_core::memory::{Backing, FramePool, Frames, PoolSpec};
use eventstream_core::overload::{ShedNote, shed_notes};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::RunnerHandle;
use eventstream_core::runtime::agent::Agent;
use eventstream_dispatch::TrafficSample;
use eventstream_dispatch::trace::Trace;
use eventstream_nic::XskReady;

use super::dead_letters::DeadLetterLinks;
use super::observe::Observers;
use super::reserved::Reserved;
use super::{Context, LOG_TARGET, PlacedAgent};
use crate::engine::EngineError;
use crate::topology::DEAD_LETTER;

pub(super) struct Assembly {
    pools: BTreeMap<String, FramePool>,
    /// The agents by runner index and position.
    agents: BTreeMap<(usize, usize), Box<dyn Agent>>,
    pub frames: Frames,
    pub letters: DeadLetterLinks,
    pub observers: Observers,
    pub samples: Vec<spsc::Consumer<TrafficSample>>,
    pub shed_notes: Vec<spsc::Consumer<ShedNote>>,
    pub traces: Vec<spsc::Consumer<Trace>>,
}

impl Assembly {
    /// Maps every pool of the plan on its NUMA node. The UMEMs exist already, and have the lowest pool indexes.
    pub fn new(context: &Context<'_>, xsk: &[XskReady], reserved: &mut Reserved) -> Result<Self, EngineError> {
        let has_users = context.config.access.is_on();
        let mut pools = BTreeMap::new();
        let mut observers = Observers::default();
        for ready in xsk {
            let bytes = ready.pool.memory().bytes() as u64;
            observers.memory(&format!("xdp-{}", ready.agent), bytes, ready.huge_pages, ready.placement.clone());
        }
        // The plan limits the number of pools to what an index can hold.
        for (index, plan) in (xsk.len()..).zip(context.run.plan.pools.iter().filter(|pool| !pool.is_umem())) {
            let (region, placement) = reserved.take_region(plan)?;
            let is_huge = region.backing() == Backing::HugePages;
            observers.memory(&plan.owner, plan.slots * plan.slot_bytes, is_huge, placement);
            let spec = PoolSpec { slot_bytes: plan.slot_bytes as usize, reliable: plan.is_reliable() };
            let pool = FramePool::new(index as u8, region, &spec);
            // The connections of all users share these slots.
            if has_users && plan.is_reliable() {
                pool.keep_user_per_part();
            }
            pools.insert(plan.owner.clone(), pool);
        }
        let mut by_index: Vec<&FramePool> = xsk.iter().map(|ready| &ready.pool).chain(pools.values()).collect();
        by_index.sort_by_key(|pool| pool.index());
        Ok(Self {
            frames: if has_users { Frames::with_users(&by_index) } else { Frames::new(&by_index) },
            pools,
            agents: BTreeMap::new(),
            letters: DeadLetterLinks::new(context),
            observers,
            samples: Vec::new(),
            shed_notes: Vec::new(),
            traces: Vec::new(),
        })
    }

    /// Takes a pool that the caller registers with the observers.
    pub fn take_pool(&mut self, owner: &str) -> Result<FramePool, EngineError> {
        self.pools.remove(owner).ok_or_else(|| EngineError(format!("the plan has no frame pool for {owner}")))
    }

    /// Takes a pool, and reports its levels.
    pub fn pool(&mut self, owner: &str) -> Result<FramePool, EngineError> {
        self.take_pool(owner).inspect(|pool| self.observers.pool(owner, pool))
    }

    /// Creates a ring on which an agent reports the senders that it sheds.
    pub fn shed_notes(&mut self) -> spsc::Producer<ShedNote> {
        let (producer, consumer) = shed_notes();
        self.shed_notes.push(consumer);
        producer
    }

    pub fn add(&mut self, placed: &PlacedAgent, agent: Box<dyn Agent>) {
        self.agents.insert((placed.runner_index, placed.position), agent);
    }

    /// Starts the data threads.
    pub fn spawn(&mut self, context: &Context<'_>) -> Result<Vec<RunnerHandle>, EngineError> {
        let is_missing = |agent: &&PlacedAgent| !self.agents.contains_key(&(agent.runner_index, agent.position));
        let missing = context.agents(|_| true).into_iter().find(is_missing).map(|agent| &agent.name);
        let unread_letters = (!self.letters.consumers.is_empty()).then_some(DEAD_LETTER);
        if let Some(name) = missing.or(self.pools.keys().next()).map(String::as_str).or(unread_letters) {
            return Err(EngineError(format!("{name} is planned but was not built. This is a bug, please report it")));
        }
        let mut handles = Vec::new();
        for (index, runner) in context.data_runners.iter().enumerate() {
            let agents = self.agents.extract_if(.., |(runner_index, _), _| *runner_index == index);
            let handle = runner.spawn(context, agents.map(|(_, agent)| agent).collect())?;
            if let Err(error) = &handle.pinned {
                tracing::warn!(
                    target: LOG_TARGET, runner = %handle.name, %error,
                    "cannot pin the thread to its CPU; leaving it unpinned"
                );
            }
            handles.push(handle);
        }
        Ok(handles)
    }
}
