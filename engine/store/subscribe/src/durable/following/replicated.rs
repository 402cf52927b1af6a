//! Hands a consumer to the cluster's leader once all its topics are replicated.
//!
//! The node that has the consumer requests the leader to *adopt* it, at the offset where the topics became replicated.
//! The node delivers its own backlog, and then disconnects the members, which reconnect to the leader.
//!
//! - **Thread**: the delivery agent's runner, which polls for the leader's response.
//! - **Invariant**: members are sent to the leader only after a majority has stored the consumer.

use std::collections::HashMap;

use eventstream_core::runtime::clock::Nanos;
use serde::{Deserialize, Serialize};

use super::super::calls::{CallResult, PolledCall};
use super::super::consumer::{Consumer, restored, saved};
use super::super::{DurableConsumers, Key, NOT_LEADER, Saved};
use super::Follower;
use crate::frames::Refusal;
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::following::replicated";

const REQUEST_INTERVAL_NS: Nanos = 100_000_000;
/// Maximum number of consumers in one request.
const REQUEST_CONSUMERS_MAX: usize = 64;
/// Time after which the leader disregards a node's report of a backlog.
const REPORT_LIFETIME_NS: Nanos = 1_000_000_000;
/// Time that the leader refuses members, so that they find the node with the backlog. Clients try two nodes a second.
const REDIRECT_NS: Nanos = 4_000_000_000;
/// Time without an adoption after which the node logs a warning.
const WARN_AFTER_NS: Nanos = 10_000_000_000;

#[derive(Serialize, Deserialize)]
pub(in super::super) struct Adoption {
    consumer: Saved,
    payload_filter: Option<String>,
    owner: Option<String>,
    /// Whether the leader has confirmed the adoption, so that the request only reports the backlog.
    is_confirmed: bool,
    has_backlog: bool,
    has_members: bool,
}

/// The leader's knowledge of a consumer's backlog on other nodes.
#[derive(Default)]
struct RemoteBacklog {
    reported_at: Nanos,
    /// The first refusal of a member since the backlog was last being read.
    refused_at: Option<Nanos>,
}

#[derive(Default)]
pub(super) struct Handoffs {
    /// The request for the adoption of these followers.
    call: PolledCall<Vec<u32>>,
    next_request: Nanos,
    warn_at: Option<Nanos>,
    backlogs: HashMap<u32, RemoteBacklog>,
    /// The members that must reconnect.
    evicted: Vec<Key>,
}

impl DurableConsumers {
    fn has_backlog(&self, follower: &Follower, streams: &Streams) -> bool {
        follower.local_parts().any(|part| follower.lag(&self.consumers[&part], streams) > 0)
    }

    /// Returns whether only the leader has records for a local consumer.
    pub(in super::super) fn is_handed_off(&self, id: u32, streams: &Streams) -> bool {
        let Some(follower) = self.following.followers.get(&id) else { return false };
        let has_left = match streams.replicated_name().filter(|_| follower.is_per_log) {
            Some(stream) => streams.of_filter(&self.consumers[&id].filter) == [stream],
            None => follower.is_adopted,
        };
        has_left && !follower.is_pinned && !self.has_backlog(follower, streams)
    }

    /// Returns the local and the replicated ID of each consumer that this node has in both logs.
    pub(in super::super) fn twins(&self) -> impl Iterator<Item = (u32, u32)> {
        self.following.followers.iter().filter(|(_, it)| it.is_adopted || it.is_per_log).filter_map(|(id, _)| {
            let Consumer { kind, name, .. } = &self.consumers[id];
            Some((*id, *self.ids.get(&(*kind, true, name.clone()))?))
        })
    }

    /// Makes the members of an adopted consumer reconnect if this node has a backlog for them again. Another node
    /// reports its backlog to the leader instead.
    pub(in super::super) fn return_to_backlog(&mut self, id: u32, streams: &Streams, now: Nanos) {
        let follower = self.following.followers.get(&id).filter(|follower| follower.is_adopted);
        if follower.is_some_and(|follower| self.has_backlog(follower, streams)) {
            let twin = self.twins().find(|(local, _)| *local == id);
            twin.into_iter().for_each(|(_, shared)| self.evict(shared, now));
        }
    }

    /// Advances the handoffs. Returns the members that must be disconnected.
    pub(crate) fn hand_off(&mut self, streams: &Streams, now: Nanos) -> Vec<Key> {
        if self.cluster.is_some() && now >= self.following.handoffs.next_request {
            self.following.handoffs.next_request = now + REQUEST_INTERVAL_NS;
            self.request_adoptions(streams, now);
            self.exchange_claims(streams, now);
            let finished = self.following.followers.keys().filter(|id| self.is_handed_off(**id, streams));
            let members: Vec<Key> = finished.flat_map(|id| self.member_keys(*id)).collect();
            self.following.handoffs.evicted.extend(members);
        }
        std::mem::take(&mut self.following.handoffs.evicted)
    }

