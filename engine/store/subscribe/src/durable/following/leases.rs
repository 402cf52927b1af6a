//! Lets a consumer read both a node's own streams and the replicated one, with members on any node.
//!
//! Each node has its own follower, for its own streams. The cluster's leader stores one position in the replicated
//! stream for all of them, as a consumer without members, and *leases* it to one node at a time. That node delivers
//! from its copy of the stream, and reports its position with every renewal.
//!
//! - **Thread**: the delivery agent's runner, which polls for the leader's response.
//! - **Faults**: a node that cannot reach the leader keeps delivering. Its successor repeats the unreported records.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, TryRecvError};

use eventstream_core::runtime::clock::Nanos;
use serde::{Deserialize, Serialize};

use super::super::consumer::{Consumer, restored};
use super::super::shared::compact;
use super::super::{DurableConsumers, NOT_LEADER, NameKind, SAVE_AFTER_NS, Saved};
use super::LOG_TARGET;
use crate::frames::Refusal;
use crate::reading::Streams;

/// Time after its last renewal at which another node can get a lease.
const LEASE_NS: Nanos = 3_000_000_000;
/// Time within which every node repeats its claims.
const CLAIM_NS: Nanos = 1_000_000_000;
/// Maximum number of claims in one request.
const CLAIMS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
struct Request {
    node: u64,
    claims: Vec<Claim>,
}

#[derive(Serialize, Deserialize)]
struct Claim {
    /// The node's position. It counts if the node has held the lease, or if the leader has none.
    position: Saved,
    payload_filter: Option<String>,
    was_held: bool,
    is_wanted: bool,
    /// Whether all members have timed out.
    is_stalled: bool,
}

#[derive(Serialize, Deserialize)]
enum Answer {
    Granted(Saved),
    Released,
    /// Another node has, or may have, the lease.
    Withheld,
    /// The name has other settings on another node.
    Differs,
}

/// The leader's knowledge of one position.
struct Lease {
    /// The node that has delivered last. `None` if that was under another leader.
    node: Option<u64>,
    held_until: Nanos,
    /// Another node that wants the lease, and when it last said so.
    rival: Option<(u64, Nanos)>,
}

impl Lease {
    /// Applies a claim. Returns whether its position counts, and whether the node now holds the lease, unless another does.
    fn decide(&mut self, node: u64, claim: &Claim, now: Nanos) -> (bool, Option<bool>) {
        // A node that has lost the lease must not move the position back.
        let is_current = self.node.map_or(claim.was_held, |last| last == node);
        if !is_current && (claim.was_held || now < self.held_until) {
            self.rival = claim.is_wanted.then_some((node, now)).or(self.rival);
            return (false, None);
        }
        let counts = is_current && claim.was_held;
        if let Some((rival, _)) =
            self.rival.take_if(|(rival, at)| claim.is_stalled && *rival != node && now < *at + CLAIM_NS)
        {
            (self.node, self.held_until) = (Some(rival), now + CLAIM_NS);
            return (counts, None);
        }
        self.node = Some(node);
        self.held_until = if claim.is_wanted { now + LEASE_NS } else { 0 };
        (counts, Some(claim.is_wanted))
    }
}

/// The followers of a request, and the channel for its response.
type Call = (Vec<u32>, Receiver<Result<Vec<u8>, String>>);

pub(super) struct Leases {
    /// Identifies this run to the leader.
    node: u64,
    call: Option<Call>,
    /// The follower from which the next request starts.
    turn: u32,
    /// On the leader, the lease of each position.
    holders: HashMap<u32, Lease>,
}

impl Default for Leases {
    fn default() -> Self {
        let node = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0u8);
        Self { node, call: None, turn: 0, holders: HashMap::new() }
    }
}

/// Returns the name under which the leader stores the position. No client can use it.
fn leased_name(name: &str, stream: &str) -> String {
    format!("{name}@{stream}")
}

impl DurableConsumers {
    /// Returns the ID of a leased position on the leader.
    pub(in super::super) fn leased_id(&self, kind: NameKind, name: &str, stream: &str) -> Option<u32> {
        self.ids.get(&(kind, true, leased_name(name, stream).into())).copied()
    }

