//! Records the offsets at which each bridge's selection has changed.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a member that joined before a boundary was recorded receives no record beyond it.

use std::collections::BTreeMap;

use eventstream_storage::TopicFilter;
use eventstream_storage::log::View;
use serde::{Deserialize, Serialize};

use super::super::DurableConsumers;
use super::super::owners::KINDS;
use crate::reading::Streams;

/// Number of periods that are kept after a bridge has passed them, for redeliveries and replayed dead letters.
const PASSED_MAX: usize = 16;

/// An offset in each stream. A stream that was added later has none.
pub type Offsets = BTreeMap<String, u64>;

/// The events that a bridge wants. An unknown filter or condition is `None`, and gets the next value that is known.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BridgeSelection {
    pub filter: Option<String>,
    pub stream: Option<String>,
    /// The text of `where`, which is empty if the bridge has none.
    pub condition: Option<String>,
}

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
    /// Whether the consumer has got a part in each stream of the selection.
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

pub(super) fn offset_in(offsets: &Offsets, stream: &str) -> u64 {
    offsets.get(stream).copied().unwrap_or(0)
}

impl Streams {
    /// Returns the end of each stream. At startup, that of the replicated stream is not known yet.
    pub(crate) fn ends(&self, at_startup: bool) -> Offsets {
        let known = self.views().filter(|view| !at_startup || !self.is_replicated(&view.stream));
        let end = |view: &View| if at_startup { self.end_at_startup(&view.stream) } else { view.end_offset() };
        known.map(|view| (view.stream.clone(), end(view))).collect()
    }
}

impl DurableConsumers {
    pub(super) fn local_id(&self, group: &str) -> Option<u32> {
        KINDS.into_iter().find_map(|kind| self.id_of(kind, false, group))
    }

    pub(super) fn periods(&self, group: &str) -> &[Period] {
        let timeline = self.following.timelines.get(group);
        timeline.map_or(&[], |it| &it.periods[..it.periods.len() - usize::from(it.is_finishing)])
    }

    /// Stops a part that a removed bridge joins at the boundary of its removal.
    pub(in super::super) fn pause_if_finishing(&mut self, id: u32) {
        let Some(part) = self.consumers.get_mut(&id) else { return };
        let timeline = self.following.timelines.get(&*part.name).filter(|timeline| timeline.is_finishing);
        if let Some(absence) = timeline.and_then(|timeline| timeline.periods.last()) {
            part.paused_at = Some(offset_in(&absence.from, &part.stream));
        }
    }

    /// Starts a period at `ends`, unless the selection is unchanged. Returns whether it has.
    pub(super) fn add_boundary(&mut self, id: Option<u32>, edit: &BridgeEdit, ends: &Offsets) -> bool {
        let new = &edit.selection;
        let parts = Vec::from_iter(id.iter().flat_map(|id| self.local_parts(*id)).map(|id| &self.consumers[&id]));
        let Timeline { periods, is_removed, .. } = self.following.timelines.entry(edit.group.clone()).or_default();
        // These include the selection with which a renamed bridge has waited for its group.
        let mut replaced = self.following.undo.iter().filter_map(|(_, timeline, _)| timeline.periods.last());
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
        if let Some(first) = parts.first().filter(|_| periods.is_empty()) {
            // An older version has stored only this much about the selection.
            let read = |name: &String| parts.iter().find(|it| it.stream == *name).unwrap_or(first).stream.clone();
            let filter = Some(first.filter.to_string());
            let stream = new.stream.as_ref().map(read);
            let selection = BridgeSelection { filter, stream, condition: first.payload_filter.clone() };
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
        self.following.is_dirty = true;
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
            let left_at = |stream| self.following.followers.get(&id?)?.left_at.get(stream).copied();
            let end = |stream| left_at(stream).unwrap_or(u64::MAX).min(offset_in(until, stream));
            parts.iter().all(|part| part.pending.position() >= end(&part.stream))
        };
        let passed = periods.iter().take_while(|it| it.is_applied && it.until.as_ref().is_some_and(is_passed)).count();
        periods.drain(..passed.saturating_sub(PASSED_MAX));
        periods.push(starting(new.clone()));
        true
    }

