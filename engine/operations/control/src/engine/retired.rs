//! Stops an engine for a restart, and starts it again if its successor fails.

use eventstream_handover::{Bundle, WantedConnections};
use eventstream_metrics::{Counter, Counters, Report};

use super::plane::restart::{connections, leave};
use super::prepared::inherit;
use super::wiring::down_inputs::discard;
use super::{Engine, EngineError};

/// An engine that has drained and left its sockets open. Its control thread remains, because it has the privileges that
/// another run would need.
pub struct RetiredEngine {
    engine: Engine,
    report: Report,
}

impl Engine {
    /// Makes the restart pass on these connections. Call this before [`commit_to_restart`](Self::commit_to_restart).
    pub fn keep_connections(&self, wanted: WantedConnections) {
        connections::open_connection_queue(&self.shared, wanted);
    }

    /// Commits to a restart. Returns the descriptors for the next run, which stay open while the result exists.
    pub fn commit_to_restart(&self) -> Bundle {
        self.shared.wait_for_disk();
        self.shared.on_control_thread(leave::commit_to_restart)
    }

    /// Passes on or closes the TCP connections. Datagrams are still read, so a slow peer does not lengthen the gap.
    pub fn close_connections(&self) {
        connections::close_connections(&self.shared);
    }

    /// Like [`drain`](Self::drain), but leaves new datagrams queued, and saves the state for the next run. Call this
    /// after [`commit_to_restart`](Self::commit_to_restart).
    pub fn retire(self) -> RetiredEngine {
        // The disk may have stalled while the connections were closing. Datagrams are still read during this wait.
        self.shared.wait_for_disk();
        let drained = self.shared.on_control_thread(leave::retire);
        debug_assert!(drained.lost_slots == 0, "{} frame slots leaked", drained.lost_slots);
        RetiredEngine { engine: self, report: drained.report }
    }
}

impl RetiredEngine {
    /// Returns the final report.
    pub fn report(&self) -> Report {
        self.report.clone()
    }

    /// Starts a new run with new handlers from the same factory, the last configuration and the same descriptors. Its
    /// ledger continues this one.
    pub fn resume(self, descriptors: Bundle) -> Result<Engine, EngineError> {
        let Self { engine, mut report } = self;
        let handlers = engine.next_handlers.clone().ok_or_else(|| {
            EngineError("the handler factory was dropped at startup; run the engine with `run_cli`".into())
        })?;
        report.failed_takeovers += 1;
        engine.shared.on_control_thread(move |shared| {
            let (config, machine, nics) = leave::take_parts_for_next_run(shared);
            let builder = Engine::builder().config(config).handlers(handlers).hold_clients();
            let mut prepared = builder.prepare_again(machine, nics)?;
            prepared.earlier = Some(report);
            prepared.start(descriptors, None)
        })
    }

    /// Discards the datagrams that wait for a run that cannot resume, and counts them in its final `report`. Returns a
    /// description of the losses.
    pub fn discard_waiting(descriptors: Bundle, report: &mut Report) -> Result<String, EngineError> {
        let (descriptors, _, state) = inherit(descriptors, None)?;
        let mut counters = Counters::default();
        let sockets = descriptors.take_leftovers().udp;
        let queued_count: u64 = sockets.values().map(|socket| discard(&mut counters, socket)).sum();
        let lost_count = counters.block().get(Counter::DATAGRAMS_SOCKET_DROPPED);
        let datagrams = &mut report.ledger.datagrams;
        datagrams.socket_refused += queued_count;
        datagrams.socket_dropped += lost_count;
        datagrams.socket_restart_dropped += lost_count;
        report.ledger.settle();
        let event_count = state.map_or(0, |state| state.lost_events);
        Ok(format!("{lost_count} datagrams and {event_count} accepted events were lost, and any unread TCP data"))
    }
}
