//! What operators ask of the cluster, through any of its nodes.
//!
//! - **Thread**: the caller's, which waits up to [`PATIENCE`] and one more answer.

use std::thread::sleep;
use std::time::{Duration, Instant};

use eventstream_cluster::driver::Handle;
use eventstream_cluster::transport::Objection;
use eventstream_cluster::transport::wire::operation::What;
use eventstream_cluster::transport::wire::{Newcomer, NodeState};
use serde::{Deserialize, Serialize};

use super::link::NodeLink;
use crate::metrics::{ClusterMember, ClusterReport};

/// How long the leader is looked for, and asked again: longer than most elections take.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);
/// Raft silently gives a transfer up after an election timeout, for which one slow write is enough. It is asked again after this time.
const TRANSFER_AGAIN: Duration = Duration::from_millis(1500);

/// A member, with what it says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNodeReport {
    /// As the node that was asked sees it.
    #[serde(flatten)]
    pub member: ClusterMember,
    /// `leader`, `candidate`, `follower` or `learner`; absent, like all below, if the node did not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    pub term: u64,
    pub last_entry: u64,
    pub committed_entry: u64,
    pub applied_entry: u64,
    pub next_offset: u64,
    /// Of its latest 1,024 writes, with their `fdatasync`.
    pub write_p99_us: u64,
    /// Of the log up to the entry that was compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<u32>,
}

/// All members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterOverview {
    pub leader: Option<u64>,
    /// Why no event can be logged now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// The last entry that all nodes have applied, if checksums were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compared_entry: Option<u64>,
    pub nodes: Vec<ClusterNodeReport>,
}

impl NodeLink {
    /// Asks all members for their state. Works without a leader.
    pub fn overview(&self) -> ClusterOverview {
        let report = self.report();
        let answers = self.get().map(|handle| handle.operator().ask(&ids(&report), None)).unwrap_or_default();
        let nodes = report.members.iter().zip(answers).map(|(member, (_, answer))| node_report(member, answer));
        let nodes: Vec<_> = nodes.collect();
        let trouble = report.trouble.as_ref().map(|trouble| match trouble.reason.as_str() {
            "no_leader" => without_leader(&nodes),
            _ => trouble.message.clone(),
        });
        ClusterOverview { leader: report.leader, trouble, compared_entry: None, nodes }
    }

    /// The same with checksums of what all of them have applied.
    pub fn compare(&self) -> Result<ClusterOverview, String> {
        self.member()?;
        let mut overview = self.overview();
        let answered: Vec<u64> =
            overview.nodes.iter().filter(|node| node.role.is_some()).map(|node| node.member.node).collect();
        let applied = overview.nodes.iter().filter(|node| node.role.is_some()).map(|node| node.applied_entry);
        let Some(entry) = applied.min() else { return Ok(overview) };
        overview.compared_entry = Some(entry);
        for (id, answer) in self.member()?.operator().ask(&answered, Some(What::Compare(entry))) {
            if let Some(node) = overview.nodes.iter_mut().find(|node| node.member.node == id) {
                node.checksum = answer.ok().and_then(|state| state.checksum);
            }
        }
        Ok(overview)
    }

    /// Logs an entry without events, and gives the time that it took.
    pub fn probe(&self) -> Result<Duration, String> {
        let begun = Instant::now();
        self.ask_leader(&What::Probe(true)).map_err(message)?;
        Ok(begun.elapsed())
    }

    /// Lets a new node receive the log. It does no harm if the cluster has it.
    pub fn add(&self, node: u64, address: String) -> Result<(), String> {
        let handle = self.member()?;
        let directory = handle.operator().newcomer(node, &address)?;
        let status = handle.status();
        let known = status.members.get(&node);
        // A node that has lost its disk has another directory, and is not the member.
        if known.is_some_and(|member| (member.directory, &member.address) == (directory, &address)) {
            return Ok(());
        }
        self.ask_leader(&What::Add(Newcomer { node, address, directory })).map_err(message)
    }

    /// Gives a node a vote. False: it has not caught up yet.
    pub fn promote(&self, node: u64) -> Result<bool, String> {
        if self.report().members.iter().any(|member| member.node == node && member.votes) {
            return Ok(true);
        }
        match self.ask_leader(&What::Promote(node)) {
            Ok(()) => Ok(true),
            Err(Objection::Refused(_)) => Ok(false),
            Err(Objection::Later(why)) => Err(why),
        }
    }

    /// Takes a node out, and waits until the others remember it through a power cut. Before that they may need its vote.
    pub fn remove(&self, node: u64) -> Result<(), String> {
        if self.report().node == node {
            return Err(format!(
                "this is node {node}, which would not learn that it is out: run the command on another node"
            ));
        }
        let removal = What::Remove(node);
        self.ask_leader(&removal).map_err(message)?;
        match self.ask_leader(&removal) {
            // The others remember it, or it was added again in between.
            Err(Objection::Refused(_)) | Ok(()) => Ok(()),
            Err(Objection::Later(why)) => Err(format!(
                "node {node} is out, but may still be needed after a power cut ({why}): let it run, and look at `eventstream cluster status`"
            )),
        }
    }

