//! State shared by the replication agents.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use eventstream_cluster::driver::{Handle, LogLimits, Maintenance};
use eventstream_cluster::format::{Member, Sequence, StreamEnds};
use eventstream_cluster::{Retention, StreamQueue};
use eventstream_config::Config;
use eventstream_core::dead_letter::DeadLetterGauges;
use eventstream_metrics::{ClusterMember, ClusterReport, ClusterTrouble};
pub use eventstream_protocol::Topics;
use eventstream_storage::log::View;

use super::health::Health;

/// A handle to the local cluster node, which starts once the initial members have connected to each other.
#[derive(Clone, Default)]
pub struct NodeLink(pub(crate) Arc<NodeLinkState>);

#[derive(Default)]
pub(crate) struct NodeLinkState {
    /// The node, and the ends that the streams had in its log at the start.
    started: OnceLock<(Handle, StreamEnds)>,
    /// The layout of this node's configuration.
    layout: OnceLock<Vec<u8>>,
    maintenance: Arc<Maintenance>,
    /// The node's replicated streams, and the queue that fills them.
    pub streams: OnceLock<(Vec<Arc<View>>, Arc<StreamQueue>)>,
    /// Whether any node had subscribers when the forwarding agent last checked.
    is_followed: AtomicBool,
    /// Whether the cluster had a leader when the forwarding agent last checked.
    has_leader: AtomicBool,
    /// Whether this run has ever had a leader.
    has_had_leader: AtomicBool,
    /// Whether the forwarding agent holds events that no leader has confirmed.
    has_unconfirmed: AtomicBool,
    /// Whether a restart has already waited for a quorum without success.
    is_cut_off: AtomicBool,
    /// Whether the operator has ended the wait of a shutdown.
    is_cut_short: AtomicBool,
    dead_letters: Arc<OnceLock<Arc<DeadLetterGauges>>>,
    health: Health,
}

impl NodeLink {
    pub fn connect(&self, handle: Handle) {
        let gauges = self.0.dead_letters.clone();
        handle.operator().count_dead_letters_with(Box::new(move || Some(gauges.get()?.held())));
        self.repair_streams_from(&handle);
        let ends = handle.status().stream_ends.clone();
        let _ = self.0.started.set((handle, ends));
    }

    /// Lets other nodes query the number of this node's dead letters.
    pub fn report_dead_letters(&self, gauges: Arc<DeadLetterGauges>) {
        let _ = self.0.dead_letters.set(gauges);
    }

    pub fn get(&self) -> Option<&Handle> {
        self.0.started.get().map(|(handle, _)| handle)
    }

    pub(super) fn first_offset_of_run(&self, key: &str) -> u64 {
        self.0.started.get().and_then(|(_, ends)| ends.get(key)).copied().unwrap_or(0)
    }

    pub fn set_layout(&self, layout: Vec<u8>) {
        let _ = self.0.layout.set(layout);
    }

    /// Returns whether the leader assigns topics to other streams than this node's configuration does.
    pub(super) fn has_other_layout(&self) -> bool {
        let Some((status, own)) = self.get().map(Handle::status).zip(self.0.layout.get()) else { return false };
        !status.awaits_layout && status.layout.as_deref().unwrap_or(b"[]") != own
    }

    pub fn maintenance(&self) -> Arc<Maintenance> {
        self.0.maintenance.clone()
    }

    /// Derives the limits of the raft log from `config`.
    pub fn set_retention(&self, config: &Config) {
        self.0.maintenance.set_limits(log_limits(config));
    }

    pub(super) fn is_followed(&self) -> bool {
        self.0.is_followed.load(Ordering::Relaxed)
    }

    /// Returns whether the cluster had a leader at this node's last check.
    pub fn has_leader(&self) -> bool {
        self.0.has_leader.load(Ordering::Relaxed)
    }

    pub(super) fn set_unconfirmed(&self, has_unconfirmed: bool) {
        self.0.has_unconfirmed.store(has_unconfirmed, Ordering::Relaxed);
    }

    /// Returns whether a leader may have received events that it has not confirmed.
    pub(super) fn has_events_in_doubt(&self) -> bool {
        self.0.has_unconfirmed.load(Ordering::Relaxed) && self.0.has_had_leader.load(Ordering::Relaxed)
    }

    pub(super) fn set_cut_off(&self) {
        self.0.is_cut_off.store(true, Ordering::Relaxed);
    }

    /// Makes a shutdown dead-letter the events that no leader has confirmed, without further waiting.
    pub fn cut_drain_short(&self) {
        self.0.is_cut_short.store(true, Ordering::Relaxed);
    }

    /// Returns whether a drain should stop waiting for responses from a leader.
    pub(super) fn is_cut_off(&self) -> bool {
        self.0.is_cut_off.load(Ordering::Relaxed) && !self.has_leader() || self.0.is_cut_short.load(Ordering::Relaxed)
    }

    /// Returns the commit index while this node's events wait. It shows that a leader is working on a large batch.
    pub fn progress(&self) -> Option<u64> {
        self.get().filter(|_| self.0.has_unconfirmed.load(Ordering::Relaxed)).map(|handle| handle.status().committed)
    }

