//! `eventstream cluster verify`: checks the log on every node for corruption, and reports differences between nodes.
//! The logs are read incrementally.

use std::collections::BTreeMap;

use eventstream_admin::{ClusterRequest, ControlError, ReplyCode};
use eventstream_data_cli::Progress;
use eventstream_replication::{ClusterNodeReport, ClusterOverview, NodeRead, VerifyStep};
use serde_json::Value;

/// The results of the steps so far, by node.
#[derive(Default)]
struct Results {
    /// The last entry that every node must have.
    until: u64,
    /// The reason why the local node's member list may be out of date.
    trouble: Option<String>,
    lost: Vec<(u64, String)>,
    /// The range of entries that each node has verified as intact.
    read: BTreeMap<u64, (u64, u64)>,
    corrupt: BTreeMap<u64, Vec<String>>,
    failed: BTreeMap<u64, String>,
    unsupported: Vec<u64>,
    /// A description of the first mismatch found between the nodes' intact copies of the log.
    difference: Option<String>,
}

/// Returns the report text, and whether all copies are intact and equal. `overview` contains the checksums that the
/// nodes hold in memory.
pub(super) fn verify(
    overview: &ClusterOverview,
    ask: &dyn Fn(ClusterRequest) -> Result<Value, ControlError>,
) -> Result<(String, bool), String> {
    let until = overview.nodes.iter().map(|node| node.applied_entry).max().unwrap_or_default();
    let mut results = Results { until, trouble: overview.trouble.clone(), ..Results::default() };
    let mut next = Some(0);
    for node in overview.nodes.iter().filter(|node| node.role.is_none()) {
        results.failed.insert(node.member.node, node.member.trouble.clone().unwrap_or_default());
    }
    let progress = Progress::shown_unless(false, "entries verified");
    while let Some(from) = next {
        progress.set(from);
        let is_left = |node: &u64| !results.failed.contains_key(node) && !results.unsupported.contains(node);
        let nodes: Vec<u64> = overview.nodes.iter().map(|node| node.member.node).filter(is_left).collect();
        let step = match ask(ClusterRequest::Verify { nodes: nodes.clone(), from, until }) {
            // The engine is older than this command.
            Err(error) if error.code == ReplyCode::UnknownCommand => {
                let nodes = nodes.iter().map(|node| (*node, NodeRead::Unsupported)).collect();
                VerifyStep { nodes, ..VerifyStep::default() }
            }
            Err(error) => return Err(error.message),
            Ok(step) => {
                serde_json::from_value(step).map_err(|error| format!("invalid response from the engine: {error}"))?
            }
        };
        next = step.next;
        results.add(step.nodes);
        results.lost.extend(step.lost);
    }
    Ok(results.report(&overview.nodes))
}

impl Results {
    fn add(&mut self, nodes: Vec<(u64, NodeRead)>) {
        let mut copies: BTreeMap<(u64, u64, u32), Vec<String>> = BTreeMap::new();
        for (node, read) in nodes {
            match read {
                NodeRead::Intact { first, last, checksum } => {
                    self.read.entry(node).or_insert((first, last)).1 = last;
                    copies.entry((first, last, checksum)).or_default().push(node.to_string());
                }
                NodeRead::Corrupt(parts) => self.corrupt.entry(node).or_default().extend(parts),
                NodeRead::Unsupported => self.unsupported.push(node),
                NodeRead::Failed(why) => drop(self.failed.insert(node, why)),
            }
        }
        if copies.len() > 1 {
            let line = |((first, last, checksum), nodes): (&(u64, u64, u32), &Vec<String>)| {
                format!("entries {first} to {last} have the checksum {checksum:08x} on node {}\n", nodes.join(", "))
            };
            self.difference.get_or_insert_with(|| copies.iter().map(line).collect());
        }
    }

