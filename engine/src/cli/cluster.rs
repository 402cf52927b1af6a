//! `eventstream cluster`: the nodes that replicate topics, through a running one of them.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;

use super::columns::columns;
use super::recover::recover;
use super::verify::verify;
use crate::admin::{ClusterRequest, Request};
use crate::replication::{ClusterNodeReport, ClusterOverview};

/// Interval between questions whether a new node has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Exit codes: 0, it is so, or done. 1, the cluster is not healthy, its logs differ, or it was not recovered. 2, the command failed.
#[derive(Args)]
pub struct ClusterOptions {
    #[command(subcommand)]
    command: ClusterCommand,
    /// The engine's configuration file, needed if it sets control.socket, and to recover.
    #[arg(long, global = true)]
    config: Option<PathBuf>,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Shows all nodes, and why no event can be logged if that is so. Works without a majority.
    Status {
        /// Print every field, as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Logs an entry without events, and tells how long that took.
    Health,
    /// Reads the log on every node, and compares the copies. Nodes repair the corruption that it finds.
    Verify,
    /// Adds a node, whose engine runs and waits for it. The node votes once it has the log.
    Add(NewNode),
    /// Takes a node out for good. Its id is not used again.
    Remove {
        /// Its id.
        node: u64,
        /// Remove it even if too few of the remaining nodes respond to form a majority. The cluster stops until they are back.
        #[arg(long)]
        force: bool,
    },
    /// Adds a node, and then takes another one out.
    Replace {
        /// Id of the node that goes, or is lost.
        old: u64,
        #[command(flatten)]
        new: NewNode,
    },
    /// Lets another node lead.
    TransferLeader {
        /// Id of the new leader. Without it, the leader chooses the node that has most of the log.
        node: Option<u64>,
    },
    /// Makes a new cluster of this node alone, when the majority is lost for good. Its engine must not run.
    Recover {
        /// Give up the events that only the lost nodes had. Without it, the command shows how much of the log this node has.
        #[arg(long)]
        accept_loss: bool,
    },
}

#[derive(Args)]
struct NewNode {
    /// Its id, which no node had before.
    #[arg(id = "new_node", value_name = "NODE")]
    node: u64,
    /// Host and port at which the others reach it, as in its cluster.nodes.
    address: String,
}

/// Asks the engine.
type Ask<'a> = &'a dyn Fn(ClusterRequest) -> Result<Value, String>;

impl ClusterOptions {
    /// `ask` sends a request to the engine of a configuration. False: the cluster is not as it should be.
    pub fn run(&self, ask: impl Fn(&Request, Option<&Path>) -> Result<Value, String>) -> Result<bool, String> {
        let ask: Ask<'_> = &|request| ask(&Request::Cluster(request), self.config.as_deref());
        match &self.command {
            ClusterCommand::Status { json: true } => {
                let answer = ask(ClusterRequest::Overview)?;
                print(&format!("{answer:#}\n"))?;
                Ok(true)
            }
            ClusterCommand::Status { json: false } => {
                print(&table(&overview(ask(ClusterRequest::Overview)?)?))?;
                Ok(true)
            }
            ClusterCommand::Health => match ask(ClusterRequest::Probe) {
                Ok(seconds) => {
                    let ms = seconds.as_f64().unwrap_or_default() * 1e3;
                    print(&format!("healthy: a majority has logged an entry in {ms:.1} ms\n"))?;
                    Ok(true)
                }
                // Only an engine that answers can tell why.
                Err(why) => {
                    let overview = overview(ask(ClusterRequest::Overview)?)?;
                    print(&format!("not healthy: {}\n", overview.trouble.unwrap_or(why)))?;
                    Ok(false)
                }
            },
            ClusterCommand::Verify => {
                let (text, is_equal) = verify(&overview(ask(ClusterRequest::Compare)?)?, ask)?;
                print(&text)?;
                Ok(is_equal)
            }
            ClusterCommand::Add(new) => add(new, ask).map(|()| true),
            ClusterCommand::Remove { node, force } => remove(*node, *force, ask).map(|()| true),
            ClusterCommand::Replace { old, new } => {
                add(new, ask)?;
                remove(*old, false, ask).map(|()| true)
            }
            ClusterCommand::TransferLeader { node } => {
                let leader = ask(ClusterRequest::TransferLead { node: *node })?;
                print(&format!("node {leader} leads\n"))?;
                Ok(true)
            }
            ClusterCommand::Recover { accept_loss } => {
                print(&recover(self.config.as_deref(), *accept_loss)?)?;
                Ok(*accept_loss)
            }
        }
    }
}

fn add(new: &NewNode, ask: Ask<'_>) -> Result<(), String> {
    let node = new.node;
    ask(ClusterRequest::Add { node, address: new.address.clone() })?;
    print(&format!("node {node} receives the log\n"))?;
    while ask(ClusterRequest::Promote { node })? != Value::Bool(true) {
        std::thread::sleep(LOOK_EVERY);
    }
    print(&format!("node {node} has the log, and votes\n"))
}

fn remove(node: u64, force: bool, ask: Ask<'_>) -> Result<(), String> {
    if !force {
        check_majority_without(node, &overview(ask(ClusterRequest::Overview)?)?)?;
    }
    ask(ClusterRequest::Remove { node })?;
    print(&format!("node {node} is out: its engine can be ended\n"))
}

/// Refuses to remove a voter if the others that respond are not a majority. No change, not even undoing this one, could be logged.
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
        "removing node {removed} would leave no majority: {needed} voting nodes are needed and {} would be up, because node {} does not respond. \
         Start or remove that first, or run `eventstream cluster remove {removed} --force`",
        up.len(),
        down.join(", ")
    ))
}

