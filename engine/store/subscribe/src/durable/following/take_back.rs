//! Moves a replicated consumer to the node that a member joins, once some of its topics are no longer replicated.
//!
//! - **Thread**: the delivery agent's runner. A node that is not the leader waits for the leader's response, because a
//!   refusal would send the member to another node, which has other local events.
//! - **Invariant**: the leader deletes the consumer only after the node has saved it.

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::TopicFilter;
use serde::{Deserialize, Serialize};

use super::super::consumer::{Consumer, restored, saved};
use super::super::{DurableConsumers, Joining, NOT_LEADER, NameKind, Saved};
use super::Follower;
use crate::frames::Refusal;
use crate::reading::Streams;
use crate::routing::Selection;

/// A request for the leader to describe or delete a replicated consumer that has no members.
#[derive(Serialize, Deserialize)]
pub(in super::super) struct TakeBack {
    kind: NameKind,
    name: String,
    deletes: bool,
}

/// A request for the leader to report whether a name is unused.
#[derive(Serialize, Deserialize)]
pub(in super::super) struct NameQuery {
    is_unused: (NameKind, String),
}

#[derive(Serialize, Deserialize)]
pub(in super::super) struct ReplicatedConsumer {
    consumer: Saved,
    payload_filter: Option<String>,
    owner: Option<String>,
}

impl DurableConsumers {
    /// Returns the local streams that a replicated consumer's topics have moved to, each with its offset at the move.
    pub(super) fn unreplicated_starts(&self, consumer: &Consumer, streams: &Streams) -> Vec<(String, u64)> {
        let is_alone = consumer.is_shared && !self.holders.is_reserved(&consumer.name);
        if is_alone { self.local_starts(&consumer.filter, streams) } else { Vec::new() }
    }

    fn local_starts(&self, filter: &TopicFilter, streams: &Streams) -> Vec<(String, u64)> {
        let Some(stream) = streams.replicated_name() else { return Vec::new() };
        let mut history = self.following.history.iter();
        let Some(layout) = history.rfind(|layout| layout.routing.streams_of(filter, &Selection::default()) == [stream])
        else {
            return Vec::new();
        };
        let local = streams.of_filter(filter).into_iter().filter(|other| *other != stream);
        local.map(|other| (other.to_owned(), layout.next_offset(other, streams))).collect()
    }

    /// Makes the requested consumer a local one if it is replicated, but some of its topics no longer are.
    pub(in super::super) fn take_back(&mut self, joining: &Joining<'_>, now: Nanos) -> Result<(), Refusal> {
        let Joining { asked, options, streams, .. } = joining;
        let local = self.id_of(joining.kind(), false, &options.name);
        let may_receive = |id: u32| {
            let is_expected = self.following.followers.get(&id).is_some_and(|follower| follower.awaits_take_back);
            (is_expected || self.is_leader())
                && self.member_keys(id).is_empty()
                && joining.check(&self.consumers[&id], true).is_ok()
        };
        let may_move = asked.stream.is_none() && joining.wants_replicated().is_none() && local.is_none_or(may_receive);
        let starts = self.local_starts(&asked.filter, streams);
        if !may_move || starts.is_empty() {
            return Ok(());
        }
        let request = TakeBack { kind: joining.kind(), name: options.name.as_str().to_owned(), deletes: false };
        let found = self.request_take_back(&request).map_err(|error| {
            let message = format!(
                "the subscription's topics used to be replicated, and the cluster's leader did not report its \
                 position: {error}; try again, or set `stream` to read only this node's events"
            );
            Refusal::new(NOT_LEADER, message)
        })?;
        joining.check_owner(found.as_ref().and_then(|found| found.owner.as_deref()))?;
        let shared = found.and_then(|ReplicatedConsumer { consumer, payload_filter, owner }| {
            let shared = restored(Saved { payload_filter, ..consumer }, &Streams::default()).ok()?;
            joining.check(&shared, true).is_ok().then_some(Consumer { owner, ..shared })
        });
        if let Some(follower) = local.and_then(|id| self.following.followers.get_mut(&id)) {
            self.following.is_dirty |= std::mem::take(&mut follower.awaits_take_back);
        }
        let Some(shared) = shared else { return Ok(()) };
        self.continue_locally((&shared, !options.wants_runs), local, starts, streams, now)?;
        self.delete_replicated(request.kind, request.name).map_err(|message| Refusal::new(NOT_LEADER, message))
    }

    /// Saves a follower that delivers the backlog of `shared`, and then the local streams from `starts`.
    fn continue_locally(
        &mut self,
        (shared, is_leased): (&Consumer, bool),
        local: Option<u32>,
        starts: Vec<(String, u64)>,
        streams: &Streams,
        now: Nanos,
    ) -> Result<(), Refusal> {
        let Some((stream, next)) = starts.last().cloned() else { return Ok(()) };
        let epoch = streams.named(&stream).map_or(0, |view| view.last_epoch());
        let first = saved(shared).at(stream, epoch, next);
        let Ok(first) = restored(first, streams) else { return Ok(()) };
        let owner = shared.owner.clone();
        let id = local.map_or_else(|| self.create(Consumer { owner, ..first }, now), Ok)?;
        self.make_follower(id, Follower::default());
        for (stream, next) in &starts {
            if self.part_in(id, stream).is_none() {
                self.start_part(id, stream, *next, streams);
            }
        }
        let end = streams.named(&shared.stream).map(|view| (view.stream.clone(), view.end_offset()));
        self.set_part(id, saved(shared), streams);
        let barrier = starts.into_iter().chain(end).collect();
        self.following.followers.entry(id).and_modify(|follower| follower.barriers.push_back(barrier));
        if is_leased {
            self.lease_part(id, &shared.stream, now)?;
        }
        self.save_moves().map_err(|error| Refusal::new(NOT_LEADER, error.to_string()))
    }

    /// Deletes a replicated consumer that has no members, from any node.
    pub(super) fn delete_replicated(&mut self, kind: NameKind, name: String) -> Result<(), String> {
        self.request_take_back(&TakeBack { kind, name, deletes: true }).map(drop)
    }

    fn request_take_back(&mut self, request: &TakeBack) -> Result<Option<ReplicatedConsumer>, String> {
        if self.is_leader() { self.run_take_back(request) } else { self.call_leader(request) }
    }

    /// Returns whether the leader, which is another node, has no consumer with the requested name, if it responds.
    pub(in super::super) fn is_new_to_leader(&self, joining: &Joining<'_>) -> Option<bool> {
        self.call_leader(&NameQuery { is_unused: (joining.kind(), joining.options.name.clone()) }).ok()
    }

    pub(in super::super) fn is_unused(&self, NameQuery { is_unused: (kind, name) }: NameQuery) -> bool {
        self.is_leader() && self.id_of(kind, true, &name).is_none()
    }

    pub(in super::super) fn run_take_back(&mut self, request: &TakeBack) -> Result<Option<ReplicatedConsumer>, String> {
        let id = self.id_of(request.kind, true, &request.name);
        let Some(id) = id.filter(|id| self.member_keys(*id).is_empty()) else { return Ok(None) };
        if request.deletes {
            return self.delete_by_id(id).map(|()| None);
        }
        let shared = &self.consumers[&id];
        let (payload_filter, owner) = (shared.payload_filter.clone(), shared.owner.clone());
        Ok(Some(ReplicatedConsumer { consumer: saved(shared), payload_filter, owner }))
    }
}
