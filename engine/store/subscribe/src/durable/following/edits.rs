//! Keeps a bridge's position when its filter, `where`, stream or kind of subscription changes.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a consumer changes only while it has no members. If a crash loses the change, the bridge's next
//!   request makes it again.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_storage::TopicFilter;
use eventstream_storage::log::{Item, Start, View};

use super::super::consumer::{Consumer, start};
use super::super::delivery::CYCLE_RECORDS;
use super::super::pending::PendingDeliveries;
use super::super::{DurableConsumers, Joining, NameKind, name_of};
use super::{Follower, LOG_TARGET};
use crate::frames::Refusal;
use crate::request::{BridgeClaim, StartFrom, Subscribe};

/// Limits a scan of the records that the old filter has passed, because all subscribers wait for it.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// Age beyond which an earlier leader may have applied the same change, and delivered the records since then.
const RECENT_CHANGE_NS: u64 = 30_000_000_000;

impl Joining<'_> {
    /// Returns the end that a stream had when the bridge's filter was set.
    pub(super) fn change_offset(&self, index: usize) -> Result<u64, Refusal> {
        let since_ns = self.options.bridge.as_ref().and_then(|claim| claim.since_ns);
        let asked = Subscribe { from: since_ns.map_or(StartFrom::Live, StartFrom::Time), ..self.asked.clone() };
        start(&asked, self.classes, self.streams, index)
    }
}