    /// Returns whether a node may be delivering from a position, which its next renewal would overwrite.
    pub(in super::super) fn is_held(&self, id: u32, now: Nanos) -> bool {
        self.following.leases.holders.get(&id).is_some_and(|lease| now < lease.held_until)
    }

    /// Returns a follower's part in the replicated stream, if that needs a lease, and whether this node holds it.
    fn leased_part(&self, id: u32) -> Option<(u32, bool)> {
        let follower = self.following.followers.get(&id)?;
        Some((self.part_in(id, follower.leased_stream.as_ref()?)?, follower.leader_part.is_none()))
    }

    fn claim(&self, id: u32) -> Option<Claim> {
        let ((part, was_held), first) = (self.leased_part(id)?, &self.consumers[&id]);
        let (position, payload_filter) = (compact(&self.consumers[&part]), first.payload_filter.clone());
        let member_count = first.pending.members().len();
        let is_wanted = member_count > 0 && !self.following.followers[&id].is_pinned;
        let is_stalled = is_wanted && self.consumers[&part].pending.late_members() == member_count;
        Some(Claim { position, payload_filter, was_held, is_wanted, is_stalled })
    }

    /// Sends claims to the leader, and waits until a majority has their positions.
    fn claim_now(&mut self, claims: Vec<Claim>, now: Nanos) -> Result<Vec<Answer>, String> {
        let request = Request { node: self.following.leases.node, claims };
        if self.is_leader() { self.answer_claims(request, now) } else { self.call_leader(&request) }
    }

    /// Makes a follower's part in the replicated stream need a lease. Stores its position with the leader, unless another
    /// node has done so.
    pub(super) fn lease_part(&mut self, id: u32, stream: &str, now: Nanos) -> Result<(), Refusal> {
        let part = self.part_in(id, stream);
        if let Some(follower) = self.following.followers.get_mut(&id) {
            (follower.leased_stream, follower.leader_part) = (Some(stream.to_owned()), part);
        }
        let Some(claim) = self.claim(id) else { return Ok(()) };
        let Saved { kind, name, stream, .. } = claim.position.clone();
        match self.claim_now(vec![claim], now).as_deref() {
            Ok([Answer::Differs]) => Err(Refusal::new(
                if kind == NameKind::Group { "group_mismatch" } else { "durable_mismatch" },
                format!("`{name}` exists on another node with a different filter, `where`, key or set of classes"),
            )),
            Ok(_) => Ok(()),
            Err(error) => Err(Refusal::new(
                NOT_LEADER,
                format!(
                    "the filter includes the stream `{stream}`, whose position needs the cluster's leader: {error}"
                ),
            )),
        }
    }

    /// Requests a lease before the first member joins, if the part's records must come before those of other parts.
    /// Otherwise, the next exchange is soon enough.
    pub(in super::super) fn claim_backlog(&mut self, id: u32, streams: &Streams, now: Nanos) {
        let has_barriers = self.following.followers.get(&id).is_some_and(|follower| !follower.barriers.is_empty());
        if let Some(claim) = self.claim(id).filter(|claim| has_barriers && !claim.was_held && !claim.is_wanted)
            && let Ok(answers) = self.claim_now(vec![Claim { is_wanted: true, ..claim }], now)
        {
            self.apply_answers(&[id], answers, streams, now);
        }
    }

    /// Reports the positions of the leases that this node holds, and waits for the response. At `is_final`, releases them.
    pub(in super::super) fn report_leases(&mut self, is_final: bool, now: Nanos) -> Result<(), String> {
        let held = self.following.followers.keys().filter_map(|id| self.claim(*id)).filter(|claim| claim.was_held);
        let mut claims = Vec::from_iter(held.map(|claim| Claim { is_wanted: claim.is_wanted && !is_final, ..claim }));
        while !claims.is_empty() {
            let rest = claims.split_off(claims.len().min(CLAIMS_MAX));
            self.claim_now(std::mem::replace(&mut claims, rest), now)?;
        }
        Ok(())
    }

