//! Finds the edits that keep events from a target, or send it events that it may already have.

use eventstream_config::Config;
use eventstream_storage::TopicFilter;
use eventstream_subscribe::Listed;
use eventstream_subscribe::durable::Offsets;

use super::edits::{Change, changed_feeds};
use super::roster::{Roster, RosterEntry};
use crate::check::feeds::{Feed, FeedId};
use crate::check::fields::{condition_problems, feeds_of};

/// Refuses a changed filter that no input feeds, if one fed the old filter.
pub(crate) fn check_filters(config: &Config, Change { roster, previous, .. }: &Change) -> Result<(), String> {
    for new in &roster.bridges {
        if let Some((old, filter)) = previous.started(&new.group).zip(new.selection.filter.as_ref())
            && old.filter != new.filter
            && !old.feeds.is_empty()
            && let Err(warning) = feeds_of(config, &Feed::all(config), &new.plan.name, filter)
        {
            return Err(format!("{warning}. The new filter would skip the events of `{}`", old.filter));
        }
    }
    Ok(())
}

/// Returns the warnings about a change. `running` is `None` at startup.
pub fn warnings(running: Option<&Config>, config: &Config, change: &Change, stored: &[Listed]) -> Vec<String> {
    let Change { roster, previous, boundary: Some(boundary), .. } = change else { return Vec::new() };
    let mut warnings = replicated_edits(previous, roster, config.cluster.filters());
    let comparison = Comparison { running, config, previous, roster, stored, boundary };
    warnings.extend(comparison.abandoned_inputs());
    if let Some(running) = running {
        let [before, after] = [running, config].map(|config| previous.separate(stored).resolved(config, None));
        warnings.extend(Comparison { previous: &before, roster: &after, ..comparison }.abandoned_inputs());
    }
    if running.is_some() || !previous.bridges.is_empty() || boundary.values().any(|end| *end > 0) {
        for new in roster.bridges.iter().filter(|it| it.plan.wait_reason.is_none()) {
            let problems = [
                comparison.unexpected_start(new),
                comparison.unusable_condition(new),
                comparison.overlapping_split(new),
                comparison.split_in_upgrade(new),
            ];
            warnings.extend(problems.iter().flatten().map(|problem| format!("bridge {}: {problem}", new.plan.name)));
        }
        let stopped = previous.bridges.iter().filter(|old| comparison.is_removed(old) && !change.is_merged(old));
        warnings.extend(stopped.filter_map(|old| backlog_warning(config, old, stored, boundary)));
    }
    warnings
}

/// Returns the warning about a removed bridge, unless it has reached the `boundary` of its removal.
pub(crate) fn backlog_warning(
    config: &Config,
    old: &RosterEntry,
    stored: &[Listed],
    boundary: &Offsets,
) -> Option<String> {
    let none = &Roster::default();
    let comparison = Comparison { running: None, config, previous: none, roster: none, stored, boundary };
    let place = places(&comparison.backlog_start(old))?;
    Some(format!("bridge {}: it is removed, and its target may lack the events from {place} on", old.plan.name))
}

/// Warns about the edits that one boundary does not cover, because the nodes change one at a time.
fn replicated_edits(previous: &Roster, roster: &Roster, replicated: &[TopicFilter]) -> Vec<String> {
    let is_replicated = |filter: &TopicFilter| replicated.iter().any(|topics| topics.intersection(filter).is_some());
    let is_split_or_merge = !roster.without(previous).is_empty() || !previous.without(roster).is_empty();
    let warning = |entry: &RosterEntry| {
        let before = previous.started(&entry.group)?;
        let name = &entry.plan.name;
        let old = before.topics()?;
        let new = entry.topics()?;
        if !new.covers(&old) && !old.covers(&new) && (is_replicated(&old) || is_replicated(&new)) {
            return Some(format!(
                "bridge {name}: filter: only the leader's filter applies to replicated events, so while the nodes' \
                 files differ, those of `{old}` or `{new}` are skipped; to rename topics, first widen it on all nodes"
            ));
        }
        (is_replicated(&old) && is_split_or_merge && old != new).then(|| {
            format!(
                "bridge {name}: a split or merge can skip or repeat replicated events if the leader changes meanwhile; \
                 reload the nodes instead of restarting them"
            )
        })
    };
    roster.bridges.iter().filter_map(warning).collect()
}

fn places(offsets: &Offsets) -> Option<String> {
    let all = offsets.iter().map(|(stream, offset)| format!("offset {offset} of stream `{stream}`"));
    all.reduce(|text, next| format!("{text} and {next}"))
}

fn replay_advice(from: &Offsets) -> Option<String> {
    Some(format!(
        "if that is a mistake, correct it, and replay them from {} with `eventstream log export`",
        places(from)?
    ))
}

/// The bridges before and after a boundary.
struct Comparison<'a> {
    running: Option<&'a Config>,
    config: &'a Config,
    previous: &'a Roster,
    roster: &'a Roster,
    stored: &'a [Listed],
    boundary: &'a Offsets,
}

