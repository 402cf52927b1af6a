//! Determines whether this node can serve the replicated stream, and if not, why. `/readyz`, `top`, `doctor`, `cluster
//! status`, the metrics and client heartbeats all report this result.
//!
//! - **Threads**: the replication runner tracks progress during housekeeping, without locks. Any thread may read the
//!   result.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use eventstream_cluster::driver::Status;
use eventstream_cluster::transport::PeerTls;
use eventstream_core::runtime::lock;
use eventstream_metrics::{CertificateReport, ClusterReport, ClusterTrouble};
use eventstream_net::tls::Validity;

use super::certificates::PeerCertificates;
use super::link::NodeLink;

/// Time without progress after which a node counts as stalled. Raft ticks at least every 1.2 s.
const STALLED_AFTER: Duration = Duration::from_secs(5);

// Relaxed ordering is enough, because the fields are independent.
#[derive(Default)]
pub(super) struct Health {
    /// The reason why the node has not started: `Ok` if it is waiting, `Err` if it failed.
    startup: Mutex<Option<Result<String, String>>>,
    tls: OnceLock<PeerTls>,
    /// The validity of the node's certificate, and the certificates of all its files.
    certificates: Mutex<(Option<Validity>, Vec<CertificateReport>)>,
    first_check: OnceLock<Instant>,
    applied_entry: AtomicU64,
    /// The last time at which the node applied an entry or was fully caught up, in milliseconds since `first_check`.
    progress_ms: AtomicU64,
    is_stalled: AtomicBool,
}

impl Health {
    /// Updates the stall detector from the node's latest status.
    pub fn watch(&self, status: &Status) {
        let now = Instant::now();
        let now_ms = now.duration_since(*self.first_check.get_or_init(|| now)).as_millis() as u64;
        let applied = status.applied.index;
        let is_idle = status.leader.is_none() || applied >= status.last.max(status.committed);
        if self.applied_entry.swap(applied, Ordering::Relaxed) != applied || is_idle {
            self.progress_ms.store(now_ms, Ordering::Relaxed);
        }
        let waited = Duration::from_millis(now_ms - self.progress_ms.load(Ordering::Relaxed));
        let is_stalled = status.failure.is_none() && waited.max(now.duration_since(status.at)) >= STALLED_AFTER;
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Adds the certificate's expiry time and the node's current problem, if any, to `report`.
    pub fn complete(&self, mut report: ClusterReport) -> ClusterReport {
        report.certificate_expires_s = lock(&self.certificates).0.map(|validity| validity.until_s);
        let startup = lock(&self.startup).clone().filter(|_| report.role == "waiting");
        let waits_for = startup.transpose().unwrap_or_else(|failure| {
            report.failure = Some(failure);
            None
        });
        let trouble = trouble(&report, waits_for, self.is_stalled.load(Ordering::Relaxed));
        report.trouble = trouble.map(|(reason, message)| ClusterTrouble { reason: reason.to_owned(), message });
        report
    }
}

impl NodeLink {
    /// Returns whether events can be written and read through this node.
    pub fn is_serving(&self) -> bool {
        self.has_leader() && !self.health().is_stalled.load(Ordering::Relaxed) && self.serving_fault().is_none()
    }

    /// Returns whether this node's streams have the newest events.
    pub fn is_current(&self) -> bool {
        self.is_serving() && !self.is_filling_streams()
    }

    /// Records why the node has not started. `Ok` describes the condition that it is waiting for, and `Err` contains
    /// the startup error.
    pub fn note_startup(&self, state: Result<String, String>) {
        *lock(&self.health().startup) = Some(state);
    }

    /// Uses these certificates for new connections between nodes. Returns the shared TLS settings, which later calls
    /// update in place.
    pub fn use_tls(&self, PeerCertificates { tls, validity, reports, .. }: PeerCertificates) -> PeerTls {
        *lock(&self.health().certificates) = (Some(validity), reports);
        let shared = self.health().tls.get_or_init(|| tls.clone());
        shared.replace(&tls);
        shared.clone()
    }

