//! State shared by the replication agents.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use eventstream_cluster::Retention;
use eventstream_cluster::driver::{Handle, Maintenance};
use eventstream_cluster::format::{Member, Sequence};
use eventstream_config::Config;
use eventstream_core::dead_letter::DeadLetterGauges;
use eventstream_metrics::{ClusterMember, ClusterReport};
pub use eventstream_protocol::Topics;

use super::health::Health;

/// A handle to the local cluster node, which starts once the initial members have connected to each other.
#[derive(Clone, Default)]
pub struct NodeLink(Arc<NodeLinkState>);

#[derive(Default)]
struct NodeLinkState {
    /// The node, and the offset after the last event that its log had at the start.
    started: OnceLock<(Handle, u64)>,
    maintenance: Arc<Maintenance>,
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
        let next_offset = handle.status().next_offset;
        let _ = self.0.started.set((handle, next_offset));
    }

    /// Lets other nodes query the number of this node's dead letters.
    pub fn report_dead_letters(&self, gauges: Arc<DeadLetterGauges>) {
        let _ = self.0.dead_letters.set(gauges);
    }

    pub fn get(&self) -> Option<&Handle> {
        self.0.started.get().map(|(handle, _)| handle)
    }

    pub(super) fn first_offset_of_run(&self) -> u64 {
        self.0.started.get().map_or(0, |(_, offset)| *offset)
    }

    pub fn maintenance(&self) -> Arc<Maintenance> {
        self.0.maintenance.clone()
    }

    /// Applies the retention settings in `config` to the replicated stream.
    pub fn set_retention(&self, config: &Config) {
        self.0.maintenance.set_retention(retention(config));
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
        self.0.health.complete(self.raft_report())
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
            corruption: self.0.maintenance.unrepaired(),
            gaps: self.0.maintenance.gaps(status.first),
            ..ClusterReport::default()
        }
    }

    /// Refreshes the cached leader status and the stall detector.
    pub fn look(&self) {
        let status = self.get().map(|handle| handle.status());
        status.iter().for_each(|status| self.0.health.watch(status));
        let has_leader = status.is_some_and(|status| status.leader.is_some() && status.failure.is_none());
        self.0.has_leader.store(has_leader, Ordering::Relaxed);
        self.0.has_had_leader.fetch_or(has_leader, Ordering::Relaxed);
    }
}

/// Returns the retention of the replicated stream. The default age limit does not apply, because earlier releases
/// limited this stream by size only, and an upgrade must not delete events.
fn retention(config: &Config) -> Retention {
    let age_ns = config.replicated_retention_age().map(|age| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
    Retention { bytes: config.cluster.retention_bytes, age_ns }
}

/// State shared between the agents on the replication runner.
#[derive(Clone, Debug, Default)]
pub struct PipelineState {
    term: Arc<AtomicU64>,
    is_closed: Arc<AtomicBool>,
    /// Whether this node leads in `term`, as far as the admission agent knows.
    pub is_leading: Arc<AtomicBool>,
    /// Number of events in the worker's retry queue.
    pub retrying_count: Arc<AtomicU64>,
    sequences: Arc<Mutex<Vec<Option<Sequence>>>>,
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

    /// Returns the numbers of the events at the worker, indexed by ack ordinal. The lock is never contended.
    pub fn sequences(&self) -> MutexGuard<'_, Vec<Option<Sequence>>> {
        self.sequences.lock().unwrap_or_else(PoisonError::into_inner)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_age_that_is_set_applies_to_the_replicated_stream() {
        let age_ms = |keys: &str| {
            let config = Config::parse(&format!("storage: {{directory: /a, {keys}}}"), "test").unwrap();
            retention(&config).age_ns.map(|ns| ns / 1_000_000)
        };
        let keys = ["fsync: always", "retention_age_ms: 0", "retention_age_ms: 604800000", "retention_age_ms: 90000"];
        assert_eq!(keys.map(age_ms), [None, None, Some(604_800_000), Some(90_000)]);
    }
}
