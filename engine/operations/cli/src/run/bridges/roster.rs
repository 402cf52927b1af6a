//! Compares the bridges in the file with the previous ones, also across restarts.
//!
//! It reads the file as it is written, because only the gateway knows the values of variables.

use std::collections::BTreeMap;
use std::path::Path;

use eventstream_bridging::{BridgePlan, InputTopics, Review};
use eventstream_config::Config;
use eventstream_storage::TopicFilter;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;
use eventstream_subscribe::Listed;
use eventstream_subscribe::durable::{BridgeSelection, Offsets};
use eventstream_text::yaml::{Node, Value};
use serde::{Deserialize, Serialize};

use super::finishing::MergedBridge;
use crate::check::feeds::{Feed, FeedId};

const FILE: StateFile<Roster> = StateFile::BRIDGE_ROSTER;
/// Number of filters that are kept for a group. Each of its subscribe requests lists them.
const FILTERS_MAX: usize = 8;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Roster {
    pub bridges: Vec<RosterEntry>,
    /// The latest filters of each group, also of removed ones, because their positions remain.
    filters: BTreeMap<String, Vec<String>>,
    /// The topics of the inputs, and those that decoders have fed earlier.
    #[serde(default)]
    pub inputs: InputTopics,
    /// The merged bridges that have not reached their boundaries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub finishing: Vec<MergedBridge>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RosterEntry {
    pub plan: BridgePlan,
    pub group: String,
    has_explicit_group: bool,
    pub start: Option<String>,
    /// The boundary at which it was added.
    pub added_at: Offsets,
    pub filter: String,
    stream: Option<String>,
    pub condition: String,
    /// The group and the selection with the values of their variables, as far as the gateway has reported them.
    resolved_group: Option<String>,
    pub selection: BridgeSelection,
    /// The inputs' events that it reads.
    pub feeds: Vec<FeedId>,
    /// The key under `target`.
    pub target: String,
    /// The removed bridges whose positions it may be meant to continue.
    predecessors: Vec<RosterEntry>,
    /// The groups of the removed bridges that were merged into it.
    merged: Vec<String>,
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
                start: value("start"),
                condition: value("where").unwrap_or_default(),
                ..RosterEntry::default()
            })
        };
        match document.as_ref().and_then(|document| document.child("bridges")).map(|node| &node.value) {
            Some(Value::List(bridges)) => {
                Self { bridges: bridges.iter().filter_map(entry).collect(), ..Self::default() }
            }
            _ => Self::default(),
        }
    }

    /// Also accepts the first format, which is only the list of bridges.
    pub fn load(directory: &Path) -> Option<Self> {
        match StateFile::BRIDGE_ROSTER.read(directory) {
            Ok(list) => list.map(|bridges| Self { bridges, ..Self::default() }),
            Err(_) => FILE.load(directory),
        }
    }

    pub fn save(&self, directory: &Path) -> Result<(), String> {
        let saved = DataDirectory::open_read_only(directory).and_then(|it| FILE.save(&it, self).map(drop));
        saved.map_err(|error| format!("{error}; after a restart, a renamed bridge may start over"))
    }

    /// Returns the likely previous bridges of a directory without a roster. A position does not show its kind of
    /// target, so one with the filter of a new bridge is taken to have its target too.
    pub(crate) fn guess_previous(&self, stored: &[Listed]) -> Self {
        let is_new =
            |entry: &&RosterEntry| stored.iter().all(|it| it.name != entry.group) && !entry.group.contains('$');
        let previous = |Listed { name, filter, is_of_bridge, .. }: &Listed| {
            let alike = self.bridges.iter().filter(is_new).find(|entry| *is_of_bridge && entry.filter == *filter);
            Some(RosterEntry { group: name.clone(), filter: filter.clone(), ..self.find(name).or(alike)?.clone() })
        };
        Self { bridges: stored.iter().filter_map(previous).collect(), ..Self::default() }
    }

    /// Returns `group`, and the groups that its bridge may continue if it is waiting.
    pub(crate) fn groups_of(&self, group: &str) -> Vec<String> {
        let predecessors = self.find(group).into_iter().flat_map(|entry| &entry.predecessors);
        predecessors.map(|old| &*old.group).chain([group]).map(str::to_owned).collect()
    }

    pub(crate) fn has_had_bridges(&self) -> bool {
        !self.filters.is_empty()
    }

    pub fn find(&self, group: &str) -> Option<&RosterEntry> {
        self.bridges.iter().find(|entry| entry.group == group)
    }

    /// Returns the bridges whose groups `other` lacks.
    pub fn without(&self, other: &Self) -> Vec<&RosterEntry> {
        self.bridges.iter().filter(|it| other.find(&it.group).is_none()).collect()
    }

    /// Returns the bridge that has last run with a group, even if a renamed one is waiting in its place.
    pub fn started(&self, group: &str) -> Option<&RosterEntry> {
        self.bridges.iter().flat_map(RosterEntry::origins).find(|entry| entry.group == group)
    }

    /// Returns whether a bridge with `start: latest` is split off the one into which it was merged.
    pub(crate) fn splits_again(&self, entry: &RosterEntry, previous: &Self) -> bool {
        let mut heirs = previous.bridges.iter().filter(|it| it.merged.contains(&entry.group));
        entry.start.as_deref() == Some("latest")
            && heirs.any(|it| previous.written(&it.group) != self.written(&it.group))
    }

    /// Returns the bridges of separate gateways.
    pub fn separate(&self, stored: &[Listed]) -> Self {
        let is_own = |it: &Listed| {
            self.bridges.iter().any(|own| own.resolved_group() == it.name)
                || (it.members == 0 && self.filters.contains_key(&it.name))
        };
        let entry = |Listed { name, filter, .. }: &Listed| {
            let plan = BridgePlan { name: name.clone(), ..BridgePlan::default() };
            RosterEntry { plan, group: name.clone(), filter: filter.clone(), ..RosterEntry::default() }
        };
        Self {
            bridges: stored.iter().filter(|it| it.is_of_bridge && !is_own(it)).map(entry).collect(),
            ..Self::default()
        }
    }

    /// Returns the selections of a group's bridges, as they are written.
    fn written(&self, group: &str) -> Vec<(&String, &Option<String>, &String)> {
        self.bridges.iter().filter(|it| it.group == group).map(|it| (&it.filter, &it.stream, &it.condition)).collect()
    }

    /// Determines what each bridge selects.
    pub fn resolved(mut self, config: &Config, review: Option<&Review>) -> Self {
        let feeds = Feed::all(config);
        let review = review.filter(|it| it.bridges.len() == self.bridges.len());
        for index in 0..self.bridges.len() {
            let is_ambiguous = self.written(&self.bridges[index].group).windows(2).any(|pair| pair[0] != pair[1]);
            let entry = &mut self.bridges[index];
            let outline = review.map(|it| &it.bridges[index]);
            let value = |written: &String, reported: Option<&String>| {
                [Some(written), reported].into_iter().flatten().find(|text| !text.contains("${")).cloned()
            };
            entry.resolved_group = value(&entry.group, outline.map(|it| &it.group)).or(entry.resolved_group.take());
            if is_ambiguous {
                continue;
            }
            let filter = value(&entry.filter, outline.map(|it| &it.filter));
            let stream = outline.and_then(|it| it.stream.clone()).or(entry.stream.clone());
            let is_read = |feed: &&Feed<'_>| {
                filter.as_ref().is_some_and(|filter| feed.is_stored && feed.reaches(filter))
                    && stream.as_deref().is_none_or(|only| feed.streams(config).contains(&only))
            };
            entry.feeds = feeds.iter().filter(is_read).map(Feed::id).collect();
            let condition = value(&entry.condition, outline.and_then(|it| it.condition.as_ref()));
            entry.selection = BridgeSelection { filter, stream, condition };
        }
        self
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
            let started = previous.started(&entry.group);
            let known = started.or(previous.find(&entry.group));
            entry.plan.former_filter = started.map(|old| old.filter.clone());
            entry.resolved_group = known.and_then(|old| old.resolved_group.clone());
            entry.added_at = known.map(|old| old.added_at.clone()).unwrap_or_default();
            if let Some(old) = known {
                let merged = previous.without(self).into_iter().filter(|removed| {
                    entry.covers(removed) && (old.condition != entry.condition || !old.covers(removed))
                });
                let groups = merged.map(|it| &it.group).chain(&old.merged);
                entry.merged = groups.filter(|group| self.find(group).is_none()).cloned().collect();
            }
            match previous.find(&entry.group) {
                Some(old) if previous.written(&old.group) == self.written(&old.group) => {
                    entry.plan.since_ns = old.plan.since_ns;
                    entry.plan.former_filter.clone_from(&old.plan.former_filter);
                }
                // The engine recognizes an outdated gateway by this time, even if the clock was set back.
                old => entry.plan.since_ns = entry.plan.since_ns.max(old.map_or(0, |old| old.plan.since_ns + 1)),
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
        Self { bridges, filters, ..Self::default() }
    }
}

