//! Operator commands for the cluster, which can be run through any node.
//!
//! - **Thread**: the caller's. A call blocks for up to [`LEADER_TIMEOUT`], plus the time for one more response.

use std::thread::sleep;
use std::time::{Duration, Instant};

use eventstream_cluster::driver::{Handle, RECOVERING_ROLE};
use eventstream_cluster::transport::Objection;
use eventstream_cluster::transport::wire::operation::What;
use eventstream_cluster::transport::wire::{Newcomer, NodeState};
use eventstream_metrics::{ClusterMember, ClusterReport};
use serde::{Deserialize, Serialize};

use super::link::NodeLink;

/// How long to keep looking for a leader and retrying a request. Longer than most elections take.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a leadership transfer is retried. Raft silently abandons a transfer after one election timeout,
/// which a single slow write can cause.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(1500);

const RECOVERING: &str = "lost the end of its log and does not vote until it has caught up with a leader";
const FILLING: &str = "cannot serve its streams yet; if this lasts, run `eventstream status` on it";

/// A cluster member and the state that it reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNodeReport {
    /// The member as seen by the queried node.
    #[serde(flatten)]
    pub member: ClusterMember,
    /// The node's role: `leader`, `candidate`, `follower`, `learner` or `recovering`. `None` if the node did not
    /// respond or is out of service, in which case the following numbers are 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    pub term: u64,
    pub last_entry: u64,
    pub committed_entry: u64,
    pub applied_entry: u64,
    pub next_offset: u64,
    /// The 99th percentile latency of the node's last 1,024 writes, including `fdatasync`, in microseconds.
    pub write_p99_us: u64,
    /// Whether the node has reported that its log is closed.
    pub out_of_service: bool,
    /// Whether the node's streams still lack events, which it is reading from its raft log or from another node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_filling_streams: bool,
    /// Number of dead letters that the node holds, if it has reported that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<u64>,
}

impl ClusterNodeReport {
    /// Describes the node's dead letters, unless it is known to have none.
    pub fn dead_letter_notice(&self) -> Option<String> {
        let ClusterMember { node, address, .. } = &self.member;
        match self.dead_letters {
            Some(0) => None,
            Some(count) => Some(format!("node {node} ({address}) has {count} dead letters")),
            None => Some(format!("node {node} ({address}) has not reported its state, and may have dead letters")),
        }
    }
}

/// The state of all cluster members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterOverview {
    /// The id of the queried node.
    pub node: u64,
    pub leader: Option<u64>,
    /// The reason why events cannot currently be written, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    pub nodes: Vec<ClusterNodeReport>,
    /// The name, the raft log's name and the end of each stream on the queried node.
    pub streams: Vec<(String, String, u64)>,
}

impl NodeLink {
    /// Queries the state of all members. Works without a leader.
    pub fn overview(&self) -> ClusterOverview {
        let report = self.report();
        let answers = self.get().map(|handle| handle.operator().ask(&ids(&report), None)).unwrap_or_default();
        let nodes = report.members.iter().zip(answers).map(|(member, (_, answer))| node_report(member, answer));
        let nodes: Vec<_> = nodes.collect();
        let leader = report.leader.or_else(|| report.failure.as_ref().and_then(|_| leader_among(&nodes)));
        let trouble = report.trouble.as_ref().map(|trouble| match trouble.reason.as_str() {
            "no_leader" => explain_missing_leader(&nodes),
            "failed" if leader.is_none() && !nodes.is_empty() => {
                format!("{}\n{}", explain_missing_leader(&nodes), trouble.message)
            }
            _ => trouble.message.clone(),
        });
        ClusterOverview { node: report.node, leader, trouble, nodes, streams: self.stream_ends() }
    }

    /// Commits an empty entry and returns how long that took.
    pub fn probe(&self) -> Result<Duration, Objection> {
        let begun = Instant::now();
        self.ask_leader(&What::Probe(true))?;
        Ok(begun.elapsed())
    }

    /// Adds a node as a learner. Does nothing if it is already a member.
    pub fn add(&self, node: u64, address: String) -> Result<(), Objection> {
        let handle = self.member()?;
        let directory = handle.operator().newcomer(node, &address).map_err(Objection::Refused)?;
        let status = handle.status();
        let known = status.members.get(&node);
        // A node that has lost its disk has a new directory ID, and does not count as the same member.
        if known.is_some_and(|member| (member.directory, &member.address) == (directory, &address)) {
            return Ok(());
        }
        self.ask_leader(&What::Add(Newcomer { node, address, directory }))
    }

