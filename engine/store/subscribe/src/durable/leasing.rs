//! Claims, renews and releases this node's [leases](eventstream_names::lease), and sends away the members that it cannot
//! serve.
//!
//! A name that also has events on this node competes for its lease from here. Any other is *exclusive* to the leader's
//! node, so that its members gather in one place.

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_names::calls::{Answer, Reply};
use eventstream_names::lease::{Effect, Outcome, REPORT_NS, Request, Subject};

use super::cursor::{Cursor, Home};
use super::leader::{Leader, random_number};
use super::member::{Member, Scope};
use super::name::Name;
use super::shared_reader::CursorId;
use super::table::Table;
use super::{ClusterLink, Done, LOG_TARGET, NOT_LEADER, Outstanding};
use crate::frames::Refusal;
use crate::reading::Streams;

/// Time after which claims count as failed. A node must reach a new leader soon, to keep its leases.
const CLAIM_TIMEOUT_NS: Nanos = 1_000_000_000;
/// Time for which a node that is cut off serves a member that has come for its own events.
const VISIT_NS: Nanos = 3_000_000_000;
/// Time for which a node keeps a lease only to store dead letters, if none gets stored. Its disk may have failed.
const DEAD_LETTERS_NS: Nanos = 2_000_000_000;

/// The request that is under way.
struct Exchange {
    reply: Outstanding<Reply>,
    cursors: Vec<CursorId>,
    asked_at: Nanos,
    flushes: Vec<Done<()>>,
}

pub(super) struct Cluster {
    pub leader: Leader,
    /// Identifies this run to the leader.
    pub node: u64,
    sequence: u64,
    exchange: Option<Exchange>,
    /// The callers that wait until a majority has this node's positions.
    flushes: Vec<Done<()>>,
    next_check: Nanos,
    /// Whether a claim is due before the next check.
    pub is_urgent: bool,
}

impl Cluster {
    pub fn new(link: Box<dyn ClusterLink>, waker: Waker) -> Self {
        let leader = Leader::new(link, waker);
        Self {
            leader,
            node: random_number(),
            sequence: 0,
            exchange: None,
            flushes: Vec::new(),
            next_check: 0,
            is_urgent: false,
        }
    }

    pub fn due(&self) -> Nanos {
        self.next_check.min(self.leader.registry().and_then(|registry| registry.due()).unwrap_or(Nanos::MAX))
    }

    /// Returns whether this node may have positions that a majority lacks.
    pub fn has_positions(&self, table: &Table) -> bool {
        let mut cursors = table.names.values().flat_map(Name::replicated_cursors);
        self.leader.registry().is_some() || cursors.any(Cursor::is_held)
    }

    /// Reports the positions of all leases. The result comes once a majority has them.
    pub fn flush(&mut self, now: Nanos) -> Outstanding<()> {
        let (result, done) = Outstanding::until(now + CLAIM_TIMEOUT_NS, &self.leader.waker);
        self.flushes.push(done);
        self.is_urgent = true;
        result
    }

    /// Returns whether anything has completed that a request may be waiting for.
    pub fn maintain(&mut self, table: &mut Table, streams: &Streams, now: Nanos) -> bool {
        let is_check_due = now >= self.next_check;
        if is_check_due {
            self.next_check = now + REPORT_NS;
            self.leader.refresh(streams, now);
            table.note_positions();
        }
        self.leader.serve_calls(streams, now);
        let mut has_completed = self.leader.poll(streams, now) | self.take_reply(table, streams, now);
        if is_check_due {
            self.send_members_away(table, streams, now);
        }
        self.is_urgent |= is_check_due | std::mem::take(&mut table.schedule.has_departures);
        if self.is_urgent && self.exchange.is_none() {
            self.claim(table, streams, now);
            has_completed |= self.take_reply(table, streams, now);
        }
        has_completed || (self.is_urgent && self.exchange.is_none())
    }

