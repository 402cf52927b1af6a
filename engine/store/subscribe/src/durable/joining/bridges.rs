//! Keeps a bridge's position and its backlog when its filter, `where`, stream or kind of subscription changes.
//!
//! The boundaries in this node's streams are in its [edits](super::super::edits). The leader copies those in the
//! replicated streams to the registry, so that they outlast it.
//!
//! - **Invariant**: a name changes only while it has no members. If a crash loses the change, the bridge's next request
//!   makes it again.

use eventstream_names::registry::CursorKey;
use eventstream_names::{BridgeSelection, Definition, NameKind, Span};
use eventstream_storage::TopicFilter;

use super::super::edits::{BridgeEdit, Period, offset_in};
use super::super::member::{Member, Scope};
use super::super::table::NameId;
use super::super::{LOG_TARGET, Offsets, STANDBY};
use super::{Admission, Joining};
use crate::frames::{Acceptance, Refusal};
use crate::routing::Selection;

/// Number of periods beyond which a separate gateway must deliver its backlog before the next edit.
const PERIODS_MAX: usize = 256;

fn taking_effect() -> Refusal {
    Refusal::new(STANDBY, "an edit of the bridge is taking effect")
}

impl Admission<'_> {
    /// Refuses a bridge that does not know the last edit, or whose edit has no final boundary yet.
    pub(super) fn check_edit_in_effect(&mut self) -> Result<(), Refusal> {
        let options = self.joining.options;
        let Some(claim) = &options.bridge else { return Ok(()) };
        let timeline = self.names.edits.timelines.get_mut(&options.name);
        let edited_ns = timeline.as_ref().and_then(|it| Some(it.since_ns? - u64::from(it.is_finishing)));
        if let Some(timeline) = timeline.filter(|_| claim.holder.is_none() || claim.since_ns > edited_ns) {
            // Another gateway continues the removed bridge.
            timeline.is_finishing = false;
        }
        let is_open = self.names.edits.periods(&options.name).iter().rev().skip(1).any(|period| period.until.is_none());
        if (claim.holder.is_some() && claim.since_ns < edited_ns) || is_open { Err(taking_effect()) } else { Ok(()) }
    }

    /// Gives the bridge's name the requested settings, if that is allowed. Otherwise, the join fails as usual.
    pub(super) fn apply_edits(&mut self) -> Result<(), Refusal> {
        let joining @ Joining { asked, options, streams, replicated, .. } = self.joining;
        let Some(claim) = &options.bridge else { return Ok(()) };
        if (claim.holder.is_some() || claim.replicated.is_some())
            && replicated == Some(true)
            && self.names.registry().is_none()
        {
            return Err(Refusal::new(STANDBY, "the gateway of the cluster's leader reads the replicated stream"));
        }
        self.check_edit_in_effect()?;
        let found = self.requested();
        let is_unchanged =
            |id| self.name(id).record.kind == joining.kind() && self.name(id).record.definition == joining.definition();
        let is_unchanged = found.is_none_or(is_unchanged);
        if let Some(name) = found.map(|id| self.name(id)) {
            let mut cursors = name.cursors.iter().filter(|it| replicated.is_none_or(|wanted| wanted != it.is_local()));
            // The bridge's member for the other log leaves at about the same time.
            let has_former_half =
                !is_unchanged && joining.is_per_log() && name.members.iter().any(|it| it.options.wants_runs);
            if has_former_half || cursors.any(|cursor| cursor.paused_at.is_some()) {
                return Err(taking_effect());
            }
        }
        if asked.stream.as_ref().is_some_and(|stream| streams.find(stream).is_none()) {
            // The join fails, and must leave the position as it is.
            return Ok(());
        }
        if let Some(id) =
            found.filter(|id| (replicated != Some(true) || !is_unchanged) && self.may_edit_local(*id, is_unchanged))
        {
            self.apply_periods(id, Joining { replicated: replicated.and(Some(false)), ..joining })?;
            if !is_unchanged {
                tracing::info!(target: LOG_TARGET, name = options.name, filter = %asked.filter, "a changed bridge continues at its position");
                self.names.table.redefine(id, joining.kind(), joining.definition());
                self.names.saver.request();
            }
        }
        let is_in_use = found.is_some_and(|id| self.name(id).members.iter().any(|it| it.scope == Scope::Replicated));
        let wanted = joining.wanted_streams();
        if !is_in_use && replicated != Some(false) && wanted.iter().all(|stream| streams.is_replicated(stream)) {
            streams
                .replicated_names()
                .filter(|stream| joining.reads(stream))
                .for_each(|it| _ = self.edit_registered(it));
        }
        Ok(())
    }

    fn may_edit(&self, old: &Definition, owner: Option<&str>) -> bool {
        let Joining { options, classes, user, .. } = self.joining;
        (old.classes, old.by_topic) == (classes, options.by_topic)
            && user.is_none_or(|user| {
                // Only the engine's own gateway gets here with a reserved group.
                owner.map_or(self.names.holders.is_reserved(&options.name), |owner| owner == user.name())
                    || user.may_subscribe(&old.filter)
            })
    }

    /// A condition that the gateway evaluates can change while the member for the replicated log is connected.
    fn may_edit_local(&self, id: NameId, is_unchanged: bool) -> bool {
        let name = self.name(id);
        name.members.iter().all(|member| is_unchanged && member.scope == Scope::Replicated)
            && name.is_of_bridge(self.names.runs.as_ref())
            && self.may_edit(&name.record.definition, name.record.owner.as_deref())
    }

    /// Returns the selection that the bridge requests. Its condition is `None` if that is unknown.
    fn selection(&self) -> BridgeSelection {
        let Joining { asked, options, .. } = self.joining;
        let claim = options.bridge.as_ref();
        let last = claim.and_then(|claim| claim.holder).and(self.names.edits.periods(&options.name).last());
        let condition = claim.and_then(|claim| claim.condition.as_deref()).or(asked.payload_filter.as_deref());
        let condition = condition.map(str::to_owned).or_else(|| last?.selection.condition.clone());
        BridgeSelection { filter: Some(asked.filter.to_string()), stream: asked.stream.clone(), condition }
    }

    /// Gives the leader's record of a replicated cursor the requested settings and a boundary, if that is allowed.
    fn edit_registered(&mut self, stream: &str) -> Option<()> {
        let joining @ Joining { asked, options, streams, .. } = self.joining;
        let claim = options.bridge.as_ref()?;
        let cluster = self.names.cluster.as_ref()?;
        let find = |kind| Some((kind, cluster.leader.registry()?.find(kind, &options.name, stream)?));
        let (kind, record) = joining.kind().then_other().into_iter().find_map(find)?;
        let old = &record.definition;
        // If this node's file lacks another node's edit, the join fails, so that the new topics' events wait.
        let knows_old = claim.known_filters.iter().any(|it| it == old.filter.as_str() || it.contains("${"));
        let is_outdated = claim.holder.is_some() && !knows_old && !asked.filter.covers(&old.filter);
        joining.check_owner(record.owner.as_deref()).ok()?;
        if is_outdated
            || record.is_held_elsewhere(cluster.node, self.now)
            || !self.may_edit(old, record.owner.as_deref())
        {
            return None;
        }
        let selection = self.selection();
        let end = streams.named(stream)?.end_offset();
        let overlap = match self.names.edits.periods(&options.name) {
            [earlier @ .., last] if !earlier.is_empty() && last.selection == selection => {
                // An edit at startup has no offset in a replicated stream, so both selections apply since then.
                let from = last
                    .from
                    .get(stream)
                    .copied()
                    .unwrap_or_else(|| cluster.leader.end_at_startup(streams.key_in_cluster(stream)).min(end));
                let until = earlier.iter().filter_map(|period| period.until.as_ref()?.get(stream)).max();
                // The same holds if another leader has made a later edit.
                let is_exact =
                    last.from.contains_key(stream) && record.spans().last().is_none_or(|span| span.from <= from);
                from..until.copied().filter(|_| is_exact).unwrap_or(end)
            }
            _ => end..end,
        };
        let key = CursorKey { name: options.name.clone(), kind, stream: stream.to_owned() };
        let registry = self.names.cluster.as_mut()?.leader.registry_mut()?;
        registry.select(&key, BridgeSelection { stream: None, ..selection }, overlap);
        registry.redefine(&key, joining.kind(), &joining.definition());
        Some(())
    }

    /// Records the selection that a bridge requests, and extends its name to the streams of new periods.
    pub(super) fn apply_periods(&mut self, id: NameId, joining: Joining<'_>) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let Some(claim) = &options.bridge else { return Ok(()) };
        let group = &options.name;
        if NameKind::ALL.iter().all(|kind| self.names.table.get(*kind, group).is_some_and(|name| name.is_stored())) {
            // Two bridges use this name, so the periods may be those of the other one.
            self.names.edits.forget(group);
        }
        let selection = self.selection();
        let Some(name) = self.names.table.change(id) else { return Ok(()) };
        let edits = &mut self.names.edits;
        if edits.periods(group).last().map(|it| &it.selection) != Some(&selection) && edits.finish_line(group).is_none()
        {
            if claim.holder.is_none() && name.has_backlog(streams) && edits.periods(group).len() >= PERIODS_MAX {
                return Err(Refusal::new(
                    "not_kept",
                    "the bridge has too many edits; let it catch up with the last one",
                ));
            }
            let edit = BridgeEdit { group: group.clone(), selection, ..BridgeEdit::default() };
            edits.add_boundary(Some(name), &edit, &streams.ends(false));
            self.names.saver.request();
        }
        let topics = |it: &Period| (it.selection.filter.clone(), it.selection.stream.clone());
        let is_new = |pair: &[Period]| !pair[1].is_applied && topics(&pair[0]) != topics(&pair[1]);
        if name.record.definition.filter != asked.filter || edits.periods(group).windows(2).any(is_new) {
            self.set_streams(id, joining)?;
        }
        let edits = &mut self.names.edits;
        let count = edits.periods(group).len();
        for period in edits.timelines.get_mut(group).into_iter().flat_map(|it| &mut it.periods[..count]) {
            edits.is_dirty |= !std::mem::replace(&mut period.is_applied, true);
        }
        Ok(())
    }

    /// Makes a name read the requested streams, and the others up to the last boundary.
    fn set_streams(&mut self, id: NameId, joining: Joining<'_>) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let periods = self.names.edits.periods(&options.name).to_vec();
        let wanted = joining.wanted_streams();
        let stored_until = self.names.layouts.stored_until(streams);
        // Each new period waits for the earlier records in the other streams, so that a rename keeps the lines in order.
        let keeps_order = options.bridge.as_ref().is_some_and(|claim| !claim.writes_ahead);
        let switches = periods.windows(2).filter(|pair| keeps_order && !pair[1].is_applied);
        let mut ends = vec![Offsets::new(); switches.clone().count()];
        for view in streams.views() {
            let stream = &*view.stream;
            let is_wanted = wanted.contains(&stream);
            let needs_stream = |Period { selection, from, is_applied, .. }: &Period| {
                let Some(Ok(filter)) = selection.filter.as_deref().map(TopicFilter::parse) else { return false };
                let has_moved =
                    offset_in(from, stream) < streams.end_at_startup(stream) && stored_until(stream, &filter).is_some();
                let has_topics = has_moved || streams.of_filter(&filter).contains(&stream);
                !is_applied && has_topics && selection.stream.as_ref().is_none_or(|only| only == stream)
            };
            for (ends, pair) in ends.iter_mut().zip(switches.clone()) {
                let end = pair[0].until.as_ref().filter(|_| !needs_stream(&pair[1])).unwrap_or(&pair[1].from);
                ends.insert(stream.to_owned(), offset_in(end, stream));
            }
            let start = match periods.iter().position(needs_stream) {
                _ if streams.is_replicated(stream) && !is_wanted => continue,
                Some(0) => Some(self.first_offset(view)?),
                found => found.map(|at| offset_in(&periods[at].from, stream)),
            };
            let Some(name) = self.names.table.names.get_mut(&id) else { continue };
            if !is_wanted && name.first().is_some_and(|first| first.stream == stream) {
                name.follow(Selection::default(), 0);
            } else if let Some(next) = start.filter(|_| name.cursor_in(stream).is_none()) {
                name.follow(Selection::default(), 0);
                self.names.layouts.add_cursor(name, stream, next, streams);
            }
            let Some(index) = name.cursor_in(stream).filter(|_| name.record.topics.is_some()) else { continue };
            let cursor = &mut name.cursors[index];
            let left_at = cursor.left_at.take();
            if let Some((_, start)) =
                left_at.zip(start).filter(|(end, start)| (*end..*start).contains(&cursor.pending.next()))
            {
                cursor.pending.set_next(start);
            }
            if !is_wanted {
                cursor.left_at = Some(left_at.filter(|_| start.is_none()).unwrap_or(view.end_offset()));
            }
        }
        if let Some(name) = self.names.table.names.get_mut(&id).filter(|name| name.record.topics.is_some()) {
            let topics = asked.stream.as_ref().and_then(|only| streams.routing().selection(only, &asked.filter));
            name.record.topics = Some(topics.unwrap_or_default());
            name.record.periods.extend(ends);
        }
        Ok(())
    }

    /// Returns the earlier selections of a name in one stream.
    fn spans(&mut self, id: NameId, stream: &str, scope: Scope) -> Vec<Span> {
        let Joining { asked, options, .. } = self.joining;
        if scope != Scope::Replicated {
            // Another kind of name can have the same group.
            let is_of_bridge = options.wants_runs || self.name(id).is_of_bridge(self.names.runs.as_ref());
            return if is_of_bridge { self.names.edits.spans(&options.name, stream) } else { Vec::new() };
        }
        if self.registered(stream).is_some_and(|record| record.spans().is_empty()) {
            // The leader has just registered the cursor, and must learn its condition before that changes.
            self.edit_registered(stream);
        }
        let mut spans = self.registered(stream).map(|record| record.spans().to_vec()).unwrap_or_default();
        spans.iter_mut().for_each(|span| span.selection.stream.clone_from(&asked.stream));
        spans
    }

    /// Gives a new member's cursors the filters of their earlier records, and the member their conditions.
    pub(super) fn select_earlier(&mut self, id: NameId, member: &Member, acceptance: &mut Acceptance) {
        let Joining { asked, options, user, .. } = self.joining;
        let is_bridge = options.bridge.is_some();
        for index in 0..self.name(id).cursors.len() {
            let cursor = &self.name(id).cursors[index];
            if !member.scope.covers(cursor) {
                continue;
            }
            let spans = self.spans(id, &cursor.stream.clone(), member.scope);
            let Some(cursor) = self.names.table.names.get_mut(&id).map(|name| &mut name.cursors[index]) else {
                continue;
            };
            let boundary = spans.iter().filter_map(|span| span.until).max().unwrap_or(0);
            let has_one_stream = spans.iter().all(|span| span.selection.stream == asked.stream);
            let tag = member.tag(cursor);
            cursor.selections.filters.clear();
            cursor.selections.forbidden.clear();
            for (at, Span { selection, from, until }) in spans.into_iter().enumerate() {
                let range = if at == 0 { 0 } else { from }..until.unwrap_or(boundary);
                let mut filter = TopicFilter::parse(selection.filter.as_deref().unwrap_or(asked.filter.as_str())).ok();
                filter.take_if(|_| {
                    !has_one_stream && selection.stream.as_ref().is_some_and(|only| *only != cursor.stream)
                });
                if let Some(old_filter) = filter.take_if(|it| user.is_some_and(|user| !user.may_subscribe(it))) {
                    if cursor.pending.position() < range.end {
                        tracing::warn!(
                            target: LOG_TARGET, name = options.name, stream = cursor.stream, %old_filter,
                            offset = cursor.pending.position(),
                            "a bridge's user may not read all of its old filter, so the new one also limits the events \
                             from this offset on"
                        );
                    }
                    filter = old_filter.intersection(&asked.filter);
                    cursor.selections.forbidden.push((range.clone(), old_filter));
                }
                if is_bridge && !range.is_empty() {
                    let text = filter.as_ref().map(TopicFilter::to_string);
                    acceptance.selections.push((
                        tag.offset(range.start)..tag.offset(range.end),
                        text,
                        selection.condition,
                    ));
                }
                cursor.selections.filters.extend(filter.map(|filter| (range, filter)));
            }
            if !has_one_stream {
                cursor.selects_from = cursor.selects_from.max(boundary);
            }
            let are_all_bridges = is_bridge && (!cursor.has_members() || cursor.selections.where_from > 0);
            cursor.selections.where_from = if are_all_bridges { boundary } else { 0 };
            if std::mem::replace(&mut cursor.selections.boundary, boundary) != boundary {
                cursor.close_readers();
            }
            if let Some(finish_line) = self.names.edits.finish_line(&options.name).filter(|_| is_bridge) {
                cursor.paused_at = Some(offset_in(finish_line, &cursor.stream));
            }
        }
    }
}
