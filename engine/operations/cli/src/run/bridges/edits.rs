//! Has the engine record the boundary of an edit, before the inputs switch.

use std::time::Duration;

use eventstream_bridging::{Request, Review};
use eventstream_config::Config;
use eventstream_control::engine::{Control, LogBarrier};
use eventstream_subscribe::durable::{BridgeEdit, BridgeSelection, Offsets};
use eventstream_subscribe::{NameCommand, NameControl};

use super::BridgeSupervisor;
use super::roster::{Roster, RosterEntry};
use crate::check::bridges::input_topics;
use crate::check::feeds::Feed;

/// Time for which a reload waits for the accepted events to be logged. They usually take milliseconds.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// The difference between a file and the previous one.
#[derive(Default)]
pub struct Change {
    pub roster: Roster,
    pub previous: Roster,
    /// `None` if there was nothing to record.
    pub boundary: Option<Offsets>,
    /// The groups of the removed bridges that run to the boundary, because a remaining one shares their target.
    pub merged: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns the running feeds whose events get another topic or content, or stop.
pub(crate) fn changed_feeds<'a>(running: &'a Config, config: &Config) -> Vec<Feed<'a>> {
    let output = |it: &Feed<'_>| (it.id().pattern, it.is_stored, it.input.format, it.input.decoding.clone());
    let feeds = Feed::all(config);
    let is_unchanged = |old: &Feed<'_>| {
        let is_successor = |new: &Feed<'_>| new.id().is_alike(&old.id());
        // The last events of a removed input need no selection of their own if another input has the same kind.
        let is_removed = !feeds.iter().any(is_successor);
        feeds.iter().any(|new| (is_removed || is_successor(new)) && output(new) == output(old))
    };
    Feed::all(running).into_iter().filter(|old| !is_unchanged(old)).collect()
}

impl Change {
    pub fn is_merged(&self, old: &RosterEntry) -> bool {
        self.merged.iter().any(|group| group == old.resolved_group())
    }

    /// Returns the edits to record. At startup, the `changed` feeds are unknown, and every bridge is listed.
    pub fn edits(&mut self, changed: Option<&[Feed<'_>]>, has_inherited: bool) -> Vec<BridgeEdit> {
        let Self { roster, previous, merged, .. } = self;
        let at_startup = changed.is_none();
        let changed = changed.unwrap_or_default();
        let reads_changed =
            |old: &RosterEntry| changed.iter().any(|it| old.selection.filter.is_none() || old.feeds.contains(&it.id()));
        let split_off = roster.bridges.iter().filter(|it| roster.splits_again(it, previous));
        let split_off = Vec::from_iter(split_off.map(|it| it.group.clone()));
        let edit = |entry: &RosterEntry, is_removed: bool| BridgeEdit {
            group: entry.resolved_group().to_owned(),
            selection: if is_removed { Default::default() } else { entry.selection.clone() },
            since_ns: entry.plan.since_ns + u64::from(is_removed),
            overlaps: has_inherited || previous.started(&entry.group).map_or(!changed.is_empty(), reads_changed),
            late_topics: changed.iter().filter(|_| !has_inherited).flat_map(Feed::filter).collect(),
            inherited: Vec::new(),
            is_removed,
            finishes: merged.iter().any(|group| group == entry.resolved_group()),
            skips_absence: split_off.contains(&entry.group),
        };
        let removed = previous.without(roster);
        let mut edits = Vec::from_iter(removed.iter().map(|old| edit(old, true)));
        for new in &mut roster.bridges {
            let pairs = removed.iter().flat_map(|old| changed.iter().map(move |feed| (old, feed)));
            let inherited = Vec::from_iter(pairs.filter_map(|(old, feed)| inherited_selection(old, new, feed)));
            // The changed plan makes even an unedited bridge resubscribe.
            new.plan.since_ns += u64::from(!inherited.is_empty());
            if at_startup || previous.find(&new.group).is_none_or(|old| old.plan.since_ns != new.plan.since_ns) {
                edits.push(BridgeEdit { inherited, ..edit(new, false) });
            }
        }
        edits
    }
}

impl BridgeSupervisor {
    /// `review` has the values of the gateway's variables, if they are known.
    pub(super) fn compare(
        &self,
        names: Option<NameControl>,
        config: &Config,
        request: Option<&Request>,
        review: Option<&Review>,
    ) -> Change {
        let written = request.and_then(|it| Some(Roster::of(it.text.as_ref()?, it.time_ns))).unwrap_or_default();
        let previous = self.roster.clone().or_else(|| Roster::load(config.storage.directory.as_ref()?));
        let previous = previous.unwrap_or_else(|| {
            let names = names.filter(|_| !written.bridges.is_empty());
            written.guess_previous(&names.and_then(|names| names.list().ok()).unwrap_or_default())
        });
        let mut roster = written.after(&previous).resolved(config, review);
        roster.inputs = input_topics(config);
        // A renamed bridge that waits for its `group` may continue the removed one.
        let removed = previous.without(&roster).into_iter().filter(|old| roster.started(&old.group).is_none());
        let groups = removed.map(|old| old.resolved_group().to_owned());
        let merged = groups.filter(|group| review.is_some_and(|it| it.merged.contains(group))).collect();
        Change { roster, previous, merged, ..Change::default() }
    }