    /// Lets another node lead, or this one. Gives the new leader.
    pub fn transfer_lead(&self, to: Option<u64>) -> Result<u64, String> {
        let before = self.report().leader;
        if to.is_some() && to == before {
            return Err(format!("node {} leads already", to.unwrap_or_default()));
        }
        let transfer = What::TransferLead(to.unwrap_or(0));
        self.ask_leader(&transfer).map_err(message)?;
        let (begun, mut asked) = (Instant::now(), Instant::now());
        loop {
            let report = self.report();
            let other = report.leader.filter(|leader| Some(*leader) != before);
            if other.is_some_and(|leader| to.is_none_or(|to| to == leader)) || begun.elapsed() >= PATIENCE {
                return other.ok_or_else(|| "no other node has taken the lead".to_owned());
            }
            // Events wait during each attempt, so a node that is away gets only one.
            let may_lead = |node| to.map_or(Some(node) != before, |to| to == node);
            let is_there =
                report.members.iter().any(|member| member.votes && member.connected && may_lead(member.node));
            if is_there && report.leader.is_some() && asked.elapsed() >= TRANSFER_AGAIN {
                self.ask_leader(&transfer).map_err(message)?;
                asked = Instant::now();
            }
            sleep(PAUSE);
        }
    }

    fn member(&self) -> Result<&Handle, String> {
        self.get().ok_or_else(|| {
            self.report().trouble.map_or_else(|| "this node is starting".to_owned(), |trouble| trouble.message)
        })
    }

    /// Asks the leader, whichever node that is, until it decides.
    fn ask_leader(&self, what: &What) -> Result<(), Objection> {
        let handle = self.member().map_err(Objection::Refused)?;
        let until = Instant::now() + PATIENCE;
        loop {
            let refused = match self.report().leader {
                Some(leader) => match handle.operator().ask(&[leader], Some(what.clone())).pop() {
                    Some((_, Ok(_))) => return Ok(()),
                    Some((_, Err(Objection::Later(why)))) => format!("node {leader}: {why}"),
                    Some((_, Err(refused))) => return Err(refused),
                    None => "this node is ending".to_owned(),
                },
                None => "there is no leader".to_owned(),
            };
            if Instant::now() >= until {
                return Err(Objection::Later(refused));
            }
            sleep(PAUSE);
        }
    }
}

fn ids(report: &ClusterReport) -> Vec<u64> {
    report.members.iter().map(|member| member.node).collect()
}

fn message(objection: Objection) -> String {
    let (Objection::Later(why) | Objection::Refused(why)) = objection;
    why
}

fn node_report(member: &ClusterMember, answer: Result<NodeState, Objection>) -> ClusterNodeReport {
    let member = member.clone();
    match answer {
        Ok(state) => ClusterNodeReport {
            member,
            role: Some(state.role),
            term: state.term,
            last_entry: state.last,
            committed_entry: state.committed,
            applied_entry: state.applied,
            next_offset: state.next_offset,
            write_p99_us: state.write_p99_us,
            checksum: None,
        },
        Err(objection) => {
            let trouble = Some(message(objection));
            ClusterNodeReport { member: ClusterMember { trouble, ..member }, ..ClusterNodeReport::default() }
        }
    }
}

/// Why no node leads, as far as can be told from here.
fn without_leader(nodes: &[ClusterNodeReport]) -> String {
    let voters = nodes.iter().filter(|node| node.member.votes);
    let (there, away): (Vec<_>, Vec<_>) = voters.partition(|node| node.role.is_some());
    let needed = (there.len() + away.len()) / 2 + 1;
    if there.len() >= needed {
        return match nodes.iter().find(|node| node.role.as_deref() == Some("leader")) {
            Some(leader) => {
                format!("node {} leads, but does not reach this node, or has removed it", leader.member.node)
            }
            None => "there is no leader: an election is under way".to_owned(),
        };
    }
    let away: Vec<String> = away
        .iter()
        .map(|node| format!("node {}: {}", node.member.node, node.member.trouble.as_deref().unwrap_or_default()))
        .collect();
    format!("there is no leader: {needed} voting nodes are needed, and {} answer ({})", there.len(), away.join("; "))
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
        assert!(without_leader(&one_away).contains("election"));
        let two_away = [node(1, None), node(2, Some("connection refused")), node(3, Some("no route"))];
        assert_eq!(
            without_leader(&two_away),
            "there is no leader: 2 voting nodes are needed, and 1 answer (node 2: connection refused; node 3: no route)"
        );
    }
}
