//! Chooses the cursors of a name that is new on this node, and those that a member reads.

use std::sync::Arc;

use eventstream_core::runtime::clock::unix_now;
use eventstream_metrics::Counter;
use eventstream_names::SavedPosition;
use eventstream_names::lease::{Lease, Outcome};
use eventstream_names::registry::Record as Registered;
use eventstream_storage::log::View;
use eventstream_storage::{DEFAULT_STREAM, TopicFilter};

use super::super::cursor::{Cursor, Home, start};
use super::super::leasing::deleted;
use super::super::member::Scope;
use super::super::name::{Name, Record};
use super::super::table::NameId;
use super::super::{LOG_TARGET, no_such_stream};
use super::{Admission, Joining, Novelty, no_topics, not_leader};
use crate::frames::Refusal;
use crate::request::StartFrom;
use crate::routing::Selection;

/// The cursors that a new name needs.
#[derive(Default)]
struct Plan<'s> {
    /// Each stream with the offset to start at, and the one at which the topics have left it. The first must be local if any
    /// is. If it is a current stream, its events have the same positions for all names.
    cursors: Vec<(&'s str, u64, Option<u64>)>,
    /// The name's topics if it has several streams, and the offset from which they apply in the first one.
    topics: Option<(Selection, u64)>,
}

impl<'a> Admission<'a> {
    /// Returns the name's record in a replicated stream, if this node is the leader.
    pub(super) fn registered(&self, stream: &str) -> Option<&Registered> {
        self.names.registry()?.find(self.joining.kind(), &self.joining.options.name, stream)
    }

    /// Returns the name with all the cursors that the member will read.
    pub(super) fn find_or_create(&mut self, known: Option<NameId>) -> Result<(NameId, Scope, Novelty), Refusal> {
        let joining = self.joining;
        let is_stored = known.is_some_and(|id| self.name(id).is_stored());
        let plan = if is_stored || joining.replicated == Some(true) { Plan::default() } else { self.plan()? };
        let has_local_cursors = plan.cursors.iter().any(|(stream, ..)| !joining.streams.is_replicated(stream));
        let registered = self.check_registered(&plan, is_stored)?;
        if !is_stored && !has_local_cursors && self.names.registry().is_none() {
            return Err(not_leader(joining.streams.main_replicated()));
        }
        if known.is_none() && registered.is_none() {
            // The name would start in streams that do not get its events yet.
            if self.names.cluster.as_ref().is_some_and(|cluster| cluster.leader.is_moving_topics())
                && joining.wanted_streams().iter().any(|stream| joining.streams.is_replicated(stream))
            {
                let why = "a new subscription can be created once all cluster nodes have the same storage.streams";
                return Err(Refusal::new(super::NOT_LEADER, why));
            }
            let checked = self.names.check_capacity(joining.user);
            checked.inspect_err(|_| self.counters.add(Counter::SUBSCRIPTION_NAMES_REFUSED, 1))?;
        }
        let owner = registered.flatten().or(joining.user.map(|user| user.name().to_owned()));
        let record = || Record::new(joining.kind(), joining.options.name.clone(), owner, joining.definition());
        let id = known.unwrap_or_else(|| self.names.table.insert(Name::new(record())));
        let mut novelty = Novelty { has_local_cursors, has_probe: false };
        let scope = self.add_cursors(id, plan, &mut novelty).inspect_err(|_| {
            known.is_none().then(|| self.names.table.remove(id, &deleted()));
        })?;
        Ok((id, scope, novelty))
    }

    /// Compares the request with the leader's records that it concerns. Returns their owner, if there are any.
    fn check_registered(&self, plan: &Plan<'_>, is_stored: bool) -> Result<Option<Option<String>>, Refusal> {
        let mut owner = None;
        for stream in self.joining.streams.replicated_names().filter(|stream| self.joining.reads(stream)) {
            let Some(record) = self.registered(stream) else { continue };
            let is_planned = plan.cursors.iter().any(|(planned, ..)| *planned == stream);
            if is_planned || self.joining.replicated == Some(true) || (!is_stored && record.is_exclusive) {
                self.joining.check_owner(record.owner.as_deref())?;
                self.joining.check_definition(&record.definition, stream, true)?;
                owner = Some(record.owner.clone());
            }
        }
        Ok(owner)
    }

