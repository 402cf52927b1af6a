//! Reads what TCP senders have written before a stop or a restart. A restart also passes on or closes the connections
//! before its gap, and continues the inherited ones after it.
//!
//! - **Thread**: the caller's when leaving, so that the control thread keeps working, and otherwise control.
//! - **Invariant**: datagrams are read throughout, and no connection is left for the drain to wait for.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use eventstream_core::runtime::{DrainStatus, State};
use eventstream_handover::connections::{self, ConnectionQueue, PassedConnection, WantedConnections};
use eventstream_handover::state::ConnectionCounts;
use eventstream_handover::{Name, Role};
use eventstream_ingest::Changes;
use eventstream_replication::NodeLink;
use eventstream_server::tls::TlsThreads;
use eventstream_server::{Adoption, TcpRestartStep};

use super::super::{ControlPlane, ControlState, pipeline};
use crate::engine::wait_until;

const LOG_TARGET: &str = "eventstream::engine::handover";

/// Time allowed for a step that waits for no client.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper estimate of the frames that result from one connection's socket buffers. Linux lets a sender queue 4 MiB and a
/// receiver up to 32 MiB.
const BUFFERED_BYTES_MAX: u64 = 64 << 20;
/// Time allowed for reading the buffered data of senders whose connections are about to close.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// Like [`CATCH_UP_TIMEOUT`], for senders that the next run will probably continue.
const PRECAUTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for senders to fall quiet once their buffered data has been read.
const QUIET_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for reading the bytes that were waiting for a timer.
const READ_WAITING_TIMEOUT: Duration = Duration::from_millis(250);

/// The connections that this run leaves to the next one.
#[derive(Default)]
pub(super) struct LeavingConnections {
    queue: Option<(ConnectionQueue, WantedConnections)>,
    pub counts: ConnectionCounts,
}

/// Returns the reason why a takeover would discard data from TLS senders, if there is one. May block for 5 s.
pub(super) fn stalled_senders(plane: &ControlPlane) -> Option<String> {
    let step = || TcpRestartStep::CatchUp { except: WantedConnections::all(), bytes: 0 };
    // A pause does not stop the handover from reading them.
    (plane.run.state.get() != State::Paused && !run_tcp_step(plane, STEP_TIMEOUT, step)).then(|| {
        "the running engine cannot accept the data that TLS senders have written, and would lose it; try again \
         when `eventstream top` shows that their events are flowing"
            .to_owned()
    })
}

/// Registers the descriptor that will hold the wanted connections.
pub(in crate::engine) fn open_connection_queue(plane: &ControlPlane, wanted: WantedConnections) {
    if wanted.count_max == 0 {
        return;
    }
    let name = Name::only(Role::Connections);
    let queue = ConnectionQueue::new().ok().filter(|(_, receiver)| {
        plane.run.descriptors.add(name, receiver.as_fd());
        plane.run.descriptors.is_kept(name)
    });
    if queue.is_none() {
        tracing::warn!(target: LOG_TARGET, "cannot hand over another descriptor; TCP senders must reconnect");
    }
    plane.lock().restarts.connections.queue = queue.map(|(queue, _)| (queue, wanted));
}

/// Passes on the connections that the next run wants, waits for the other senders to disconnect, drains the
/// clients, and gives up the cluster's leadership.
pub(in crate::engine) fn close_connections(plane: &ControlPlane) {
    let timeout = plane.lock().config.drain.timeout;
    let queue = plane.lock().restarts.connections.queue.take();
    let mut passed = 0;
    let is_complete = queue.is_some_and(|(queue, wanted)| {
        // Closing the inputs reads despite a pause, which the wanted senders do not need.
        if plane.run.state.get() == State::Paused && !wanted.is_assumed && !pass_on(plane, &queue, &wanted, &mut passed)
        {
            return false;
        }
        close_inputs(plane, &wanted, timeout);
        if wanted.is_assumed {
            run_tcp_step(plane, PRECAUTION_TIMEOUT, || catch_up_step(&WantedConnections::default()));
        }
        pass_on(plane, &queue, &wanted, &mut passed)
    });
    if !is_complete {
        close_inputs(plane, &WantedConnections::default(), timeout);
    }
    count_interrupted(plane, passed);
    plane.lock().pipeline.background.tls.iter().for_each(TlsThreads::drain);
    if !run_tcp_step(plane, timeout, || TcpRestartStep::CloseClients) {
        run_tcp_step(plane, STEP_TIMEOUT, || TcpRestartStep::CloseAll);
    }
    let drain_timeout = plane.lock().config.drain.timeout;
    plane.lock().pipeline.runners.tick_before_transfer(plane, drain_timeout);
    pipeline::save_replicated_positions(&plane.services);
    plane.services.cluster.iter().for_each(NodeLink::prepare_for_gap);
}

