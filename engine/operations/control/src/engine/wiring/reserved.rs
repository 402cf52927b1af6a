//! Memory that a successor allocates before the handover, so that a shortage does not harm its predecessor.

use std::collections::BTreeMap;

use eventstream_broadcast::writer::NewFile;
use eventstream_config::Config;
use eventstream_core::dedup::Claimer;
use eventstream_core::memory::{Event, Placement, Policy, Region};
use eventstream_core::queue::mpsc;

use super::dispatchers::producer_count;
use super::{broadcast, deduplication, with_paging};
use crate::engine::EngineError;
use crate::topology::{BACKLOG, Plan, PoolPlan, Role};

/// The producers and the consumer of a dispatcher's queue.
type IngestQueue = (Vec<mpsc::Producer<Event>>, mpsc::Consumer<Event>);

#[derive(Default)]
pub(crate) struct Reserved {
    regions: Vec<(PoolPlan, (Region, Placement))>,
    queues: Vec<IngestQueue>,
    /// The deduplication table.
    pub claimer: Option<Claimer>,
    pub broadcast_files: Vec<NewFile>,
}

impl Reserved {
    pub fn allocate(config: &Config, plan: &Plan) -> Result<Self, EngineError> {
        // The interface has its own memory for the AF_XDP queues.
        let pools = plan.pools.iter().filter(|pool| !pool.is_umem());
        with_paging(config, plan, || {
            let regions = pools.map(|pool| Ok((pool.clone(), map(pool)?))).collect::<Result<_, EngineError>>()?;
            let counts = (0..plan.count(Role::Dispatcher)).map(|index| producer_count(config, plan, index));
            let queues = counts.map(|count| queue(config, count)).collect();
            let files = (0..config.broadcast.len()).map(|index| broadcast::allocate(config, index, plan));
            let broadcast_files = files.collect::<Result<_, _>>()?;
            Ok(Self { regions, queues, claimer: deduplication::allocate(config), broadcast_files })
        })
    }

    /// Returns the memory of a pool, allocating it now if it was not reserved.
    pub fn take_region(&mut self, pool: &PoolPlan) -> Result<(Region, Placement), EngineError> {
        let reserved = self.regions.extract_if(.., |(planned, _)| planned == pool).next();
        reserved.map_or_else(|| map(pool), |(_, region)| Ok(region))
    }

    /// Returns a dispatcher's queue, allocating it now if it was not reserved.
    pub fn take_queue(&mut self, config: &Config, producer_count: usize) -> IngestQueue {
        let reserved = self.queues.extract_if(.., |(producers, _)| producers.len() == producer_count).next();
        reserved.unwrap_or_else(|| queue(config, producer_count))
    }
}

fn queue(config: &Config, producer_count: usize) -> IngestQueue {
    mpsc::queue(config.queues.mpsc_depth as usize, producer_count)
}

fn map(PoolPlan { owner, slots, slot_bytes, node }: &PoolPlan) -> Result<(Region, Placement), EngineError> {
    let bytes = slots * slot_bytes;
    // The dispatcher is the first to write a backlog's pages, which puts them on its NUMA node.
    let placement = Placement { node: None, policy: Policy::Anywhere(String::new()), pages: BTreeMap::new() };
    let reserve = || Region::reserve(bytes as usize).map(|region| (region, placement));
    if owner.ends_with(BACKLOG) { reserve() } else { Region::map_on(*node, bytes as usize) }
        .map_err(|error| EngineError(format!("{owner}: cannot map {bytes} bytes for a frame pool: {error}")))
}