    fn add_cursors(&mut self, id: NameId, plan: Plan<'_>, novelty: &mut Novelty) -> Result<Scope, Refusal> {
        let Joining { asked, options, streams, .. } = self.joining;
        let has_journal = options.bridge.as_ref().is_some_and(|claim| claim.has_journal);
        let layouts = &mut self.names.layouts;
        let name = self.names.table.change(id).ok_or_else(no_topics)?;
        for (stream, next, left_at) in plan.cursors.into_iter().filter(|_| novelty.has_local_cursors) {
            if name.cursor_in(stream).is_none() {
                layouts.add_cursor(name, stream, next, streams);
                let Some(cursor) = name.cursors.last_mut() else { continue };
                cursor.left_at = left_at.filter(|_| cursor.is_local());
                cursor.created_ns = if has_journal { unix_now() } else { 0 };
            }
        }
        if let Some((topics, selects_from)) = plan.topics.filter(|_| novelty.has_local_cursors) {
            name.follow(topics, selects_from);
            name.record.periods = layouts.periods(&asked.filter, streams);
        }
        if novelty.has_local_cursors {
            self.apply_periods(id, self.joining)?;
            novelty.has_probe = self.add_probe(id);
        }
        let scope = self.choose_scope(id)?;
        if scope == Scope::Replicated {
            self.add_replicated_cursors(id)?;
        }
        Ok(scope)
    }

    /// Adds a cursor in a replicated stream that the topics have left, in case the leader has the name from that time.
    fn add_probe(&mut self, id: NameId) -> bool {
        let Joining { asked, streams, replicated, .. } = self.joining;
        let may_have = |stream: &&str| {
            let is_listed = self.registered(stream).is_some_and(|record| record.is_exclusive);
            self.name(id).cursor_in(stream).is_none()
                && (is_listed || self.names.layouts.have_left(&asked.filter, stream, streams))
        };
        let stream = streams.replicated_names().filter(|_| replicated.is_none()).find(may_have);
        let Some((stream, name)) = stream.zip(self.names.table.names.get_mut(&id)) else { return false };
        self.names.layouts.add_cursor(name, stream, 0, streams);
        true
    }

    /// Completes a name that is new on this node, once the leader has said whether it `is_known` in the cluster.
    pub(super) fn settle_novelty(&mut self, id: NameId, novelty: Novelty, is_known: bool) {
        let Joining { asked, streams, .. } = self.joining;
        let Some(name) = self.names.table.change(id).filter(|_| novelty.has_local_cursors) else { return };
        let is_absent = |cursor: &mut Cursor| cursor.lease().and_then(Lease::outcome) == Some(Outcome::Absent);
        if novelty.has_probe && name.cursors.pop_if(is_absent).is_none() {
            name.follow(Selection::default(), 0);
            name.record.periods = self.names.layouts.periods(&asked.filter, streams);
        }
        // The events that this node has stored since the name's creation must not be skipped.
        if is_known && matches!(asked.from, StartFrom::Live | StartFrom::Latest) {
            for cursor in name.cursors.iter_mut().filter(|cursor| cursor.is_local()) {
                let Some(view) = cursor.view(streams) else { continue };
                cursor.restart(&SavedPosition::at(view.last_epoch(), view.earliest().offset));
            }
        }
    }

    fn choose_scope(&mut self, id: NameId) -> Result<Scope, Refusal> {
        let joining @ Joining { asked, options, streams, .. } = self.joining;
        let is_edited = self.names.edits.periods(&options.name).iter().any(|it| it.selection.stream != asked.stream);
        let name = self.names.table.names.get_mut(&id).ok_or_else(no_topics)?;
        let first = name.first().map(|first| first.stream.clone());
        if joining.is_per_log() && streams.replicated_names().next().is_some() {
            // Topics that move between the logs need no cursor, because the bridge always requests both.
            let topics = first.as_ref().and_then(|first| streams.routing().selection(first, &asked.filter));
            if first.is_some() && joining.replicated == Some(false) {
                name.follow(topics.filter(|_| joining.wanted_streams().len() > 1).unwrap_or_default(), u64::MAX);
            }
            name.record.is_per_log = true;
        }
        let Some(first) = first.filter(|_| joining.replicated != Some(true)) else { return Ok(Scope::Replicated) };
        let is_pinned = asked.stream.as_ref() == Some(&first) && streams.routing().has(&first);
        let pins_followers = is_pinned && name.record.topics.is_some();
        if !std::mem::replace(&mut name.record.is_pinned, pins_followers) && pins_followers {
            tracing::warn!(
                target: LOG_TARGET, name = options.name, stream = first,
                "topics of a subscription have moved, but its client requests only their old stream; remove `stream` \
                 from the subscription to receive them"
            );
        }
        match name.is_replicated(streams) {
            _ if is_pinned => Ok(Scope::FirstStream { finishes_others: is_edited }),
            true if name.has_backlog(streams) => Ok(Scope::Local),
            true if joining.is_per_log() => Err(no_topics()),
            true => Ok(Scope::Replicated),
            false if name.record.is_per_log || joining.is_per_log() => Ok(Scope::Local),
            false => Ok(Scope::All),
        }
    }