    /// Records a boundary after the events that are already accepted. Without edits, only the warnings need it.
    pub(super) fn record_reload(
        &mut self,
        control: &Control,
        changed: &[Feed<'_>],
        change: &mut Change,
    ) -> Result<(), String> {
        let edits = change.edits(Some(changed), control.has_inherited_events());
        // The bridges must know when the last record of a removed decoder is logged.
        if !change.roster.bridges.is_empty() && change.previous.inputs.decodes_more_than(&change.roster.inputs) {
            self.overlap = Some(LogBarrier::Inputs);
        }
        if !edits.is_empty() {
            LogBarrier::Inputs.wait(control, LOG_TIMEOUT);
        }
        self.record(control.names().filter(|_| !edits.is_empty() || !changed.is_empty()), edits, false, change)
    }

    pub(super) fn record(
        &mut self,
        names: Option<NameControl>,
        edits: Vec<BridgeEdit>,
        at_startup: bool,
        Change { roster, previous, boundary, .. }: &mut Change,
    ) -> Result<(), String> {
        let Some(names) = names else { return Ok(()) };
        if edits.iter().any(|edit| edit.overlaps || !edit.inherited.is_empty()) {
            self.overlap = Some(LogBarrier::Inputs);
        }
        let has_edits = !edits.is_empty();
        let recorded = names.record_edits(edits, at_startup);
        let ends = boundary.insert(recorded.clone().unwrap_or_default());
        for new in roster.bridges.iter_mut().filter(|new| previous.find(&new.group).is_none()) {
            new.added_at.clone_from(ends);
        }
        match recorded {
            Err(error) if has_edits => Err(format!("cannot record the bridges' edits: {error}")),
            _ => Ok(()),
        }
    }

    /// Ends the previous selections, once the events of the previous inputs are logged.
    pub(super) fn end_overlap(&mut self, control: &Control) {
        if self.overlap.take_if(|barrier| barrier.wait(control, LOG_TIMEOUT)).is_some() {
            control.names().iter().for_each(|names| names.send(NameCommand::EndOverlaps));
        }
    }
}

/// Returns the late events of a renamed `feed` that `removed` would have sent, and that `heir` wants on the new topic.
fn inherited_selection(removed: &RosterEntry, heir: &RosterEntry, feed: &Feed<'_>) -> Option<BridgeSelection> {
    let late = removed.topics()?.intersection(&feed.filter()?)?;
    if !heir.reads(&feed.id()) || heir.topics()?.covers(&late) {
        return None;
    }
    let conditions = [removed, heir].into_iter().flat_map(|it| &it.selection.condition).filter(|it| !it.is_empty());
    let both = Vec::from_iter(conditions.map(|it| format!("({it})"))).join(" and ");
    Some(BridgeSelection {
        filter: Some(late.to_string()),
        stream: removed.selection.stream.clone(),
        condition: heir.selection.condition.as_ref().and(Some(both)),
    })
}
