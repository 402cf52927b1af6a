//! What is wrong with the nodes that replicate topics.

use super::findings::{Finding, problem, warning};
use crate::metrics::{ClusterMember, ClusterReport};

pub fn findings(cluster: &ClusterReport) -> Vec<Finding> {
    let away = || cluster.members.iter().filter(|member| !member.connected);
    if let Some(failure) = &cluster.failure {
        let remedy =
            "After a disk fault the node rejoins by itself. Otherwise restart the engine, or replace the node.";
        return vec![problem("This node has left the cluster".into(), failure.clone(), remedy)];
    }
    if !cluster.corruption.is_empty() {
        let remedy = "Start the other nodes, so that this one can repair it. Then run `eventstream cluster verify`.";
        return vec![problem("The replicated log is corrupt".into(), cluster.corruption.join("; "), remedy)];
    }
    if cluster.role == "waiting" {
        let detail = "Events of replicated topics wait. The log says for which node.".to_owned();
        return vec![warning(
            "This node is no member of a cluster yet".into(),
            detail,
            "Start the other nodes, or add this one.",
        )];
    }
    if cluster.leader.is_none() {
        let missing: Vec<String> = away().map(said).collect();
        let detail = format!("Events of replicated topics wait, or become dead letters. {}", missing.join(" "));
        let remedy = "Start the missing nodes; `eventstream cluster status` names them.";
        return vec![problem("The cluster has no leader".into(), detail.trim_end().to_owned(), remedy)];
    }
    let remedy = "Start its engine. If its disk is lost, run `eventstream cluster replace`.";
    away().map(|member| warning(format!("Node {} is away", member.node), said(member), remedy)).collect()
}

fn said(member: &ClusterMember) -> String {
    let trouble = member.trouble.as_deref().unwrap_or("there is no connection");
    format!("Node {} at {}: {trouble}.", member.node, member.address)
}