    /// Deletes a follower's position on the leader. Another node that still has the name stores its own again.
    pub(in super::super) fn delete_lease(&mut self, id: u32, now: Nanos) -> Result<(), String> {
        let Some(claim) = self.claim(id) else { return Ok(()) };
        let Saved { kind, name, stream, .. } = claim.position.clone();
        let needs_leader = |error| format!("deleting {name} needs the cluster's leader: {error}");
        match self.claim_now(vec![claim], now).map_err(needs_leader)?[..] {
            [Answer::Withheld] => Err(format!("{name} is in use on another node; disconnect its clients first")),
            [Answer::Differs] => Ok(()),
            _ => self.delete_replicated(kind, leased_name(&name, &stream)).map_err(needs_leader),
        }
    }

    /// Requests, renews and releases this node's leases.
    pub(super) fn exchange_claims(&mut self, streams: &Streams, now: Nanos) {
        if let Some((ids, response)) = self.following.leases.call.take() {
            match response.try_recv() {
                Err(TryRecvError::Empty) => return self.following.leases.call = Some((ids, response)),
                Ok(Ok(bytes)) => {
                    self.apply_answers(&ids, serde_json::from_slice(&bytes).unwrap_or_default(), streams, now)
                }
                Ok(Err(_)) | Err(TryRecvError::Disconnected) => {}
            }
        }
        let (followers, turn) = (&self.following.followers, self.following.leases.turn);
        let all =
            followers.range(turn..).chain(followers.range(..turn)).filter_map(|(id, _)| Some((*id, self.claim(*id)?)));
        let (ids, claims): (Vec<_>, Vec<_>) =
            all.filter(|(_, it)| it.was_held || it.is_wanted).take(CLAIMS_MAX).unzip();
        let Some((last, cluster)) = ids.last().zip(self.cluster.as_ref()) else { return };
        self.following.leases.turn = last + 1;
        let request = Request { node: self.following.leases.node, claims };
        if !self.is_leader() {
            let response = cluster.positions.call_leader(serde_json::to_vec(&request).unwrap_or_default());
            self.following.leases.call = Some((ids, response));
        } else if let Ok(answers) = self.answer_claims(request, now) {
            self.apply_answers(&ids, answers, streams, now);
        }
    }

    fn apply_answers(&mut self, ids: &[u32], answers: Vec<Answer>, streams: &Streams, now: Nanos) {
        for (&id, answer) in ids.iter().zip(answers) {
            let Some((part, is_held)) = self.leased_part(id) else { continue };
            let name = self.consumers[&id].name.to_string();
            if matches!(answer, Answer::Differs) && self.following.reported_names.insert(name.clone()) {
                tracing::warn!(target: LOG_TARGET, name, "a subscription receives no replicated events, because another \
                    node has its name with other settings; delete it on one of them");
            }
            let leader_part = match answer {
                Answer::Granted(_) if is_held => continue,
                Answer::Granted(position) => {
                    self.set_part(id, Saved { name, ..position }, streams);
                    self.copy_members(id, part);
                    None
                }
                Answer::Released | Answer::Withheld | Answer::Differs => {
                    self.member_keys(part).into_iter().for_each(|key| self.leave_part(part, key, now));
                    Some(part)
                }
            };
            self.following.followers.entry(id).and_modify(|follower| follower.leader_part = leader_part);
        }
    }

    /// Adds the members of a follower's first part to another one.
    fn copy_members(&mut self, id: u32, part: u32) {
        let [Some(first), Some(consumer)] = self.consumers.get_disjoint_mut([&id, &part]) else { return };
        if !first.pending.members().is_empty() {
            consumer.compiled_filter.clone_from(&first.compiled_filter);
            self.shared_readers.matcher.add(&consumer.filter, part);
        }
        first.pending.members().iter().for_each(|member| consumer.pending.join(member.for_stream(consumer.tag())));
        self.schedule.wake(part, consumer);
        self.has_more = true;
    }

