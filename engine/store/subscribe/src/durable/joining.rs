//! Admits a member to a name, creating the name if it is new.
//!
//! A join that needs the leader or the disk is left at a [`JoinStep`], and advanced again in later cycles. A name has one
//! such join at a time.
//!
//! ```text
//!   request    the request, and its comparison with a name
//!   creating   chooses the cursors of a name that is new on this node
//!   bridges    adapts a name to a bridge's changed settings
//! ```
//!
//! - **Invariant**: a member is admitted only once its name would survive a crash.

mod bridges;
mod creating;
mod request;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counters;
use eventstream_names::calls::{Call, Purpose, Reply};
use eventstream_names::lease::Outcome;

pub use self::request::Joining;
use super::cursor::Cursor;
use super::leasing::deleted;
use super::member::{Member, Scope};
use super::name::{Joiner, Name};
use super::saver::Ticket;
use super::table::NameId;
use super::{IN_USE, Key, LOG_TARGET, NO_TOPICS, NOT_LEADER, Names, Outstanding, no_such_stream};
use crate::frames::{Acceptance, Refusal};

/// Time for which the leader may take to report a name's owners. A node's own names must work without a leader.
const OWNERS_TIMEOUT_NS: Nanos = 500_000_000;

/// The thing that a join does or waits for next.
#[derive(Default)]
pub(crate) enum JoinStep {
    #[default]
    New,
    /// The request does not fit this node's record of the name, which the leader may have deleted.
    Verifying(NameId),
    AskingOwners(Option<Outstanding<Reply>>),
    /// The name is checked, and created or edited, once no other member is joining it.
    Preparing,
    Claiming(NameId, Novelty),
    Saving(NameId, Option<Ticket>),
}

/// The parts of a name that a join has added on this node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Novelty {
    has_local_cursors: bool,
    /// Whether the last cursor is needed only if the leader already has it.
    has_probe: bool,
}

/// The reason why a request has not succeeded.
pub(crate) enum Halt {
    Waiting,
    Refused(Refusal),
}

impl From<Refusal> for Halt {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

pub(crate) struct Joined {
    pub acceptance: Acceptance,
    /// The first offset and the log id of each range of the member's streams, if it has requested them.
    pub runs: Option<Vec<(u64, String)>>,
}

/// One attempt to advance a join.
struct Admission<'a> {
    names: &'a mut Names,
    joining: Joining<'a>,
    key: Key,
    now: Nanos,
    counters: &'a mut Counters,
}

fn not_leader(stream: &str) -> Refusal {
    let message = format!(
        "this node is not the cluster's leader, and has no events of its own for this subscription to stream \
         `{stream}`: configure the client with the addresses of all nodes"
    );
    Refusal::new(NOT_LEADER, message)
}

fn no_topics() -> Refusal {
    Refusal::new(NO_TOPICS, "this log has none of the bridge's topics")
}

impl Names {
    /// Advances a subscription's join. After a refusal, or to give it up, call [`cancel_join`](Self::cancel_join).
    pub fn join(
        &mut self,
        key: Key,
        joining: Joining<'_>,
        step: &mut JoinStep,
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<Joined, Halt> {
        let mut admission = Admission { names: self, joining, key, now, counters };
        loop {
            *step = match step {
                JoinStep::New => admission.begin()?,
                JoinStep::Verifying(id) => admission.verify(*id)?,
                JoinStep::AskingOwners(call) => admission.check_owners(call)?,
                JoinStep::Preparing => admission.prepare()?,
                JoinStep::Claiming(id, novelty) => admission.take_outcomes(*id, *novelty)?,
                JoinStep::Saving(id, ticket) => match admission.admit(*id, *ticket)? {
                    Some(joined) => return Ok(joined),
                    None => JoinStep::New,
                },
            }
        }
    }

    pub fn cancel_join(&mut self, key: Key, step: &JoinStep) {
        let (JoinStep::Claiming(id, _) | JoinStep::Saving(id, _)) = *step else { return };
        let joiner = self.table.wake(id).and_then(|name| name.joiner.take_if(|joiner| joiner.key == key));
        if joiner.is_some_and(|joiner| joiner.creates_name) && self.table.names[&id].is_stored() {
            self.table.remove(id, &deleted());
            self.saver.request();
        }
        self.table.schedule.has_departures = true;
    }

    /// Returns the member that holds the requested durable subscription.
    pub fn holder(&self, joining: &Joining<'_>) -> Option<Key> {
        joining.rival_in(self.table.get(joining.kind(), &joining.options.name)?)
    }
}

impl Admission<'_> {
    fn name(&self, id: NameId) -> &Name {
        &self.names.table.names[&id]
    }

