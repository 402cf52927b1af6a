//! Starts reading the inherited sockets, disposes of those that are no longer wanted, and accounts for the gap.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::Duration;

use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::clock::{Nanos, kernel_now};
use eventstream_handover::state::State;
use eventstream_handover::store::Store;
use eventstream_handover::{BACKLOG, Leftovers, Role};
use eventstream_ingest::udp::UdpChange;
use eventstream_metrics::RestartReport;
use eventstream_nic::SocketHandle;
use eventstream_server::TcpRestartStep;
use rustix::net::{Shutdown, SocketFlags};

use super::super::socket_moves::SocketMoves;
use super::super::{Control, ControlPlane, ControlState};
use super::{checkpoint, connections};
use crate::engine::wait_until;
use crate::engine::wiring::down_inputs::discard;

const LOG_TARGET: &str = "eventstream::engine::handover";

/// Maximum time to read the sockets' backlog before returning to AF_XDP, whose datagrams would overtake it. The kernel
/// socket may be too slow to ever catch up.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(250);

const LOST_IN_CRASH: &str = "events that were in the crashed run's memory, AF_XDP rings or open TCP connections";
const LOST_IN_RESTORE: &str = "events that arrived after the backup";
const LOST_WHILE_CLOSED: &str = "datagrams that were queued in the sockets, or arrived while the ports were closed";
const LOST_IN_HANDLERS: &str = "state that the previous run's handlers did not save within drain.timeout_ms";
const LOST_UNDER_MOUNT: &str =
    "events in the previous run's data directory, until you recover them (docs/durability.md#a-disk-is-mounted-late)";
const LOST_IN_RESET: &str = "packets that were in the NIC's zero-copy queues when the driver reset them";
const LOST_IN_NIC_RESET: &str = "packets that arrived while the driver reset the NIC for the change of XDP program";
const LOST_WITHOUT_STATE: &str =
    "datagrams that the kernel dropped before this run, because the saved state is missing";

/// The state and sockets that a restarted run has inherited.
pub(crate) struct Inheritance {
    pub previous: Option<State>,
    /// The UDP sockets, each with the drop count that the previous run reached.
    pub sockets: Vec<(SocketHandle, u32)>,
}

/// Returns what is known about the previous run at startup. `crashed_run` comes from the data directory.
pub(super) fn initial_report(inheritance: Option<&Inheritance>, crashed_run: Option<String>) -> Option<RestartReport> {
    if let Some(previous_run_id) = crashed_run.clone().filter(|run| run == eventstream_storage::backup::RUN_ID) {
        tracing::info!(target: LOG_TARGET, "the data directory was restored, so it lacks the {LOST_IN_RESTORE}");
        let unknown_losses = vec![LOST_IN_RESTORE.to_owned()];
        return Some(RestartReport { previous_run_id, unknown_losses, ..RestartReport::default() });
    }
    let (previous_run_id, is_after_crash, other_loss) = match inheritance.map(|inheritance| &inheritance.previous) {
        Some(Some(previous)) => (previous.run_id.clone(), !previous.is_final, None),
        Some(None) => (crashed_run.unwrap_or_else(|| "unknown".to_owned()), true, Some(LOST_WITHOUT_STATE)),
        None => (crashed_run?, true, Some(LOST_WHILE_CLOSED)),
    };
    let mut unknown_losses: Vec<String> =
        is_after_crash.then_some(LOST_IN_CRASH).into_iter().chain(other_loss).map(Into::into).collect();
    if is_after_crash {
        tracing::warn!(
            target: LOG_TARGET, run = %previous_run_id,
            "the previous run crashed; these losses cannot be counted: {}", unknown_losses.join("; ")
        );
    }
    let previous = inheritance.and_then(|inheritance| inheritance.previous.as_ref());
    let previous_run_lost_events = previous
        .map_or(0, |previous| previous.lost_events.saturating_sub(previous.spooled_events + previous.unhandled_events));
    if previous_run_lost_events > 0 {
        tracing::error!(
            target: LOG_TARGET, run = %previous_run_id, events = previous_run_lost_events,
            "the previous run lost events while it handed over; its log gives the cause"
        );
    }
    let has_unsaved_handlers = previous.is_some_and(|previous| previous.has_unsaved_handlers);
    unknown_losses.extend(has_unsaved_handlers.then(|| LOST_IN_HANDLERS.to_owned()));
    let has_other_directory = previous.is_some_and(|previous| previous.is_directory_replaced);
    unknown_losses.extend(has_other_directory.then(|| LOST_UNDER_MOUNT.to_owned()));
    Some(RestartReport {
        previous_run_id,
        has_unsaved_handlers,
        has_other_directory,
        is_after_crash,
        previous_run_lost_events,
        unknown_losses,
        ..RestartReport::default()
    })
}

