//! Conditions of the cluster and its nodes.

use eventstream_core::runtime::clock::unix_now;

use super::{Alert, Condition, Evidence, Level, PROBLEM, Severity, WARNING};

/// How long before a certificate expires to start warning, in seconds.
pub(super) const EXPIRES_SOON_S: u64 = 14 * 86_400;

/// The defaults for a node that cannot serve the replicated stream.
const UNAVAILABLE: Condition = Condition {
    unready_reason: Some("cluster_unavailable"),
    alert: Alert::Rules(&["ClusterNodeUnavailable"]),
    ..PROBLEM
};

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "cluster_waiting",
        severity: Severity::Warning,
        title: "This node has not joined a cluster yet",
        remedy: "Start the other nodes, or add this node to the cluster.",
        level: Level::INFO,
        detect: |all, out| out.add_some(unavailable(all, "waiting")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_not_member",
        title: "This node is not a cluster member",
        remedy: "If the node was removed, move its clients to another node and stop it.",
        detect: |all, out| out.add_some(unavailable(all, "not_member")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_stalled",
        title: "Replication is stalled",
        remedy: "Check the disks; `eventstream cluster status` shows the state of each node's log.",
        detect: |all, out| out.add_some(unavailable(all, "stalled")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_no_leader",
        title: "The cluster has no leader",
        remedy: "Start the missing nodes. If a node has moved, correct its address in cluster.nodes and restart.",
        alert: Alert::Rules(&["ClusterNoLeader"]),
        detect: |all, out| out.add_some(unavailable(all, "no_leader")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_corrupt",
        title: "The replicated log is corrupt",
        remedy: "Start the other nodes so that this node can repair its log, then run `eventstream cluster verify`.",
        detect: |all, out| out.add_some(unavailable(all, "corrupt")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_gap",
        title: "Replicated events were lost to corruption",
        remedy: "Check the disks. `eventstream cluster verify` lists the gaps, which stay until retention deletes them.",
        detect: |all, out| {
            let Some(gaps) = all.report.cluster.as_ref().map(|cluster| &cluster.gaps) else { return };
            let describe = |first| format!("Entries without an intact copy: {}. The first has {first}.", gaps.len());
            out.add_some(gaps.first().map(describe));
        },
        ..WARNING
    },
    Condition {
        name: "cluster_catching_up",
        title: "This node has lost the end of its log",
        remedy: "Start all other nodes so that they can elect a leader.",
        detect: |all, out| out.add_some(unavailable(all, "catching_up")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_failed",
        title: "This node has stopped replicating",
        remedy: "Fix the cause, and check that its disk is mounted. If the node does not recover, restart or replace it.",
        detect: |all, out| out.add_some(unavailable(all, "failed")),
        ..UNAVAILABLE
    },
    Condition {
        name: "cluster_member_missing",
        title: "Node {} is unreachable",
        remedy: "Start the node. If it has moved, correct its address in cluster.nodes and restart. If its disk was \
                 lost, run `eventstream cluster replace`.",
        alert: Alert::Rules(&["ClusterMemberMissing"]),
        detect: |all, out| {
            let members = all.report.cluster.iter().flat_map(|cluster| &cluster.members);
            for member in members.filter(|member| !member.connected) {
                let cause = member.trouble.as_deref().unwrap_or("not connected");
                out.add(&member.node.to_string(), format!("Node {} at {}: {cause}.", member.node, member.address));
            }
        },
        ..WARNING
    },
    Condition {
        name: "cluster_refusing",
        title: "The cluster port is refusing connections",
        remedy: "If the host should be a node, correct the cause that is shown. Otherwise, find out why it connects.",
        detect: |all, out| {
            let refusals = all.report.cluster.as_ref().map(|cluster| &cluster.refusals).filter(|all| !all.is_empty());
            out.add_some(refusals.map(|refusals| format!("Refused {}.", refusals.join("; "))));
        },
        ..WARNING
    },
    Condition {
        name: "cluster_certificate_expires",
        title: "The cluster certificate expires within 14 days",
        remedy: "Replace the files listed in cluster.tls, then run `eventstream reload`.",
        alert: Alert::Rules(&["ClusterCertificateExpires"]),
        detect: |all, out| {
            let Some(at) = all.report.cluster.as_ref().and_then(|cluster| cluster.certificate_expires_s) else {
                return;
            };
            let left_s = at.saturating_sub(unix_now() / 1_000_000_000);
            if left_s < EXPIRES_SOON_S {
                let finding = out.add("", "Other nodes reject new connections that use an expired certificate.");
                (finding.severity, finding.title) = match left_s {
                    0 => (Severity::Problem, "The cluster certificate has expired".into()),
                    _ => (Severity::Warning, format!("The cluster certificate expires in {} h", left_s / 3600)),
                };
            }
        },
        ..WARNING
    },
];

/// Describes why this node cannot serve the replicated stream, if the cause is `wanted`.
fn unavailable(all: &Evidence<'_>, wanted: &str) -> Option<String> {
    let cluster = all.report.cluster.as_ref()?;
    let fault = cluster.trouble.as_ref()?;
    let cause = match fault.reason.as_str() {
        known @ ("waiting" | "not_member" | "stalled" | "no_leader" | "corrupt") => known,
        _ if cluster.catching_up => "catching_up",
        _ => "failed",
    };
    (cause == wanted).then(|| match cause {
        "corrupt" | "catching_up" => fault.message.clone(),
        _ => format!("Events on replicated topics are delayed or dead-lettered because {}.", fault.message),
    })
}