    /// Returns the certificates and CAs in use.
    pub fn certificates(&self) -> Vec<CertificateReport> {
        lock(&self.health().certificates).1.clone()
    }

    /// Whether the connections between nodes use TLS.
    pub fn has_tls(&self) -> bool {
        self.health().tls.get().is_some()
    }
}

fn trouble(report: &ClusterReport, waits_for: Option<String>, is_stalled: bool) -> Option<(&'static str, String)> {
    let is_member = report.members.iter().any(|member| member.node == report.node);
    Some(if let Some(failure) = &report.failure {
        let prefix = if report.catching_up { "" } else { "this node has stopped replicating: " };
        ("failed", format!("{prefix}{failure}"))
    } else if report.role == "waiting" {
        let cause = waits_for.unwrap_or_else(|| "it is starting".to_owned());
        ("waiting", format!("this node is not a member of a cluster yet: {cause}"))
    } else if !is_member {
        // A removed node keeps entries that no leader will commit for it, and so seems stalled too.
        (
            "not_member",
            "this node was removed from the cluster, or was recently added and is still receiving the log".to_owned(),
        )
    } else if is_stalled {
        let (applied, last) = (report.applied_entry, report.last_entry);
        let seconds = STALLED_AFTER.as_secs();
        (
            "stalled",
            format!(
                "the log has been stuck at entry {applied} of {last} for over {seconds} s: a disk or the network is \
             not responding"
            ),
        )
    } else if report.leader.is_none() {
        let unreachable = report.members.iter().filter(|member| !member.connected).map(|member| {
            let cause = member.trouble.as_deref().unwrap_or("not connected");
            format!("node {} at {}: {cause}", member.node, member.address)
        });
        let refused = report.refusals.iter().map(|refusal| format!("refused {refusal}"));
        let causes = unreachable.chain(refused).collect::<Vec<_>>().join("; ");
        let causes = if causes.is_empty() {
            "an election is in progress, or this node was removed from the cluster"
        } else {
            &causes
        };
        ("no_leader", format!("this node has no leader: {causes}"))
    } else if !report.corruption.is_empty() {
        (
            "corrupt",
            format!("this node's log has not yet been repaired from another node: {}", report.corruption.join("; ")),
        )
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use eventstream_cluster::Role;
    use eventstream_cluster::format::Tip;

    use super::*;

    #[test]
    fn a_node_is_stalled_while_entries_wait_and_none_is_applied() {
        let health = Health::default();
        health.first_check.set(Instant::now().checked_sub(STALLED_AFTER).unwrap()).unwrap();
        let is_stalled = |applied, at| {
            health.watch(&Status {
                at,
                cluster: 1,
                node: 1,
                role: Role::Follower,
                term: 1,
                leader: Some(2),
                first: 1,
                last: 9,
                next_offset: 0,
                committed: 9,
                applied: Tip { index: applied, ..Tip::default() },
                members: [].into(),
                peers: Vec::new(),
                refusals: Vec::new(),
                failure: None,
                is_catching_up: false,
                is_upgraded: false,
                layout: None,
                is_followed: false,
                awaits_layout: false,
                stream_ends: Default::default(),
            });
            let reason = |members| {
                health.complete(ClusterReport { members, ..ClusterReport::default() }).trouble.map(|it| it.reason)
            };
            assert_eq!(reason(Vec::new()).as_deref(), Some("not_member"));
            reason(vec![eventstream_metrics::ClusterMember::default()]).as_deref() == Some("stalled")
        };
        assert!(is_stalled(0, Instant::now()));
        assert!(!is_stalled(1, Instant::now()));
        assert!(is_stalled(9, *health.first_check.get().unwrap()), "the raft thread has published no status");
    }
}
