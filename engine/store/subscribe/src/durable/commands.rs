//! Runs operators' commands. One that needs the leader or the disk stays a [`Task`], which later cycles advance.
//!
//! - **Invariant**: after a move, a member receives `$esc/moved` before any record from the new position, and holds no
//!   record then. Clients discard what they have received until that notice.

use std::sync::mpsc::Sender;

use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_names::calls::{Call, Destination, Purpose, Reply};
use eventstream_names::lease::Outcome;
use eventstream_names::{NameKind, SavedPosition};

use super::cursor::{Cursor, Home, position_at};
use super::leasing::deleted;
use super::member::Scope;
use super::name::Name;
use super::saver::Ticket;
use super::table::NameId;
use super::{Listed, Names, Offsets, Outstanding};
use crate::link::NameCommand;
use crate::reading::Streams;
use crate::sync_wait::{POLL_NS, SyncWait};

const LOG_TARGET: &str = "eventstream::subscribe::durable::seeking";

/// Time that the leader has for a move or a deletion.
const LEADER_TIMEOUT_NS: Nanos = 4_000_000_000;

/// A move to a destination, or else a deletion.
pub(super) struct Change {
    kind: Option<NameKind>,
    name: String,
    to: Option<Destination>,
    step: ChangeStep,
    answer: Sender<Result<NameKind, String>>,
}

enum ChangeStep {
    /// The streams' last records are being synced, so that their ends are up to date.
    Syncing(SyncWait),
    /// The node is registering the name, or releasing its leases.
    Claiming,
    AskingLeader(Outstanding<Reply>),
    /// The change is being saved. A deleted name is restored if that fails.
    Saving {
        ticket: Ticket,
        kind: NameKind,
        deleted: Option<Box<Name>>,
    },
}

pub(super) enum Task {
    /// The list waits while a new leader loads the registry.
    List(Sender<Vec<Listed>>),
    Flush(Outstanding<()>, Sender<Result<(), String>>),
    SaveEdits(Ticket, Offsets, Sender<Result<Offsets, String>>),
    Change(Change),
}

impl Task {
    /// Returns the time of the next poll, if no wakeup announces progress.
    pub fn due(&self, now: Nanos) -> Option<Nanos> {
        matches!(self, Self::Change(Change { step: ChangeStep::Syncing(_), .. })).then_some(now + POLL_NS)
    }
}

impl Names {
    pub fn run(&mut self, command: NameCommand, streams: &Streams, now: Nanos) {
        self.refresh_leadership(streams, now);
        let change = |kind, name, to: Option<Destination>, answer| {
            let wait = SyncWait::of(streams.views().filter(|_| to.is_some()), now);
            Task::Change(Change { kind, name, to, step: ChangeStep::Syncing(wait), answer })
        };
        match command {
            NameCommand::List(answer) => self.tasks.push(Task::List(answer)),
            NameCommand::SaveReplicated(answer) => match &mut self.cluster {
                Some(cluster) => self.tasks.push(Task::Flush(cluster.flush(now), answer)),
                None => _ = answer.send(Ok(())),
            },
            NameCommand::Reserve { groups, holder } => self.holders.reserve(groups, holder, &mut self.table, now),
            NameCommand::RecordEdits { edits, at_startup, answer } => {
                let ends = streams.ends(at_startup);
                let has_edits = self.edits.record(edits, &ends, at_startup, &mut self.table);
                self.tasks.push(Task::SaveEdits(if has_edits { self.saver.request() } else { 0 }, ends, answer));
            }
            NameCommand::UndoEdits => self.edits.undo(&mut self.table),
            NameCommand::EndOverlaps => self.edits.end_overlaps(&streams.ends(false)),
            NameCommand::Delete { kind, name, answer } => self.tasks.push(change(kind, name, None, answer)),
            NameCommand::Move { kind, name, to, answer } => self.tasks.push(change(kind, name, Some(to), answer)),
        }
        if self.edits.is_dirty {
            self.saver.request();
        }
    }

