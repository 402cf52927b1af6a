//! `eventstream cluster`: manages the cluster through one of its running nodes.

mod recover;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use eventstream_admin::{ClusterRequest, Request};
use eventstream_cluster::driver::RECOVERING_ROLE;
use eventstream_replication::{ClusterNodeReport, ClusterOverview};
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::recover::recover;
use self::verify::verify;
use crate::columns::columns;
use crate::control_socket::ask;
use crate::{print, print_text};

/// Interval between checks on whether a new node has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long `health` waits for a voter to apply the entries that were committed, and how often it checks.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);
/// The exit code of `health` while writes work, but the cluster cannot afford to lose another node.
const DEGRADED: u8 = 3;

/// Exit codes: 0 on success; 1 if the cluster is unhealthy, its logs differ, or it was not recovered; 2 if the command
/// failed; 3 if the cluster is degraded.
#[derive(Args)]
pub(crate) struct ClusterOptions {
    #[command(subcommand)]
    command: ClusterCommand,
    /// The engine's configuration file. Required if it sets control.socket, and for `recover`.
    #[arg(long, global = true)]
    config: Option<PathBuf>,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Shows the status of all nodes, and the cause if replication is unavailable. Works without a quorum.
    Status {
        /// Print all fields as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Checks the cluster's health by committing an empty log entry, and prints how long that took. Exits with 3 while
    /// writes work, but a voter is down or behind. Use it between the restarts of nodes, and `/readyz` for probes.
    Health,
    /// Reads the log on every node and compares the copies. Nodes repair any corruption that is found.
    Verify,
    /// Adds a node, which must already be running. The node becomes a voter once it has caught up.
    Add(NewNode),
    /// Permanently removes a node. Its id cannot be reused.
    Remove {
        /// Id of the node to remove.
        node: u64,
        /// Remove the node even if too few of the remaining nodes are reachable to form a majority. The cluster is
        /// unavailable until they return.
        #[arg(long)]
        force: bool,
    },
    /// Adds a new node, then removes an old one.
    Replace {
        /// Id of the node to replace, which may already be lost.
        old: u64,
        #[command(flatten)]
        new: NewNode,
    },
    /// Transfers leadership to another node.
    TransferLeader {
        /// Id of the new leader. By default, the most up-to-date node is chosen.
        node: Option<u64>,
    },
    /// Creates a new single-node cluster from this node after the majority is permanently lost. The engine must be
    /// stopped.
    Recover {
        /// Accept the loss of events that were stored only on the lost nodes. Without this flag, the command only shows
        /// how much of the log this node has.
        #[arg(long)]
        accept_loss: bool,
    },
}

#[derive(Args)]
struct NewNode {
    /// Id of the new node. It must not have been used before.
    #[arg(id = "new_node", value_name = "NODE")]
    node: u64,
    /// Host and port that other nodes use to reach the new node, as listed in its cluster.nodes.
    address: String,
}

impl ClusterOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let code = |is_success: bool| ExitCode::from(u8::from(!is_success));
        match &self.command {
            ClusterCommand::Status { json: true } => {
                print(format_args!("{:#}", self.ask::<Value>(ClusterRequest::Overview)?))?;
            }
            ClusterCommand::Status { json: false } => print_text(&table(&self.ask(ClusterRequest::Overview)?))?,
            ClusterCommand::Health => return self.health(),
            ClusterCommand::Verify => return verify(self).map(code),
            ClusterCommand::Add(new) => self.add(new)?,
            ClusterCommand::Remove { node, force } => self.remove(*node, *force)?,
            ClusterCommand::Replace { old, new } => {
                self.add(new)?;
                self.remove(*old, false)?;
            }
            ClusterCommand::TransferLeader { node } => {
                let leader: Value = self.ask(ClusterRequest::TransferLead { node: *node })?;
                print(format!("node {leader} is now the leader"))?;
            }
            ClusterCommand::Recover { accept_loss } => {
                print_text(&recover(self.config.as_deref(), *accept_loss)?)?;
                return Ok(code(*accept_loss));
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    fn ask<V: DeserializeOwned>(&self, request: ClusterRequest) -> Result<V, String> {
        ask(&Request::Cluster(request), self.config.as_deref())
    }

    fn health(&self) -> Result<ExitCode, String> {
        let query = || self.ask::<ClusterOverview>(ClusterRequest::Overview);
        match self.ask::<f64>(ClusterRequest::Probe) {
            Ok(seconds) => {
                let (mut overview, began) = (query()?, Instant::now());
                let wanted = overview.nodes.iter().map(|node| node.committed_entry).max().unwrap_or_default();
                // A voter that has only not caught up yet gets a moment for that.
                while overview.nodes.iter().any(|node| node.role.is_some() && weakness(node, wanted).is_some())
                    && began.elapsed() < CATCH_UP_TIMEOUT
                {
                    std::thread::sleep(CATCH_UP_INTERVAL);
                    overview = query()?;
                }
                let weaknesses = Vec::from_iter(overview.nodes.iter().filter_map(|node| weakness(node, wanted)));
                let (word, ms) = (if weaknesses.is_empty() { "healthy" } else { "degraded" }, seconds * 1e3);
                print(format!("{word}: a log entry was replicated to a majority of nodes in {ms:.1} ms"))?;
                weaknesses.iter().try_for_each(print)?;
                overview.trouble.iter().try_for_each(|problem| print(format!("warning: {problem}")))?;
                Ok(if weaknesses.is_empty() { ExitCode::SUCCESS } else { DEGRADED.into() })
            }
            // Fetch the cause from the engine. If the engine is unreachable, the command fails instead.
            Err(why) => {
                print(format!("not healthy: {}", query()?.trouble.unwrap_or(why)))?;
                Ok(ExitCode::FAILURE)
            }
        }
    }

    fn add(&self, NewNode { node, address }: &NewNode) -> Result<(), String> {
        self.ask::<Value>(ClusterRequest::Add { node: *node, address: address.clone() })?;
        print(format!("node {node} is catching up; if this lasts, run `eventstream status` on it"))?;
        while self.ask::<Value>(ClusterRequest::Promote { node: *node })? != Value::Bool(true) {
            std::thread::sleep(POLL_INTERVAL);
        }
        print(format!("node {node} has caught up and is now a voter"))
    }

    fn remove(&self, node: u64, force: bool) -> Result<(), String> {
        let before: ClusterOverview = self.ask(ClusterRequest::Overview)?;
        if !force {
            check_majority_without(node, &before)?;
        }
        self.ask::<Value>(ClusterRequest::Remove { node })?;
        let removed = before.nodes.iter().find(|it| it.member.node == node);
        if let Some(notice) = removed.and_then(ClusterNodeReport::dead_letter_notice) {
            eprintln!(
                "eventstream: warning: {notice}, which no other node has and which it can no longer replay; keep its \
                 data directory, or save them there with `eventstream dlq list --text`"
            );
        }
        print(format!("node {node} was removed and can now be stopped"))
    }
}

/// Describes a voter that is down, has a problem, or has not applied the entry `wanted`.
fn weakness(node: &ClusterNodeReport, wanted: u64) -> Option<String> {
    let ClusterNodeReport { member, role, applied_entry, .. } = node;
    let cause = match &member.trouble {
        Some(trouble) if role.is_none() => format!("is down: {trouble}"),
        Some(trouble) if node.is_filling_streams || role.as_deref() == Some(RECOVERING_ROLE) => trouble.clone(),
        _ if *applied_entry < wanted => format!("is {} entries behind", wanted - applied_entry),
        _ => return None,
    };
    member.votes.then(|| format!("node {} ({}) {cause}", member.node, member.address))
}

/// Fails if removing a voter would leave the reachable nodes without a majority. The cluster could then commit nothing,
/// not even a change that undoes the removal.
fn check_majority_without(removed: u64, overview: &ClusterOverview) -> Result<(), String> {
    let voters = || overview.nodes.iter().filter(|node| node.member.votes);
    let remaining = voters().filter(|node| node.member.node != removed);
    let (up, down): (Vec<_>, Vec<_>) = remaining.partition(|node| node.role.is_some());
    let needed = (up.len() + down.len()) / 2 + 1;
    if up.len() >= needed || down.is_empty() || !voters().any(|node| node.member.node == removed) {
        return Ok(());
    }
    let down: Vec<String> = down.iter().map(|node| node.member.node.to_string()).collect();
    Err(format!(
        "removing node {removed} would leave no majority: {needed} voting nodes are needed but only {} would be \
         up, because node {} does not respond. Start or remove the unreachable node first, or run `eventstream \
         cluster remove {removed} --force`",
        up.len(),
        down.join(", ")
    ))
}

fn table(overview: &ClusterOverview) -> String {
    let head = [
        "NODE",
        "ADDRESS",
        "ROLE",
        "VOTES",
        "TERM",
        "LAST",
        "COMMITTED",
        "APPLIED",
        "OFFSET",
        "LAG",
        "SEEN",
        "WRITE P99",
        "PROBLEM",
    ];
    let longest = overview.nodes.iter().map(|node| node.last_entry).max().unwrap_or_default();
    let rows = overview.nodes.iter().map(|node| {
        let member = &node.member;
        let if_reachable = |number: u64| node.role.as_ref().map_or_else(String::new, |_| number.to_string());
        [
            member.node.to_string(),
            member.address.clone(),
            node.role.as_deref().unwrap_or(if node.out_of_service { "failed" } else { "unreachable" }).to_owned(),
            if member.votes { "yes" } else { "no" }.to_owned(),
            if_reachable(node.term),
            if_reachable(node.last_entry),
            if_reachable(node.committed_entry),
            if_reachable(node.applied_entry),
            if_reachable(node.next_offset),
            if_reachable(longest - node.last_entry),
            member.silent_ms.map_or_else(String::new, |ms| format!("{ms} ms ago")),
            node.role.as_ref().map_or_else(String::new, |_| format!("{:.1} ms", node.write_p99_us as f64 / 1e3)),
            member.trouble.clone().unwrap_or_default(),
        ]
    });
    let trouble = overview.trouble.as_ref().map_or_else(String::new, |why| format!("{why}\n"));
    let voters = overview.nodes.iter().filter(|node| node.member.votes).count();
    let warning = if voters == 2 {
        "the cluster has only two voters, so replicated topics become unavailable if either fails. Add a third \
         node\n"
    } else {
        ""
    };
    trouble + &columns(head, rows) + warning
}

#[cfg(test)]
mod tests {
    use eventstream_metrics::ClusterMember;

    use super::*;

    fn node(id: u64) -> ClusterNodeReport {
        let member = ClusterMember { node: id, ..ClusterMember::default() };
        ClusterNodeReport { member, role: Some("follower".into()), ..ClusterNodeReport::default() }
    }

    #[test]
    fn only_a_voter_that_is_down_or_behind_degrades_the_cluster() {
        let weakness_of = |change: fn(&mut ClusterNodeReport)| {
            let mut report = ClusterNodeReport { applied_entry: 9, ..node(2) };
            (report.member.votes, report.member.trouble) = (true, Some("the cause".into()));
            change(&mut report);
            weakness(&report, 9).map(|text| text.replace("node 2 () ", ""))
        };
        assert_eq!(weakness_of(|_| {}), None);
        assert_eq!(weakness_of(|node| node.role = None).unwrap(), "is down: the cause");
        assert_eq!(weakness_of(|node| node.applied_entry = 2).unwrap(), "is 7 entries behind");
        assert_eq!(weakness_of(|node| node.is_filling_streams = true).unwrap(), "the cause");
        assert_eq!(weakness_of(|node| (node.role, node.member.votes) = (None, false)), None);
    }

    #[test]
    fn the_status_warns_of_two_voters() {
        let warns = |voters: u64| {
            let mut nodes: Vec<_> = (1..=3).map(node).collect();
            nodes.iter_mut().for_each(|node| node.member.votes = node.member.node <= voters);
            table(&ClusterOverview { nodes, ..ClusterOverview::default() }).contains("only two voters")
        };
        assert_eq!([1, 2, 3].map(warns), [false, true, false]);
    }
}
