//! Starts the `summaries` thread, and restores the inputs' saved state.

use eventstream_collect::decoding::alerts::AlertStore;
use eventstream_collect::decoding::{SummaryThread, TemplateFile};
use eventstream_search::Searches;

use super::Context;
use super::inputs::InputPorts;
use super::logging::Logging;
use crate::engine::EngineError;
use crate::topology::Role;

/// Runs even if no input has a decoder, because a reload can add one.
pub(super) fn start(
    context: &Context<'_>,
    inputs: &InputPorts,
    log: Option<&Logging>,
    searches: &Searches,
) -> Result<SummaryThread, EngineError> {
    let (run, hub) = (context.run, inputs.decoding());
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
    let alerts = log.map(|log| AlertStore { directory: log.directory(), streams: searches.streams() });
    SummaryThread::start(hub, agents, run.clock.clone(), run.plan.control_cpus.clone(), templates, alerts)
        .map_err(EngineError)
}
