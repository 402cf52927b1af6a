//! Lets a consumer read both a node's own streams and the replicated one, with members on any node.
//!
//! Each node has its own follower, for its own streams. The cluster's leader stores one position in the replicated
//! stream for all of them, as a consumer without members, and *leases* it to one node at a time. That node delivers
//! from its copy of the stream, and reports its position with every renewal. The position's `created_ns` tells a node
//! that is new to the name where to start in its own streams.
//!
//! - **Thread**: the delivery agent's runner, which polls for the leader's response.
//! - **Invariant**: a node stops delivering before its lease can pass to another. The successor repeats only the
//!   records whose acks had not been reported.

mod holder;

use std::collections::HashMap;

use eventstream_core::runtime::clock::Nanos;
use serde::{Deserialize, Serialize};

use self::holder::Lease;
use super::super::calls::PolledCall;
use super::super::consumer::{Consumer, restored, saved};
use super::super::joining::Joining;
use super::super::{DurableConsumers, NOT_LEADER, NameKind, SAVE_AFTER_NS, Saved, packed};
use super::LOG_TARGET;
use crate::frames::Refusal;
use crate::reading::Streams;

/// Time after its last renewal at which another node can get a lease.
const LEASE_NS: Nanos = 3_000_000_000;
/// Time within which every node repeats its claims.
const CLAIM_NS: Nanos = 1_000_000_000;
/// Time after a successful claim for which a node delivers.
const VALID_NS: Nanos = LEASE_NS - CLAIM_NS;
/// Maximum number of claims in one request.
const CLAIMS_MAX: usize = 64;
/// Maximum number of unacknowledged records in one message, which is limited to 1 MiB. Even a delayed record, far from
/// the others, packs into 10 bytes.
const MESSAGE_UNDONE_MAX: usize = 100_000;

#[derive(Serialize, Deserialize)]
pub(in super::super) struct Request {
    node: u64,
    claims: Vec<Claim>,
}

/// A request for the time from which a name reads. It has the key of the name's leased position.
#[derive(Serialize, Deserialize)]
pub(in super::super) struct StartQuery {
    start_of: (NameKind, String),
}

#[derive(Serialize, Deserialize)]
struct Claim {
    /// The node's position. It counts if the node has held the lease, or if the leader has none.
    #[serde(with = "packed")]
    position: Saved,
    payload_filter: Option<String>,
    /// The owner of the node's follower, which a position without one gets too.
    owner: Option<String>,
    /// If set, the claim is only for a position of this user.
    required_owner: Option<String>,
    /// The UNIX time from which a new name reads, or 0.
    start_ns: u64,
    was_held: bool,
    is_wanted: bool,
    /// Whether all members have timed out.
    is_stalled: bool,
    /// Whether a durable subscription's new client takes the name over.
    takes_over: bool,
    /// The end of the node's copy of the stream.
    end_offset: u64,
}

#[derive(Serialize, Deserialize)]
pub(in super::super) enum Answer {
    Granted(#[serde(with = "packed")] Saved),
    Released,
    /// Another node has, or may have, the lease.
    Withheld,
    /// The name has other settings, or another owner, on another node.
    Differs,
}

/// Shrinks a position, unless its unacknowledged records fit in a message's remaining `room`.
fn fit(position: &mut Saved, room: &mut usize) {
    position.shorten(*room);
    *room -= position.undone.len();
}

pub(super) struct Leases {
    /// Identifies this run to the leader.
    node: u64,
    /// The request for these followers, and its time.
    call: PolledCall<(Vec<u32>, Nanos)>,
    /// The follower from which the next request starts.
    turn: u32,
    /// On the leader, the lease of each position.
    holders: HashMap<u32, Lease>,
    /// When this agent last ran, and when it last resumed after a pause.
    ran_at: Option<Nanos>,
    resumed_at: Option<Nanos>,
}

impl Leases {
    /// Returns whether this node has just resumed after a pause. It has missed the renewals, and may have been deposed.
    fn note_time(&mut self, now: Nanos) -> bool {
        if self.ran_at.replace(now).is_some_and(|before| now > before + VALID_NS) {
            self.resumed_at = Some(now);
            self.holders.values_mut().for_each(|lease| lease.extend(now + LEASE_NS));
        }
        self.resumed_at.is_some_and(|at| now < at + CLAIM_NS)
    }

