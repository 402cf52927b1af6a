//! Stops a run so that the next one can continue with its sockets.

use std::time::Duration;

use eventstream_config::Config;
use eventstream_core::runtime::clock::{Nanos, kernel_now};
use eventstream_handover::state::State;
use eventstream_handover::{Bundle, Name, Role};
use eventstream_ingest::udp::UdpChange;
use eventstream_metrics::Counter;
use eventstream_nic::{NicSetup, PreparedNic};

use super::super::{ControlPlane, ControlState, Drained};
use super::{checkpoint, handlers};
use crate::engine::ids::IdKeeper;
use crate::topology::Machine;

/// Time for which the handlers may continue while no socket is read. The next run gets the events that still wait.
const GAP_HANDLER_TIME: Duration = Duration::from_millis(500);

/// Returns the descriptors for the next run. From now on, a reload cannot change them.
pub(in crate::engine) fn commit_to_restart(plane: &ControlPlane) -> Bundle {
    let guarded = &mut *plane.lock();
    guarded.restarts.save(&checkpoint(&plane.run, &guarded.pipeline.interface));
    if !guarded.restarts.takes_checkpoints {
        guarded.restarts.register(plane, &guarded.pipeline.interface);
    }
    plane.run.descriptors.set_handed_over();
    let waiting_bytes = plane.begin_shutdown(guarded);
    plane.observers.spools.unhandled.iter().for_each(|events| events.start_restart(2 * waiting_bytes));
    plane.limit_handlers(handlers::allowance(guarded.config.drain.timeout));
    let mut bundle = plane.run.descriptors.bundle();
    if guarded.pipeline.inputs.layout.is_by_address {
        // `stop_reading` closes these.
        bundle.retain(|(name, _)| !Name::parse(name).is_some_and(|name| name.role == Role::UdpInput && name.index > 0));
    }
    bundle
}

/// Makes the UDP agents stop or resume reading, and waits until they have.
fn hold_sockets(ControlState { config, pipeline, .. }: &ControlState, is_held: bool, consequence: &str) {
    pipeline.inputs.agents.udp.iter().for_each(|agent| agent.push(UdpChange::Hold(is_held)));
    pipeline.runners.wait_for_ingest(config.drain.timeout, consequence);
}

/// Moves the traffic to the kernel sockets, and reads them while the driver releases its zero-copy queues. That can take
/// seconds, during which the next run could not even query the interface. Returns the time of the move.
fn leave_zero_copy(guarded: &mut ControlState) -> Option<Nanos> {
    const CONSEQUENCE: &str = "datagrams may be reordered";
    hold_sockets(guarded, true, CONSEQUENCE);
    let stopped_ns = guarded.pipeline.interface.park();
    guarded.pipeline.runners.wait_for_ingest(guarded.config.drain.timeout, CONSEQUENCE);
    hold_sockets(guarded, false, "the sockets may overflow");
    guarded.pipeline.interface.detach();
    guarded.pipeline.interface.nics.iter().for_each(NicSetup::wait_for_release);
    stopped_ns
}

/// Makes the UDP agents stop reading the sockets that the next run gets, and waits until they have.
///
/// A port that is spread by address is left with one socket. Its program cannot stay, because the next run may be a
/// release that does not remove it, and without the program, several sockets would reorder a host's datagrams.
fn stop_reading(guarded: &ControlState) {
    hold_sockets(guarded, true, "they may still read datagrams beside the next run, out of order");
    let ControlState { config, pipeline, .. } = guarded;
    let inputs = &pipeline.inputs;
    if inputs.layout.is_by_address && inputs.agents.udp.len() > 1 {
        config.inputs.iter().filter_map(|input| input.udp_port).for_each(|port| inputs.keep_first_socket(port));
        pipeline
            .runners
            .wait_for_ingest(config.drain.timeout, "their sockets stay open, and the next run may reorder datagrams");
    }
}

/// Leaves new datagrams to the kernel sockets, drains, and saves the final state.
pub(in crate::engine) fn retire(plane: &ControlPlane) -> Drained {
    let guarded = &mut *plane.lock();
    let State { is_paused, zero_copy_queues, suspended_offloads, .. } =
        checkpoint(&plane.run, &guarded.pipeline.interface);
    let carrier_losses = guarded.pipeline.interface.carrier_losses();
    // Restore the interface's settings now, because the successor reads them as the original ones.
    guarded.pipeline.interface.napi.restore_all();
    let xdp_stopped_ns = if zero_copy_queues.is_empty() { None } else { leave_zero_copy(guarded) };
    // The sockets stop first. Otherwise their first datagrams would overtake those that are waiting in a ring.
    let stopped_ns = kernel_now();
    stop_reading(guarded);
    let xdp_stopped_ns = xdp_stopped_ns.or_else(|| guarded.pipeline.interface.park());
    let backlogs = plane.services.decoding.backlogs();
    plane.services.decoding.keep_held_data();
    plane.limit_handlers(if is_paused { Duration::ZERO } else { GAP_HANDLER_TIME });
    handlers::keep_backoff(plane, guarded.config.drain.timeout);
    let drained = plane.drain_stages(guarded);
    let lost_events = plane.unstored_count(&drained);
    let passed_events = plane.observers.sum(Counter::EVENTS_HANDED_OVER);
    let unhandled_events = plane.observers.spools.unhandled.as_ref().map_or(0, |events| events.passed_count());
    // After a failed drain, the table may hold ids of events that are not in the log.
    let ids = guarded.pipeline.background.ids.take().filter(|_| lost_events == 0);
    let state = State {
        is_final: true,
        lost_events: lost_events + passed_events,
        spooled_events: passed_events.saturating_sub(unhandled_events),
        unhandled_events,
        carrier_losses,
        backlogs,
        is_directory_replaced: plane.observers.maintenance.as_ref().is_some_and(|it| it.is_directory_replaced()),
        has_unsaved_handlers: plane.run.has_custom_handlers && !drained.report.unfinished_threads.is_empty(),
        is_paused,
        zero_copy_queues,
        suspended_offloads,
        stopped_ns,
        xdp_stopped_ns,
        connections: guarded.restarts.connections.counts,
        inputs: plane.services.decoding.carry_out(),
        feeds: guarded.pipeline.inputs.table().carry_feeds_out(),
        senders: guarded.pipeline.inputs.table().carry_senders_out(),
        dns_names: guarded.config.resolver().map(|resolver| resolver.names()).unwrap_or_default(),
        ids: ids.map(IdKeeper::hand_over).unwrap_or_default(),
        ..checkpoint(&plane.run, &guarded.pipeline.interface)
    };
    guarded.restarts.save(&state);
    plane.run.descriptors.close();
    drained
}

/// Returns the configuration, machine description and interfaces for another run in this process.
pub(in crate::engine) fn take_parts_for_next_run(plane: &ControlPlane) -> (Config, Machine, Vec<PreparedNic>) {
    let mut guarded = plane.lock();
    (
        guarded.config.clone(),
        guarded.restarts.machine.clone(),
        guarded.pipeline.interface.nics.drain(..).map(NicSetup::recycle).collect(),
    )
}
