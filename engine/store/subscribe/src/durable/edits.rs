//! Records the offsets at which each bridge's selection has changed. The engine's file can change it before the bridge
//! has ever joined, so these *timelines* are kept by group, and applied to the name when its gateway joins.
//!
//! - **Invariant**: a member that joined before a boundary was recorded receives no record beyond it.

use std::collections::BTreeMap;

use eventstream_names::registry::PASSED_SPANS_MAX;
use eventstream_names::{BridgeSelection, NameKind, Span};
use eventstream_storage::TopicFilter;
use eventstream_storage::log::View;
use serde::{Deserialize, Serialize};

use super::Offsets;
use super::name::Name;
use super::shared_reader::CursorId;
use super::table::Table;
use crate::reading::Streams;

/// The selection that the engine's file gives to a group.
#[derive(Debug, Default)]
pub struct BridgeEdit {
    pub group: String,
    pub selection: BridgeSelection,
    /// The time of the edit, which the gateway repeats in its claim.
    pub since_ns: u64,
    /// Whether events for the previous selection may still be logged after the boundary.
    pub overlaps: bool,
    /// The filters of those events, or none if they are unknown.
    pub late_topics: Vec<TopicFilter>,
    /// The late events that it delivers in place of removed bridges, which stop at the boundary.
    pub inherited: Vec<BridgeSelection>,
    pub is_removed: bool,
    /// Whether the removed bridge keeps running up to the boundary. Its `since_ns` is one less than the edit's.
    pub finishes: bool,
    /// Whether another bridge has had its events since it was removed.
    pub skips_absence: bool,
}

/// The part of the log to which a selection applies. A bridge's first period also covers all earlier records.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Period {
    pub selection: BridgeSelection,
    pub from: Offsets,
    pub until: Option<Offsets>,
    /// Whether the name has got a cursor in each stream of the selection.
    pub is_applied: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Timeline {
    pub periods: Vec<Period>,
    /// Whether the last period began with the bridge's removal.
    #[serde(default)]
    is_removed: bool,
    /// The time of the last edit in this run.
    #[serde(skip)]
    pub since_ns: Option<u64>,
    /// Whether the removed bridge may still join. The last period then only marks where it stops.
    #[serde(skip)]
    pub is_finishing: bool,
}

pub(super) type Timelines = BTreeMap<String, Timeline>;

#[derive(Default)]
pub(super) struct Edits {
    pub timelines: Timelines,
    /// The groups that the last reload has edited, each with its earlier timeline and its paused cursors.
    undo: Vec<(String, Timeline, Vec<CursorId>)>,
    pub is_dirty: bool,
}

pub(super) fn offset_in(offsets: &Offsets, stream: &str) -> u64 {
    offsets.get(stream).copied().unwrap_or(0)
}

impl Streams {
    /// Returns the end of each stream. At startup, those of the replicated streams are not known yet.
    pub(crate) fn ends(&self, at_startup: bool) -> Offsets {
        let known = self.views().filter(|view| !at_startup || !self.is_replicated(&view.stream));
        let end = |view: &View| if at_startup { self.end_at_startup(&view.stream) } else { view.end_offset() };
        known.map(|view| (view.stream.clone(), end(view))).collect()
    }
}

impl Edits {
    /// Adopts the saved timelines. Since then, a stream may have been truncated, or an older version may have run.
    pub fn restored(mut timelines: Timelines, table: &Table, streams: &Streams) -> Self {
        let ends = streams.ends(true);
        let count = timelines.len();
        timelines.retain(|group, Timeline { periods, .. }| {
            for (stream, offset) in periods.iter_mut().flat_map(|it| it.until.iter_mut().flatten().chain(&mut it.from))
            {
                *offset = ends.get(stream).map_or(*offset, |end| *end.min(offset));
            }
            let filter = table.of_group(group).map(|name| name.record.definition.filter.to_string());
            periods.iter().any(|it| filter.is_none() || it.selection.filter == filter)
        });
        let mut this = Self { is_dirty: count > 0, timelines, undo: Vec::new() };
        this.end_overlaps(&ends);
        this
    }

    /// Returns the timelines if they need saving.
    pub fn take_changed(&mut self) -> Option<Timelines> {
        std::mem::take(&mut self.is_dirty).then(|| self.timelines.clone())
    }

