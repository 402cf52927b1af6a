//! Findings about the cluster and its nodes.

use eventstream_cluster::driver::CATCHING_UP;

use super::findings::{Finding, problem, warning};
use crate::metrics::{ClusterMember, ClusterReport, ClusterTrouble};
use crate::runtime::clock::unix_now;

/// How long before a certificate expires to start warning, in seconds.
const EXPIRES_SOON_S: u64 = 14 * 86_400;

pub fn findings(cluster: &ClusterReport) -> Vec<Finding> {
    let mut found: Vec<Finding> = match &cluster.trouble {
        Some(trouble) => vec![unavailable(trouble)],
        None => cluster.members.iter().filter(|member| !member.connected).map(unreachable_node).collect(),
    };
    let left_s = cluster.certificate_expires_s.map(|at| at.saturating_sub(unix_now() / 1_000_000_000));
    let remedy = "Replace the files listed in cluster.tls, then run `eventstream reload`.";
    let detail = "Other nodes reject new connections that use an expired certificate.".to_owned();
    found.extend(left_s.filter(|left_s| *left_s < EXPIRES_SOON_S).map(|left_s| match left_s {
        0 => problem("The cluster certificate has expired".into(), detail, remedy),
        _ => warning(format!("The cluster certificate expires in {} h", left_s / 3600), detail, remedy),
    }));
    found
}

fn unavailable(trouble: &ClusterTrouble) -> Finding {
    let (title, remedy) = match trouble.reason.as_str() {
        "waiting" => {
            ("This node has not joined a cluster yet", "Start the other nodes, or add this node to the cluster.")
        }
        "not_member" => (
            "This node is not a cluster member",
            "If the node was removed, move its clients to another node and stop it.",
        ),
        "stalled" => (
            "Replication is stalled",
            "Check the disks; `eventstream cluster status` shows the state of each node's log.",
        ),
        "no_leader" => (
            "The cluster has no leader",
            "Start the missing nodes. If a node has moved, correct its address in cluster.nodes and restart.",
        ),
        "corrupt" => {
            let remedy = "Start the other nodes so that this node can repair its log, then run `eventstream cluster \
                 verify`.";
            return problem("The replicated log is corrupt".into(), trouble.message.clone(), remedy);
        }
        "failed" if trouble.message == CATCHING_UP => {
            let remedy = "Start all other nodes so that they can elect a leader.";
            return problem("This node has lost the end of its log".into(), trouble.message.clone(), remedy);
        }
        _ => {
            ("This node has stopped replicating", "Fix the cause. If the node does not recover, restart or replace it.")
        }
    };
    let detail = format!("Events on replicated topics are delayed or dead-lettered because {}.", trouble.message);
    if trouble.reason == "waiting" {
        warning(title.into(), detail, remedy)
    } else {
        problem(title.into(), detail, remedy)
    }
}

fn unreachable_node(member: &ClusterMember) -> Finding {
    let trouble = member.trouble.as_deref().unwrap_or("not connected");
    let remedy = "Start the node. If it has moved, correct its address in cluster.nodes and restart. If its \
     disk was lost, run `eventstream cluster replace`.";
    warning(
        format!("Node {} is unreachable", member.node),
        format!("Node {} at {}: {trouble}.", member.node, member.address),
        remedy,
    )
}