    /// Returns the name that the request would join, or that a bridge would convert to the requested kind.
    fn requested(&self) -> Option<NameId> {
        let options = self.joining.options;
        let kinds = self.joining.kind().then_other().into_iter().take(1 + usize::from(options.bridge.is_some()));
        kinds.into_iter().find_map(|kind| self.names.table.find(kind, &options.name))
    }

    fn ask_leader(&mut self, id: NameId, purpose: impl Fn(usize) -> Purpose, takes_over: bool) {
        let cursors =
            self.names.table.names.get_mut(&id).into_iter().flat_map(|name| name.cursors.iter_mut().enumerate());
        for (index, cursor) in cursors.filter(|(_, cursor)| cursor.is_replicated()) {
            cursor.lease_mut().into_iter().for_each(|lease| lease.ask(purpose(index), takes_over));
        }
        self.names.cluster.iter_mut().for_each(|cluster| cluster.is_urgent = true);
    }

    fn begin(&mut self) -> Result<JoinStep, Halt> {
        if !self.names.saver.has_store() {
            let message = "this engine has no event log (storage.directory is not set), so it cannot store subscription \
                           positions";
            return Err(Refusal::new("no_log", message).into());
        }
        let is_doubtful = |id: &NameId| {
            let name = self.name(*id);
            let fits = name.record.definition == self.joining.definition()
                && self.joining.check_owner(name.record.owner.as_deref()).is_ok();
            let is_registered = name.replicated_cursors().filter_map(Cursor::lease).any(|lease| lease.stamp.is_some());
            !fits && is_registered && !name.is_in_use() && !name.record.is_per_log
        };
        let Some(id) = self.requested().filter(is_doubtful) else { return Ok(JoinStep::AskingOwners(None)) };
        self.ask_leader(id, |_| Purpose::Follow, false);
        Ok(JoinStep::Verifying(id))
    }

    fn verify(&self, id: NameId) -> Result<JoinStep, Halt> {
        match self.names.table.names.get(&id).is_some_and(Name::awaits_leader) {
            true => Err(Halt::Waiting),
            false => Ok(JoinStep::AskingOwners(None)),
        }
    }

    /// This comes before the other checks, because a client that is refused with `IN_USE` may displace the member.
    fn check_owners(&mut self, call: &mut Option<Outstanding<Reply>>) -> Result<JoinStep, Halt> {
        let Joining { options, streams, .. } = self.joining;
        if !self.names.refresh_leadership(streams, self.now) {
            return Err(Halt::Waiting);
        }
        let is_owned = self.requested().is_some_and(|id| self.name(id).record.owner.is_some());
        let mut owners = Vec::new();
        if let Some(cluster) =
            self.names.cluster.as_mut().filter(|_| !is_owned && self.joining.required_owner().is_some())
        {
            let deadline = self.now + OWNERS_TIMEOUT_NS;
            let call = call.get_or_insert_with(|| {
                cluster.leader.call(Call::Owners(options.name.clone()), deadline, streams, self.now)
            });
            if let Ok(Reply::Owners(reported)) = call.poll(self.now).ok_or(Halt::Waiting)? {
                owners = reported;
            }
        }
        self.names.check_owners(&self.joining, owners)?;
        Ok(JoinStep::Preparing)
    }

    /// Returns whether the request must wait for another join, or for the lease of a name that it cannot use.
    fn is_blocked_by(&self, name: &Name) -> bool {
        let fits = name.record.kind == self.joining.kind() && name.record.definition == self.joining.definition();
        name.joiner.is_some() || (!fits && !name.is_stored() && name.members.is_empty())
    }

