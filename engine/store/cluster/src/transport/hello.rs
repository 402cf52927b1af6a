//! Handshake checks that decide whether two nodes may communicate.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::wire::Hello;
use crate::format::Members;

/// Version of the protocol between nodes. It is incremented for every change that is incompatible with older nodes.
pub const PROTOCOL: u32 = 1;

/// Maximum number of differing settings listed in an error, to keep the message readable.
const SETTINGS_NAMED: usize = 5;

/// A setting that only nodes of 0.5.0 send. It may differ between nodes, so it is ignored.
const CAPACITY_SETTING: &str = "deduplication capacity";

/// The state of a node that it sends with each raft message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// Whether the node can read runs and user tags, and no process of 0.6.0 can resume on its data directory.
    pub is_upgraded: bool,
    /// Whether subscribers wait for new events: on this node, or on any node if this one is the leader.
    pub is_followed: bool,
}

/// Returns the reason to reject a peer, if any. The message names both nodes, so that it can be shown on either side.
pub(crate) fn rejection_reason(ours: &Hello, theirs: &Hello, members: &Members) -> Option<String> {
    let (us, them) = (ours.node, theirs.node);
    // Check the version first, because the other fields may mean something else in another protocol.
    if ours.protocol != theirs.protocol {
        let (our_protocol, their_protocol) = (ours.protocol, theirs.protocol);
        return Some(format!(
            "node {them} uses protocol {their_protocol}, but node {us} uses protocol {our_protocol}: run the same \
             version on both"
        ));
    }
    if (ours.cluster, ours.epoch) != (theirs.cluster, theirs.epoch) {
        let name = |hello: &Hello| format!("cluster {:016x}, epoch {}", hello.cluster, hello.epoch);
        let mut text = format!("node {them} belongs to {} and node {us} belongs to {}", name(theirs), name(ours));
        if ours.epoch != theirs.epoch {
            let old = if ours.epoch < theirs.epoch { us } else { them };
            let _ = write!(
                text,
                ": the cluster was recovered without node {old}. Stop its engine, move the `cluster` directory \
                 out of its data directory, and add it with a new id"
            );
        }
        return Some(text);
    }
    if us == them {
        let is_same = ours.directory == theirs.directory;
        let why = if is_same { "another node's address points to this node" } else { "two nodes have the same id" };
        return Some(format!("node {us} cannot connect to itself: {why}"));
    }
    if members.get(&them).is_some_and(|member| member.directory != theirs.directory) {
        return Some(format!(
            "node {them} is not using the data directory that it joined the cluster with: a node that has lost \
             its disk must rejoin with an id that has never been used"
        ));
    }
    differences(ours, theirs)
}