    pub(super) fn health(&self) -> &Health {
        &self.0.health
    }

    pub fn report(&self) -> ClusterReport {
        let mut report = self.0.health.complete(self.raft_report());
        let of_streams = || Some(ClusterTrouble { reason: "failed".to_owned(), message: self.serving_fault()? });
        report.trouble = report.trouble.or_else(of_streams);
        report
    }

    fn raft_report(&self) -> ClusterReport {
        let Some(status) = self.get().map(|handle| handle.status()) else {
            return ClusterReport { role: "waiting".to_owned(), ..ClusterReport::default() };
        };
        let member = |(id, member): (&u64, &Member)| {
            let peer = status.peers.iter().find(|peer| peer.link.node == *id);
            let silent = peer.and_then(|peer| peer.link.last_contact).map(|last| last.elapsed().as_millis());
            ClusterMember {
                node: *id,
                address: self
                    .get()
                    .and_then(|node| node.operator().address_of(*id))
                    .unwrap_or_else(|| member.address.clone()),
                votes: member.votes,
                connected: *id == status.node || peer.is_some_and(|peer| peer.link.is_connected),
                silent_ms: silent.and_then(|silent| u64::try_from(silent).ok()),
                lag: peer.and_then(|peer| peer.lag),
                trouble: peer.and_then(|peer| peer.link.trouble.clone()),
            }
        };
        let (corruption, gaps) = self.stream_faults();
        ClusterReport {
            node: status.node,
            role: status.role.as_str().to_owned(),
            leader: status.leader,
            term: status.term,
            last_entry: status.last,
            committed_entry: status.committed,
            applied_entry: status.applied.index,
            next_offset: status.applied.next_offset,
            checksum: status.applied.running,
            members: status.members.iter().map(member).collect(),
            refusals: status.refusals.clone(),
            failure: status.failure.clone(),
            catching_up: status.is_catching_up,
            corruption: [self.0.maintenance.unrepaired(), corruption].concat(),
            gaps,
            ..ClusterReport::default()
        }
    }

    /// Refreshes the cached leader status and the stall detector.
    pub fn look(&self) {
        let status = self.get().map(|handle| handle.status());
        status.iter().for_each(|status| self.0.health.watch(status));
        self.0.is_followed.store(status.as_ref().is_some_and(|status| status.is_followed), Ordering::Relaxed);
        let has_leader = status.is_some_and(|status| status.leader.is_some() && status.failure.is_none());
        self.0.has_leader.store(has_leader, Ordering::Relaxed);
        self.0.has_had_leader.fetch_or(has_leader, Ordering::Relaxed);
    }
}

/// Returns the limits of the raft log. No event stays in it for longer than in the stream that expires first.
fn log_limits(config: &Config) -> LogLimits {
    let nanos = |age: std::time::Duration| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
    let main = config.main_stream_policy();
    let ages = config.replicated_streams().filter_map(|stream| stream.policy.retention_age).chain(main.retention_age);
    LogLimits {
        normal: Retention { bytes: config.raft_log_bytes(), age_ns: ages.min().map(nanos) },
        during_upgrade: Retention { bytes: main.retention_bytes, age_ns: main.retention_age.map(nanos) },
        // A stream may write a segment's worth of events before the log can give that space back.
        free_bytes_min: config.storage.min_free_bytes + 4 * config.storage.segment_bytes,
    }
}

/// The facts that the proposer needs about an event at the worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AdmittedEvent {
    /// The number of an event without an id.
    pub sequence: Option<Sequence>,
    /// Whether its publisher waits for an ack.
    pub is_awaited: bool,
}

/// State shared between the agents on the replication runner.
#[derive(Clone, Debug, Default)]
pub struct PipelineState {
    term: Arc<AtomicU64>,
    is_closed: Arc<AtomicBool>,
    /// Whether this node leads in `term`, as far as the admission agent knows.
    pub is_leading: Arc<AtomicBool>,
    /// Whether all nodes can read runs.
    pub is_upgraded: Arc<AtomicBool>,
    /// Number of events in the worker's retry queue.
    pub retrying_count: Arc<AtomicU64>,
    is_urgent: Arc<AtomicBool>,
    admitted: Arc<Mutex<Vec<AdmittedEvent>>>,
}

// Relaxed ordering is enough, because the agents share a thread.
impl PipelineState {
    /// Returns the raft term in which the in-flight events were admitted. All events between the admission agent and
    /// raft belong to the same term.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    pub(crate) fn set_term(&self, term: u64) {
        self.term.store(term, Ordering::Relaxed);
    }

    /// Returns the events at the worker, indexed by ack ordinal. The lock is never contended.
    pub(crate) fn admitted(&self) -> MutexGuard<'_, Vec<AdmittedEvent>> {
        self.admitted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the admission agent needs the outcomes of its events without delay.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Relaxed)
    }

    pub(crate) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Returns whether the admission agent has stopped accepting batches. This happens during a drain, once none of
    /// this node's events are waiting for a leader. Other nodes then buffer their events until there is a new leader.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_closed(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Ordering::Relaxed);
    }
}