    fn request_adoptions(&mut self, streams: &Streams, now: Nanos) {
        if let Some((ids, response)) = self.following.handoffs.call.poll() {
            self.confirm(&ids, response, now);
        } else if self.following.handoffs.call.is_pending() {
            return;
        }
        let adoption = |(id, follower): (&u32, &Follower)| {
            let (first, is_handed_over) =
                (&self.consumers[id], !follower.is_per_log && follower.leased_stream.is_none());
            let adoption = Adoption {
                consumer: saved(&self.consumers[&follower.leader_part.filter(|_| is_handed_over)?]),
                payload_filter: first.payload_filter.clone(),
                owner: first.owner.clone(),
                is_confirmed: follower.is_adopted,
                has_backlog: !follower.is_pinned && !self.is_leader() && self.has_backlog(follower, streams),
                has_members: !first.pending.members().is_empty(),
            };
            (!adoption.is_confirmed || adoption.has_backlog).then_some((*id, adoption))
        };
        let mut due: Vec<_> = self.following.followers.iter().filter_map(adoption).collect();
        due.sort_by_key(|(_, adoption)| adoption.is_confirmed);
        let (ids, adoptions): (Vec<_>, Vec<_>) = due.into_iter().take(REQUEST_CONSUMERS_MAX).unzip();
        let Some(cluster) = self.cluster.as_ref().filter(|_| !ids.is_empty()) else { return };
        if self.is_leader() {
            let response = self.adopt_all(adoptions, streams, now);
            self.confirm(&ids, response, now);
        } else {
            self.following.handoffs.call.start(cluster, &adoptions, ids);
        }
    }

    fn confirm(&mut self, ids: &[u32], response: CallResult, now: Nanos) {
        let warn_at = &mut self.following.handoffs.warn_at;
        if let Err(error) = response {
            if now >= *warn_at.get_or_insert(now + WARN_AFTER_NS) {
                *warn_at = Some(Nanos::MAX);
                tracing::warn!(target: LOG_TARGET, %error, "cannot hand subscriptions whose topics are now replicated to the leader; \
                    retrying. They receive no new events until a node with this version leads");
            }
            return;
        }
        *warn_at = None;
        for id in ids {
            if let Some(follower) = self.following.followers.get_mut(id).filter(|follower| !follower.is_adopted) {
                (follower.is_adopted, self.following.is_dirty, self.save_due) = (true, true, Some(now));
            }
        }
    }

    pub(in super::super) fn adopt_all(
        &mut self,
        adoptions: Vec<Adoption>,
        streams: &Streams,
        now: Nanos,
    ) -> CallResult {
        let has_new = adoptions.iter().any(|adoption| !adoption.is_confirmed);
        adoptions.into_iter().for_each(|adoption| self.adopt(adoption, streams, now));
        if has_new {
            self.save_shared().map_err(|error| error.to_string())?;
        }
        Ok(Vec::new())
    }

    fn adopt(&mut self, adoption: Adoption, streams: &Streams, now: Nanos) {
        let Adoption { consumer, payload_filter, mut owner, is_confirmed, has_backlog, has_members } = adoption;
        // A node's copy of a leased position can be old.
        let leased = self.leased_id(consumer.kind, &consumer.name, &consumer.stream).filter(|_| !is_confirmed);
        let consumer = match leased {
            Some(id) => Saved { name: consumer.name, ..saved(&self.consumers[&id]) },
            None => consumer,
        };
        leased.into_iter().for_each(|id| _ = self.delete_by_id(id));
        let epoch = streams.named(&consumer.stream).map_or(0, |view| view.last_epoch());
        let Ok(new) = restored(Saved { epoch, payload_filter, ..consumer }, streams) else { return };
        let name = (new.kind, true, new.name.clone());
        if !is_confirmed {
            // A member that reached the leader first has created the consumer at its `start`, which may skip records.
            let is_late = |old: &Consumer| old.filter == new.filter && old.created_at > Some(new.pending.next());
            if let Some(id) = self.ids.get(&name).copied().filter(|id| is_late(&self.consumers[id])) {
                owner = owner.or_else(|| self.consumers[&id].owner.clone());
                self.evict(id, now);
                self.remove(id);
            }
            if !self.ids.contains_key(&name) {
                self.insert(Consumer { is_shared: true, owner, ..new }, now);
            }
        }
        let Some(&id) = self.ids.get(&name).filter(|_| has_backlog) else { return };
        if !self.following.handoffs.backlogs.contains_key(&id) {
            self.evict(id, now);
        }
        let backlog = self.following.handoffs.backlogs.entry(id).or_default();
        *backlog = RemoteBacklog { reported_at: now, refused_at: backlog.refused_at.filter(|_| !has_members) };
    }

    pub(super) fn evict(&mut self, id: u32, now: Nanos) {
        for key in self.member_keys(id) {
            self.dismiss(key, now);
            self.following.handoffs.evicted.push(key);
        }
    }

    /// Refuses a member while another node has older records for it, unless no member finds that node.
    pub(in super::super) fn check_remote_backlog(&mut self, id: u32, now: Nanos) -> Result<(), Refusal> {
        if let Some(backlog) = self.following.handoffs.backlogs.get_mut(&id)
            && now < backlog.reported_at + REPORT_LIFETIME_NS
            && now < *backlog.refused_at.get_or_insert(now) + REDIRECT_NS
        {
            let message = "another node has events for this subscription from before its topics were replicated: \
                           configure the client with the addresses of all nodes";
            return Err(Refusal::new(NOT_LEADER, message));
        }
        Ok(())
    }
}