    /// Sends the claims that are due, and forgets the names that only their leases have kept.
    fn claim(&mut self, table: &mut Table, streams: &Streams, now: Nanos) {
        self.sequence += 1;
        let mut request = Request::new(self.node, self.sequence, now);
        let mut unused = Vec::new();
        let mut is_complete = true;
        let is_leader = !self.leader.follows();
        for (id, name) in &mut table.names {
            for index in 0..name.cursors.len() {
                is_complete &=
                    add_claim(&mut request, (*id, index), name, is_leader, !self.flushes.is_empty(), streams, now);
            }
            let is_settled = || name.cursors.iter().filter_map(Cursor::lease).all(|lease| lease.is_settled(now));
            unused.extend((!name.is_stored() && !name.is_in_use() && is_settled()).then_some(*id));
        }
        unused.into_iter().for_each(|id| _ = table.remove(id, &deleted()));
        self.is_urgent = !is_complete;
        let flushes = if is_complete { std::mem::take(&mut self.flushes) } else { Vec::new() };
        if !request.is_empty() || !flushes.is_empty() {
            let (call, cursors) = request.finish(!flushes.is_empty());
            let reply = self.leader.call(call, now + CLAIM_TIMEOUT_NS, streams, now);
            self.exchange = Some(Exchange { reply, cursors, asked_at: now, flushes });
        }
    }

    /// Applies the leader's answers. Returns whether the exchange has ended.
    fn take_reply(&mut self, table: &mut Table, streams: &Streams, now: Nanos) -> bool {
        let Some(reply) = self.exchange.as_mut().and_then(|exchange| exchange.reply.poll(now)) else { return false };
        let Some(Exchange { cursors, asked_at, flushes, .. }) = self.exchange.take() else { return false };
        flushes.into_iter().for_each(|done| done(reply.as_ref().map(drop).map_err(Clone::clone)));
        let mut answers = reply.map(Reply::into_answers).unwrap_or_default().into_iter();
        for id in cursors {
            self.is_urgent |= apply_answer(table, id, answers.next(), streams, asked_at, now);
        }
        true
    }

    fn send_members_away(&self, table: &mut Table, streams: &Streams, now: Nanos) {
        let mut leaving = Vec::new();
        for name in
            table.names.values().filter(|name| name.record.is_per_log || name.replicated_cursors().next().is_some())
        {
            leaving.extend(
                name.members.iter().filter_map(|it| Some((it.key, self.reason_to_leave(name, it, streams, now)?))),
            );
        }
        leaving.into_iter().for_each(|(key, reason)| table.evict(key, Refusal::new(NOT_LEADER, reason)));
    }

    fn reason_to_leave(&self, name: &Name, member: &Member, streams: &Streams, now: Nanos) -> Option<&'static str> {
        let leases = || name.replicated_cursors().filter_map(Cursor::lease);
        let is_registered = || name.record.is_per_log || leases().all(|lease| lease.stamp.is_some());
        let is_cut_off = || now >= member.joined_at + VISIT_NS && leases().any(|lease| lease.is_cut_off(now));
        match member.scope {
            Scope::Replicated if self.leader.follows() => Some(
                "this node is no longer the leader of the cluster; reconnect to the new leader, which serves this subscription",
            ),
            Scope::Replicated if !member.has_chosen_log && name.has_backlog(streams) => {
                Some("this node has earlier events for this subscription; reconnect to receive them")
            }
            Scope::Local if !name.has_backlog(streams) && name.is_replicated(streams) && is_registered() => {
                Some("the topics of this subscription are now replicated; reconnect to continue")
            }
            Scope::All if is_cut_off() && name.expects_replicated_events(streams) => {
                Some("this node cannot deliver the replicated events of this subscription; connect to another node")
            }
            _ => None,
        }
    }
}

impl Name {
    /// Returns whether any of the name's topics are replicated now.
    pub fn expects_replicated_events(&self, streams: &Streams) -> bool {
        streams.of_filter(&self.record.definition.filter).iter().any(|stream| streams.is_replicated(stream))
    }
}

pub(super) fn deleted() -> Refusal {
    Refusal::new(NOT_LEADER, "the name has been deleted; reconnect to create it again")
}