    /// Durably records the edits in the engine's file, and stops their gateways at `ends`.
    pub(crate) fn record_edits(
        &mut self,
        mut edits: Vec<BridgeEdit>,
        ends: &Offsets,
        at_startup: bool,
    ) -> Result<(), String> {
        self.following.undo.clear();
        // The boundaries at which bridges were added that are removed without ever having run.
        let mut abandoned = Vec::new();
        for (group, timeline) in self.following.timelines.iter().filter(|(group, _)| self.local_id(group).is_none()) {
            if at_startup && edits.iter().all(|edit| edit.group != *group) {
                // Only a start that has failed knew this bridge.
                edits.push(BridgeEdit { group: group.clone(), is_removed: true, ..BridgeEdit::default() });
            }
            if edits.iter().any(|edit| edit.group == *group && edit.is_removed && !edit.finishes) {
                abandoned.extend(timeline.periods.first().map(|period| period.from.clone()));
            }
        }
        for edit in edits {
            let before = self.following.timelines.get(&edit.group).cloned().unwrap_or_default();
            if before.since_ns == Some(edit.since_ns) {
                continue;
            }
            if let Some([.., whole, half]) = self.following.timelines.get_mut(&edit.group).map(|it| &mut it.periods[..])
                && !half.is_applied
                && abandoned.contains(&half.from)
                && whole.selection == edit.selection
            {
                // A split is undone before any gateway has seen it, so nothing else would deliver the other half.
                half.selection = edit.selection.clone();
            }
            let id = self.local_id(&edit.group);
            let is_changed = self.add_boundary(id, &edit, ends);
            let timeline = self.following.timelines.entry(edit.group.clone()).or_default();
            timeline.since_ns = Some(edit.since_ns);
            timeline.is_finishing = edit.finishes && is_changed;
            timeline.periods.retain(|_| id.is_some() || !edit.is_removed || edit.finishes);
            let mut paused = Vec::new();
            for (id, part) in self.consumers.iter_mut().filter(|(_, part)| *part.name == edit.group) {
                let has_gateway = part.pending.members().iter().any(|it| self.keys.members.contains(&it.key));
                let is_outdated = is_changed || edit.selection.filter.as_deref() != Some(part.filter.as_str());
                if has_gateway && is_outdated && part.paused_at.is_none() {
                    self.shared_readers.detach(*id, part);
                    self.schedule.wake(*id, part);
                    part.paused_at = Some(offset_in(ends, &part.stream));
                    paused.push(*id);
                }
            }
            self.following.undo.push((edit.group, before, paused));
        }
        self.save_due = Some(0);
        if self.following.undo.is_empty() { Ok(()) } else { self.save_moves().map_err(|error| error.to_string()) }
    }

    /// Takes back the last [`record_edits`](Self::record_edits), because its reload has failed.
    pub(crate) fn undo_edits(&mut self) {
        for (group, timeline, paused) in std::mem::take(&mut self.following.undo) {
            self.following.timelines.insert(group, timeline);
            for (id, part) in self.consumers.iter_mut().filter(|(id, _)| paused.contains(id)) {
                part.paused_at = None;
                self.schedule.wake(*id, part);
            }
            self.save_moves_soon();
        }
    }

    /// Ends the periods that were left open for the events of the previous inputs.
    pub(crate) fn end_overlaps(&mut self, ends: &Offsets) {
        for period in self.following.timelines.values_mut().flat_map(|it| it.periods.iter_mut().rev().skip(1)) {
            period.until.get_or_insert_with(|| ends.clone());
            self.following.is_dirty = true;
            self.save_due = Some(0);
        }
    }

    /// Adopts the saved timelines. Since then, a stream may have been truncated, or an older version may have run.
    pub(super) fn restore_timelines(&mut self, mut timelines: BTreeMap<String, Timeline>, streams: &Streams) {
        let ends = streams.ends(true);
        timelines.retain(|group, Timeline { periods, .. }| {
            for (stream, offset) in periods.iter_mut().flat_map(|it| it.until.iter_mut().flatten().chain(&mut it.from))
            {
                *offset = ends.get(stream).map_or(*offset, |end| *end.min(offset));
            }
            let filter = self.local_id(group).map(|id| self.consumers[&id].filter.to_string());
            periods.iter().any(|it| filter.is_none() || it.selection.filter == filter)
        });
        self.following.timelines = timelines;
        self.end_overlaps(&ends);
    }
}