    /// Promotes a learner to voter. Returns `false` if it has not caught up yet.
    pub fn promote(&self, node: u64) -> Result<bool, Objection> {
        if self.report().members.iter().any(|member| member.node == node && member.votes) {
            return Ok(true);
        }
        // The events that the raft log no longer has must be on the node before another one may be removed.
        let state = self.member()?.operator().ask(&[node], None).pop().and_then(|(_, state)| state.ok());
        if state.is_none_or(|state| state.applied == 0 || state.is_filling_streams) {
            return Ok(false);
        }
        match self.ask_leader(&What::Promote(node)) {
            Ok(()) => Ok(true),
            Err(Objection::Refused(_)) => Ok(false),
            Err(objection) => Err(objection),
        }
    }

    /// Removes a node, and waits until the removal is durable on the remaining nodes. Until then, those nodes could
    /// still need the removed node's vote after a power failure.
    pub fn remove(&self, node: u64) -> Result<(), Objection> {
        if self.report().node == node {
            let why = format!("node {node} cannot confirm its own removal: run the command on another node");
            return Err(Objection::Refused(why));
        }
        let removal = What::Remove(node);
        self.ask_leader(&removal)?;
        match self.ask_leader(&removal) {
            // The removal is durable, or the node was added again in the meantime.
            Err(Objection::Refused(_)) | Ok(()) => Ok(()),
            Err(why) => Err(Objection::Later(format!(
                "node {node} was removed, but may still be needed after a power failure ({why}): leave it \
                 running, and check `eventstream cluster status`"
            ))),
        }
    }

