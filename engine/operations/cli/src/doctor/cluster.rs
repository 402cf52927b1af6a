//! Checks whether the running engine can serve the replicated stream.

use eventstream_config::Config;

use super::check::Check;
use crate::control_socket::running_report;

const CHECK: &str = "cluster";

/// Returns `None` unless this host is a cluster node with a running engine.
pub fn check(config: &Config) -> Option<Check> {
    if !config.cluster.is_on() {
        return None;
    }
    let cluster = running_report(config)?.cluster?;
    let fix = "eventstream cluster status # shows each node";
    let missing = cluster.members.iter().find(|member| !member.connected);
    Some(match (cluster.trouble, missing) {
        (Some(trouble), _) => {
            Check::problem(CHECK, trouble.message, "events on replicated topics are delayed or dead-lettered")
                .with_fix(fix)
        }
        (None, Some(member)) => {
            let cause = member.trouble.as_deref().unwrap_or("not connected");
            let found = format!("node {} at {}: {cause}", member.node, member.address);
            Check::advice(CHECK, found, "the cluster's fault tolerance is reduced by one node").with_fix(fix)
        }
        (None, None) => {
            Check::ok(CHECK, format!("node {} is a {} and is connected to all members", cluster.node, cluster.role))
        }
    })
}
