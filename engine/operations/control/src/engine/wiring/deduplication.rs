//! Creates the deduplication table, and fills it with the ids that a predecessor saved or that are in the log.

use eventstream_config::{Config, Input};
use eventstream_core::dedup::{Claimer, DedupConfig, DedupTable, Outcome, Scope};
use eventstream_core::frame::{Priority, Transport};
use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_dispatch::id_loader::{DedupRules, IdLoader};
use eventstream_handover::state::{SavedDedup, SavedIds};
use eventstream_storage::format::Contents;
use eventstream_storage::log::EventLog;

use super::Context;
use super::logging::Logging;
use super::topics::claiming;
use crate::engine::EngineError;
use crate::topology::{Plan, Role};

const LOG_TARGET: &str = "eventstream::engine::logging";

/// Allocates the table, and returns one claimer for each worker that deduplicates.
pub(super) fn allocate(config: &Config, plan: &Plan) -> Result<Vec<Claimer>, EngineError> {
    let claiming = claiming(config);
    let workers = plan.agents().filter(|agent| matches!(agent.role, Role::Worker(class) if claiming[class as usize]));
    let (dedup, claimers) = (&config.dedup, workers.count());
    if claimers == 0 {
        return Ok(Vec::new());
    }
    let config =
        DedupConfig { capacity: dedup.capacity as usize, window_ns: dedup.window.as_nanos() as Nanos, claimers };
    let table = DedupTable::new(config);
    Ok(table.map_err(|error| EngineError(format!("cannot allocate the deduplication table: {error}")))?.1)
}

/// Returns the claimers of a table that has the ids from earlier runs.
pub(super) fn claimers(
    context: &Context<'_>,
    reserved: Option<Vec<Claimer>>,
    previous: Option<(SavedDedup, SavedIds)>,
    log: Option<&Logging>,
) -> Result<Vec<Claimer>, EngineError> {
    let config = context.config;
    let mut claimers = reserved.map_or_else(|| allocate(config, &context.run.plan), Ok)?;
    let scope = config.dedup.id_scope();
    // Ids of another scope match no client's event. They are still inserted, because those of inputs stay valid.
    let is_complete = previous.as_ref().is_some_and(|(saved, _)| {
        let inherit = |secret| Scope::inherit_secret(secret, saved.secret.is_some());
        let has_scope = saved.topic_secret.or(saved.secret).map_or(scope == Scope::Global, inherit);
        has_scope && saved.settings == describe(config).settings
    });
    if let Some((_, ids)) = previous.filter(|_| !claimers.is_empty()) {
        let now = context.run.clock.now();
        for (id, claimed_ns, outcome) in ids.into_sorted() {
            claimers[0].insert_at(id, claimed_ns.min(now), outcome);
        }
    }
    let mut claimers: Vec<_> = claimers.into_iter().map(|claimer| claimer.with_scope(scope)).collect();
    if let Some(log) = log.filter(|_| !is_complete && !claimers.is_empty()) {
        load_ids(context, log, &mut claimers[0])?;
    }
    Ok(claimers)
}

/// Returns the settings that a successor compares with its own.
pub(crate) fn describe(config: &Config) -> SavedDedup {
    let inputs: Vec<_> = config.inputs.iter().filter(|input| input.id.is_some()).collect();
    let settings = (&config.dedup, &config.topics, inputs, &config.storage.directory);
    let ((secret, is_sip), has_secret) = (Scope::secret(), config.dedup.id_scope() == Scope::Topic);
    SavedDedup {
        topic_secret: (has_secret && !is_sip).then_some(secret),
        secret: (has_secret && is_sip).then_some(secret),
        settings: serde_json::to_string(&settings).unwrap_or_default(),
    }
}

/// Rebuilds the deduplication table from the records within the deduplication window. IDs in the event log are
/// marked as processed. IDs in the `failed` dead letter queue are marked as dead-lettered.
///
/// Only topics and classes with deduplication enabled are loaded. Other events were never added to the table, so
/// their IDs must not cause new events to be dropped as duplicates after a restart.
fn load_ids(context: &Context<'_>, log: &Logging, claimer: &mut Claimer) -> Result<(), EngineError> {
    let window_ns = context.config.dedup.window.as_nanos() as u64;
    let logs = log.streams.logs().iter().chain([log.failed.log()]);
    let last_ns = logs.filter_map(EventLog::last_record_ns).max().unwrap_or(u64::MAX);
    // If the clock has jumped forward, the most recent records must still fall inside the window.
    let since_ns = unix_now().min(last_ns).saturating_sub(window_ns);
    let now = context.run.clock.now();
    let claiming = DedupRules {
        topics: context.topics.load().1,
        parser: context.parser(Transport::Tcp, Priority::Critical),
        classes: context.config.dedup.by_class(),
        inputs: context.config.inputs.iter().filter(|input| input.id.is_some()).map(Input::topics).collect(),
    };
    let mut loader = IdLoader::new(claimer, claiming, now);
    let (mut processed, mut dead_lettered) = (0, 0);
    for view in log.streams.logs().iter().map(EventLog::view).chain(log.former.iter().cloned()) {
        if view.last_deleted_ns().is_some_and(|deleted_ns| deleted_ns > since_ns) {
            tracing::warn!(
                target: LOG_TARGET,
                stream = %view.stream,
                "retention has deleted events of the last dedup.window_ms, so resent copies of them are stored again; \
                 give the stream more space"
            );
        }
        processed += loader.insert_all(view.reader_of_appended(since_ns)?.needing(Contents::IDS))?;
    }
    // Skip the `shed` queue, because shed events never claimed their ids.
    let mut reader = log.failed.letters().reader_of_ids(since_ns)?;
    while let Some(letter) = reader.read()? {
        dead_lettered += u64::from(loader.insert(&letter, Outcome::DeadLettered));
    }
    tracing::info!(target: LOG_TARGET, processed, dead_lettered, "loaded event ids for deduplication");
    Ok(())
}