impl RosterEntry {
    pub(crate) fn resolved_group(&self) -> &str {
        self.resolved_group.as_ref().unwrap_or(&self.group)
    }

    pub fn topics(&self) -> Option<TopicFilter> {
        // An older version has saved only the written filter.
        let written = Some(&self.filter).filter(|it| !it.contains("${"));
        TopicFilter::parse(self.selection.filter.as_ref().or(written)?).ok()
    }

    fn covers(&self, other: &Self) -> bool {
        self.topics().zip(other.topics()).is_some_and(|(own, other)| own.covers(&other))
    }

    /// Returns whether it reads a feed, whose topic may have been renamed.
    pub fn reads(&self, feed: &FeedId) -> bool {
        self.feeds.iter().any(|it| it.is_alike(feed))
    }

    /// Returns the bridge itself or, if it is waiting, those that it stands for.
    fn origins(&self) -> &[Self] {
        if self.predecessors.is_empty() { std::slice::from_ref(self) } else { &self.predecessors }
    }
}

#[cfg(test)]
mod tests {
    use eventstream_storage::checked_line;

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
            let directory = tempfile::tempdir().unwrap();
            std::fs::write(directory.path().join(FILE.name), &text).unwrap();
            assert!(Roster::load(directory.path()) == Some(roster.clone()), "{text}");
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
