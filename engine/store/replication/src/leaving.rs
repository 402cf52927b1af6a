//! Does a restart's waiting for other nodes before the gap, while the engine still reads datagrams.
//!
//! - **Thread**: the threads that negotiate a takeover and close the TCP connections. All calls block.

use std::time::{Duration, Instant};

use super::link::NodeLink;

/// Time to wait for a leader with a quorum. It covers an election, and a leader that steps down for lack of a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl NodeLink {
    /// Returns the reason to refuse a takeover if its drain would dead-letter events that a leader may still commit.
    pub fn takeover_obstacle(&self) -> Option<String> {
        (self.has_events_in_doubt() && self.wait_for_quorum().is_none() && self.has_events_in_doubt()).then(|| {
            "the running engine has events that wait for a quorum; try again when `eventstream cluster status` shows \
             a leader, or stop the engine, which dead-letters them"
                .to_owned()
        })
    }

    /// Transfers leadership to a node that responds. Without a quorum, stops the drain from waiting for one.
    pub fn prepare_for_gap(&self) {
        let Some(responding) = self.wait_for_quorum() else { return self.set_cut_off() };
        let report = self.report();
        let others =
            report.members.iter().filter(|member| member.node != report.node && responding.contains(&member.node));
        if report.leader == Some(report.node)
            && let Some(next) = others.min_by_key(|member| member.lag.unwrap_or(u64::MAX))
        {
            // After a failure, the drain tries again.
            let _ = self.transfer_lead(Some(next.node));
        }
    }

    fn wait_for_quorum(&self) -> Option<Vec<u64>> {
        let deadline = Instant::now() + QUORUM_TIMEOUT;
        loop {
            match self.quorum_with_leader() {
                None if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                responding => return responding,
            }
        }
    }

    /// Returns the voters that respond now, if they are a majority that includes the leader.
    fn quorum_with_leader(&self) -> Option<Vec<u64>> {
        let voters: Vec<u64> =
            self.report().members.iter().filter(|member| member.votes).map(|member| member.node).collect();
        let responses = self.get()?.operator().ask(&voters, None);
        let responding: Vec<u64> = responses.iter().filter(|(_, state)| state.is_ok()).map(|(node, _)| *node).collect();
        let report = self.report();
        let has_leader = if report.failure.is_some() {
            // A node whose log has failed reports no leader, but still forwards events to one.
            responses.iter().any(|(_, state)| state.as_ref().is_ok_and(|state| state.role == "leader"))
        } else {
            responding.contains(&report.leader?)
        };
        (2 * responding.len() > voters.len() && has_leader).then_some(responding)
    }
}
