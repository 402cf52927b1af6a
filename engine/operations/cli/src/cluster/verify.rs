//! `eventstream cluster verify`: checks the raft log and the streams on every node for corruption, and reports differences between nodes.
//! The logs are read incrementally.

use std::collections::BTreeMap;

use eventstream_admin::ClusterRequest;
use eventstream_data_cli::Progress;
use eventstream_replication::{ClusterNodeReport, ClusterOverview, NodeRead, VerifyStep};

use super::ClusterOptions;
use crate::print_text;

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
    /// A description of the first mismatch found between the nodes' intact copies of the log.
    difference: Option<String>,
}

/// Prints the report, and returns whether all copies are intact and equal.
pub(super) fn verify(cluster: &ClusterOptions) -> Result<bool, String> {
    let overview: ClusterOverview = cluster.ask(ClusterRequest::Overview)?;
    let until = overview.nodes.iter().map(|node| node.applied_entry).max().unwrap_or_default();
    let mut results = Results { until, trouble: overview.trouble.clone(), ..Results::default() };
    for node in overview.nodes.iter().filter(|node| node.role.is_none()) {
        results.failed.insert(node.member.node, node.member.trouble.clone().unwrap_or_default());
    }
    let streams = overview.streams.iter().filter(|(.., end)| *end > 0).map(Some);
    for stream in [None].into_iter().chain(streams) {
        let progress =
            Progress::shown_unless(false, if stream.is_some() { "events verified" } else { "entries verified" });
        let mut next = Some(0);
        while let Some(from) = next {
            progress.set(from);
            let is_left = |node: &u64| !results.failed.contains_key(node);
            let nodes: Vec<u64> = overview.nodes.iter().map(|node| node.member.node).filter(is_left).collect();
            let step: VerifyStep = cluster.ask(match stream {
                Some((_, key, end)) => ClusterRequest::VerifyStream { nodes, stream: key.clone(), from, until: *end },
                None => ClusterRequest::Verify { nodes, from, until },
            })?;
            next = step.next;
            results.add(step, stream.map(|(name, ..)| name.as_str()));
        }
    }
    let (text, is_equal) = results.report(&overview.nodes);
    print_text(&text).map(|()| is_equal)
}

impl Results {
    fn add(&mut self, VerifyStep { nodes, lost, .. }: VerifyStep, stream: Option<&str>) {
        let unit = stream.map_or_else(|| "entries".to_owned(), |name| format!("in stream {name}, offsets"));
        let located = |part: String| stream.map_or(part.clone(), |name| format!("{part} of stream {name}"));
        self.lost.extend(lost.into_iter().map(|(node, part)| (node, located(part))));
        let mut copies: BTreeMap<(u64, u64, u32), Vec<String>> = BTreeMap::new();
        for (node, read) in nodes {
            match read {
                NodeRead::Intact { first, last, checksum } => {
                    if stream.is_none() {
                        self.read.entry(node).or_insert((first, last)).1 = last;
                    }
                    copies.entry((first, last, checksum)).or_default().push(node.to_string());
                }
                NodeRead::Corrupt(parts) => {
                    self.corrupt.entry(node).or_default().extend(parts.into_iter().map(located))
                }
                NodeRead::Failed(why) => drop(self.failed.insert(node, why)),
            }
        }
        if copies.len() > 1 {
            let line = |((first, last, checksum), nodes): (&(u64, u64, u32), &Vec<String>)| {
                format!("{unit} {first} to {last} have the checksum {checksum:08x} on node {}\n", nodes.join(", "))
            };
            self.difference.get_or_insert_with(|| copies.iter().map(line).collect());
        }
    }

    fn report(mut self, nodes: &[ClusterNodeReport]) -> (String, bool) {
        let (mut text, mut is_equal) = (String::new(), self.failed.is_empty() && self.corrupt.is_empty());
        let until = self.until;
        for node in nodes {
            let id = node.member.node;
            let line = if let Some(parts) = self.corrupt.get_mut(&id) {
                parts.dedup();
                format!("is corrupt: {}", parts.join("; "))
            } else if let Some(why) = self.failed.get(&id) {
                format!("was not compared: {why}")
            } else {
                let read = self.read.get(&id);
                let reached = read.map_or(node.applied_entry, |(_, last)| *last);
                match read {
                    _ if reached < until => {
                        is_equal = false;
                        format!(
                            "was compared only up to entry {reached} of {until}: the node is lagging or was removed"
                        )
                    }
                    Some((first, last)) => format!("has read entries {first} to {last} and found no corruption"),
                    None => "has no entries to read".to_owned(),
                }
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

    fn report(reads: [NodeRead; 3]) -> (String, bool) {
        let node = |node| {
            let member = ClusterMember { node, ..ClusterMember::default() };
            ClusterNodeReport { member, ..ClusterNodeReport::default() }
        };
        let mut results = Results::default();
        results.add(VerifyStep { nodes: (1..).zip(reads).collect(), ..VerifyStep::default() }, None);
        let (text, is_equal) = results.report(&[1, 2, 3].map(node));
        assert!(!text.contains("replace"), "{text}");
        (text, is_equal)
    }

    #[test]
    fn logs_are_equal_only_if_all_nodes_read_the_same_checksum() {
        assert!(report([intact(5), intact(5), intact(5)]).1);
        let (text, is_equal) = report([intact(5), intact(6), intact(5)]);
        assert!(!is_equal && text.contains("on node 1, 3\n") && text.contains("differ"), "{text}");
        let (text, is_equal) = report([intact(5), NodeRead::Corrupt(vec!["entry 3".into()]), intact(5)]);
        assert!(!is_equal && text.contains("node 2 is corrupt: entry 3") && !text.contains("differ"), "{text}");
        assert!(!report([intact(5), NodeRead::Failed("no answer".into()), intact(5)]).1);
    }

    #[test]
    fn logs_are_not_equal_if_a_node_lags_or_the_command_runs_on_a_removed_node() {
        let report = |until, trouble: Option<&str>| {
            let mut results = Results { until, trouble: trouble.map(str::to_owned), ..Results::default() };
            results.add(VerifyStep { nodes: vec![(0, intact(5))], ..VerifyStep::default() }, None);
            let (text, is_equal) = results.report(&[ClusterNodeReport::default()]);
            assert_eq!(text.contains("are equal"), is_equal, "{text}");
            is_equal
        };
        assert_eq!([report(7, None), report(8, None), report(7, Some("this node was removed"))], [true, false, false]);
    }
}
