//! Starts the `summaries` thread, and restores the inputs' saved state.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use eventstream_collect::decoding::alerts::AlertStore;
use eventstream_collect::decoding::{PreviousRun, SummaryThread, TemplateFile, unix_now_ns};
use eventstream_config::{Compression, Config};
use eventstream_replication::NodeLink;
use eventstream_search::{GapExchange, Interruption, Searches};
use eventstream_storage::backup;

use super::Context;
use super::handlers::HandlerGauges;
use super::inputs::InputPorts;
use super::logging::Logging;
use crate::engine::EngineError;
use crate::topology::Role;

fn gap_exchange(node: NodeLink) -> GapExchange {
    Box::new(move |own| {
        let (operator, status) = node.get().map(|node| (node.operator(), node.status()))?;
        let others = Vec::from_iter(status.members.keys().copied().filter(|member| *member != status.node));
        Some(operator.exchange_notes(own, &others))
    })
}

fn interruption(log: &Logging, has_inherited_sockets: bool) -> Option<Interruption> {
    if let Some(run) = &log.crashed_run {
        return Some(if run == backup::RUN_ID { Interruption::Restore } else { Interruption::Crash });
    }
    let stopped_at = log
        .stopped_at
        .filter(|time| !has_inherited_sockets && time.elapsed().ok() > Some(Interruption::RESTART_MAX))?;
    Some(Interruption::Stop(stopped_at.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64))
}

/// Returns the Unix time at which the previous run ended, or 0 if there was none.
fn previous_end_ns(log: &Logging, searches: &Searches) -> i64 {
    match &log.crashed_run {
        // The backup's engine may have been running until now.
        Some(run) if run == backup::RUN_ID => unix_now_ns(),
        Some(_) => searches.last_write_ns().map_or_else(unix_now_ns, u64::cast_signed),
        None => {
            log.stopped_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, |it| it.as_nanos() as i64)
        }
    }
}

/// Runs even if no input has a decoder, because a reload can add one.
pub(super) fn start(
    context: &Context<'_>,
    inputs: &InputPorts,
    log: Option<&Logging>,
    searches: &Searches,
    node: Option<NodeLink>,
) -> Result<SummaryThread, EngineError> {
    let (run, hub) = (context.run, inputs.cell.decoding.clone());
    // The first UDP agent publishes the thread's output.
    if let Some(agent) = context.agents(|role| role == Role::Udp).first() {
        hub.outbox.waker.get_or_init(|| agent.waker());
    }
    let agents = context.agents(Role::is_ingest).iter().map(|agent| agent.waker()).collect();
    let templates = log.map(|log| {
        let cell = inputs.cell.clone();
        let templates =
            TemplateFile::restore(hub.clone(), log.directory(), move |directory| cell.save_state(directory));
        inputs.cell.restore_state(&log.directory(), run.is_restart);
        templates
    });
    if let Some(log) = log {
        let previous = PreviousRun { has_crashed: log.crashed_run.is_some(), end_ns: previous_end_ns(log, searches) };
        hub.previous_end_ns.store(previous.end_ns, Ordering::Relaxed);
        let lost_waits = hub.recover_totals(&log.directory(), previous);
        let interruption = interruption(log, run.is_restart);
        let decoding = hub.clone();
        searches.set_waiting_flows(Arc::new(move || decoding.waiting_flows()));
        searches.open_directory(&log.directory(), interruption, &lost_waits, node.map(gap_exchange));
        hub.continues_run.store(log.stopped_at.is_some() && interruption.is_none(), Ordering::Relaxed);
    } else {
        hub.distrust_totals();
    }
    let alerts = log.map(|log| AlertStore { directory: log.directory(), streams: searches.streams() });
    SummaryThread::start(hub, agents, run.clock.clone(), templates, alerts).map_err(EngineError)
}

/// Decides whether decoders write sets, typed rows or JSON. Call this before any ingest agent runs.
pub(super) fn choose_payloads(config: &Config, inputs: &InputPorts, handlers: &HandlerGauges) {
    let has_log = config.storage.directory.is_some();
    // A log without compression stores JSON.
    let stores_rows = has_log && config.storage.compression != Compression::None;
    let keeps_rows = match handlers.are_custom() {
        // A worker prints one row at a time, but a handler can borrow all payloads of a window.
        true => handlers.read_fields() && (stores_rows || !has_log) && !config.has_windows(),
        false => stores_rows,
    };
    // A handler gives each event its own outcome, and a window can end between any two events.
    let keeps_sets = keeps_rows && !handlers.are_custom() && !config.has_windows();
    inputs.cell.decoding.keeps_rows.store(keeps_rows, Ordering::Relaxed);
    inputs.cell.decoding.keeps_sets.store(keeps_sets, Ordering::Relaxed);
}