    fn prepare(&mut self) -> Result<JoinStep, Halt> {
        let joining = self.joining;
        let Joining { asked, options, streams, user, .. } = joining;
        if self.requested().is_some_and(|id| self.is_blocked_by(self.name(id)))
            || !self.names.refresh_leadership(streams, self.now)
        {
            return Err(Halt::Waiting);
        }
        // Another user's join may have created the name meanwhile.
        self.requested().map_or(Ok(()), |id| joining.check_owner(self.name(id).record.owner.as_deref()))?;
        self.names.holders.check(&joining, &self.names.table, self.now)?;
        self.apply_edits()?;
        let known = self.names.table.find(joining.kind(), &options.name);
        // A name that follows its topics outlives its first stream.
        if let Some(stream) = asked.stream.as_ref().filter(|stream| streams.find(stream).is_none())
            && known.is_none_or(|id| self.name(id).record.topics.is_none())
        {
            return Err(no_such_stream(stream).into());
        }
        known.map_or(Ok(()), |id| joining.check(self.name(id)))?;
        if known.is_some_and(|id| joining.rival_in(self.name(id)).is_some()) {
            let message = format!("the durable subscription `{}` is in use by another connection", options.name);
            return Err(Refusal::new(IN_USE, message).into());
        }
        let (id, scope, novelty) = self.find_or_create(known)?;
        let Some(name) = self.names.table.change(id) else { return Ok(JoinStep::New) };
        if let Some(user) = user.filter(|_| name.record.owner.is_none()) {
            tracing::info!(target: LOG_TARGET, name = options.name, user = user.name(), "a subscription without an owner now belongs to its first user");
            name.record.owner = Some(user.name().to_owned());
            self.names.saver.request();
        }
        let required_owner = joining.required_owner().map(str::to_owned);
        let creates_name = known.is_none();
        name.joiner = Some(Joiner { key: self.key, scope, required_owner, creates_name, is_tentative: creates_name });
        // The leader has already answered for a member like this one.
        let is_known = !asked.take_over && name.members.iter().any(|member| member.scope == scope);
        let is_concerned =
            matches!(scope, Scope::All | Scope::Replicated) || (scope == Scope::Local && !name.record.is_per_log);
        if is_known || !is_concerned || name.replicated_cursors().next().is_none() {
            return Ok(self.start_saving(id, novelty));
        }
        let probe = novelty.has_probe.then(|| name.cursors.len() - 1);
        let purpose = match scope {
            _ if creates_name || novelty.has_local_cursors => Purpose::Create,
            Scope::All if options.bridge.is_some() => Purpose::Edit,
            _ => Purpose::Follow,
        };
        self.ask_leader(id, |index| if Some(index) == probe { Purpose::Find } else { purpose }, asked.take_over);
        Ok(JoinStep::Claiming(id, novelty))
    }

    fn take_outcomes(&mut self, id: NameId, novelty: Novelty) -> Result<JoinStep, Halt> {
        let streams = self.joining.streams;
        // The leader has reported that this node's record is of a name that was deleted.
        let Some(name) = self.names.table.names.get(&id) else { return Ok(JoinStep::New) };
        let Some(joiner) = name.joiner.as_ref().filter(|_| !name.awaits_leader()) else { return Err(Halt::Waiting) };
        let needs_leader = joiner.creates_name || joiner.scope == Scope::Replicated;
        let mut is_known = false;
        for cursor in name.replicated_cursors() {
            match cursor.lease().and_then(|lease| lease.outcome()) {
                Some(Outcome::Known { is_new }) => is_known |= !is_new,
                Some(Outcome::Absent) => {}
                Some(Outcome::Full) => {
                    // Without the words "more names", clients of 0.5.0 would retry forever.
                    let message = "the cluster cannot store more names of durable subscriptions; delete unused ones";
                    return Err(Refusal::new("not_kept", message).into());
                }
                Some(Outcome::Differs) if needs_leader => {
                    let what = "exists on another node with a different owner, filter, `where`, key or set of classes";
                    return Err(self.joining.mismatch(what).into());
                }
                Some(Outcome::Differs) => {}
                _ if !needs_leader && (name.has_backlog(streams) || !name.expects_replicated_events(streams)) => {}
                _ => {
                    let message = format!(
                        "the position in stream `{}` needs the cluster's leader, which does not respond",
                        cursor.stream
                    );
                    return Err(Refusal::new(NOT_LEADER, message).into());
                }
            }
        }
        if joiner.scope == Scope::Replicated && self.names.registry().is_none() {
            return Err(not_leader(name.replicated_cursors().next().map_or("", |cursor| &cursor.stream)).into());
        }
        self.settle_novelty(id, novelty, is_known);
        Ok(self.start_saving(id, novelty))
    }