    /// Handles another node's request. Returns `None` if it is not about leases.
    pub(in super::super) fn serve_leases(&mut self, request: &[u8], now: Nanos) -> Option<Result<Vec<u8>, String>> {
        let request = serde_json::from_slice(request).ok().filter(|_| self.is_leader())?;
        Some(self.answer_claims(request, now).map(|answers| serde_json::to_vec(&answers).unwrap_or_default()))
    }

    fn answer_claims(&mut self, Request { node, claims }: Request, now: Nanos) -> Result<Vec<Answer>, String> {
        self.following.leases.holders.retain(|id, _| self.consumers.contains_key(id));
        // A new name and a released position must survive this leader. Renewals can wait for the next save.
        let must_save = claims.iter().any(|claim| !claim.is_wanted);
        let answers = Vec::from_iter(claims.iter().map(|claim| self.answer_claim(node, claim, now)));
        self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        if must_save {
            self.save_shared().map_err(|error| error.to_string())?;
        }
        Ok(answers)
    }

    fn answer_claim(&mut self, node: u64, claim: &Claim, now: Nanos) -> Answer {
        let Claim { position, payload_filter, .. } = claim;
        let known = self.leased_id(position.kind, &position.name, &position.stream);
        let (name, payload_filter) = (leased_name(&position.name, &position.stream), payload_filter.clone());
        // The node's copy of the stream can be ahead of what this one has applied.
        let Ok(new) = restored(Saved { name, payload_filter, ..position.clone() }, &Streams::default()) else {
            return Answer::Differs;
        };
        let new = Consumer { is_shared: true, ..new };
        let (id, new) = match known {
            Some(id) => (id, Some(new)),
            None => (self.insert(new, now), None),
        };
        let settings = |it: &Consumer| (it.filter.clone(), it.payload_filter.clone(), it.classes, it.by_topic);
        if new.as_ref().is_some_and(|new| settings(new) != settings(&self.consumers[&id])) {
            return Answer::Differs;
        }
        // After a change of leader, the node that is delivering gets time to say so.
        let held_until = if known.is_some() { now + CLAIM_NS } else { 0 };
        let lease = self.following.leases.holders.entry(id).or_insert(Lease { node: None, held_until, rival: None });
        let (counts, is_held) = lease.decide(node, claim, now);
        if let Some(new) = new.filter(|new| counts && compact(new) != compact(&self.consumers[&id])) {
            self.consumers.insert(id, new);
        }
        match is_held {
            Some(true) => Answer::Granted(compact(&self.consumers[&id])),
            Some(false) => Answer::Released,
            None => Answer::Withheld,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_moves_only_from_a_node_that_is_gone_or_stalled_and_never_back_in_time() {
        let position = r#"{"kind": "group", "name": "g", "filter": "a", "classes": [false, true, true], "stream": "s",
            "by_topic": false, "epoch": 1, "next": 0, "undone": []}"#;
        let mut lease = Lease { node: None, held_until: CLAIM_NS, rival: None };
        for (case, seconds, node, [was_held, is_wanted, is_stalled], expected) in [
            ("a new leader waits for the holder", 0, 2, [false, true, false], (false, None)),
            ("the holder continues", 0, 1, [true, true, false], (true, Some(true))),
            ("the other node waits", 2, 2, [false, true, false], (false, None)),
            ("a stalled holder gives way", 2, 1, [true, true, true], (true, None)),
            ("it cannot take the lease back", 2, 1, [false, true, false], (false, None)),
            ("the other node takes over", 2, 2, [false, true, false], (false, Some(true))),
            ("the lease expires", 6, 1, [false, true, false], (false, Some(true))),
            ("and is released", 6, 1, [true, false, false], (true, Some(false))),
            ("the former holder's position is old", 9, 2, [true, true, false], (false, None)),
        ] {
            let position = serde_json::from_str(position).unwrap();
            let claim = Claim { position, payload_filter: None, was_held, is_wanted, is_stalled };
            assert_eq!(lease.decide(node, &claim, seconds * 1_000_000_000), expected, "{case}");
        }
    }
}