    fn request(&self, mut claims: Vec<Claim>) -> Request {
        let mut room = MESSAGE_UNDONE_MAX;
        claims.iter_mut().for_each(|claim| fit(&mut claim.position, &mut room));
        Request { node: self.node, claims }
    }
}

impl Default for Leases {
    fn default() -> Self {
        let node = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0u8);
        Self { node, call: PolledCall::default(), turn: 0, holders: HashMap::new(), ran_at: None, resumed_at: None }
    }
}

/// Returns the name under which the leader stores the position. No client can use it.
pub(in super::super) fn leased_name(name: &str, stream: &str) -> String {
    format!("{name}@{stream}")
}

fn needs_leader(stream: &str, error: &str) -> Refusal {
    let message =
        format!("the filter includes the stream `{stream}`, whose position needs the cluster's leader: {error}");
    Refusal::new(NOT_LEADER, message)
}

impl DurableConsumers {
    /// Returns the UNIX time from which a name reads, if another node has created it and that time is known.
    pub(super) fn start_on_other_nodes(&self, joining: &Joining<'_>, stream: &str) -> Result<Option<u64>, Refusal> {
        let query = StartQuery { start_of: (joining.kind(), leased_name(&joining.options.name, stream)) };
        match self.is_leader() {
            true => Ok(self.leased_start(query)),
            false => self.call_leader(&query).map_err(|error| needs_leader(stream, &error)),
        }
    }

    pub(in super::super) fn leased_start(&self, StartQuery { start_of: (kind, name) }: StartQuery) -> Option<u64> {
        Some(self.consumers[&self.id_of(kind, true, &name)?].created_ns).filter(|time_ns| *time_ns > 0)
    }

    /// Returns the ID of a leased position on the leader.
    pub(in super::super) fn leased_id(&self, kind: NameKind, name: &str, stream: &str) -> Option<u32> {
        self.id_of(kind, true, &leased_name(name, stream))
    }

    /// Refuses a new consumer of the replicated stream alone, if its name also reads the nodes' own streams.
    pub(in super::super) fn check_leased_name(&self, joining: &Joining<'_>, stream: &str) -> Result<(), Refusal> {
        let id = self.leased_id(joining.kind(), &joining.options.name, stream);
        let leased = id.filter(|_| joining.options.bridge.is_none());
        leased.map_or(Ok(()), |id| joining.check(&self.consumers[&id], joining.asked.stream.is_none()))
    }

    /// Returns whether a node may be delivering from a position, which its next renewal would overwrite.
    pub(in super::super) fn is_held(&self, id: u32, now: Nanos) -> bool {
        self.following.leases.holders.get(&id).is_some_and(|lease| lease.is_held(now))
    }

    /// Like [`is_held`](Self::is_held), as of the last exchange. The holder's node then has members.
    pub(in super::super) fn was_held(&self, id: u32) -> bool {
        self.following.leases.ran_at.is_some_and(|ran_at| self.is_held(id, ran_at))
    }

    /// Returns a follower's part in the replicated stream, if that needs a lease, and whether this node holds it.
    pub(super) fn leased_part(&self, id: u32) -> Option<(u32, bool)> {
        let follower = self.following.followers.get(&id)?;
        Some((self.part_in(id, follower.leased_stream.as_ref()?)?, follower.leader_part.is_none()))
    }

    /// Returns the end of this node's copy of a stream.
    fn end_offset(&self, stream: &str) -> u64 {
        self.following.views.iter().find(|view| view.stream == stream).map_or(0, |view| view.end_offset())
    }

    fn claim(&self, id: u32) -> Option<Claim> {
        let ((part, was_held), follower) = (self.leased_part(id)?, &self.following.followers[&id]);
        let (first, part) = (&self.consumers[&id], &self.consumers[&part]);
        let member_count = first.pending.members().len();
        // The next holder would deliver these records again, and then dead-letter them a second time.
        let is_dead_lettering = was_held && part.pending.is_dead_lettering();
        let is_wanted = (member_count > 0 && !follower.is_pinned) || is_dead_lettering;
        // Members that hang on the records of another part have no room for a replicated one.
        let is_late = |part: &u32| self.consumers[part].pending.late_members() == member_count;
        Some(Claim {
            position: saved(part),
            payload_filter: first.payload_filter.clone(),
            owner: first.owner.clone(),
            required_owner: follower.required_owner.clone(),
            start_ns: follower.start_ns,
            was_held,
            is_wanted,
            is_stalled: member_count > 0 && !is_dead_lettering && follower.parts.iter().any(is_late),
            takes_over: false,
            end_offset: self.end_offset(&part.stream),
        })
    }