    /// Send errors are ignored, because the operator may have stopped waiting for the reply.
    pub(super) fn advance_tasks(&mut self, streams: &Streams, now: Nanos) {
        let mut tasks = std::mem::take(&mut self.tasks);
        tasks.retain_mut(|task| {
            let sent = match task {
                Task::List(answer) => {
                    self.refresh_leadership(streams, now).then(|| answer.send(self.list(streams, now)).is_ok())
                }
                Task::Flush(result, answer) => result.poll(now).map(|result| answer.send(result).is_ok()),
                Task::SaveEdits(ticket, ends, answer) => {
                    self.saver.result(*ticket).map(|result| answer.send(result.map(|()| ends.clone())).is_ok())
                }
                Task::Change(change) => {
                    let result = self.advance_change(change, streams, now).transpose();
                    result.map(|result| change.answer.send(result).is_ok())
                }
            };
            sent.is_none()
        });
        self.tasks = tasks;
    }

    /// Returns the name that an operator means, if this node has it.
    fn target(&self, Change { kind, name, .. }: &Change) -> Result<Option<NameId>, String> {
        let is_registered =
            |kind| self.registry().is_some_and(|it| it.records_of(name).any(|(key, _)| key.kind == kind));
        let kind = NameKind::choose(*kind, name, |kind| self.table.find(kind, name).is_some() || is_registered(kind))?;
        Ok(kind.and_then(|kind| self.table.find(kind, name)))
    }

    /// Returns `None` while the change is waiting.
    fn advance_change(
        &mut self,
        change: &mut Change,
        streams: &Streams,
        now: Nanos,
    ) -> Result<Option<NameKind>, String> {
        loop {
            let next = match &mut change.step {
                ChangeStep::Syncing(wait) if wait.is_over(now) && self.refresh_leadership(streams, now) => {
                    self.claim_for(change)?
                }
                ChangeStep::Syncing(_) => return Ok(None),
                ChangeStep::Claiming => match self.target(change)? {
                    Some(id) if self.table.names[&id].awaits_leader() => return Ok(None),
                    id => match self.call_for(change, id, streams, now) {
                        Some(reply) => ChangeStep::AskingLeader(reply),
                        None => self.change_locally(change, None, streams)?,
                    },
                },
                ChangeStep::AskingLeader(reply) => {
                    let Some(reply) = reply.poll(now) else { return Ok(None) };
                    let explain = |error| format!("the cluster's leader has not changed {}: {error}", change.name);
                    let changed = match reply.map_err(explain)? {
                        Reply::Moved(moved) => moved,
                        Reply::Deleted(kind) => kind.map(|kind| (kind, 0)),
                        _ => None,
                    };
                    self.change_locally(change, changed, streams)?
                }
                ChangeStep::Saving { ticket, kind, deleted } => {
                    let Some(result) = self.saver.result(*ticket) else { return Ok(None) };
                    return self.finish_change(&change.name, result, deleted.take()).map(|()| Some(*kind));
                }
            };
            change.step = next;
        }
    }

    fn claim_for(&mut self, change: &Change) -> Result<ChangeStep, String> {
        let Some(name) = self.target(change)?.and_then(|id| self.table.names.get_mut(&id)) else {
            return Ok(ChangeStep::Claiming);
        };
        if change.to.is_none() && name.is_in_use() {
            let count = name.members.len().max(1);
            return Err(format!("{} is in use by {count} connections; disconnect them first", change.name));
        }
        let is_idle = !name.is_in_use();
        for cursor in name.cursors.iter_mut().filter(|cursor| is_idle && cursor.is_replicated()) {
            let lease = cursor.lease_mut().filter(|lease| !name.record.is_per_log || lease.is_held());
            lease.into_iter().for_each(|lease| lease.ask(Purpose::Follow, false));
            self.cluster.iter_mut().for_each(|cluster| cluster.is_urgent = true);
            self.has_more = true;
        }
        Ok(ChangeStep::Claiming)
    }

