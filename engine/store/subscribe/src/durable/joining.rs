//! Adds a member to a durable subscription or consumer group, creating it if the name is new.

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::DEFAULT_STREAM;

use super::consumer::Consumer;
use super::owners::KINDS;
use super::pending::{Key, Member};
use super::shared::{Cluster, not_leader};
use super::store::NameKind;
use super::{DurableConsumers, no_such_stream, truncated};
use crate::Permissions;
use crate::filter::MeteredFilter;
use crate::frames::{Acceptance, Refusal};
use crate::reading::Streams;
use crate::request::{ConsumerOptions, StartFrom, Subscribe};

/// A request to join a durable subscription or consumer group.
pub struct Joining<'a> {
    pub asked: &'a Subscribe,
    /// The request's compiled `where` filter.
    pub filter: Option<&'a MeteredFilter>,
    pub options: &'a ConsumerOptions,
    pub classes: [bool; 3],
    pub streams: &'a Streams,
    /// The client's user, or `None` if the client has full access.
    pub user: Option<&'a dyn Permissions>,
}

impl Joining<'_> {
    pub(super) const fn kind(&self) -> NameKind {
        if self.options.is_group { NameKind::Group } else { NameKind::Durable }
    }

    /// Returns whether the request is for the replicated log, or `None` if it leaves that open.
    pub(super) fn wants_replicated(&self) -> Option<bool> {
        let stream = self.asked.stream.as_ref().filter(|stream| self.streams.find(stream).is_some());
        stream.map(|stream| self.streams.is_replicated(stream)).or_else(|| self.options.bridge.as_ref()?.replicated)
    }

    /// Returns the first stream of a new consumer that does not specify one. If the request has a start position, this is
    /// that position's stream. Otherwise, the stream is chosen from the topic filter.
    fn stream_of_filter(&self) -> &str {
        match &self.asked.from {
            StartFrom::At { stream, .. } => stream,
            _ => self.first_streams().pop().unwrap_or(DEFAULT_STREAM),
        }
    }

    /// Checks that the request is compatible with an existing consumer. `has_stream` is whether the consumer reads
    /// the requested stream.
    pub(super) fn check(&self, consumer: &Consumer, has_stream: bool) -> Result<(), Refusal> {
        let Self { asked, options, classes, .. } = self;
        let is_same = consumer.filter == asked.filter
            && consumer.classes == *classes
            && has_stream
            && consumer.by_topic == options.by_topic;
        let code = if options.is_group { "group_mismatch" } else { "durable_mismatch" };
        if !is_same {
            let message = format!(
                "{} `{}` already exists with a different filter, key, stream or set of classes: its filter is \
                 `{}` and its stream is `{}`",
                consumer.kind.as_str(),
                consumer.name,
                consumer.filter,
                consumer.stream
            );
            return Err(Refusal::new(code, message));
        }
        if consumer.payload_filter.as_deref() != asked.payload_filter.as_deref() {
            let stored = consumer.payload_filter.as_ref().map_or("none".to_owned(), |text| format!("{text:?}"));
            let message = format!(
                "{} `{}` already exists with a different `where` ({stored}); use the same text, or another name",
                consumer.kind.as_str(),
                consumer.name
            );
            return Err(Refusal::new(code, message));
        }
        if !options.is_group && !consumer.pending.members().is_empty() {
            let message = format!("the durable subscription `{}` is in use by another connection", consumer.name);
            return Err(Refusal::new(IN_USE, message));
        }
        Ok(())
    }
}

/// The error code for a durable subscription that another connection holds.
pub(crate) const IN_USE: &str = "durable_in_use";

impl DurableConsumers {
    /// Returns the member that currently holds the requested durable subscription.
    pub fn holder(&self, joining: &Joining<'_>) -> Option<Key> {
        let id = self.known(joining, joining.kind())?;
        self.consumers.get(&id)?.pending.members().first().map(|member| member.key)
    }

    /// Describes a subscription that reads only `stream`.
    pub fn describe(&self, streams: &Streams, stream: &str, asked: &Subscribe) -> Acceptance {
        let mut left_out: Vec<_> = streams.of_filter(&asked.filter).into_iter().map(str::to_owned).collect();
        left_out.retain(|other| other != stream);
        if asked.stream.as_deref() == Some(stream) {
            let mut earlier = self.earlier(asked, stream, streams);
            earlier.retain(|(view, _)| !left_out.contains(&view.stream));
            left_out.extend(earlier.iter().map(|(view, _)| view.stream.clone()));
        }
        let log = self.cluster.as_ref().filter(|_| streams.is_replicated(stream)).and_then(Cluster::identity);
        Acceptance { sub: asked.sub, left_out, log, ..Acceptance::default() }
    }

    /// Returns the ID of the requested consumer, if it exists.
    pub(super) fn known(&self, joining: &Joining<'_>, kind: NameKind) -> Option<u32> {
        let (Joining { options, streams, .. }, wanted) = (joining, joining.wants_replicated());
        let homes = [false, true].into_iter().filter(|is_shared| wanted.is_none_or(|wanted| wanted == *is_shared));
        let mut ids = homes.filter_map(|is_shared| self.id_of(kind, is_shared, &options.name));
        ids.find(|id| wanted.is_some() || !self.is_handed_off(*id, streams))
    }