/// Makes the senders disconnect before a stop, and reads their data. The drain then closes the connections.
pub(in crate::engine::plane) fn finish_senders(plane: &ControlPlane) {
    let timeout = plane.lock().config.drain.timeout;
    // The drain reports the data that a dead thread, or one that hangs in a handler, has not read.
    let is_hopeless = || {
        let runners = &plane.lock().pipeline.runners;
        let handlers = &plane.observers.handlers;
        runners.dead_thread().is_some()
            || handlers.are_called() && runners.wait_for_ingest(timeout, "their senders' data may be lost").is_some()
    };
    if !run_tcp_step(plane, timeout, || TcpRestartStep::Stop) && !is_hopeless() {
        catch_up(plane, &WantedConnections::default());
        // A sender that was only waiting for the engine has just been active.
        if !run_tcp_step(plane, QUIET_TIMEOUT, || TcpRestartStep::Stop) {
            count_interrupted(plane, 0);
        }
    }
}

fn count_interrupted(plane: &ControlPlane, passed: usize) {
    let interrupted = Arc::new(AtomicU64::new(0));
    let statuses = request_tcp_step(&plane.lock(), || TcpRestartStep::CountSenders(interrupted.clone()));
    wait_until(STEP_TIMEOUT, || are_complete(&plane.lock(), &statuses));
    let interrupted = interrupted.load(Relaxed);
    if interrupted > 0 {
        tracing::warn!(
            target: LOG_TARGET, connections = interrupted,
            "closed the connections of senders that use no acks; the messages that they send before they \
             reconnect are lost"
        );
    }
    plane.lock().restarts.connections.counts = ConnectionCounts { passed: passed as u64, interrupted };
}

fn close_inputs(plane: &ControlPlane, except: &WantedConnections, timeout: Duration) {
    if !run_tcp_step(plane, timeout, || TcpRestartStep::CloseInputs(except.clone())) {
        tracing::warn!(
            target: LOG_TARGET,
            "some senders did not close their connections to a TCP input within drain.timeout_ms; messages \
             that they send before they reconnect may be lost"
        );
    }
    catch_up(plane, except);
}

fn catch_up_step(except: &WantedConnections) -> TcpRestartStep {
    TcpRestartStep::CatchUp { except: except.clone(), bytes: BUFFERED_BYTES_MAX }
}

fn catch_up(plane: &ControlPlane, except: &WantedConnections) {
    let statuses = request_tcp_step(&plane.lock(), || catch_up_step(except));
    // The amount is limited, so this can wait for a slow disk.
    plane.wait_for_stage(CATCH_UP_TIMEOUT, || (), || are_complete(&plane.lock(), &statuses));
}

/// Moves the wanted connections to the queue. Returns `false` if some did not fit, and are back with the agents.
fn pass_on(
    plane: &ControlPlane,
    queue: &ConnectionQueue,
    wanted: &WantedConnections,
    passed_count: &mut usize,
) -> bool {
    let detached = Changes::default();
    // An agent that responded after the wait would drop its connections, so wait as long as for their data.
    let statuses = request_tcp_step(&plane.lock(), || TcpRestartStep::Detach(wanted.clone(), detached.clone()));
    wait_until(CATCH_UP_TIMEOUT, || are_complete(&plane.lock(), &statuses));
    let mut connections = detached.take();
    let count = connections.len().min(wanted.count_max - *passed_count);
    let mut remaining = connections.split_off(count);
    let error = queue.send(&mut connections).err().map(|error| error.to_string());
    *passed_count += count - connections.len();
    remaining.append(&mut connections);
    if remaining.is_empty() {
        return true;
    }
    let error = error.as_deref().unwrap_or("they exceed the successor's tcp.max_connections or open file limit");
    tracing::warn!(
        target: LOG_TARGET, connections = remaining.len(), error,
        "cannot hand over some TCP connections; their senders must reconnect"
    );
    adopt(&plane.lock(), remaining);
    false
}