    /// Sends a change to the leader, unless the name has no position there.
    fn call_for(
        &mut self,
        change: &Change,
        id: Option<NameId>,
        streams: &Streams,
        now: Nanos,
    ) -> Option<Outstanding<Reply>> {
        let cluster = self.cluster.as_mut()?;
        let name = id.map(|id| &self.table.names[&id]);
        let is_concerned = |name: &Name| match change.to {
            // Each node deletes its own share of a bridge, and the leader also the replicated one.
            None if name.record.is_per_log => !cluster.leader.follows(),
            Some(_) if name.record.is_per_log && name.expects_replicated_events(streams) => true,
            _ => name.replicated_cursors().filter_map(Cursor::lease).any(|it| it.outcome() != Some(Outcome::Differs)),
        };
        let kind = name.map(|name| name.record.kind).or(change.kind);
        let moved_ns = unix_now().max(name.map_or(0, |name| name.moved_ns(Scope::All) + 1));
        let call = match change.to {
            Some(to) => Call::Move { kind, name: change.name.clone(), to, moved_ns },
            None => Call::Delete { kind, name: change.name.clone() },
        };
        name.is_none_or(is_concerned).then(|| cluster.leader.call(call, now + LEADER_TIMEOUT_NS, streams, now))
    }

    /// Changes this node's record. `on_leader` has the kind and the time of the leader's change, if it has made one.
    fn change_locally(
        &mut self,
        change: &mut Change,
        on_leader: Option<(NameKind, u64)>,
        streams: &Streams,
    ) -> Result<ChangeStep, String> {
        change.kind = on_leader.map(|(kind, _)| kind).or(change.kind);
        let Some(id) = self.target(change)? else {
            let unknown = || format!("there is no durable subscription or group named {}", change.name);
            return Ok(ChangeStep::Saving { ticket: 0, kind: on_leader.ok_or_else(unknown)?.0, deleted: None });
        };
        let name = &self.table.names[&id];
        let kind = name.record.kind;
        let ticket = if name.is_stored() { self.saver.request() } else { 0 };
        let Some(to) = change.to else {
            return Ok(ChangeStep::Saving { ticket, kind, deleted: self.table.remove(id, &deleted()).map(Box::new) });
        };
        let moved_ns =
            on_leader.map_or_else(|| unix_now().max(name.moved_ns(Scope::All) + 1), |(_, moved_ns)| moved_ns);
        let position =
            |cursor: &Cursor| cursor.view(streams).map_or(Ok(cursor.pending.saved()), |view| position_at(view, to));
        let positions = name.cursors.iter().map(position).collect::<Result<Vec<_>, _>>()?;
        let periods = self.layouts.periods(&name.record.definition.filter, streams);
        let Some(name) = self.table.change(id) else { return Ok(ChangeStep::Claiming) };
        name.record.periods = if name.record.topics.is_some() { periods } else { Default::default() };
        for (index, position) in positions.into_iter().enumerate() {
            let cursor = &mut name.cursors[index];
            // The leader's answer to a renewal may have brought the new position already.
            if cursor.pending.moved_ns != moved_ns {
                if let Home::Leased(lease) = &mut cursor.home {
                    lease.abandon();
                }
                cursor.restart(&SavedPosition { moved_ns, ..position });
                cursor.cut = None;
                name.announce_move(index);
            }
        }
        self.cluster.iter_mut().for_each(|cluster| cluster.is_urgent = true);
        tracing::info!(target: LOG_TARGET, name = change.name, ?to, "an operator has moved a subscription");
        Ok(ChangeStep::Saving { ticket, kind, deleted: None })
    }

    fn finish_change(
        &mut self,
        name: &str,
        saved: Result<(), String>,
        deleted: Option<Box<Name>>,
    ) -> Result<(), String> {
        match (saved, deleted) {
            (Ok(()), None) => Ok(()),
            (Ok(()), Some(_)) => {
                // The boundaries may belong to a bridge of the other kind.
                if !self.table.of_group(name).is_some_and(|other| other.is_of_bridge(self.runs.as_ref())) {
                    self.edits.forget(name);
                    self.saver.request();
                }
                Ok(())
            }
            (Err(error), None) => Err(format!(
                "{name} was moved, but a crash would undo that, because its position is not saved yet: {error}"
            )),
            (Err(error), Some(deleted)) => {
                if self.table.find(deleted.record.kind, name).is_none() {
                    self.table.insert(Name { is_dirty: true, ..*deleted });
                    self.saver.request();
                }
                Err(format!("cannot write subscription positions: {error}"))
            }
        }
    }
}