impl DurableConsumers {
    /// Gives the bridge's consumer the requested settings, if that is allowed. Otherwise, the join fails as usual.
    pub(super) fn apply_edits(
        &mut self,
        joining: &Joining<'_>,
        claim: &BridgeClaim,
        now: Nanos,
    ) -> Result<(), Refusal> {
        let (Joining { asked, streams, .. }, kind) = (joining, joining.kind());
        if asked.stream.as_ref().is_some_and(|stream| streams.find(stream).is_none()) {
            // The join fails, and must leave the position as it is.
            return Ok(());
        }
        let found = [kind, NameKind::Group, NameKind::Durable].into_iter().find_map(|kind| self.known(joining, kind));
        let Some(id) = found.filter(|id| self.may_edit(*id, joining)) else { return Ok(()) };
        let (old, condition) = (&self.consumers[&id], asked.payload_filter.as_deref());
        let knows_old = claim.known_filters.iter().any(|it| it == old.filter.as_str() || it.contains("${"));
        if old.is_shared && claim.holder.is_some() && !knows_old && !asked.filter.covers(&old.filter) {
            // This node's file lacks another node's edit. The join fails, so that the new topics' events wait.
            return Ok(());
        }
        let has_new_topics =
            old.filter != asked.filter || (claim.former_filter.is_some() && self.has_other_streams(id, joining));
        if !has_new_topics && old.kind == kind && old.payload_filter.as_deref() == condition {
            return Ok(());
        }
        let old_name @ (old_kind, is_shared, _) = name_of(old);
        let name = &joining.options.name;
        let is_recent = claim.since_ns > Some(unix_now().saturating_sub(RECENT_CHANGE_NS));
        // The old subscription has continued to read while the gateway stopped it. After two quick edits, its filter can
        // be the one between them.
        let has_overrun = claim.former_filter.as_deref().is_some_and(|former| match is_shared {
            true => former == old.filter.as_str() && is_recent,
            false => former == old.filter.as_str() || (knows_old && is_recent),
        });
        let mut starts = Vec::new();
        for stream in joining.wanted_streams() {
            starts.extend(streams.find(stream).map(|it| joining.change_offset(it)).transpose()?.map(|at| (stream, at)));
        }
        if let Some(store) = self.store.as_mut().filter(|_| !is_shared) {
            store.set_filter(kind, name, condition).map_err(|error| Refusal::new("not_kept", error.to_string()))?;
        }
        tracing::info!(target: LOG_TARGET, name, filter = %asked.filter, "a changed bridge continues at its position");
        for part in self.local_parts(id).iter().filter_map(|part| self.consumers.get(part)) {
            if let Some(view) = streams.named(&part.stream) {
                self.exclusions.check_backlog(part, view, &asked.filter);
            }
        }
        self.exclusions.check_unapplied(&self.consumers[&id], joining, claim);
        if has_new_topics && !is_shared {
            self.set_streams(id, joining, &starts);
        }
        for part in self.parts(id) {
            let Some(part) = self.consumers.get_mut(&part) else { continue };
            let changed_at = starts.iter().find(|(stream, _)| has_overrun && *stream == part.stream);
            if let Some(view) = streams.named(&part.stream)
                && (!part.filter.covers(&asked.filter) || part.payload_filter.as_deref() != condition)
                && part.rewind(view, &asked.filter, changed_at.map_or(u64::MAX, |(_, offset)| *offset)).is_none()
            {
                tracing::warn!(target: LOG_TARGET, name, stream = part.stream, offset = part.pending.next(),
                    "cannot reread a bridge's backlog in time; its new topics start at this offset");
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
        self.have_owners_changed |= !is_shared && self.consumers[&id].owner.is_some();
        (self.following.is_dirty, self.save_due) = (true, Some(now));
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

    /// Returns whether the consumer would receive new records from other streams than the requested ones.
    fn has_other_streams(&self, id: u32, joining: &Joining<'_>) -> bool {
        let (wanted, follower) = (joining.wanted_streams(), self.following.followers.get(&id));
        let all = self.local_parts(id).into_iter().map(|part| &*self.consumers[&part].stream);
        let open = all.filter(|stream| follower.is_none_or(|follower| !follower.left_at.contains_key(*stream)));
        !wanted.is_empty() && BTreeSet::from_iter(open) != BTreeSet::from_iter(wanted)
    }

    /// Makes a local consumer read all matching topics in these streams. New ones start at the given offsets.
    fn set_streams(&mut self, id: u32, Joining { asked, options, streams, .. }: &Joining<'_>, starts: &[(&str, u64)]) {
        if !matches!(starts, [(only, _)] if *only == self.consumers[&id].stream) {
            self.make_follower(id, Follower::default());
        }
        for (stream, next) in starts {
            if self.part_in(id, stream).is_none() {
                self.set_part(id, self.starting_at(id, stream, *next, streams), streams);
            }
        }
        let replicated = streams.replicated_name();
        let (replica, stored_until) = (replicated.and_then(|it| self.part_in(id, it)), self.stored_until(streams));
        let Some(follower) = self.following.followers.get_mut(&id) else { return };
        let selection = asked.stream.as_ref().and_then(|only| streams.routing().selection(only, &asked.filter));
        follower.selection = selection.unwrap_or_default();
        if options.bridge.as_ref().is_some_and(|claim| claim.holder.is_none()) {
            follower.leader_part = replica.filter(|_| matches!(starts, [(only, _)] if Some(*only) == replicated));
        }
        for part in follower.parts.iter().filter(|part| Some(**part) != replica) {
            let Some(part) = self.consumers.get_mut(part) else { continue };
            part.moved.iter_mut().for_each(|moved| moved.selection = Arc::new(follower.selection.clone()));
            let end = streams.named(&part.stream).map_or(0, |view| view.end_offset());
            // Topics that have moved away may have left a backlog.
            let has_history = stored_until(&part.stream, &asked.filter).is_some();
            match starts.iter().find(|(stream, _)| *stream == part.stream) {
                Some((_, next)) => {
                    if follower.left_at.remove(&part.stream).is_some_and(|at| !has_history || part.pending.next() >= at)
                    {
                        part.pass_to(*next);
                    }
                }
                None => {
                    follower.left_at.entry(part.stream.clone()).or_insert(end);
                    if !has_history {
                        part.pending = PendingDeliveries::new(part.by_topic, end, []);
                    }
                }
            }
        }
    }
}

impl Consumer {
    /// Goes back for the records that only `filter` matches: those from `changed_at` on, and those among the backlog
    /// after the last acknowledged record. Returns `None`, and changes nothing, if it cannot read them.
    fn rewind(&mut self, view: &Arc<View>, filter: &TopicFilter, changed_at: u64) -> Option<()> {
        let mut next = self.pending.position().min(changed_at);
        scan(view, &self.filter, next..self.pending.next(), |offset, _| {
            next = if self.pending.is_open(offset) { next } else { offset + 1 };
        })?;
        let mut undone = Vec::from_iter(self.pending.undone().filter(|(offset, _)| *offset < next));
        scan(view, filter, changed_at..next, |offset, topic| {
            undone.extend((!self.filter.matches(topic) && !self.pending.is_open(offset)).then_some((offset, 0)));
        })?;
        undone.sort_unstable();
        self.pending = PendingDeliveries::new(self.by_topic, next, undone);
        Some(())
    }
}

/// Calls `visit` with the offset and the topic of each matching record.
fn scan(view: &Arc<View>, filter: &TopicFilter, offsets: Range<u64>, mut visit: impl FnMut(u64, &[u8])) -> Option<()> {
    if offsets.is_empty() {
        return Some(());
    }
    let mut reader = view.reader(Start::At(view.position(offsets.start)), Some(filter.clone())).ok()?;
    let deadline = Instant::now() + SCAN_TIMEOUT;
    while reader.offset() < offsets.end && Instant::now() < deadline {
        if let Some(Item::Record(record)) = reader.read_before(offsets.end.min(reader.offset() + CYCLE_RECORDS)).ok()? {
            visit(record.offset, record.event().topic_bytes());
        }
    }
    (reader.offset() >= offsets.end).then_some(())
}
