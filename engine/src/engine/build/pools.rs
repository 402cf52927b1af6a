//! Allocates the frame pools on the NUMA nodes that the plan specifies.

use std::collections::HashMap;

use super::Context;
use crate::engine::EngineError;
use crate::frame::Class;
use crate::memory::{Backing, FramePool, PoolSpec};
use crate::topology::Role;

/// Maps the pool planned for `owner` on its NUMA node, and assigns it the next pool index.
pub(crate) fn map_pool(
    context: &mut Context<'_>,
    next: &mut u8,
    owner: &str,
    reliable: bool,
) -> Result<FramePool, EngineError> {
    let plan = context.plan.pools.iter().find(|pool| pool.owner == owner);
    let plan = plan.ok_or_else(|| EngineError(format!("the plan has no frame pool for {owner}")))?;
    let bytes = plan.slots * plan.slot_bytes;
    let (region, placement) = context.reserved.take_region(plan)?;
    context.observers.memory(owner, bytes, region.backing() == Backing::HugePages, placement);
    let pool = FramePool::new(*next, region, &PoolSpec { slot_bytes: plan.slot_bytes as usize, reliable });
    *next = next.checked_add(1).ok_or_else(|| EngineError("cannot create more than 255 frame pools".into()))?;
    Ok(pool)
}

/// The pools owned by dispatchers and workers.
pub(crate) struct SpillPools {
    pub dispatchers: Vec<[FramePool; 3]>,
    pub retries: HashMap<String, FramePool>,
    pub windows: HashMap<String, FramePool>,
}

pub(crate) fn spill_pools(context: &mut Context<'_>, next: &mut u8) -> Result<SpillPools, EngineError> {
    let mut dispatchers = Vec::new();
    for dispatcher in context.agents(|role| role == Role::Dispatcher) {
        let mut pool = |class: Class| map_pool(context, next, &format!("{} spill {class}", dispatcher.name), false);
        let [realtime, transactional, batch] = Class::ALL;
        dispatchers.push([pool(realtime)?, pool(transactional)?, pool(batch)?]);
    }
    let mut retries = HashMap::new();
    for worker in context.agents(retried) {
        let pool = map_pool(context, next, &format!("{} retry", worker.name), false)?;
        retries.insert(worker.name, pool);
    }
    let mut windows = HashMap::new();
    if context.config.has_windows() {
        for worker in context.agents(windowed) {
            let pool = map_pool(context, next, &format!("{} windows", worker.name), false)?;
            windows.insert(worker.name, pool);
        }
    }
    Ok(SpillPools { dispatchers, retries, windows })
}

pub(crate) fn windowed(role: Role) -> bool {
    role == Role::Worker(Class::Batch)
}

pub(crate) fn retried(role: Role) -> bool {
    matches!(role, Role::Worker(Class::Transactional | Class::Batch))
}