impl Control {
    /// Starts reading the sockets and accepting clients. From now on, `store` holds copies of the descriptors.
    pub fn start_serving(&self, store: Option<Store>) {
        self.0.on_control_thread(|plane| start_serving(plane, store));
    }
}

fn start_serving(plane: &ControlPlane, store: Option<Store>) {
    let guarded = &mut *plane.lock();
    let inheritance = guarded.restarts.inheritance.take();
    let previous = inheritance.as_ref().and_then(|inheritance| inheritance.previous.as_ref());
    if previous.is_some_and(|previous| previous.is_paused)
        && guarded
            .states
            .set_by_operator(plane, &mut guarded.pipeline, eventstream_core::runtime::State::Paused)
            .is_ok()
    {
        tracing::warn!(target: LOG_TARGET, "the engine is still paused; run `eventstream state set running`");
    }
    plane.observers.spools.control.start_serving();
    guarded.pipeline.runners.wake();
    if inheritance.is_some() || store.is_some() {
        // The inherited state becomes stale with the first event.
        guarded.restarts.takes_checkpoints =
            guarded.restarts.save(&checkpoint(&plane.run, &guarded.pipeline.interface)) && store.is_some();
    }
    if let Some(inheritance) = inheritance {
        let queue = plane.run.descriptors.take(Role::Connections);
        let counts = inheritance.previous.as_ref().map(|previous| previous.connections).unwrap_or_default();
        read_inherited_sockets(plane, guarded, inheritance);
        connections::inherit_connections(guarded, queue, counts);
    }
    plane.services.admission.open();
    if let Some(store) = store {
        guarded.restarts.register(plane, &guarded.pipeline.interface);
        plane.run.descriptors.keep_in(store);
    }
}

fn read_inherited_sockets(
    plane: &ControlPlane,
    guarded: &mut ControlState,
    Inheritance { previous, mut sockets }: Inheritance,
) {
    let seconds_since = |time_ns: Nanos| kernel_now().saturating_sub(time_ns) as f64 / 1e9;
    let mut report = guarded.restarts.report.take().unwrap_or_default();
    let interface = &guarded.pipeline.interface;
    report_resets(
        &mut report,
        previous.as_ref(),
        interface.zero_copy_queues(),
        interface.reset_queues(previous.as_ref()),
    );
    let Leftovers { udp, others } = plane.run.descriptors.take_leftovers();
    let (replaced, unwanted): (Vec<_>, Vec<_>) = udp.into_iter().partition(|(name, _)| {
        let port = name.address.port();
        let mut inputs = guarded.config.inputs.iter().filter(|input| !guarded.pipeline.inputs.down.contains(input));
        let is_wanted = port == plane.services.ports.udp || inputs.any(|input| input.udp_port == Some(port));
        name.role.is_unicast_udp() && is_wanted || guarded.pipeline.inputs.groups.replacement_of(name).is_some()
    });
    // The replaced sockets are still open here.
    let dropped = |(socket, counted): &(SocketHandle, u32)| Some(u64::from(socket.drops()?.wrapping_sub(*counted)));
    let dropped_count: u64 = sockets.iter().filter_map(dropped).sum();
    let retiring = replaced.iter().filter(|(name, _)| name.role.is_unicast_udp()).map(|(name, _)| name.address.port());
    let moves = SocketMoves::start(plane, guarded, Some(&Vec::from_iter(retiring)));
    for ((name, socket), agent) in replaced.into_iter().zip(guarded.pipeline.inputs.agents.udp.iter().cycle()) {
        if name.role.is_unicast_udp()
            && let Err(error) = socket.step_aside()
        {
            tracing::warn!(target: LOG_TARGET, %name, %error, "a replaced socket may drop datagrams until it is closed");
        }
        if !name.role.is_unicast_udp() {
            tracing::warn!(
                target: LOG_TARGET, %name,
                "replaced a multicast socket; datagrams that arrived while both were joined are received twice"
            );
        }
        agent.push(UdpChange::Retire(socket, guarded.pipeline.inputs.groups.replacement_of(&name)));
    }
    guarded.pipeline.inputs.agents.udp.iter().for_each(|agent| agent.push(UdpChange::Hold(false)));
    guarded.pipeline.runners.wake();
    report.gap_seconds = previous.as_ref().map(|previous| seconds_since(previous.stopped_ns));
    moves.finish(plane, &guarded.pipeline);
    let consequence = "they may not be reading the inherited sockets yet";
    guarded.pipeline.runners.wait_for_ingest(guarded.config.drain.timeout, consequence);
    for (name, socket) in unwanted {
        report.discarded_datagrams += discard(&mut guarded.restarts.counters, &socket);
        tracing::info!(target: LOG_TARGET, address = %name.address, "closed a UDP socket that is no longer configured");
    }
    for (name, listener) in others.into_iter().filter(|(name, _)| name.role.is_tcp()) {
        report.closed_connections += retire_listener(guarded, listener, name.address.port());
    }
    let mut nics = Vec::from_iter(guarded.pipeline.interface.nics.iter_mut().filter(|nic| nic.program.is_some()));
    if !nics.is_empty() {
        nics.iter_mut().for_each(|nic| nic.complete_binding());
        wait_until(BACKLOG_TIMEOUT, || {
            sockets.retain(|(socket, _)| socket.has_queued());
            sockets.is_empty()
        });
        nics.iter_mut().for_each(|nic| nic.start_steering());
        report.xdp_gap_seconds = previous.and_then(|previous| previous.xdp_stopped_ns).map(seconds_since);
    }
    guarded.pipeline.runners.wake();
    guarded.restarts.dropped_count = dropped_count + report.discarded_datagrams;
    log_gap(&report, dropped_count);
    guarded.restarts.report = Some(report);
}