/// Continues the previous run's connections, and reports those that either run had to close.
pub(super) fn inherit_connections(guarded: &mut ControlState, queue: Option<OwnedFd>, previous: ConnectionCounts) {
    let connections = queue.map(|queue| connections::receive(&queue)).unwrap_or_default();
    let passed_count = previous.passed.max(connections.len() as u64);
    let kept = adopt(guarded, connections);
    let Some(report) = &mut guarded.restarts.report else { return };
    report.kept_connections = kept;
    report.closed_connections += passed_count - kept;
    report.interrupted_connections = previous.interrupted + passed_count - kept;
    if let count @ 1.. = report.interrupted_connections {
        let loss = format!("messages from {count} TCP senders whose connections the restart closed");
        tracing::warn!(target: LOG_TARGET, "these losses cannot be counted: {loss}");
        report.unknown_losses.push(loss);
    }
}

/// Divides connections among the agents. Returns the number that they continue.
fn adopt(guarded: &ControlState, connections: Vec<PassedConnection>) -> u64 {
    let (config, table) = (&guarded.config, guarded.pipeline.inputs.table());
    let adoption = |passed: PassedConnection| {
        let entry = match passed.state.input_port() {
            None => None,
            port => Some(table.configured().iter().find(|entry| entry.input.tcp_port == port)?.clone()),
        };
        if entry.as_ref().is_some_and(|entry| guarded.pipeline.inputs.down.contains(&entry.input)) {
            return None;
        }
        let address = entry.as_ref().and_then(|entry| entry.input.address).unwrap_or(config.listen.tcp_address);
        let is_on_address = is_connected_to(&passed.socket, address);
        (entry.is_some() || is_on_address && !config.tls.is_on()).then_some(Adoption { passed, entry, is_on_address })
    };
    let mut adoptions: Vec<Adoption> = connections.into_iter().filter_map(adoption).collect();
    let (count, agent_count) = (adoptions.len(), guarded.pipeline.inputs.agents.tcp_restart.len());
    if count == 0 || agent_count == 0 {
        return 0;
    }
    let closed = Arc::new(AtomicU64::new(0));
    let statuses = request_tcp_step(guarded, || {
        let share = adoptions.split_off(adoptions.len().saturating_sub(count.div_ceil(agent_count)));
        TcpRestartStep::Adopt(share, closed.clone())
    });
    wait_until(STEP_TIMEOUT, || are_complete(guarded, &statuses));
    count as u64 - closed.load(Relaxed)
}

/// Lets the TCP inputs read what they have held back, before a reload applies to it. That includes what a
/// sender holds until its earlier bytes are acknowledged.
pub(in crate::engine::plane) fn read_waiting(guarded: &ControlState) {
    if guarded.config.inputs.iter().any(|input| input.tcp_port.is_some()) {
        let statuses = request_tcp_step(guarded, || TcpRestartStep::ReadWaiting);
        wait_until(READ_WAITING_TIMEOUT, || are_complete(guarded, &statuses));
    }
}

/// Requests a step from every TCP agent. Returns whether all completed it in time.
fn run_tcp_step(plane: &ControlPlane, timeout: Duration, step: impl FnMut() -> TcpRestartStep) -> bool {
    let statuses = request_tcp_step(&plane.lock(), step);
    plane.wait_for_peers(timeout, || are_complete(&plane.lock(), &statuses))
}

fn are_complete(guarded: &ControlState, statuses: &[DrainStatus]) -> bool {
    guarded.pipeline.runners.wake();
    statuses.iter().all(DrainStatus::is_drained)
}

fn request_tcp_step(guarded: &ControlState, mut step: impl FnMut() -> TcpRestartStep) -> Vec<DrainStatus> {
    let mut statuses = Vec::new();
    for agent in &guarded.pipeline.inputs.agents.tcp_restart {
        let status = DrainStatus::default();
        agent.push((step(), status.clone()));
        statuses.push(status);
    }
    statuses
}

fn is_connected_to(socket: &OwnedFd, address: IpAddr) -> bool {
    let local = || SocketAddr::try_from(rustix::net::getsockname(socket).ok()?).ok();
    address.is_unspecified() || local().is_some_and(|local| local.ip().to_canonical() == address.to_canonical())
}