    /// Returns the log ids by which a member keys its events. See [`eventstream_storage::runs`].
    fn log_ids(&self, name: &Name, scope: Scope) -> Option<Vec<(u64, String)>> {
        let mut all = Vec::new();
        for cursor in name.cursors_in(if scope == Scope::Replicated { scope } else { Scope::All }) {
            let ids = if scope == Scope::Replicated {
                self.names.cluster.as_ref()?.leader.log_ids(self.joining.streams.key_in_cluster(&cursor.stream))?
            } else if cursor.is_local() || scope == Scope::All {
                let runs = self.names.runs.as_ref()?;
                let ids = runs.ids_for(&cursor.stream, &name.runs_key());
                // A replicated stream has no local runs.
                if ids.is_empty() && name.record.topics.is_some() { vec![(0, runs.identity().to_owned())] } else { ids }
            } else {
                continue;
            };
            all.extend(ids.into_iter().map(|(first, id)| (scope.tag(cursor).offset(first), id)));
        }
        all.sort_by_key(|(first, _)| *first);
        Some(all)
    }

    /// Saves a new name, so that a crash cannot make it start later. The id of an event that a member has received must not
    /// change either.
    fn start_saving(&mut self, id: NameId, novelty: Novelty) -> JoinStep {
        let Some(joiner) = self.names.table.change(id).and_then(|name| name.joiner.as_mut()) else {
            return JoinStep::New;
        };
        joiner.is_tentative = false;
        let scope = joiner.scope;
        let wants_runs = self.joining.options.wants_runs;
        let name = self.name(id);
        let mut has_new_ids = false;
        if let Some(runs) = self.names.runs.as_ref().filter(|_| scope != Scope::Replicated) {
            for cursor in name.cursors_in(scope) {
                runs.forget_deleted(&cursor.stream, self.names.table.names.values().map(Name::runs_key));
                if !wants_runs {
                    runs.note_unused_by(&cursor.stream, &name.runs_key());
                }
            }
            has_new_ids = wants_runs && self.log_ids(name, scope).is_some() && runs.is_save_due();
        }
        JoinStep::Saving(id, (novelty.has_local_cursors || has_new_ids).then(|| self.names.saver.request()))
    }

    /// Returns `None` if the join must start over, because the name or its settings have changed meanwhile.
    fn admit(&mut self, id: NameId, ticket: Option<Ticket>) -> Result<Option<Joined>, Halt> {
        let Joining { asked, options, streams, filter, .. } = self.joining;
        let saved = ticket.map_or(Some(Ok(())), |ticket| self.names.saver.result(ticket)).ok_or(Halt::Waiting)?;
        let Some(name) = self.names.table.names.get(&id) else { return Ok(None) };
        if let Some(error) = saved.err().filter(|_| name.joiner.as_ref().is_some_and(|joiner| joiner.creates_name)) {
            return Err(Refusal::new("not_kept", format!("cannot save the subscription's position: {error}")).into());
        }
        let joiner = self.names.table.change(id).and_then(|name| name.joiner.take());
        let Some(Joiner { scope, required_owner, .. }) = joiner else { return Ok(None) };
        self.names.table.schedule.has_departures = true;
        // A reload may have edited the bridge while it was waiting.
        self.check_edit_in_effect()?;
        let name = self.name(id);
        let first = match scope {
            Scope::Replicated => name.first_replicated(),
            _ => name.cursors_in(scope).find(|cursor| cursor.is_first()),
        };
        let mut acceptance = self.names.describe(streams, first.map_or("", |it| &it.stream), asked);
        acceptance.stream = first.map(|it| it.stream.clone());
        acceptance.bridge_reports = options.wants_runs;
        acceptance.left_out.retain(|stream| !self.joining.gets_all_of(stream, name, scope));
        let has_journal = options.bridge.as_ref().is_some_and(|claim| claim.has_journal);
        acceptance.moved_ns = name.moved_ns(scope).max(first.filter(|_| has_journal).map_or(0, |it| it.created_ns));
        let runs = options.wants_runs.then(|| self.log_ids(name, scope)).flatten();
        let member = Member {
            key: self.key,
            scope,
            has_chosen_log: self.joining.replicated.is_some(),
            options: options.clone(),
            required_owner,
            joined_at: self.now,
            out: Default::default(),
            is_open: true,
            elsewhere: Default::default(),
            is_moved: false,
            announced_offsets: None,
            report: None,
        };
        self.select_earlier(id, &member, &mut acceptance);
        self.names.table.add_member(id, member, filter);
        Ok(Some(Joined { acceptance, runs }))
    }
}

impl Name {
    /// Returns whether a claim was requested that has no outcome yet.
    pub fn awaits_leader(&self) -> bool {
        self.replicated_cursors().filter_map(Cursor::lease).any(|lease| lease.outcome().is_none())
    }
}