    /// Gives a name the cursors for a member of only the replicated streams.
    fn add_replicated_cursors(&mut self, id: NameId) -> Result<(), Refusal> {
        let joining @ Joining { asked, options, streams, .. } = self.joining;
        let name = self.name(id);
        let Some(registry) = self.names.registry() else {
            // The leader must know the name before its members are sent there.
            let is_unregistered =
                name.replicated_cursors().filter_map(Cursor::lease).any(|lease| lease.stamp.is_none());
            let is_following = is_unregistered && !name.record.is_per_log;
            return if is_following { Ok(()) } else { Err(not_leader(streams.main_replicated())) };
        };
        let current = joining.wanted_streams();
        let mut starts = Vec::new();
        // A name from before a move has missed nothing in a stream that its topics have entered.
        let has_record =
            streams.replicated_names().any(|stream| joining.reads(stream) && self.registered(stream).is_some());
        let first_offset =
            |view: &Arc<View>| if has_record { Ok(view.earliest().offset) } else { self.first_offset(view) };
        for view in streams.replicated_names().filter(|stream| joining.reads(stream)).filter_map(|it| streams.named(it))
        {
            let record = self.registered(&view.stream);
            let cursor = name.cursor_in(&view.stream).map(|index| &name.cursors[index]);
            // The local part of a bridge outlasts the deletion of the replicated one.
            let stamp = cursor.and_then(|cursor| cursor.lease()?.stamp);
            let is_deleted = name.record.is_per_log && stamp.is_some_and(|stamp| registry.is_deleted(stamp, record));
            let had_topics = || {
                streams.of_filter(&asked.filter).iter().any(|other| {
                    self.names
                        .layouts
                        .earlier(asked, other, streams)
                        .iter()
                        .any(|(earlier, _)| earlier.stream == view.stream)
                })
            };
            let is_wanted =
                record.is_some() || asked.stream.is_some() || current.contains(&&*view.stream) || had_topics();
            if is_wanted && cursor.is_none() && record.is_none() && options.bridge.is_none() && name.is_stored() {
                return joining.check_definition(
                    &name.record.definition,
                    name.first().map_or("", |it| &it.stream),
                    false,
                );
            }
            let has_journal = options.bridge.as_ref().is_some_and(|claim| claim.has_journal);
            let created_ns =
                record.map_or_else(|| if has_journal { unix_now() } else { 0 }, |record| record.created_ns);
            let next = (is_wanted && (cursor.is_none() || is_deleted))
                .then(|| record.map_or_else(|| first_offset(view), |it| Ok(it.position.next)));
            starts.push((view, next.transpose()?, record.map(|record| registry.stamp(record)), created_ns));
        }
        let name = self.names.table.change(id).ok_or_else(no_topics)?;
        for (view, next, stamp, created_ns) in starts {
            if let Some(next) = next.filter(|_| name.cursor_in(&view.stream).is_none()) {
                self.names.layouts.add_cursor(name, &view.stream, next, streams);
            }
            let Some(cursor) = name.cursors.iter_mut().find(|cursor| cursor.stream == view.stream) else { continue };
            cursor.created_ns = created_ns;
            if let Some(next) = next {
                cursor.restart(&SavedPosition::at(view.last_epoch(), next));
                cursor.home = Home::Leased(Box::new(Lease::new(stamp)));
            }
        }
        if name.spans_replicated_streams() && name.members.is_empty() {
            name.record.periods = self.names.layouts.periods(&asked.filter, streams);
        }
        name.replicated_cursors().next().map(drop).ok_or_else(no_topics)
    }