    /// Adds a subscription as a member of the named consumer. If the consumer is new, it is created and saved before
    /// this returns.
    pub fn join(
        &mut self,
        key: Key,
        joining: &Joining<'_>,
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<Acceptance, Refusal> {
        if self.store.is_none() {
            let message = "this engine has no event log (storage.directory is not set), so it cannot store subscription \
             positions";
            return Err(Refusal::new("no_log", message));
        }
        let Joining { asked, streams, .. } = joining;
        // This comes first, because a client that is refused with `IN_USE` may displace the member.
        self.check_owner(joining)?;
        self.check_holder(joining, now)?;
        self.check_bridge_name(joining)?;
        self.prepare_bridge(joining, now, counters)?;
        self.take_back(joining, now)?;
        let known = self.known(joining, joining.kind());
        let consumer = known.and_then(|id| self.consumers.get(&id));
        let stream = match (&asked.stream, consumer) {
            (Some(stream), _) => stream,
            (None, Some(consumer)) => &*consumer.stream,
            (None, None) => joining.stream_of_filter(),
        };
        let view = streams.named(stream).ok_or_else(|| no_such_stream(stream));
        // A follower outlives its first stream.
        if view.is_err() && consumer.is_none_or(|consumer| consumer.moved.is_none()) {
            return Err(no_such_stream(stream));
        }
        let earlier =
            if known.is_none() && asked.stream.is_none() { self.earlier(asked, stream, streams) } else { Vec::new() };
        // Only this node can deliver its own earlier records to a new name.
        if let Some(stream) = streams.replicated_name().filter(|name| *name == stream && !self.is_leader()) {
            let is_new = if earlier.is_empty() { None } else { self.is_new_to_leader(joining) };
            if is_new != Some(true) {
                if is_new.is_some() {
                    self.report_unread_history(joining, stream);
                }
                return Err(not_leader(stream));
            }
        }
        let id = match known.zip(consumer) {
            Some((id, consumer)) => {
                joining.check(consumer, self.part_in(id, stream).is_some())?;
                if let Some(stream) = streams.replicated_name().filter(|_| consumer.is_shared) {
                    self.report_unread_history(joining, stream);
                }
                self.check_remote_backlog(id, now)?;
                id
            }
            None if joining.first_streams().len() > 1 && !matches!(asked.from, StartFrom::At { .. }) => {
                let id = self.create_for_streams(joining, now, counters)?;
                self.apply_periods(id, joining).map(|()| id)?
            }
            None => {
                self.check_leased_name(joining, stream)?;
                self.check_creation(joining, counters)?;
                let view = view?;
                let next = self.first_offset(joining, view)?;
                let id = self.create_with_history(joining, (view, next), &earlier, now)?;
                self.apply_periods(id, joining).map(|()| id)?
            }
        };
        self.record_user(id, joining, now);
        if asked.stream.is_none() {
            self.claim_early(id, asked.take_over, streams, now);
        }
        let mut joined = self.describe(streams, &self.consumers[&id].stream, asked);
        joined.stream = Some(self.consumers[&id].stream.clone());
        joined.bridge_reports = joining.options.wants_runs;
        for part in self.parts_to_join(id, asked, streams) {
            self.select_earlier(part, joining, &mut joined);
            self.join_part(part, key, joining)?;
            if joining.options.bridge.is_some() {
                self.pause_if_finishing(part);
            }
            joined.left_out.retain(|stream| !self.consumers[&part].reads_all_of(stream, streams));
        }
        // The leader delivers the replicated part after the backlog.
        let (local, follows) = (self.local_parts(id), asked.stream.is_none() && !self.is_per_log(id));
        for part in self.parts(id).into_iter().filter(|part| follows && !local.contains(part)) {
            joined.left_out.retain(|stream| *stream != self.consumers[&part].stream);
        }
        joined.left_out.retain(|stream| asked.stream.is_some() || joining.reads(stream));
        joined.moved_ns = self.moved_ns(id);
        if joining.has_journal() {
            joined.moved_ns = joined.moved_ns.max(self.consumers[&id].created_ns);
            self.save_notices.join(key);
        }
        self.members.insert(key, id);
        self.holders.join(key, joining);
        Ok(joined)
    }

    /// Checks that the user may create the requested consumer, and that the engine has capacity for it.
    pub(super) fn check_creation(&self, joining: &Joining<'_>, counters: &mut Counters) -> Result<(), Refusal> {
        self.check_namesakes(joining, &KINDS)?;
        if self.ids.len() >= self.names_max {
            counters.add(Counter::SUBSCRIPTION_NAMES_REFUSED, 1);
            let most = self.names_max;
            let message = format!(
                "the limit of {most} durable subscriptions and groups (subscriptions.names) has been reached; delete \
                 an unused one"
            );
            return Err(Refusal::new("too_many_names", message));
        }
        self.check_quota(joining.user).inspect_err(|_| counters.add(Counter::SUBSCRIPTION_NAMES_REFUSED, 1))
    }

    fn join_part(&mut self, id: u32, key: Key, joining: &Joining<'_>) -> Result<(), Refusal> {
        let Joining { options, streams, .. } = joining;
        let Some(consumer) = self.consumers.get_mut(&id) else { return Ok(()) };
        if consumer.pending.members().is_empty() {
            if let Some(view) = streams.named(&consumer.stream).filter(|_| consumer.moved.is_none()) {
                consumer.reader = Some(consumer.open_reader(view).map_err(truncated)?);
            }
            consumer.compiled_filter = joining.filter.cloned();
            self.shared_readers.matcher.add(&consumer.filter, id);
        }
        let ack_wait = options.is_group.then_some(options.ack_wait.as_nanos() as Nanos);
        let max_deliveries = options.is_group.then_some(options.max_deliveries).filter(|most| *most > 0);
        let mut member = Member::new(key, options.max_in_flight, ack_wait, max_deliveries);
        (member.tag, member.hold_ms) = (consumer.tag(), options.hold_ms);
        member.has_limit_per_stream = options.bridge.as_ref().is_some_and(|claim| claim.writes_ahead);
        consumer.pending.join(member);
        self.schedule.wake(id, consumer);
        self.add_member_keys(key, id, options.wants_runs);
        Ok(())
    }
}