    /// Sends claims to the leader, and waits until a majority has their positions.
    fn claim_now(&mut self, claims: Vec<Claim>, now: Nanos) -> Result<Vec<Answer>, String> {
        let request = self.following.leases.request(claims);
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
                format!(
                    "`{name}` exists on another node with a different owner, filter, `where`, key or set of classes"
                ),
            )),
            Ok(_) => Ok(()),
            Err(error) => Err(needs_leader(&stream, error)),
        }
    }

    /// Requests a lease before the first member joins, if it `takes_over`, or if the part's records must come before those
    /// of other parts. Otherwise, the next exchange is soon enough.
    pub(in super::super) fn claim_early(&mut self, id: u32, takes_over: bool, streams: &Streams, now: Nanos) {
        let has_barriers = self.following.followers.get(&id).is_some_and(|follower| !follower.barriers.is_empty());
        let is_urgent = has_barriers || takes_over;
        if let Some(claim) = self.claim(id).filter(|claim| is_urgent && !claim.was_held && !claim.is_wanted)
            && let Ok(answers) = self.claim_now(vec![Claim { is_wanted: true, takes_over, ..claim }], now)
        {
            self.apply_answers(&[id], answers, now, streams, now);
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
        let explain = |error| format!("deleting {name} needs the cluster's leader: {error}");
        match self.claim_now(vec![claim], now).map_err(explain)?[..] {
            [Answer::Withheld] => Err(format!("{name} is in use on another node; disconnect its clients first")),
            [Answer::Differs] => Ok(()),
            _ => self.delete_replicated(kind, leased_name(&name, &stream)).map_err(explain),
        }
    }

    /// Requests, renews and releases this node's leases.
    pub(super) fn exchange_claims(&mut self, streams: &Streams, now: Nanos) {
        self.following.leases.note_time(now);
        match self.following.leases.call.poll() {
            Some(((ids, asked_at), Ok(bytes))) => {
                self.apply_answers(&ids, serde_json::from_slice(&bytes).unwrap_or_default(), asked_at, streams, now)
            }
            // The next holder would repeat whatever this node delivers without reporting it.
            Some(((ids, _), Err(_))) => {
                ids.iter().for_each(|id| _ = self.following.followers.entry(*id).and_modify(|it| it.leased_until = 0))
            }
            None if self.following.leases.call.is_pending() => return,
            None => {}
        }
        let (followers, turn) = (&self.following.followers, self.following.leases.turn);
        let all =
            followers.range(turn..).chain(followers.range(..turn)).filter_map(|(id, _)| Some((*id, self.claim(*id)?)));
        let (ids, claims): (Vec<_>, Vec<_>) =
            all.filter(|(_, it)| it.was_held || it.is_wanted).take(CLAIMS_MAX).unzip();
        let Some((last, cluster)) = ids.last().zip(self.cluster.as_ref()) else { return };
        self.following.leases.turn = last + 1;
        let request = self.following.leases.request(claims);
        if !self.is_leader() {
            self.following.leases.call.start(cluster, &request, (ids, now));
        } else if let Ok(answers) = self.answer_claims(request, now) {
            self.apply_answers(&ids, answers, now, streams, now);
        }
    }

    fn apply_answers(&mut self, ids: &[u32], answers: Vec<Answer>, asked_at: Nanos, streams: &Streams, now: Nanos) {
        for (&id, answer) in ids.iter().zip(answers) {
            let Some((part, is_held)) = self.leased_part(id) else { continue };
            let name = &*self.consumers[&id].name;
            if matches!(answer, Answer::Differs) && self.following.reported_names.insert(name.to_owned()) {
                tracing::warn!(target: LOG_TARGET, name, "a subscription receives no replicated events, because another \
                    node has its name with other settings or another owner; delete it on one of them");
            }
            let leader_part = match answer {
                Answer::Granted(position) => {
                    let is_moved = position.moved_ns > self.consumers[&part].moved_ns;
                    if is_moved || !is_held {
                        self.following.followers.entry(id).and_modify(|follower| follower.leader_part = None);
                        self.set_leased_part(id, position, streams);
                    }
                    if is_moved {
                        self.announce_move(id);
                    }
                    None
                }
                Answer::Released | Answer::Withheld | Answer::Differs => {
                    self.member_keys(part).into_iter().for_each(|key| self.leave_part(part, key, now));
                    if self.consumers[&part].pending.is_dead_lettering() {
                        // These records are now up to the next holder.
                        self.set_part(id, saved(&self.consumers[&part]), streams);
                    }
                    Some(part)
                }
            };
            if let Some(follower) = self.following.followers.get_mut(&id) {
                self.has_more |= follower.leased_until <= now;
                (follower.leader_part, follower.leased_until) = (leader_part, asked_at + VALID_NS);
            }
        }
    }

    /// Replaces a follower's copy of the leader's position. If this node holds the lease, its members continue there.
    pub(super) fn set_leased_part(&mut self, id: u32, position: Saved, streams: &Streams) {
        let Some((part, is_held)) = self.leased_part(id) else { return };
        if !self.member_keys(part).is_empty() {
            self.shared_readers.matcher.remove(&self.consumers[&part].filter, part);
        }
        self.set_part(id, Saved { name: self.consumers[&id].name.to_string(), ..position }, streams);
        if is_held {
            self.copy_members(id, part);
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

    pub(in super::super) fn answer_claims(&mut self, request: Request, now: Nanos) -> Result<Vec<Answer>, String> {
        let Request { node, claims } = request;
        if self.following.leases.note_time(now) {
            return Err("the leader has just resumed after a pause".to_owned());
        }
        self.following.leases.holders.retain(|id, _| self.consumers.contains_key(id));
        // A new name and a released position must survive this leader. Renewals can wait for the next save.
        let must_save = claims.iter().any(|claim| !claim.is_wanted);
        let mut room = MESSAGE_UNDONE_MAX;
        let answers = Vec::from_iter(claims.iter().map(|claim| self.answer_claim(node, claim, &mut room, now)));
        self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        if must_save {
            self.save_shared().map_err(|error| error.to_string())?;
        }
        Ok(answers)
    }

    fn answer_claim(&mut self, node: u64, claim: &Claim, room: &mut usize, now: Nanos) -> Answer {
        let Claim { position, payload_filter, .. } = claim;
        let known = self.leased_id(position.kind, &position.name, &position.stream);
        let (name, payload_filter) = (leased_name(&position.name, &position.stream), payload_filter.clone());
        // The node's copy of the stream can be ahead of what this one has applied.
        let Ok(new) = restored(Saved { name, payload_filter, ..position.clone() }, &Streams::default()) else {
            return Answer::Differs;
        };
        let new = Consumer { is_shared: true, ..new };
        let plain = self.id_of(position.kind, true, &position.name);
        if known.is_none() && plain.is_some_and(|id| self.consumers[&id].filter != new.filter) {
            return Answer::Differs;
        }
        let (id, new) = match known {
            Some(id) => (id, Some(new)),
            None => (self.insert(Consumer { created_ns: claim.start_ns, ..new }, now), None),
        };
        let settings = |it: &Consumer| (it.filter.clone(), it.payload_filter.clone(), it.classes, it.by_topic);
        if new.as_ref().is_some_and(|new| settings(new) != settings(&self.consumers[&id])) {
            return Answer::Differs;
        }
        if let Some(position) = self.consumers.get_mut(&id) {
            if position.owner.as_ref().zip(claim.required_owner.as_ref()).is_some_and(|(owner, user)| owner != user) {
                return Answer::Differs;
            }
            if position.owner.is_none() && claim.owner.is_some() {
                (position.owner, position.is_dirty) = (claim.owner.clone(), true);
            }
        }
        let (stored, end_offset) = (saved(&self.consumers[&id]), self.end_offset(&position.stream));
        let lease = self.following.leases.holders.entry(id).or_insert_with(|| Lease::new(known.is_some(), now));
        let (counts, is_held) = lease.decide(node, claim, (stored.next, end_offset), now);
        if let Some(new) = new.filter(|new| counts && new.moved_ns >= stored.moved_ns && saved(new) != stored) {
            let old = &self.consumers[&id];
            self.consumers.insert(id, Consumer { owner: old.owner.clone(), created_ns: old.created_ns, ..new });
        }
        match is_held {
            Some(true) => {
                let mut position = saved(&self.consumers[&id]);
                fit(&mut position, room);
                Answer::Granted(position)
            }
            Some(false) => Answer::Released,
            None => Answer::Withheld,
        }
    }
}
