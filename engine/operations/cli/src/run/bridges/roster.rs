//! Compares the bridges in the file with the previous ones, also across restarts.
//!
//! It reads the file as it is written, because only the gateway knows the values of variables.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use eventstream_bridging::BridgePlan;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::{TopicFilter, checked_line};
use eventstream_subscribe::Listed;
use eventstream_text::yaml::{Node, Value};
use serde::{Deserialize, Serialize};

use super::LOG_TARGET;

const FILE: &str = "bridge-roster";
/// Number of filters that are kept for a group. Each of its subscribe requests lists them.
const FILTERS_MAX: usize = 8;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Roster {
    pub bridges: Vec<RosterEntry>,
    /// The latest filters of each group, also of removed ones, because their positions remain.
    filters: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterEntry {
    pub plan: BridgePlan,
    pub group: String,
    has_explicit_group: bool,
    filter: String,
    stream: Option<String>,
    /// The key under `target`.
    target: String,
    /// The removed bridges whose positions it may be meant to continue.
    predecessors: Vec<RosterEntry>,
}

impl Roster {
    /// Reads the bridges of a file that took effect at `since_ns`.
    pub fn of(text: &str, since_ns: u64) -> Self {
        let document = eventstream_settings::parse(text, true).ok();
        let entry = |bridge: &Node<'_>| {
            let value = |key| bridge.child(key).map(|node| node.scalar(text));
            let Value::Map(target) = &bridge.child("target")?.value else { return None };
            Some(RosterEntry {
                plan: BridgePlan { name: value("name")?, since_ns, ..BridgePlan::default() },
                group: value("group").or_else(|| value("name"))?,
                has_explicit_group: value("group").is_some(),
                filter: value("filter")?,
                stream: value("stream"),
                target: target.first()?.key.to_string(),
                predecessors: Vec::new(),
            })
        };
        match document.as_ref().and_then(|document| document.child("bridges")).map(|node| &node.value) {
            Some(Value::List(bridges)) => {
                Self { bridges: bridges.iter().filter_map(entry).collect(), ..Self::default() }
            }
            _ => Self::default(),
        }
    }

    pub fn load(directory: &Path) -> Option<Self> {
        let path = directory.join(FILE);
        let read = std::fs::read(&path).and_then(|it| Self::decode(&it).ok_or(ErrorKind::InvalidData.into()));
        if let Some(error) = read.as_ref().err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::warn!(target: LOG_TARGET, file = %path.display(), %error, "cannot read the last run's bridges; a renamed one may start over");
        }
        read.ok()
    }

    /// Also accepts the first format, which is only the list of bridges.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let list = checked_line::decode(bytes).map(|bridges| Self { bridges, ..Self::default() });
        list.or_else(|| checked_line::decode(bytes))
    }

    pub fn save(&self, directory: &Path) -> Result<(), String> {
        let saved =
            DataDirectory::open_read_only(directory).and_then(|it| it.replace(FILE, &checked_line::encode(self)));
        saved.map_err(|error| format!("{error}; after a restart, a renamed bridge may start over"))
    }

    /// Returns the likely previous bridges of a directory without a roster. A position does not show its kind of
    /// target, so one with the filter of a new bridge is taken to have its target too.
    pub fn guess_previous(&self, stored: &[Listed]) -> Self {
        let is_new =
            |entry: &&RosterEntry| stored.iter().all(|it| it.name != entry.group) && !entry.group.contains('$');
        let previous = |Listed { name, filter, is_of_bridge, .. }: &Listed| {
            let alike = self.bridges.iter().filter(is_new).find(|entry| *is_of_bridge && entry.filter == *filter);
            Some(RosterEntry { group: name.clone(), filter: filter.clone(), ..self.find(name).or(alike)?.clone() })
        };
        Self { bridges: stored.iter().filter_map(previous).collect(), ..Self::default() }
    }

    /// Returns `group`, and the groups that its bridge may continue if it is waiting.
    pub fn groups_of(&self, group: &str) -> Vec<String> {
        let predecessors = self.find(group).into_iter().flat_map(|entry| &entry.predecessors);
        predecessors.map(|old| &*old.group).chain([group]).map(str::to_owned).collect()
    }

    pub fn find(&self, group: &str) -> Option<&RosterEntry> {
        self.bridges.iter().find(|entry| entry.group == group)
    }

    /// Dates a new filter from the previous edit, if that never reached the stored position.
    pub fn keep_unapplied(&mut self, previous: &Self, stored: &[Listed]) {
        for RosterEntry { plan, group, filter, .. } in &mut self.bridges {
            if let Some(old) = previous.find(group)
                && old.is_unapplied(stored)
                && old.plan.former_filter.as_ref() != Some(filter)
            {
                (plan.since_ns, plan.former_filter) = (old.plan.since_ns, old.plan.former_filter.clone());
            }
        }
    }

    /// Warns about filters that were replaced, as for renamed topics, because a cluster's nodes change one at a time.
    pub fn rename_warnings(&self, previous: &Self, replicated: &[TopicFilter]) -> Vec<String> {
        let warning = |RosterEntry { plan, group, filter, .. }: &RosterEntry| {
            let (old, new) =
                (TopicFilter::parse(&previous.find(group)?.filter).ok()?, TopicFilter::parse(filter).ok()?);
            let is_replicated = |filter| replicated.iter().any(|topics| topics.intersection(filter).is_some());
            (!new.covers(&old) && !old.covers(&new) && (is_replicated(&old) || is_replicated(&new))).then(|| {
                format!(
                    "bridge {}: filter: only the leader's filter applies to replicated events, so while the nodes' \
                     files differ, those of `{old}` or `{new}` are skipped; to rename topics, first widen it on all nodes",
                    plan.name
                )
            })
        };
        self.bridges.iter().filter_map(warning).collect()
    }

    /// Completes the plans, given the `previous` bridges.
    pub fn after(&self, previous: &Self) -> Self {
        let is_removed = |old: &&RosterEntry| self.find(&old.group).is_none();
        let mut filters = previous.filters.clone();
        for RosterEntry { group, filter, .. } in previous.bridges.iter().chain(&self.bridges) {
            let latest = filters.entry(group.clone()).or_default();
            latest.retain(|it| it != filter);
            latest.insert(0, filter.clone());
            latest.truncate(FILTERS_MAX);
        }
        let planned = |mut entry: RosterEntry| {
            entry.plan.known_filters.clone_from(&filters[&entry.group]);
            let started = previous.bridges.iter().flat_map(RosterEntry::origins).find(|old| old.group == entry.group);
            let known = started.or(previous.find(&entry.group));
            match known {
                Some(old) if (&old.filter, &old.stream) == (&entry.filter, &entry.stream) => {
                    (entry.plan.since_ns, entry.plan.former_filter) =
                        (old.plan.since_ns, old.plan.former_filter.clone());
                }
                _ => {
                    // The filter may have changed when the bridge began to wait.
                    let is_waiting = |old: &&RosterEntry| old.predecessors.iter().any(|it| it.group == entry.group);
                    let waiting = previous.bridges.iter().filter(is_waiting).find(|old| old.filter == entry.filter);
                    entry.plan.since_ns = waiting.unwrap_or(&entry).plan.since_ns;
                    entry.plan.former_filter = started.map(|old| old.filter.clone());
                }
            }
            if !entry.has_explicit_group {
                let alike = previous.bridges.iter().filter(is_removed).filter(|old| old.target == entry.target);
                let origins = known.map_or_else(|| Vec::from_iter(alike), |old| vec![old]);
                entry.predecessors =
                    origins.into_iter().flat_map(RosterEntry::origins).filter(is_removed).cloned().collect();
            }
            let groups = Vec::from_iter(entry.predecessors.iter().map(|old| &*old.group)).join("` or `group: ");
            entry.plan.wait_reason = (!groups.is_empty()).then(|| {
                format!(
                    "it may be a renamed bridge, and waits until you set `group: {groups}` to continue where that \
                     stopped, or `group: {}` for its own position",
                    entry.group
                )
            });
            entry
        };
        let bridges = self.bridges.iter().cloned().map(planned).collect();
        Self { bridges, filters }
    }
}