    pub fn periods(&self, group: &str) -> &[Period] {
        let timeline = self.timelines.get(group);
        timeline.map_or(&[], |it| &it.periods[..it.periods.len() - usize::from(it.is_finishing)])
    }

    /// Returns a group's periods in one stream.
    pub fn spans(&self, group: &str, stream: &str) -> Vec<Span> {
        let span = |Period { selection, from, until, .. }: &Period| Span {
            selection: selection.clone(),
            from: offset_in(from, stream),
            until: until.as_ref().map(|until| offset_in(until, stream)),
        };
        self.periods(group).iter().map(span).collect()
    }

    /// Returns the boundary at which a removed bridge stops, while it may still join.
    pub fn finish_line(&self, group: &str) -> Option<&Offsets> {
        Some(&self.timelines.get(group).filter(|timeline| timeline.is_finishing)?.periods.last()?.from)
    }

    pub fn forget(&mut self, group: &str) {
        self.is_dirty |= self.timelines.remove(group).is_some();
    }

    /// Starts a period at `ends`, unless the selection is unchanged. Returns whether it has.
    pub fn add_boundary(&mut self, name: Option<&Name>, edit: &BridgeEdit, ends: &Offsets) -> bool {
        let new = &edit.selection;
        let Timeline { periods, is_removed, .. } = self.timelines.entry(edit.group.clone()).or_default();
        // These include the selection with which a renamed bridge has waited for its group.
        let mut replaced = self.undo.iter().filter_map(|(_, timeline, _)| timeline.periods.last());
        if std::mem::replace(is_removed, edit.is_removed)
            && let [.., before, away] = &mut periods[..]
        {
            if edit.skips_absence {
                // An empty filter is invalid, and so selects nothing.
                away.selection = BridgeSelection { filter: Some(String::new()), ..new.clone() };
            } else if !replaced.any(|it| it.selection == *new && it.from == away.from) {
                // Its topics may have been renamed at any time while the bridge was away, so both selections apply.
                before.until = (!edit.overlaps).then(|| ends.clone());
            }
        }
        if let Some((name, first)) = name.and_then(|name| Some((name, name.first()?))).filter(|_| periods.is_empty()) {
            // An older version has stored only this much about the selection.
            let read = |stream: &String| name.cursor_in(stream).map_or(&first.stream, |_| stream).clone();
            let selection = BridgeSelection {
                filter: Some(name.record.definition.filter.to_string()),
                stream: new.stream.as_ref().map(read),
                condition: name.record.definition.payload_filter.clone(),
            };
            periods.push(Period { selection, is_applied: true, ..Period::default() });
        }
        for Period { selection, is_applied, .. } in &mut *periods {
            // A bridge with a mistyped stream cannot run, so the correction also applies to that time.
            let is_mistyped = !*is_applied && selection.stream.as_ref().is_some_and(|it| !ends.contains_key(it));
            if is_mistyped && !edit.is_removed {
                selection.stream.clone_from(&new.stream);
            }
            if selection.filter.is_none() {
                *selection = BridgeSelection { condition: selection.condition.take(), ..new.clone() };
            }
            selection.condition = selection.condition.take().or(new.condition.clone());
        }
        self.is_dirty = true;
        let starting = |selection| Period { selection, from: ends.clone(), ..Period::default() };
        let is_first = periods.is_empty();
        periods.extend(is_first.then(|| starting(new.clone())));
        let Some(last) = periods.last_mut().filter(|last| last.selection != *new || !edit.inherited.is_empty()) else {
            return is_first;
        };
        let old = last.selection.filter.as_deref().and_then(|it| TopicFilter::parse(it).ok());
        let late = edit.late_topics.iter().filter(|_| edit.overlaps && !edit.is_removed);
        let late = Vec::from_iter(late.filter_map(|it| old.as_ref()?.intersection(it)).map(|filter| Period {
            is_applied: last.is_applied,
            ..starting(BridgeSelection { filter: Some(filter.to_string()), ..last.selection.clone() })
        }));
        last.until = (!edit.overlaps || !late.is_empty()).then(|| ends.clone());
        periods.extend(late.into_iter().chain(edit.inherited.iter().cloned().map(starting)));
        let is_passed = |until: &Offsets| {
            let mut cursors = name.into_iter().flat_map(Name::local_cursors);
            cursors.all(|it| it.pending.position() >= it.left_at.unwrap_or(u64::MAX).min(offset_in(until, &it.stream)))
        };
        let passed = periods.iter().take_while(|it| it.is_applied && it.until.as_ref().is_some_and(is_passed)).count();
        periods.drain(..passed.saturating_sub(PASSED_SPANS_MAX));
        periods.push(starting(new.clone()));
        true
    }