/// Reports the queues that are in zero-copy mode in either run, and those of the NICs that were reset as a whole. Drivers
/// do not count the packets that a reset discards.
fn report_resets(
    report: &mut RestartReport,
    previous: Option<&State>,
    mut zero_copy: BTreeSet<(String, u32)>,
    of_reset_nics: BTreeSet<(String, u32)>,
) {
    zero_copy.extend(previous.iter().flat_map(|previous| previous.zero_copy_queues.iter().cloned()));
    report.reset_queues = zero_copy.union(&of_reset_nics).count() as u64;
    for (queues, loss) in [(zero_copy, LOST_IN_RESET), (of_reset_nics, LOST_IN_NIC_RESET)] {
        if !queues.is_empty() {
            report.unknown_losses.push(loss.to_owned());
            tracing::warn!(target: LOG_TARGET, queues = queues.len(), "the restart has lost an unknown number of {loss}");
        }
    }
}

/// Closes a listener that this run does not use. If an input still has its port, the waiting senders are served.
/// Otherwise, returns the number of connections that were closed.
fn retire_listener(guarded: &ControlState, listener: OwnedFd, port: u16) -> u64 {
    let table = guarded.pipeline.inputs.table();
    let input = table.configured().iter().find(|entry| entry.input.tcp_port == Some(port));
    let input = input.filter(|entry| !guarded.pipeline.inputs.down.contains(&entry.input));
    if let Some((input, agent)) = input.zip(guarded.pipeline.inputs.agents.tcp_restart.first()) {
        agent.push((TcpRestartStep::Retire(listener, input.clone()), DrainStatus::default()));
        return 0;
    }
    let waiting = (0..BACKLOG).map_while(|_| rustix::net::accept_with(&listener, SocketFlags::CLOEXEC).ok());
    let count = waiting.count() as u64;
    // Unlike a close, this takes effect while other processes hold the socket.
    let _ = rustix::net::shutdown(&listener, Shutdown::Read);
    count
}

fn log_gap(report: &RestartReport, dropped: u64) {
    let millis = |seconds: Option<f64>| seconds.map(|seconds| (seconds * 1e3).ceil() as u64);
    let (gap_ms, xdp_gap_ms) = (millis(report.gap_seconds), millis(report.xdp_gap_seconds));
    tracing::info!(target: LOG_TARGET, previous_run = %report.previous_run_id, gap_ms, xdp_gap_ms, dropped, "reading the inherited sockets");
    if dropped > 0 {
        tracing::warn!(
            target: LOG_TARGET, dropped, gap_ms,
            "the kernel dropped datagrams while no engine was reading; raise udp.receive_buffer_bytes"
        );
    }
    if report.discarded_datagrams + report.closed_connections > 0 {
        tracing::warn!(
            target: LOG_TARGET, datagrams = report.discarded_datagrams, connections = report.closed_connections,
            "discarded traffic that was waiting on ports that are no longer configured"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zero_copy_queue_of_either_run_and_a_reset_nic_are_unknown_losses() {
        let queues = |count| (0..count).map(|queue| ("eth0".to_owned(), queue)).collect();
        for (before, after, of_reset_nics, expected) in [
            (0, 0, 0, (0, 0)),
            (4, 0, 0, (4, 1)),
            (0, 2, 0, (2, 1)),
            (4, 4, 0, (4, 1)),
            (0, 0, 8, (8, 1)),
            (0, 2, 8, (8, 2)),
        ] {
            let previous = State { zero_copy_queues: queues(before), ..State::default() };
            let mut report = RestartReport::default();
            report_resets(&mut report, Some(&previous), queues(after), queues(of_reset_nics));
            assert_eq!((report.reset_queues, report.unknown_losses.len()), expected);
        }
    }
}