fn overview(answer: Value) -> Result<ClusterOverview, String> {
    serde_json::from_value(answer).map_err(|error| format!("cannot read the engine's answer: {error}"))
}

/// A reader that closes early, such as `head`, is no error.
fn print(text: &str) -> Result<(), String> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(format!("standard output: {error}")),
        _ => Ok(()),
    }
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
        "HEARD",
        "WRITE P99",
        "TROUBLE",
    ];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(overview.nodes.iter().map(|node| {
        let member = &node.member;
        let of_answer = |number: u64| node.role.as_ref().map_or_else(String::new, |_| number.to_string());
        [
            member.node.to_string(),
            member.address.clone(),
            node.role.clone().unwrap_or_else(|| "no answer".to_owned()),
            if member.votes { "yes" } else { "no" }.to_owned(),
            of_answer(node.term),
            of_answer(node.last_entry),
            of_answer(node.committed_entry),
            of_answer(node.applied_entry),
            of_answer(node.next_offset),
            lag(node, overview),
            member.silent_ms.map_or_else(String::new, |ms| format!("{ms} ms ago")),
            node.role.as_ref().map_or_else(String::new, |_| format!("{:.1} ms", node.write_p99_us as f64 / 1e3)),
            member.trouble.clone().unwrap_or_default(),
        ]
    }));
    let trouble = overview.trouble.as_ref().map_or_else(String::new, |why| format!("{why}\n"));
    let voters = overview.nodes.iter().filter(|node| node.member.votes).count();
    let warning =
        if voters == 2 { "two nodes vote: replicated topics stop when either is lost. Add a third\n" } else { "" };
    trouble + &columns(&rows) + warning
}

/// Entries that a node lacks of the longest log.
fn lag(node: &ClusterNodeReport, overview: &ClusterOverview) -> String {
    let longest = overview.nodes.iter().map(|node| node.last_entry).max().unwrap_or_default();
    node.role.as_ref().map_or_else(String::new, |_| (longest - node.last_entry).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::ClusterMember;

    fn node(id: u64) -> ClusterNodeReport {
        let member = ClusterMember { node: id, ..ClusterMember::default() };
        ClusterNodeReport { member, role: Some("follower".into()), ..ClusterNodeReport::default() }
    }

    #[test]
    fn the_status_warns_of_two_voters() {
        let warns = |voters: u64| {
            let mut nodes: Vec<_> = (1..=3).map(node).collect();
            nodes.iter_mut().for_each(|node| node.member.votes = node.member.node <= voters);
            table(&ClusterOverview { nodes, ..ClusterOverview::default() }).contains("two nodes vote")
        };
        assert_eq!([1, 2, 3].map(warns), [false, true, false]);
    }
}
