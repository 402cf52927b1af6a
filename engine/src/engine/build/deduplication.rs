//! Creates the deduplication table, and fills it with the ids that a predecessor saved.

use std::collections::HashMap;

use super::Context;
use super::topics::claiming;
use crate::config::Config;
use crate::dedup::{Claimer, DedupConfig, DedupTable, Scope};
use crate::engine::EngineError;
use crate::handover::state::SavedDedup;
use crate::runtime::clock::Nanos;
use crate::topology::{Plan, Role};

/// Returns the names of the workers that deduplicate.
fn workers(config: &Config, plan: &Plan) -> Vec<String> {
    let claiming = claiming(config);
    let workers = plan.agents().filter(|agent| matches!(agent.role, Role::Worker(class) if claiming[class as usize]));
    workers.map(|worker| worker.name.clone()).collect()
}

/// Allocates the table, and returns one claimer for each worker that deduplicates.
pub(super) fn allocate(config: &Config, plan: &Plan) -> Result<Vec<Claimer>, EngineError> {
    let (dedup, claimers) = (&config.dedup, workers(config, plan).len());
    if claimers == 0 {
        return Ok(Vec::new());
    }
    let config =
        DedupConfig { capacity: dedup.capacity as usize, window_ns: dedup.window.as_nanos() as Nanos, claimers };
    let table = DedupTable::new(config);
    Ok(table.map_err(|error| EngineError(format!("cannot allocate the deduplication table: {error}")))?.1)
}

/// Returns the claimers by the name of their worker, and whether the table already has every id that the log would add.
pub(super) fn claimers(context: &mut Context<'_>) -> Result<(HashMap<String, Claimer>, bool), EngineError> {
    let (config, plan) = (context.config, context.plan);
    let mut claimers = context.reserved.claimers.take().map_or_else(|| allocate(config, plan), Ok)?;
    context.observers.dedup = claimers.first().map(|claimer| claimer.table().clone());
    let scope = config.dedup.id_scope();
    let previous = context.previous_ids.take().filter(|(saved, _)| match saved.secret {
        Some(secret) => scope == Scope::Topic && Scope::inherit_secret(secret),
        None => scope == Scope::Global,
    });
    let is_complete = previous.as_ref().is_some_and(|(saved, _)| saved.settings == describe(config).settings);
    if let Some((_, ids)) = previous.filter(|_| !claimers.is_empty()) {
        let now = context.clock.now();
        // Each claimer owns a share of the table.
        for (index, (id, claimed_ns, outcome)) in (0..claimers.len()).cycle().zip(ids.into_sorted()) {
            claimers[index].insert_at(id, claimed_ns.min(now), outcome);
        }
    }
    let claimers = claimers.into_iter().map(|claimer| claimer.with_scope(scope));
    Ok((workers(config, plan).into_iter().zip(claimers).collect(), is_complete))
}

/// Returns the settings that a successor compares with its own.
pub(crate) fn describe(config: &Config) -> SavedDedup {
    let inputs: Vec<_> = config.inputs.iter().filter(|input| input.id.is_some()).collect();
    let settings = (&config.dedup, &config.topics, inputs, &config.storage.directory);
    SavedDedup {
        secret: (config.dedup.id_scope() == Scope::Topic).then(Scope::secret),
        settings: serde_json::to_string(&settings).unwrap_or_default(),
    }
}