    /// Transfers leadership to node `to`, or to any other node if `to` is `None`. Returns the new leader.
    pub fn transfer_lead(&self, to: Option<u64>) -> Result<u64, Objection> {
        let before = self.report().leader;
        if to.is_some() && to == before {
            return Err(Objection::Refused(format!("node {} is already the leader", to.unwrap_or_default())));
        }
        let transfer = What::TransferLead(to.unwrap_or(0));
        self.ask_leader(&transfer)?;
        let (begun, mut asked) = (Instant::now(), Instant::now());
        loop {
            let report = self.report();
            let other = report.leader.filter(|leader| Some(*leader) != before);
            if other.is_some_and(|leader| to.is_none_or(|to| to == leader)) || begun.elapsed() >= LEADER_TIMEOUT {
                return other.ok_or_else(|| Objection::Later("no other node has become the leader".to_owned()));
            }
            // Each attempt delays events, so do not retry if the target is unreachable.
            let may_lead = |node| to.map_or(Some(node) != before, |to| to == node);
            let is_reachable =
                report.members.iter().any(|member| member.votes && member.connected && may_lead(member.node));
            if is_reachable && report.leader.is_some() && asked.elapsed() >= TRANSFER_RETRY_INTERVAL {
                self.ask_leader(&transfer)?;
                asked = Instant::now();
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn member(&self) -> Result<&Handle, Objection> {
        self.get().ok_or_else(|| {
            let why = self.report().trouble.map(|trouble| trouble.message);
            Objection::Later(why.unwrap_or_else(|| "this node is starting".to_owned()))
        })
    }

    /// Returns the current leader. A node whose log is closed does not take part in raft, so it queries the others.
    fn find_leader(&self) -> Option<u64> {
        let report = self.report();
        report.leader.or_else(|| report.failure.and_then(|_| self.overview().leader))
    }

    /// Sends a request to the current leader. Retries until the request is accepted or refused, or the timeout expires.
    fn ask_leader(&self, what: &What) -> Result<(), Objection> {
        let handle = self.member()?;
        let until = Instant::now() + LEADER_TIMEOUT;
        loop {
            let refused = match self.find_leader() {
                Some(leader) => match handle.operator().ask(&[leader], Some(what.clone())).pop() {
                    Some((_, Ok(_))) => return Ok(()),
                    Some((_, Err(refused @ Objection::Refused(_)))) => return Err(refused),
                    Some((_, Err(why))) => format!("node {leader}: {why}"),
                    None => "this node is shutting down".to_owned(),
                },
                None => "there is no leader".to_owned(),
            };
            if Instant::now() >= until {
                return Err(Objection::Later(refused));
            }
            sleep(POLL_INTERVAL);
        }
    }
}

fn ids(report: &ClusterReport) -> Vec<u64> {
    report.members.iter().map(|member| member.node).collect()
}

fn leader_among(nodes: &[ClusterNodeReport]) -> Option<u64> {
    let leaders = nodes.iter().filter(|node| node.role.as_deref() == Some("leader"));
    leaders.max_by_key(|node| node.term).map(|node| node.member.node)
}

fn node_report(member: &ClusterMember, answer: Result<NodeState, Objection>) -> ClusterNodeReport {
    let member = member.clone();
    match answer {
        Ok(state) => ClusterNodeReport {
            member: match state.role.as_str() {
                RECOVERING_ROLE => ClusterMember { trouble: Some(RECOVERING.to_owned()), ..member },
                _ if state.is_filling_streams => ClusterMember { trouble: Some(FILLING.to_owned()), ..member },
                _ => member,
            },
            role: Some(state.role),
            term: state.term,
            last_entry: state.last,
            committed_entry: state.committed,
            applied_entry: state.applied,
            next_offset: state.next_offset,
            write_p99_us: state.write_p99_us,
            out_of_service: false,
            is_filling_streams: state.is_filling_streams,
            dead_letters: state.dead_letters,
        },
        Err(objection) => ClusterNodeReport {
            member: ClusterMember { trouble: Some(objection.to_string()), ..member },
            out_of_service: matches!(objection, Objection::OutOfService(_)),
            ..ClusterNodeReport::default()
        },
    }
}

/// Explains why there is no leader, based on what this node can observe.
fn explain_missing_leader(nodes: &[ClusterNodeReport]) -> String {
    let voters = nodes.iter().filter(|node| node.member.votes);
    let can_vote = |node: &&ClusterNodeReport| node.role.as_ref().is_some_and(|role| role != RECOVERING_ROLE);
    let (there, away): (Vec<_>, Vec<_>) = voters.partition(can_vote);
    let needed = (there.len() + away.len()) / 2 + 1;
    if there.len() >= needed {
        return match leader_among(nodes) {
            Some(leader) => format!(
                "node {leader} is the leader, but it either cannot reach this node or has removed this node from the \
             cluster"
            ),
            None => "there is no leader: an election is in progress".to_owned(),
        };
    }
    let away: Vec<String> = away
        .iter()
        .map(|node| format!("node {}: {}", node.member.node, node.member.trouble.as_deref().unwrap_or_default()))
        .collect();
    format!(
        "there is no leader: {needed} voting nodes are needed, but only {} can vote ({})",
        there.len(),
        away.join("; ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, trouble: Option<&str>) -> ClusterNodeReport {
        let member =
            ClusterMember { node: id, votes: true, trouble: trouble.map(str::to_owned), ..ClusterMember::default() };
        let role = trouble.is_none().then(|| "follower".to_owned());
        ClusterNodeReport { member, role, ..ClusterNodeReport::default() }
    }

    #[test]
    fn without_a_leader_the_missing_nodes_are_named() {
        let one_away = [node(1, None), node(2, Some("connection refused")), node(3, None)];
        assert!(explain_missing_leader(&one_away).contains("election"));
        let state = NodeState { role: RECOVERING_ROLE.into(), ..NodeState::default() };
        let recovering = node_report(&one_away[2].member, Ok(state));
        let text = explain_missing_leader(&[node(1, None), node(2, Some("connection refused")), recovering]);
        assert!(text.contains("only 1 can vote") && text.contains("node 3: lost the end"), "{text}");
        let two_away = [node(1, None), node(2, Some("connection refused")), node(3, Some("no route"))];
        assert_eq!(
            explain_missing_leader(&two_away),
            "there is no leader: 2 voting nodes are needed, but only 1 can vote (node 2: connection refused; \
             node 3: no route)"
        );
    }

    #[test]
    fn only_a_closed_log_counts_as_out_of_service() {
        let is_out = |objection| node_report(&ClusterMember::default(), Err(objection)).out_of_service;
        assert!(is_out(Objection::OutOfService("the disk is full".into())));
        assert!(!is_out(Objection::Later("connection refused".into())));
    }
}