    fn report(mut self, nodes: &[ClusterNodeReport]) -> (String, bool) {
        let (mut text, mut is_equal) = (String::new(), self.failed.is_empty() && self.corrupt.is_empty());
        // In older versions, these checksums can differ between intact nodes, so only a match is conclusive.
        let reference = nodes.iter().find(|node| self.read.contains_key(&node.member.node)).or(nodes.first());
        let remembered = reference.and_then(|node| node.checksum);
        for node in nodes {
            let id = node.member.node;
            let line = if let Some(parts) = self.corrupt.get_mut(&id) {
                parts.dedup();
                format!("is corrupt: {}", parts.join("; "))
            } else if let Some(why) = self.failed.get(&id) {
                format!("was not compared: {why}")
            } else if !self.unsupported.contains(&id) {
                match self.read.get(&id) {
                    read if read.map_or(node.applied_entry, |(_, last)| *last) < self.until => {
                        is_equal = false;
                        let last = read.map_or(node.applied_entry, |(_, last)| *last);
                        format!(
                            "was compared only up to entry {last} of {}: the node is lagging or was removed",
                            self.until
                        )
                    }
                    Some((first, last)) => format!("has read entries {first} to {last} and found no corruption"),
                    None => "has no entries to read".to_owned(),
                }
            } else if remembered.is_some() && node.checksum == remembered {
                "has a matching checksum in memory; upgrade the node to verify its data on disk".to_owned()
            } else {
                is_equal = false;
                "was not compared: upgrade the node and run the command again".to_owned()
            };
            text += &format!("node {id} {line}\n");
        }
        for (id, entry) in &self.lost {
            text += &format!("node {id} reports a gap in {entry}, because no node had an intact copy\n");
        }
        if let Some(trouble) = &self.trouble {
            is_equal = false;
            text += &format!("the result is not conclusive; run the command on a healthy member: {trouble}\n");
        }
        if !self.corrupt.is_empty() {
            text += "nodes repair corruption automatically: run the command again, and check the node's log if the \
             corruption persists\n";
        }
        if let Some(difference) = &self.difference {
            // The majority is not necessarily right, because it may have elected a leader that had lost entries.
            text += difference;
            text += "the logs differ, and no repair can resolve it: keep all data directories, and compare the logs \
             with `eventstream log export`\n";
        } else if is_equal {
            let ids: Vec<String> = nodes.iter().map(|node| node.member.node.to_string()).collect();
            text += &format!("the logs are equal on node {}\n", ids.join(", "));
        }
        (text, is_equal && self.difference.is_none())
    }
}

#[cfg(test)]
mod tests {
    use eventstream_metrics::ClusterMember;

    use super::*;

    fn intact(checksum: u32) -> NodeRead {
        NodeRead::Intact { first: 2, last: 7, checksum }
    }

    fn report(remembered: [u32; 3], reads: [NodeRead; 3]) -> (String, bool) {
        let node = |(node, checksum)| {
            let member = ClusterMember { node, ..ClusterMember::default() };
            ClusterNodeReport { member, checksum: Some(checksum), ..ClusterNodeReport::default() }
        };
        let mut results = Results::default();
        results.add((1..).zip(reads).collect());
        let (text, is_equal) = results.report(&(1..).zip(remembered).map(node).collect::<Vec<_>>());
        assert!(!text.contains("replace"), "{text}");
        (text, is_equal)
    }

    #[test]
    fn checksums_read_from_disk_override_those_in_memory() {
        assert!(report([1, 1, 2], [intact(5), intact(5), intact(5)]).1);
        let (text, is_equal) = report([1; 3], [intact(5), intact(6), intact(5)]);
        assert!(!is_equal && text.contains("on node 1, 3\n") && text.contains("differ"), "{text}");
        let (text, is_equal) = report([1; 3], [intact(5), NodeRead::Corrupt(vec!["entry 3".into()]), intact(5)]);
        assert!(!is_equal && text.contains("node 2 is corrupt: entry 3") && !text.contains("differ"), "{text}");
        assert!(!report([1; 3], [intact(5), NodeRead::Failed("no answer".into()), intact(5)]).1);
    }

    #[test]
    fn logs_are_not_equal_if_a_node_lags_or_the_command_runs_on_a_removed_node() {
        let report = |until, trouble: Option<&str>| {
            let mut results = Results { until, trouble: trouble.map(str::to_owned), ..Results::default() };
            results.add(vec![(0, intact(5))]);
            let (text, is_equal) = results.report(&[ClusterNodeReport::default()]);
            assert_eq!(text.contains("are equal"), is_equal, "{text}");
            is_equal
        };
        assert_eq!([report(7, None), report(8, None), report(7, Some("this node was removed"))], [true, false, false]);
    }

    #[test]
    fn an_older_node_passes_only_by_a_matching_checksum_and_never_differs() {
        assert!(report([1; 3], [NodeRead::Unsupported, intact(5), intact(5)]).1);
        let (text, is_equal) = report([2, 1, 1], [NodeRead::Unsupported, intact(5), intact(5)]);
        assert!(!is_equal && text.contains("node 1 was not compared") && !text.contains("differ"), "{text}");
    }
}