    fn plan(&self) -> Result<Plan<'a>, Refusal> {
        let joining @ Joining { asked, options, streams, .. } = self.joining;
        let mut current = joining.wanted_streams();
        // A separate gateway's keys for replicated events would differ between the nodes, so it reads those only by
        // themselves.
        if options.wants_runs && current.iter().any(|stream| !streams.is_replicated(stream)) {
            current.retain(|stream| !streams.is_replicated(stream));
        }
        match (&asked.stream, &asked.from) {
            (Some(stream), _) | (None, StartFrom::At { stream, .. }) => self.plan_one(stream),
            _ if current.len() > 1 || joining.is_per_log() => self.plan_several(&current),
            _ => self.plan_one(current.pop().unwrap_or(DEFAULT_STREAM)),
        }
    }

    /// Plans a name for one current stream, and for the records that its topics have left in others.
    fn plan_one(&self, stream: &'a str) -> Result<Plan<'a>, Refusal> {
        let Joining { asked, options, streams, .. } = self.joining;
        let next = self.first_offset(streams.named(stream).ok_or_else(|| no_such_stream(stream))?)?;
        let earlier =
            if asked.stream.is_none() { self.names.layouts.earlier(asked, stream, streams) } else { Vec::new() };
        if options.wants_runs && !earlier.is_empty() {
            tracing::warn!(
                target: LOG_TARGET, name = options.name,
                "a new subscription receives events from before its topics moved, with other keys than older names got. \
                 A target that already has them stores them again; to skip them, start at a time, or set `stream`"
            );
        }
        let topics = streams.routing().selection(stream, &asked.filter).unwrap_or_default();
        let topics = (!earlier.is_empty()).then_some((topics, u64::MAX));
        let mut cursors = Vec::from_iter(earlier.into_iter().map(|(view, it)| (&*view.stream, it.start, Some(it.end))));
        cursors.insert(if streams.is_replicated(stream) { cursors.len() } else { 0 }, (stream, next, None));
        Ok(Plan { cursors, topics })
    }

    fn plan_several(&self, current: &[&'a str]) -> Result<Plan<'a>, Refusal> {
        let joining @ Joining { asked, streams, .. } = self.joining;
        let earlier =
            streams.of_filter(&asked.filter).into_iter().flat_map(|it| self.names.layouts.earlier(asked, it, streams));
        let mut left = Vec::from_iter(
            earlier.map(|(view, _)| &*view.stream).filter(|it| joining.reads(it) && !current.contains(it)),
        );
        left.sort_unstable();
        left.dedup();
        let mut cursors = Vec::new();
        // Reversed, so that the default stream is the first, as it is for other names.
        for view in current.iter().rev().chain(&left).filter_map(|stream| streams.named(stream)) {
            cursors.push((
                &*view.stream,
                self.first_offset(view)?,
                left.contains(&&*view.stream).then(|| view.end_offset()),
            ));
        }
        if cursors.is_empty() {
            return Err(no_topics());
        }
        Ok(Plan { topics: (cursors.len() > 1 || current.is_empty()).then(Default::default), cursors })
    }

    /// Returns the offset at which a new cursor starts.
    pub(super) fn first_offset(&self, view: &Arc<View>) -> Result<u64, Refusal> {
        let Joining { asked, options, classes, streams, .. } = self.joining;
        let start = |from| start(from, &asked.filter, classes, view);
        let Some(claim) = &options.bridge else { return start(&asked.from) };
        let former = claim.former_filter.as_ref().and_then(|former| TopicFilter::parse(former).ok());
        let is_this_log = |name: &&str| streams.is_replicated(name) == streams.is_replicated(&view.stream);
        // Such a bridge is not new, but its position is in the other log.
        let has_moved = former.is_some_and(|former| !streams.of_filter(&former).iter().any(is_this_log));
        if !has_moved && asked.from != StartFrom::Latest {
            return start(&asked.from);
        }
        let added = claim.holder.and(self.names.edits.periods(&options.name).first()).filter(|_| !has_moved);
        let since = claim.since_ns.map_or(StartFrom::Live, StartFrom::Time);
        added.and_then(|period| period.from.get(&view.stream)).map_or_else(|| start(&since), |boundary| Ok(*boundary))
    }
}