/// Returns a message that lists the differing settings, if there are any.
fn differences(ours: &Hello, theirs: &Hello) -> Option<String> {
    // A node of 0.5.0 sends no scope, and may have another. That is safe, because only the leader drops duplicates, and
    // each node derives its table from the ids and topics in the log.
    let has_scopes = !ours.id_scope.is_empty() && !theirs.id_scope.is_empty();
    let [our_settings, their_settings] = [ours, theirs].map(|hello| {
        let mut settings = hello.settings.clone();
        settings.extend(has_scopes.then(|| ("dedup.scope".to_owned(), hello.id_scope.clone())));
        settings
    });
    // Since 0.7.0, the leader's limits and window decide, and each node accepts its entries.
    let compares_all = ours.layout.is_empty() || theirs.layout.is_empty();
    let is_compared =
        |name: &&String| if compares_all { *name != CAPACITY_SETTING } else { name.starts_with("cluster.") };
    let names: BTreeSet<&String> = our_settings.keys().chain(their_settings.keys()).filter(is_compared).collect();
    let differing: Vec<_> =
        names.into_iter().filter(|name| our_settings.get(*name) != their_settings.get(*name)).collect();
    let mut text = String::from("cluster settings differ");
    for (at, name) in differing.iter().take(SETTINGS_NAMED).enumerate() {
        let separator = if at == 0 { ":" } else { ";" };
        let [their_value, our_value] =
            [&their_settings, &our_settings].map(|it| it.get(*name).map_or("not set", |it| it));
        let _ = write!(
            text,
            "{separator} {name} is {their_value} on node {} and {our_value} on node {}",
            theirs.node, ours.node
        );
    }
    if let Some(more @ 1..) = differing.len().checked_sub(SETTINGS_NAMED) {
        let _ = write!(text, "; and {more} more");
    }
    (!differing.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Member;

    fn hello(node: u64) -> Hello {
        let settings = [("window", "60 s"), ("topics", "a, b")].map(|(name, value)| (name.into(), value.into()));
        Hello {
            protocol: PROTOCOL,
            cluster: 7,
            epoch: 1,
            node,
            directory: 10 * node,
            address: String::new(),
            settings: settings.into(),
            supports_receipts: true,
            layout: Default::default(),
            id_scope: "topic".into(),
        }
    }

    fn members() -> Members {
        [(2, Member { votes: true, directory: 20, ..Member::default() })].into()
    }

    /// Returns node 1's reason for rejecting node 2, after applying `change` to node 2's `Hello`.
    fn refusal(change: impl FnOnce(&mut Hello)) -> String {
        let mut theirs = hello(2);
        change(&mut theirs);
        rejection_reason(&hello(1), &theirs, &members()).expect("the nodes should reject each other")
    }

    #[test]
    fn matching_nodes_are_accepted() {
        assert_eq!(rejection_reason(&hello(1), &hello(2), &members()), None);
        let mut limited = hello(2);
        limited.settings.insert(CAPACITY_SETTING.into(), "131072 ids".into());
        assert_eq!(rejection_reason(&hello(1), &limited, &members()), None);
        let mut explicit = hello(2);
        explicit.settings.insert("dedup.scope".into(), "topic".into());
        for other in [explicit, Hello { id_scope: String::new(), ..hello(2) }] {
            assert_eq!(rejection_reason(&hello(1), &other, &members()), None);
        }
        // Node 3 may have been added by an entry that this node has not received yet.
        assert_eq!(rejection_reason(&hello(1), &hello(3), &members()), None);
    }

    #[test]
    fn upgraded_nodes_compare_only_the_cluster_section() {
        let rejection = |name: &str| {
            let [ours, mut theirs] = [1, 2].map(|node| Hello { layout: "[]".into(), ..hello(node) });
            theirs.settings.insert(name.into(), "other".into());
            rejection_reason(&ours, &Hello { id_scope: "global".into(), ..theirs }, &members())
        };
        assert_eq!(rejection("window"), None);
        assert!(rejection("cluster.topics").unwrap().contains("cluster.topics is other on node 2"));
    }

    #[test]
    fn rejection_describes_the_mismatch() {
        assert!(refusal(|theirs| theirs.protocol = 9).contains("uses protocol 9, but node 1 uses protocol 1"));
        assert!(refusal(|theirs| theirs.cluster = 8).contains("cluster 0000000000000008"));
        assert!(refusal(|theirs| theirs.epoch = 2).contains("epoch 2 and"));
        assert!(refusal(|theirs| theirs.directory = 21).contains("is not using the data directory"));
        assert!(refusal(|theirs| theirs.node = 1).contains("two nodes have the same id"));
        assert!(refusal(|theirs| theirs.id_scope = "global".into()).contains("dedup.scope is global on node 2"));
        let settings = refusal(|theirs| {
            theirs.settings.insert("window".into(), "30 s".into());
            theirs.settings.remove("topics");
        });
        assert_eq!(
            settings,
            "cluster settings differ: topics is not set on node 2 and a, b on node 1; window is 30 s on node 2 \
             and 60 s on node 1"
        );
    }

    #[test]
    fn a_refusal_stays_short_however_many_settings_differ() {
        let text = refusal(|theirs| theirs.settings.extend((0..100).map(|at| (format!("topic {at}"), "yes".into()))));
        assert!(text.ends_with("; and 95 more"), "{text}");
    }
}
