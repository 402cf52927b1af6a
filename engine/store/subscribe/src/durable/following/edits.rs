//! Keeps a bridge's position when its filter, `where`, stream or kind of subscription changes.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a consumer changes only while it has no members. If a crash loses the change, the bridge's next
//!   request makes it again.

use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::TopicFilter;

use super::super::consumer::Consumer;
use super::super::{DurableConsumers, Joining, NameKind, name_of};
use super::boundaries::{BridgeEdit, BridgeSelection, Offsets, Period, offset_in};
use super::{Follower, LOG_TARGET, STANDBY};
use crate::frames::{Acceptance, Refusal};
use crate::request::BridgeClaim;

/// Number of periods beyond which a separate gateway must deliver its backlog before the next edit.
const PERIODS_MAX: usize = 256;

impl DurableConsumers {
    /// Gives the bridge's consumer the requested settings, if that is allowed. Otherwise, the join fails as usual.
    pub(super) fn apply_edits(
        &mut self,
        joining: &Joining<'_>,
        claim: &BridgeClaim,
        now: Nanos,
    ) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let kinds = [joining.kind(), NameKind::Group, NameKind::Durable];
        let found = kinds.into_iter().find_map(|kind| self.known(joining, kind));
        let timeline = self.following.timelines.get_mut(&options.name);
        let edited_ns = timeline.as_ref().and_then(|it| Some(it.since_ns? - u64::from(it.is_finishing)));
        if let Some(timeline) = timeline.filter(|_| claim.holder.is_none() || claim.since_ns > edited_ns) {
            // Another gateway continues the removed bridge.
            timeline.is_finishing = false;
        }
        if (claim.holder.is_some() && claim.since_ns < edited_ns)
            || self.periods(&options.name).iter().rev().skip(1).any(|period| period.until.is_none())
            || found.is_some_and(|id| self.consumers[&id].paused_at.is_some())
        {
            return Err(Refusal::new(STANDBY, "an edit of the bridge is taking effect"));
        }
        if asked.stream.as_ref().is_some_and(|stream| streams.find(stream).is_none()) {
            // The join fails, and must leave the position as it is.
            return Ok(());
        }
        let Some(id) = found.filter(|id| self.may_edit(*id, joining)) else { return Ok(()) };
        let old = &self.consumers[&id];
        let knows_old = claim.known_filters.iter().any(|it| it == old.filter.as_str() || it.contains("${"));
        if old.is_shared && claim.holder.is_some() && !knows_old && !asked.filter.covers(&old.filter) {
            // This node's file lacks another node's edit. The join fails, so that the new topics' events wait.
            return Ok(());
        }
        let old_name @ (old_kind, is_shared, _) = name_of(old);
        let name = &options.name;
        let kind = joining.kind();
        let condition = asked.payload_filter.as_deref();
        let is_unchanged = old.filter == asked.filter && old.kind == kind && old.payload_filter.as_deref() == condition;
        self.apply_periods(id, joining)?;
        if is_unchanged {
            return Ok(());
        }
        if let Some(store) = self.store.as_mut().filter(|_| !is_shared) {
            store.set_filter(kind, name, condition).map_err(|error| Refusal::new("not_kept", error.to_string()))?;
        }
        tracing::info!(target: LOG_TARGET, name, filter = %asked.filter, "a changed bridge continues at its position");
        for part in self.parts(id) {
            let Some(part) = self.consumers.get_mut(&part) else { continue };
            if let Some(view) = streams.named(&part.stream).filter(|_| is_shared) {
                let from = std::mem::replace(&mut part.selections.boundary, view.end_offset());
                part.selections.filters.push((from..part.selections.boundary, part.filter.clone()));
            }
            (part.kind, part.filter, part.is_dirty) = (kind, asked.filter.clone(), true);
            part.payload_filter = condition.map(str::to_owned);
        }
        self.ids.remove(&old_name);
        self.ids.insert((kind, is_shared, old_name.2), id);
        if let Some(cluster) = self.cluster.as_mut().filter(|_| is_shared && old_kind != kind) {
            cluster.delete(old_kind, name);
            cluster.keep(kind, name);
        }
        self.following.followers.entry(id).and_modify(|follower| follower.is_edited = true);
        self.have_owners_changed |= !is_shared && self.consumers[&id].has_owner_entry();
        self.save_moves_soon();
        self.save_if_due(now);
        Ok(())
    }

    fn may_edit(&self, id: u32, joining: &Joining<'_>) -> bool {
        let consumer @ Consumer { owner, filter, stream, .. } = &self.consumers[&id];
        let fits = match consumer.is_shared {
            true => joining.wanted_streams().iter().all(|wanted| wanted == stream),
            false => self.parts(id).iter().any(|part| self.is_of_bridge(&self.consumers[part])),
        };
        fits && consumer.pending.members().is_empty()
            && (consumer.classes, consumer.by_topic) == (joining.classes, joining.options.by_topic)
            && joining.user.is_none_or(|user| {
                // Only the engine's own gateway gets here with a reserved group.
                owner.as_deref().map_or(self.holders.is_reserved(&consumer.name), |owner| owner == user.name())
                    || user.may_subscribe(filter)
            })
    }

    /// Records the selection that a bridge requests, and extends its local consumer to the streams of new periods.
    pub(in super::super) fn apply_periods(&mut self, id: u32, joining: &Joining<'_>) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let Some(claim) = options.bridge.as_ref().filter(|_| !self.consumers[&id].is_shared) else { return Ok(()) };
        let name = &options.name;
        if [NameKind::Group, NameKind::Durable].iter().all(|kind| self.known(joining, *kind).is_some()) {
            // Two bridges use this name, so the periods may be those of the other one.
            self.following.timelines.remove(name);
        }
        let last = self.periods(name).last().map(|period| &period.selection);
        let condition = claim.condition.as_deref().or(asked.payload_filter.as_deref()).map(str::to_owned);
        let condition = condition.or_else(|| claim.holder.and(last)?.condition.clone());
        let selection =
            BridgeSelection { filter: Some(asked.filter.to_string()), stream: asked.stream.clone(), condition };
        let is_finishing = self.following.timelines.get(name).is_some_and(|timeline| timeline.is_finishing);
        if last != Some(&selection) && !is_finishing {
            let is_behind = self.list_one(id, streams).lag > Some(0);
            if claim.holder.is_none() && is_behind && self.periods(name).len() >= PERIODS_MAX {
                return Err(Refusal::new(
                    "not_kept",
                    "the bridge has too many edits; let it catch up with the last one",
                ));
            }
            let edit = BridgeEdit { group: name.clone(), selection, ..BridgeEdit::default() };
            self.add_boundary(Some(id), &edit, &streams.ends(false));
            self.save_due = Some(0);
        }
        let topics = |it: &Period| (it.selection.filter.clone(), it.selection.stream.clone());
        let is_new = |pair: &[Period]| !pair[1].is_applied && topics(&pair[0]) != topics(&pair[1]);
        if self.consumers[&id].filter != asked.filter || self.periods(name).windows(2).any(is_new) {
            self.set_streams(id, joining)?;
        }
        let count = self.periods(name).len();
        for period in self.following.timelines.get_mut(name).into_iter().flat_map(|it| &mut it.periods[..count]) {
            self.following.is_dirty |= !std::mem::replace(&mut period.is_applied, true);
        }
        Ok(())
    }

    /// Makes a local consumer read the requested streams, and the others up to the last boundary.
    fn set_streams(&mut self, id: u32, joining: &Joining<'_>) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let periods = self.periods(&options.name).to_vec();
        let wanted = joining.wanted_streams();
        let stored_until = self.stored_until(streams);
        // Each new period waits for the earlier records in the other streams, so that a rename keeps the lines in order.
        let keeps_order = options.bridge.as_ref().is_some_and(|claim| !claim.writes_ahead);
        let switches = periods.windows(2).filter(|pair| keeps_order && !pair[1].is_applied);
        let mut barriers = vec![Offsets::new(); switches.clone().count()];
        for view in &self.following.views.clone() {
            let stream = &*view.stream;
            let is_wanted = wanted.contains(&stream);
            let needs_stream = |Period { selection, from, is_applied, .. }: &Period| {
                let Some(Ok(filter)) = selection.filter.as_deref().map(TopicFilter::parse) else { return false };
                let has_moved =
                    offset_in(from, stream) < streams.end_at_startup(stream) && stored_until(stream, &filter).is_some();
                let has_topics = has_moved || streams.of_filter(&filter).contains(&stream);
                !is_applied && has_topics && selection.stream.as_ref().is_none_or(|only| only == stream)
            };
            for (barrier, pair) in barriers.iter_mut().zip(switches.clone()) {
                let end = pair[0].until.as_ref().filter(|_| !needs_stream(&pair[1])).unwrap_or(&pair[1].from);
                barrier.insert(stream.to_owned(), offset_in(end, stream));
            }
            let start = match periods.iter().position(needs_stream) {
                _ if streams.is_replicated(stream) && !is_wanted => continue,
                Some(0) => Some(self.first_offset(joining, view)?),
                found => found.map(|at| offset_in(&periods[at].from, stream)),
            };
            if self.consumers[&id].stream == stream && !is_wanted {
                self.make_follower(id, Follower::default());
            } else if let Some(next) = start.filter(|_| self.part_in(id, stream).is_none()) {
                self.make_follower(id, Follower::default());
                self.start_part(id, stream, next, streams);
            }
            let part = self.part_in(id, stream).and_then(|part| self.consumers.get_mut(&part));
            let Some((part, follower)) = part.zip(self.following.followers.get_mut(&id)) else { continue };
            let left_at = follower.left_at.remove(stream);
            if let Some((_, start)) =
                left_at.zip(start).filter(|(end, start)| (*end..*start).contains(&part.pending.next()))
            {
                part.pass_to(start);
            }
            if !is_wanted {
                follower
                    .left_at
                    .insert(stream.to_owned(), left_at.filter(|_| start.is_none()).unwrap_or(view.end_offset()));
            }
        }
        let replica = streams.replicated_name().filter(|it| wanted == [*it]).and_then(|it| self.part_in(id, it));
        let Some(follower) = self.following.followers.get_mut(&id) else { return Ok(()) };
        let selection = asked.stream.as_ref().and_then(|only| streams.routing().selection(only, &asked.filter));
        follower.selection = selection.unwrap_or_default();
        follower.barriers.extend(barriers);
        if options.bridge.as_ref().is_some_and(|claim| claim.holder.is_none()) {
            follower.leader_part = replica;
        }
        for (_, part) in self.consumers.iter_mut().filter(|(part, _)| follower.parts.contains(part)) {
            part.moved.iter_mut().for_each(|moved| moved.selection = Arc::new(follower.selection.clone()));
        }
        Ok(())
    }

    /// Gives a local part the filters of its earlier records, and a new member their conditions.
    pub(in super::super) fn select_earlier(&mut self, id: u32, joining: &Joining<'_>, joined: &mut Acceptance) {
        let Joining { asked, options, user, .. } = joining;
        let periods = self.periods(&options.name).to_vec();
        // Another kind of consumer can have the same name.
        let periods = if options.wants_runs || self.is_of_bridge(&self.consumers[&id]) { &periods[..] } else { &[] };
        let Some(part) = self.consumers.get_mut(&id).filter(|part| !part.is_shared) else { return };
        let until = |period: &Period| period.until.as_ref().map(|until| offset_in(until, &part.stream));
        let boundary = periods.iter().filter_map(until).max().unwrap_or(0);
        let has_one_stream = periods.iter().all(|period| period.selection.stream == asked.stream);
        let is_bridge = options.bridge.is_some();
        let tag = part.tag();
        part.selections.filters.clear();
        for (index, period @ Period { selection, from, .. }) in periods.iter().enumerate() {
            let range = if index == 0 { 0 } else { offset_in(from, &part.stream) }..until(period).unwrap_or(boundary);
            let mut filter = TopicFilter::parse(selection.filter.as_deref().unwrap_or(asked.filter.as_str())).ok();
            if let Some(old_filter) = filter.take_if(|it| user.is_some_and(|user| !user.may_subscribe(it))) {
                if part.pending.position() < range.end {
                    tracing::warn!(target: LOG_TARGET, name = options.name, stream = part.stream, %old_filter, offset = part.pending.position(),
                        "a bridge's user may not read all of its old filter, so the new one also limits the events from this offset on");
                }
                filter = old_filter.intersection(&asked.filter);
            }
            filter.take_if(|_| !has_one_stream && selection.stream.as_ref().is_some_and(|only| *only != part.stream));
            if is_bridge && !range.is_empty() {
                let text = filter.as_ref().map(TopicFilter::to_string);
                joined.selections.push((
                    tag.offset(range.start)..tag.offset(range.end),
                    text,
                    selection.condition.clone(),
                ));
            }
            part.selections.filters.extend(filter.map(|filter| (range, filter)));
        }
        if let Some(moved) = part.moved.as_mut().filter(|_| !has_one_stream) {
            moved.selects_from = moved.selects_from.max(boundary);
        }
        let are_all_bridges = is_bridge && (part.pending.members().is_empty() || part.selections.where_from > 0);
        part.selections.where_from = if are_all_bridges { boundary } else { 0 };
        part.selections.boundary = boundary;
    }
}
