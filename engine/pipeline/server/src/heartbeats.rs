//! Sends heartbeats to clients that opted in to them, so that they can distinguish an idle engine from an unreachable
//! one.
//!
//! - **Thread**: the TCP agent's runner. Heartbeats continue while the engine is paused or applies backpressure.
//! - **Overload**: heartbeats are never queued. A heartbeat is skipped if other output is pending, since that output
//!   also shows that the engine is alive.
//! - **Invariant**: a cluster node stops reading from a publisher that may have failed over. Such a publisher resends
//!   its events to another node. If this node read the originals after the deduplication window had expired, they would
//!   be logged twice.

use std::collections::VecDeque;
use std::time::Duration;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::tcp_info::since_last_ack;
use eventstream_ingest::Intake;
use eventstream_protocol::control::HEARTBEAT;
use eventstream_replication::NodeLink;
use rustix::net::SendFlags;

use super::TcpBackend;
use super::connection::{Connection, Phase};

const INTERVAL_NS: Nanos = 1_000_000_000;
/// How long a client with several addresses waits for a heartbeat before it fails over.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Heartbeats {
    /// The due time and index of each connection, earliest first.
    schedule: VecDeque<(Nanos, u32)>,
    cluster: Option<NodeLink>,
    frame: Vec<u8>,
    /// The heartbeat frame that is sent while this node cannot serve the replicated stream.
    unavailable_frame: Vec<u8>,
}

impl Heartbeats {
    pub(super) fn new() -> Self {
        let frame = |payload: &[u8]| {
            let mut frame = Vec::new();
            encode(&mut frame, &FrameHeader::new(Priority::Critical), HEARTBEAT.as_bytes(), payload);
            frame
        };
        let unavailable_frame = frame(br#"{"unavailable":true}"#);
        Self { schedule: VecDeque::new(), cluster: None, frame: frame(b"{}"), unavailable_frame }
    }

    pub(super) fn are_due(&self, now: Nanos) -> bool {
        self.schedule.front().is_some_and(|(due, _)| *due <= now)
    }

    /// Schedules a connection's first heartbeat for the next duty cycle.
    #[cold]
    pub(super) fn start(&mut self, index: u32, connection: &mut Connection, now: Nanos) {
        connection.heartbeat_due = Some(now);
        off_data_path(|| self.schedule.push_front((now, index)));
    }
}

impl TcpBackend {
    /// Includes the cluster's health in heartbeats, so that clients can see whether this node can serve the replicated
    /// stream.
    pub fn with_cluster(mut self, node: Option<NodeLink>) -> Self {
        self.heartbeats.cluster = node;
        self
    }

    /// Sends the heartbeats that are due. The runner never blocks for more than 500 ms, so they need no timer.
    #[inline]
    pub(super) fn send_heartbeats(&mut self, intake: &mut Intake) {
        while let Some((due, index)) = self.heartbeats.schedule.pop_front_if(|(due, _)| *due <= self.now) {
            self.send_heartbeat(index, due, intake);
            // After a freeze, every connection must be checked before any is read.
            if self.has_short_cycles && self.now < due + INTERVAL_NS {
                break;
            }
        }
    }

    #[cold]
    fn send_heartbeat(&mut self, index: u32, due: Nanos, intake: &mut Intake) {
        // The index may have been reused for a newer connection.
        let connection = self.connections.get_mut(index).filter(|connection| connection.heartbeat_due == Some(due));
        let Some(connection) = connection else { return };
        if matches!(connection.phase, Phase::Closing { .. }) {
            return;
        }
        let Heartbeats { schedule, cluster, frame, unavailable_frame } = &mut self.heartbeats;
        if cluster.is_some() && may_have_failed_over(connection, self.now - due) {
            return self.close(index, intake);
        }
        send(connection, if cluster.as_ref().is_none_or(NodeLink::is_serving) { frame } else { unavailable_frame });
        connection.heartbeat_due = Some(self.now + INTERVAL_NS);
        // This reuses the capacity of the entry that was just removed, so it does not allocate.
        schedule.push_back((self.now + INTERVAL_NS, index));
    }
}

/// Returns whether a publisher may have missed enough heartbeats to fail over, because this process was frozen or the
/// network is down.
fn may_have_failed_over(connection: &Connection, late_ns: Nanos) -> bool {
    let is_subscriber = connection.write_lock.is_some();
    let is_cut_off = || since_last_ack(&connection.tcp_socket()).is_some_and(|silence| silence >= CLIENT_TIMEOUT);
    let has_backlog = connection.readable || connection.has_pending();
    !is_subscriber && (Duration::from_nanos(late_ns + INTERVAL_NS) >= CLIENT_TIMEOUT || (has_backlog && is_cut_off()))
}

fn send(connection: &mut Connection, frame: &[u8]) {
    // Flush here, because nothing else writes pending responses while the engine is paused.
    let waited = connection.waits_for_write_lock;
    connection.flush();
    if connection.out.is_empty() && !connection.acks.is_mid_frame() && connection.may_write() {
        let sent = rustix::net::send(&connection.socket, frame, SendFlags::NOSIGNAL | SendFlags::DONTWAIT).unwrap_or(0);
        if sent > 0 && sent < frame.len() {
            off_data_path(|| connection.out.extend_from_slice(&frame[sent..]));
        }
        connection.release_write_lock();
    }
    connection.waits_for_write_lock = waited;
}