/// Adds a cursor's claim if one is due. Returns `false` if it did not fit.
fn add_claim(
    request: &mut Request<CursorId>,
    id @ (_, index): CursorId,
    name: &mut Name,
    is_leader: bool,
    is_flush: bool,
    streams: &Streams,
    now: Nanos,
) -> bool {
    let cursor = &name.cursors[index];
    let Some(view) = cursor.view(streams).filter(|_| !cursor.is_local()) else { return true };
    let members = name.members.iter().map(|member| (member.scope, &member.required_owner));
    let mut users = members.chain(name.joiner.iter().map(|joiner| (joiner.scope, &joiner.required_owner)));
    let user = users.rfind(|(scope, _)| *scope == Scope::All || (*scope == Scope::Replicated && is_leader));
    // Members that hang on the records of another stream have no room for a replicated one.
    let is_late = |it: &Cursor| it.has_members() && it.pending.members().late_count() == it.pending.members().len();
    let is_stalled = user.is_some() && name.cursors.iter().any(is_late);
    let is_served = user.is_some() && !is_stalled;
    // The next holder would deliver these records again, and then dead-letter them a second time.
    let is_dead_lettering = !is_served
        && cursor.is_held()
        && now < cursor.active_at + DEAD_LETTERS_NS
        && cursor.pending.is_dead_lettering();
    let is_stored = name.is_stored();
    let record = &name.record;
    let mut subject = Subject {
        kind: record.kind,
        name: &record.name,
        stream: &view.stream,
        definition: &record.definition,
        owner: record.owner.as_deref(),
        required_owner: user.and_then(|(_, user)| user.as_deref()),
        created_ns: cursor.created_ns,
        is_exclusive: false,
        is_wanted: user.is_some() || is_dead_lettering,
        is_watched: is_stored && !record.is_per_log && !record.is_pinned,
        is_stalled: is_stalled && !is_dead_lettering,
        has_changed: cursor.is_held() && cursor.has_changed(streams),
        end_offset: view.end_offset(),
    };
    if !cursor.lease().is_some_and(|lease| lease.is_due(&subject, now) || (is_flush && lease.is_held())) {
        return true;
    }
    subject.is_exclusive = !is_stored || record.is_per_log || name.is_replicated(streams);
    let cursor = &mut name.cursors[index];
    if is_served || subject.has_changed {
        cursor.active_at = now;
    }
    let Home::Leased(lease) = &mut cursor.home else { return true };
    if lease.stamp.is_none() && !lease.is_held() {
        cursor.pending.epoch = view.last_epoch();
    }
    let is_added = request.add(id, lease, &subject, &cursor.pending);
    if is_added && subject.has_changed {
        cursor.mark_passed_on();
    }
    is_added
}

/// Returns whether the cursor should claim again at once.
fn apply_answer(
    table: &mut Table,
    (id, index): CursorId,
    answer: Option<Answer>,
    streams: &Streams,
    asked_at: Nanos,
    now: Nanos,
) -> bool {
    let Some(name) = table.names.get_mut(&id) else { return false };
    let Some(cursor) = name.cursors.get_mut(index) else { return false };
    let Home::Leased(lease) = &mut cursor.home else { return false };
    let (stamp, outcome, could_deliver) = (lease.stamp, lease.outcome(), lease.may_deliver(now));
    let effect = lease.apply(answer, &mut cursor.pending, asked_at, now);
    let new_outcome = lease.outcome().filter(|new| Some(*new) != outcome);
    let is_urgent = lease.is_urgent() || !lease.is_held() && effect != Effect::None;
    let mut is_changed = effect != Effect::None || lease.may_deliver(now) != could_deliver || lease.stamp != stamp;
    name.is_dirty |= lease.stamp != stamp;
    if effect != Effect::None {
        table.shared_readers.forget(id, cursor);
        cursor.close_readers();
        cursor.rejections.clear();
        cursor.mark_passed_on();
        // Recovering a cluster starts an epoch, and may remove the last records of the previous one.
        let epoch = cursor.pending.epoch;
        if let Some(view) = cursor.view(streams).filter(|view| cursor.is_held() && epoch < view.last_epoch()) {
            cursor.enter_epoch(view);
        }
    }
    is_changed |= cursor.pending.has_ready();
    if effect == Effect::Moved {
        name.announce_move(index);
    }
    match new_outcome {
        // A bridge's own streams on this node do not depend on the leader.
        Some(Outcome::Deleted) if !name.record.is_per_log || !name.is_stored() => {
            tracing::info!(target: LOG_TARGET, name = name.record.name, "a subscription was deleted on another node");
            table.remove(id, &deleted());
        }
        Some(Outcome::Differs) if name.joiner.as_ref().is_none_or(|joiner| !joiner.is_tentative) => tracing::warn!(
            target: LOG_TARGET, name = name.record.name,
            "a subscription receives no replicated events, because another node has its name with other settings or \
             another owner; delete it on one of them"
        ),
        _ if is_changed || name.members.iter().any(|member| name.due_saved_notice(member).is_some()) => {
            _ = table.wake(id)
        }
        _ => {}
    }
    is_urgent
}