    /// Records the edits in the engine's file, and stops their gateways at `ends`. Returns whether any was new.
    pub fn record(&mut self, mut edits: Vec<BridgeEdit>, ends: &Offsets, at_startup: bool, table: &mut Table) -> bool {
        self.undo.clear();
        table.note_positions();
        // The boundaries at which bridges were added that are removed without ever having run.
        let mut abandoned = Vec::new();
        for (group, timeline) in self.timelines.iter().filter(|(group, _)| table.of_group(group).is_none()) {
            if at_startup && edits.iter().all(|edit| edit.group != *group) {
                // Only a start that has failed knew this bridge.
                edits.push(BridgeEdit { group: group.clone(), is_removed: true, ..BridgeEdit::default() });
            }
            if edits.iter().any(|edit| edit.group == *group && edit.is_removed && !edit.finishes) {
                abandoned.extend(timeline.periods.first().map(|period| period.from.clone()));
            }
        }
        for edit in edits {
            let before = self.timelines.get(&edit.group).cloned().unwrap_or_default();
            if before.since_ns == Some(edit.since_ns) {
                continue;
            }
            if let Some([.., whole, half]) = self.timelines.get_mut(&edit.group).map(|it| &mut it.periods[..])
                && !half.is_applied
                && abandoned.contains(&half.from)
                && whole.selection == edit.selection
            {
                // A split is undone before any gateway has seen it, so nothing else would deliver the other half.
                half.selection = edit.selection.clone();
            }
            let name = table.of_group(&edit.group);
            let is_changed = self.add_boundary(name, &edit, ends);
            let timeline = self.timelines.entry(edit.group.clone()).or_default();
            timeline.since_ns = Some(edit.since_ns);
            timeline.is_finishing = edit.finishes && is_changed;
            timeline.periods.retain(|_| name.is_some() || !edit.is_removed || edit.finishes);
            let paused = pause_gateways(&edit, is_changed, ends, table);
            self.undo.push((edit.group, before, paused));
        }
        !self.undo.is_empty()
    }

    /// Takes back the last [`record`](Self::record), because its reload has failed.
    pub fn undo(&mut self, table: &mut Table) {
        for (group, timeline, paused) in std::mem::take(&mut self.undo) {
            self.timelines.insert(group, timeline);
            self.is_dirty = true;
            for (id, index) in paused {
                table.wake(id).into_iter().for_each(|name| name.cursors[index].paused_at = None);
            }
        }
    }

    /// Ends the periods that were left open for the events of the previous inputs.
    pub fn end_overlaps(&mut self, ends: &Offsets) {
        for period in self.timelines.values_mut().flat_map(|it| it.periods.iter_mut().rev().skip(1)) {
            period.until.get_or_insert_with(|| ends.clone());
            self.is_dirty = true;
        }
    }
}

/// Stops the cursors at `ends` whose gateways do not know an edit. Returns those cursors.
fn pause_gateways(edit: &BridgeEdit, is_changed: bool, ends: &Offsets, table: &mut Table) -> Vec<CursorId> {
    let mut paused = Vec::new();
    for id in NameKind::ALL.map(|kind| table.find(kind, &edit.group)).into_iter().flatten() {
        let Some(name) = table.wake(id) else { continue };
        let is_outdated =
            is_changed || edit.selection.filter.as_deref() != Some(name.record.definition.filter.as_str());
        for (index, cursor) in name.cursors.iter_mut().enumerate().filter(|_| is_outdated) {
            if cursor.paused_at.is_none()
                && name.members.iter().any(|it| it.options.wants_runs && it.scope.covers(cursor))
            {
                cursor.paused_at = Some(offset_in(ends, &cursor.stream));
                paused.push((id, index));
            }
        }
    }
    paused
}
