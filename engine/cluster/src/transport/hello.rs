//! Which nodes may talk to each other.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::wire::Hello;
use crate::format::Members;

/// Of the messages between nodes. It grows with each change that older nodes cannot follow.
pub const PROTOCOL: u32 = 1;

/// Settings that a refusal names. More would hide the first.
const SETTINGS_NAMED: usize = 5;

/// Why a node has to refuse another, in words that are true on both sides.
pub fn objection(ours: &Hello, theirs: &Hello, members: &Members) -> Option<String> {
    let (us, them) = (ours.node, theirs.node);
    // First, because another protocol may mean something else by the other fields.
    if ours.protocol != theirs.protocol {
        let (our_protocol, their_protocol) = (ours.protocol, theirs.protocol);
        return Some(format!(
            "node {them} speaks protocol {their_protocol} and node {us} protocol {our_protocol}: run the same version on both"
        ));
    }
    if (ours.cluster, ours.epoch) != (theirs.cluster, theirs.epoch) {
        let name = |hello: &Hello| format!("cluster {:016x}, epoch {}", hello.cluster, hello.epoch);
        let mut text = format!("node {them} belongs to {} and node {us} to {}", name(theirs), name(ours));
        if ours.epoch != theirs.epoch {
            let old = if ours.epoch < theirs.epoch { us } else { them };
            let _ = write!(
                text,
                ": a recovery has left node {old} out. End its engine, move the folder `cluster` out of its data directory, and add it with a new id"
            );
        }
        return Some(text);
    }
    if us == them {
        let is_same = ours.directory == theirs.directory;
        let why = if is_same { "the address of another node leads to it" } else { "it is the id of two nodes" };
        return Some(format!("node {us} would talk to itself: {why}"));
    }
    if members.get(&them).is_some_and(|member| member.directory != theirs.directory) {
        return Some(format!(
            "node {them} has another data directory than the member with this id: a node that has lost its disk joins again, with an id that was never used"
        ));
    }
    differences(ours, theirs)
}

/// Names the settings that differ.
fn differences(ours: &Hello, theirs: &Hello) -> Option<String> {
    let names: BTreeSet<&String> = ours.settings.keys().chain(theirs.settings.keys()).collect();
    let differing: Vec<_> =
        names.into_iter().filter(|name| ours.settings.get(*name) != theirs.settings.get(*name)).collect();
    let mut text = String::from("settings of the cluster differ");
    for (at, name) in differing.iter().take(SETTINGS_NAMED).enumerate() {
        let value = |hello: &Hello| hello.settings.get(*name).map_or("not set", String::as_str).to_owned();
        let separator = if at == 0 { ":" } else { ";" };
        let (their_value, our_value) = (value(theirs), value(ours));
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
        }
    }

    fn members() -> Members {
        [(2, Member { votes: true, directory: 20, ..Member::default() })].into()
    }

    /// What node 1 says to node 2, which differs by `change`.
    fn refusal(change: impl FnOnce(&mut Hello)) -> String {
        let mut theirs = hello(2);
        change(&mut theirs);
        objection(&hello(1), &theirs, &members()).expect("the nodes differ")
    }

    #[test]
    fn nodes_that_agree_talk_to_each_other() {
        assert_eq!(objection(&hello(1), &hello(2), &members()), None);
        // It may have joined in an entry that this node does not have yet.
        assert_eq!(objection(&hello(1), &hello(3), &members()), None);
    }

    #[test]
    fn a_refusal_names_what_differs() {
        assert!(refusal(|theirs| theirs.protocol = 9).contains("speaks protocol 9 and node 1 protocol 1"));
        assert!(refusal(|theirs| theirs.cluster = 8).contains("cluster 0000000000000008"));
        assert!(refusal(|theirs| theirs.epoch = 2).contains("epoch 2 and"));
        assert!(refusal(|theirs| theirs.directory = 21).contains("another data directory"));
        assert!(refusal(|theirs| theirs.node = 1).contains("the id of two nodes"));
        let settings = refusal(|theirs| {
            theirs.settings.insert("window".into(), "30 s".into());
            theirs.settings.remove("topics");
        });
        assert_eq!(
            settings,
            "settings of the cluster differ: topics is not set on node 2 and a, b on node 1; window is 30 s on node 2 and 60 s on node 1"
        );
    }

    #[test]
    fn a_refusal_stays_short_however_many_settings_differ() {
        let text = refusal(|theirs| theirs.settings.extend((0..100).map(|at| (format!("topic {at}"), "yes".into()))));
        assert!(text.ends_with("; and 95 more"), "{text}");
    }
}