impl RosterEntry {
    /// Returns whether its position still has the filter from before its latest edit.
    pub fn is_unapplied(&self, stored: &[Listed]) -> bool {
        let former = self.plan.former_filter.as_ref().filter(|former| **former != self.filter);
        stored.iter().any(|it| it.name == self.group && Some(&it.filter) == former)
    }

    /// Returns the bridge itself or, if it is waiting, those that it stands for.
    fn origins(&self) -> &[Self] {
        if self.predecessors.is_empty() { std::slice::from_ref(self) } else { &self.predecessors }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_waits_while_it_may_be_a_renamed_one() {
        let mut roster = Roster::default();
        for (case, keys, target, predecessor) in [
            ("the first", "a", "file", None),
            ("renamed", "b", "file", Some("a")),
            ("edited while it waits", "b", "http", Some("a")),
            ("renamed again", "c", "http", Some("a")),
            ("renamed back", "a", "file", None),
            ("another kind of target", "d", "http", None),
            ("renamed with its group", "e, group: d", "http", None),
            ("its group is removed", "e", "http", Some("d")),
            ("starts over", "e, group: e", "http", None),
        ] {
            let text = format!("bridges: [{{name: {keys}, filter: x, target: {{{target}: {{}}}}}}]");
            roster = Roster::of(&text, 0).after(&roster);
            assert_eq!(roster.bridges[0].predecessors.first().map(|it| &*it.group), predecessor, "{case}");
        }
    }

    fn with_filter(filter: &str, since_ns: u64) -> Roster {
        Roster::of(&format!("bridges: [{{name: out, filter: {filter}, target: {{file: {{}}}}}}]"), since_ns)
    }

    #[test]
    fn both_formats_are_read() {
        let roster = with_filter("a", 1);
        for text in [checked_line::encode(&roster), checked_line::encode(&roster.bridges)] {
            assert!(Roster::decode(text.as_bytes()) == Some(roster.clone()), "{text}");
        }
    }

    #[test]
    fn an_edit_dates_from_an_earlier_one_that_was_never_applied() {
        let previous = with_filter("b", 2).after(&with_filter("a", 1));
        for (case, stored_filter, since_ns) in [("unapplied", "a", 2), ("applied", "b", 3)] {
            let stored = serde_json::json!({
                "kind": "group", "name": "out", "filter": stored_filter, "classes": [], "stream": "default",
                "by_topic": false, "position": {"epoch": 1, "offset": 0}, "members": 0, "in_flight": 0,
            });
            let mut roster = with_filter("c", 3).after(&previous);
            roster.keep_unapplied(&previous, &[serde_json::from_value(stored).unwrap()]);
            let plan = &roster.bridges[0].plan;
            assert_eq!((plan.since_ns, plan.former_filter.as_deref()), (since_ns, Some(stored_filter)), "{case}");
        }
    }

    #[test]
    fn replacing_a_filter_of_replicated_topics_is_a_warning() {
        let replicated = [TopicFilter::parse("r/#").unwrap()];
        for (case, old, new, count) in [
            ("renamed", "r/old", "r/new", 1),
            ("renamed to a local topic", "r/old", "new", 1),
            ("widened", "r/old", "r/+", 0),
            ("narrowed", "r/+", "r/new", 0),
            ("local", "old", "new", 0),
        ] {
            assert_eq!(with_filter(new, 2).rename_warnings(&with_filter(old, 1), &replicated).len(), count, "{case}");
        }
    }

    #[test]
    fn earlier_filters_stay_known_through_edits_and_a_removal() {
        let files = [with_filter("a", 1), with_filter("b", 2), Roster::default(), with_filter("c", 3)];
        let roster = files.iter().fold(Roster::default(), |previous, file| file.after(&previous));
        assert_eq!(roster.bridges[0].plan.known_filters, ["c", "b", "a"]);
        assert!(with_filter("c", 4).after(&roster) == roster, "a changed plan would restart the bridge");
    }
}