impl Comparison<'_> {
    /// Warns about each input that one of the previous bridges has read, but now reads only in part, or not at all.
    fn abandoned_inputs(&self) -> Vec<String> {
        let Self { config, previous, roster, boundary, .. } = self;
        let feeds = Feed::all(config);
        let is_renamed = |id: &FeedId| feeds.iter().all(|other| other.id() != *id);
        let has_all = |entry: &RosterEntry, id: &FeedId| {
            entry.topics().zip(id.filter()).is_none_or(|(wanted, topics)| wanted.covers(&topics))
        };
        let mut warnings = Vec::new();
        for (old, feed) in previous.bridges.iter().flat_map(|old| feeds.iter().map(move |feed| (old, feed))) {
            let id = feed.id();
            // The other half of a split is new, and the result of a merge has another condition or more inputs.
            let takes_over = |new: &RosterEntry| {
                previous.find(&new.group).is_none_or(|before| {
                    roster.find(&old.group).is_none() && (before.condition != new.condition || !before.reads(&id))
                })
            };
            let heirs =
                roster.bridges.iter().filter(|it| it.group == old.group || (it.target == old.target && takes_over(it)));
            let readers = Vec::from_iter(heirs.filter(|new| new.selection.filter.is_none() || new.feeds.contains(&id)));
            if let Some(before) = old.feeds.iter().find(|it| **it == id || (it.is_alike(&id) && is_renamed(it)))
                && !readers.iter().any(|new| has_all(new, &id) || !has_all(old, before))
            {
                let share = if readers.is_empty() { "the" } else { "all" };
                let mut from = Offsets::clone(boundary);
                if self.is_removed(old) {
                    from.extend(self.backlog_start(old));
                }
                let advice = replay_advice(&self.in_streams(feed.filter(), &from)).filter(|_| feed.is_stored);
                let advice = advice.as_deref().unwrap_or("they are not stored either");
                warnings.push(format!(
                    "bridge {}: it no longer gets {share} {} of input {}, on {}; {advice}",
                    old.plan.name, feed.description, feed.input.name, feed.topic
                ));
            }
        }
        warnings
    }

    /// Describes an added bridge that sends earlier events, or a corrected one that does not.
    fn unexpected_start(&self, new: &RosterEntry) -> Option<String> {
        match (self.previous.started(&new.group), self.position(new)) {
            (None, None) if new.start.is_none() => Some(
                "it is new, and will send the whole stored history; set `start: latest` when you add a bridge to \
                 send only new events, or `start: earliest` to confirm this"
                    .to_owned(),
            ),
            (None, Some(position)) if !self.roster.splits_again(new, self.previous) => Some(format!(
                "its group already has a position, so it ignores `start`, and sends the history from {}; only a new \
                 `group` starts at the edit",
                places(&self.before_boundary(position))?
            )),
            (Some(old), _)
                if old.feeds.is_empty()
                    && !new.feeds.is_empty()
                    && old.selection.filter.as_ref()? != new.selection.filter.as_ref()? =>
            {
                Some(format!(
                    "no input fed `{}`, and the new filter applies only from {}; to send the whole stored history, \
                     give the bridge a new `group`, with `start: earliest`",
                    old.filter,
                    places(&self.in_streams(new.topics(), self.boundary))?
                ))
            }
            _ => None,
        }
    }

    /// Describes the new half of a split, if it reads topics for which the other half's old selection still applies.
    fn overlapping_split(&self, new: &RosterEntry) -> Option<String> {
        let topics = new.topics().filter(|_| self.previous.find(&new.group).is_none())?;
        let is_edited =
            |old: &&RosterEntry| self.roster.find(&old.group).is_some_and(|it| it.selection != old.selection);
        changed_feeds(self.running?, self.config).iter().filter(|it| it.reaches(topics.as_str())).find_map(|feed| {
            let old = self.previous.bridges.iter().filter(is_edited).find(|old| old.feeds.contains(&feed.id()))?;
            Some(format!(
                "input {} changes too, so bridge {} can also send its first events on {}, from {}; for an exact \
                 split, change the input in a separate reload",
                feed.input.name,
                old.plan.name,
                feed.topic,
                places(&self.in_streams(feed.filter(), self.boundary))?
            ))
        })
    }

    /// Describes the first half of a split, if an older version has not saved the `where` that its backlog needs.
    fn split_in_upgrade(&self, new: &RosterEntry) -> Option<String> {
        let old = self.previous.started(&new.group).filter(|old| old.selection == Default::default())?;
        new.selection.condition.as_ref().filter(|text| !text.is_empty())?;
        let added = self.roster.without(self.previous);
        let half = added.iter().find(|it| it.start.as_deref() == Some("latest") && it.target == old.target)?;
        Some(format!(
            "the previous version did not save its `where`, so the current one also applies to its backlog; if you \
             have split off bridge {}, replay that one's events from {} with `eventstream log export`",
            half.plan.name,
            places(&self.backlog_start(old))?
        ))
    }

    /// Describes a `where` that has stopped fitting the inputs. It is not refused, because undecoded JSON has any fields.
    fn unusable_condition(&self, new: &RosterEntry) -> Option<String> {
        let problems = |config: &Config, RosterEntry { plan, selection, .. }: &RosterEntry| {
            let all = Feed::all(config);
            let feeds = feeds_of(config, &all, &plan.name, selection.filter.as_ref()?).ok()?;
            Some(condition_problems(&feeds, selection.condition.as_ref()?))
        };
        let old = self.previous.started(&new.group);
        let known = old.and_then(|old| problems(self.running.unwrap_or(self.config), old)).unwrap_or_default();
        problems(self.config, new)?.iter().find(|problem| !known.contains(problem))?;
        let from = if old.is_some() { self.in_streams(new.topics(), self.boundary) } else { self.start(new) };
        Some(format!(
            "its `where` does not fit the inputs' fields, so it may skip their events; {}",
            replay_advice(&from)?
        ))
    }

    fn is_removed(&self, old: &RosterEntry) -> bool {
        self.roster.started(&old.group).is_none() && old.plan.wait_reason.is_none()
    }

    /// Returns the start of a bridge's backlog in each stream in which it has one. It has no position if it never ran.
    fn backlog_start(&self, old: &RosterEntry) -> Offsets {
        // Only the cluster's leader has the position in the replicated stream.
        let local_start =
            || self.start(old).into_iter().filter(|(stream, _)| !self.config.is_replicated(stream)).collect();
        self.before_boundary(self.position(old).unwrap_or_else(local_start))
    }

    fn position(&self, entry: &RosterEntry) -> Option<Offsets> {
        self.stored.iter().find(|it| it.name == entry.resolved_group()).map(|group| group.offsets.clone())
    }

    fn start(&self, entry: &RosterEntry) -> Offsets {
        let from = if entry.start.as_deref() == Some("latest") { &entry.added_at } else { &Offsets::new() };
        self.in_streams(entry.topics(), from)
    }

    fn before_boundary(&self, offsets: Offsets) -> Offsets {
        offsets.into_iter().filter(|(stream, offset)| Some(offset) < self.boundary.get(stream)).collect()
    }

    /// Returns an offset for each stream that can store `topics`, or for all streams if they are unknown.
    fn in_streams(&self, topics: Option<TopicFilter>, offsets: &Offsets) -> Offsets {
        let mut found = Offsets::new();
        for (stream, filters) in self.config.routes() {
            let has_some = |topics| filters.iter().any(|it| it.intersection(topics).is_some());
            if filters.is_empty() || topics.as_ref().is_none_or(has_some) {
                found.insert(stream.to_owned(), offsets.get(stream).copied().unwrap_or(0));
            }
            if topics.as_ref().is_some_and(|topics| filters.iter().any(|it| it.covers(topics))) {
                break;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(bridges: &str) -> Roster {
        let bridge = |(name, keys)| format!("- {{name: b{name}, filter: {keys}, target: {{file: {{}}}}}}\n");
        Roster::of(&format!("bridges:\n{}", String::from_iter(bridges.split(';').enumerate().map(bridge))), 0)
    }

    fn resolved(bridges: &str) -> Roster {
        written(bridges).resolved(&Config::default(), None)
    }

    #[test]
    fn a_split_during_an_upgrade_names_the_backlog() {
        let halves = "a, where: n == 1; a, where: n != 1, start: latest";
        for (case, previous, new, end, count) in [
            ("a split", written("a"), halves, 5, 1),
            ("no backlog", written("a"), halves, 0, 0),
            ("no split", written("a"), "a, where: n == 1", 5, 0),
            ("no upgrade", resolved("a"), halves, 5, 0),
        ] {
            let boundary = Some(Offsets::from([("default".to_owned(), end)]));
            let change = Change { roster: resolved(new), previous, boundary, ..Change::default() };
            let found = warnings(None, &Config::default(), &change, &[]);
            assert_eq!(found.iter().filter(|it| it.contains("from offset 0 ")).count(), count, "{case}: {found:?}");
        }
    }

    #[test]
    fn edits_of_replicated_topics_that_need_a_boundary_are_warnings() {
        let replicated = [TopicFilter::parse("r/#").unwrap()];
        for (case, old, new, count) in [
            ("renamed", resolved("r/old"), "r/new", 1),
            ("renamed to a local topic", resolved("r/old"), "new", 1),
            ("widened", resolved("r/old"), "r/+", 0),
            ("narrowed", resolved("r/+"), "r/new", 0),
            ("local", resolved("old"), "new", 0),
            ("split", resolved("r/+"), "r/a; r/b", 1),
            ("merged", resolved("r/a; r/b"), "r/+", 1),
            ("a new condition", resolved("r/a"), "r/a, where: n == 1", 0),
            ("upgraded", written("r/a"), "r/a, where: n == 1", 0),
            ("upgraded and renamed", written("r/old"), "r/new", 1),
        ] {
            assert_eq!(replicated_edits(&old, &resolved(new), &replicated).len(), count, "{case}");
        }
    }
}
