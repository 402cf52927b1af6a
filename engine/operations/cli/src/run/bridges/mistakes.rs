//! Finds the edits that keep events from a target, or send it events that it may already have.

use eventstream_config::Config;
use eventstream_subscribe::Listed;
use eventstream_subscribe::durable::Offsets;

use super::edits::Change;
use super::roster::{Roster, RosterEntry};
use crate::check::bridges::unfed_warning;
use crate::check::feeds::{Feed, FeedId};

/// Refuses a changed filter that no input feeds, if one fed the old filter.
pub fn check_filters(config: &Config, Change { roster, previous, .. }: &Change) -> Result<(), String> {
    for new in &roster.bridges {
        if let Some((old, filter)) = previous.started(&new.group).zip(new.selection.filter.as_ref())
            && old.filter != new.filter
            && !old.feeds.is_empty()
            && let Some(warning) = unfed_warning(config, &new.plan.name, filter)
        {
            return Err(format!("{warning}. The new filter would skip the events of `{}`", old.filter));
        }
    }
    Ok(())
}

/// Returns the warnings about a change. `running` is `None` at startup.
pub fn warnings(running: Option<&Config>, config: &Config, change: &Change, stored: &[Listed]) -> Vec<String> {
    let Change { roster, previous, boundary: Some(boundary), .. } = change else { return Vec::new() };
    let mut warnings = roster.rename_warnings(previous, &config.cluster.topics);
    warnings.extend(abandoned_inputs(config, previous, roster, boundary));
    if let Some(running) = running {
        let [before, after] = [running, config].map(|config| previous.separate(stored).resolved(config, None));
        warnings.extend(abandoned_inputs(config, &before, &after, boundary));
    }
    if running.is_some() || !previous.bridges.is_empty() || boundary.values().any(|end| *end > 0) {
        warnings.extend(unexpected_positions(previous, roster, stored, boundary));
    }
    warnings
}

/// Warns about each input that one of the `previous` bridges has read, but no longer reads from `boundary` on.
fn abandoned_inputs(config: &Config, previous: &Roster, roster: &Roster, boundary: &Offsets) -> Vec<String> {
    let feeds = Feed::all(config);
    let mut warnings = Vec::new();
    for old in &previous.bridges {
        // The other half of a split may take over some inputs.
        let is_split_off = |new: &RosterEntry| new.target == old.target && previous.find(&new.group).is_none();
        let heirs = roster.bridges.iter().filter(|new| new.group == old.group || is_split_off(new));
        for feed in &feeds {
            let is_renamed = |id: &FeedId| feeds.iter().all(|other| other.id() != *id);
            let id = feed.id();
            let is_alike = |((ports, name, kind), _): &FeedId| *kind == id.0.2 && (*ports == id.0.0 || *name == id.0.1);
            if old.feeds.iter().any(|it| *it == id || (is_alike(it) && is_renamed(it)))
                && !heirs.clone().any(|new| new.selection.filter.is_none() || new.feeds.contains(&id))
            {
                let place = |it: &&str| format!("offset {} of stream `{it}`", boundary.get(*it).unwrap_or(&0));
                let places = Vec::from_iter(feed.streams(config).iter().map(place)).join(" and ");
                let advice = match feed.is_stored {
                    true => format!(
                        "if that is a mistake, correct it, and replay them from {places} with `eventstream log export`"
                    ),
                    false => "they are not stored either".to_owned(),
                };
                warnings.push(format!(
                    "bridge {}: it no longer gets the {} of input {}, on {}; {advice}",
                    old.plan.name, feed.description, feed.input.name, feed.topic
                ));
            }
        }
    }
    warnings
}

/// Warns about the added bridges that send earlier events, and about the removed ones that leave some undelivered.
fn unexpected_positions(previous: &Roster, roster: &Roster, stored: &[Listed], boundary: &Offsets) -> Vec<String> {
    let position = |entry: &RosterEntry| stored.iter().find(|it| it.name == entry.resolved_group());
    let backlog = |it: &Listed| {
        let is_behind = boundary.get(&it.stream).is_some_and(|end| it.position.offset < *end);
        is_behind.then(|| format!("offset {} of stream `{}`", it.position.offset, it.stream))
    };
    let added =
        roster.bridges.iter().filter(|it| previous.started(&it.group).is_none() && it.plan.wait_reason.is_none());
    let added = added.filter_map(|new| {
        let problem = match position(new) {
            None if new.has_start => return None,
            None => "it is new, and will send the whole stored history; set `start: latest` when you add a bridge to \
                     send only new events, or `start: earliest` to confirm this"
                .to_owned(),
            Some(old) => format!(
                "its group already has a position, so it ignores `start`, and sends the history from {}; only a new \
                 `group` starts at the edit",
                backlog(old)?
            ),
        };
        Some(format!("bridge {}: {problem}", new.plan.name))
    });
    let removed = previous.bridges.iter().filter(|old| roster.started(&old.group).is_none()).filter_map(|old| {
        let place = backlog(position(old)?)?;
        Some(format!("bridge {}: it is removed, and its target may lack the events from {place} on", old.plan.name))
    });
    added.chain(removed).collect()
}
