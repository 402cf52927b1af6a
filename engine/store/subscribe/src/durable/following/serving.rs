//! Delivers the records of a follower's parts.
//!
//! - **Overload**: a member's `max_in_flight` covers all parts, which take turns in using it. A bridge that writes
//!   ahead gets it for each part.

use std::collections::{BTreeMap, HashMap};

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::StorageError;

use super::super::DurableConsumers;
use super::super::consumer::Consumer;
use super::super::cycle::CycleResult;
use super::super::delivery::{DeliveryContext, Stepped};
use super::super::pending::Load;
use super::Follower;
use crate::reading::Streams;

type Parts = HashMap<u32, Consumer>;

impl DurableConsumers {
    pub(in super::super) fn serve_followers(&mut self, context: &mut DeliveryContext<'_>, tally: &mut CycleResult) {
        let parts = &mut self.consumers;
        let DeliveryContext { streams, now, .. } = *context;
        for (first, follower) in &mut self.following.followers {
            if parts[first].pending.members().is_empty() {
                continue;
            }
            let acknowledged = follower.barriers_passed(parts, streams, |part| part.pending.position());
            follower.barriers.drain(..acknowledged);
            let passed = follower.barriers_passed(parts, streams, delivered_offset);
            let (count, mut next_turn) = (follower.parts.len(), None);
            for index in (0..count).map(|step| (follower.turn + step) % count) {
                let id = follower.parts[index];
                let end = |part: &Consumer| follower.deliverable_end(part, passed, streams, now);
                follower.share_capacity(id, parts, end);
                let Some(part) = parts.get_mut(&id).filter(|part| !part.pending.members().is_empty()) else { continue };
                self.schedule.wake(id, part);
                let served = serve(part, end(part), context);
                if served.as_ref().is_ok_and(|served| served.records > 0) {
                    next_turn.get_or_insert(index + 1);
                }
                tally.add(served);
            }
            follower.turn = next_turn.unwrap_or(follower.turn);
            tally.has_more |= follower.barriers_passed(parts, streams, delivered_offset) != passed;
        }
    }
}

/// Returns the offset before which a part does not hold up the records of other parts.
fn delivered_offset(part: &Consumer) -> u64 {
    match part.pending.members() {
        [] => u64::MAX,
        // A topic may have only one record in flight.
        _ if part.by_topic => part.pending.position(),
        _ => part.pending.first_undelivered(),
    }
}

impl Follower {
    fn limit(&self, part: &Consumer, barrier: Option<&BTreeMap<String, u64>>, streams: &Streams) -> u64 {
        self.end(part, streams).min(barrier.map_or(u64::MAX, |ends| ends.get(&part.stream).copied().unwrap_or(0)))
    }

    /// Returns the number of barriers that the `offset` of every part has reached.
    fn barriers_passed(&self, parts: &Parts, streams: &Streams, offset: fn(&Consumer) -> u64) -> usize {
        let has_reached = |part, barrier| offset(part) >= self.limit(part, Some(barrier), streams);
        self.barriers.iter().take_while(|ends| self.local_parts().all(|id| has_reached(&parts[&id], *ends))).count()
    }

    /// Returns the offset before which a part may deliver now.
    fn deliverable_end(&self, part: &Consumer, passed: usize, streams: &Streams, now: Nanos) -> u64 {
        let is_expired = self.leased_stream.as_ref() == Some(&part.stream) && self.leased_until <= now;
        if is_expired { 0 } else { self.limit(part, self.barriers.get(passed), streams) }
    }

    /// Charges the members of part `id` for their load in the other parts.
    fn share_capacity(&self, id: u32, parts: &mut Parts, end: impl Fn(&Consumer) -> u64) {
        let mut loads: HashMap<_, Load> = HashMap::new();
        for other in self.parts.iter().filter(|other| **other != id).map(|other| &parts[other]) {
            for (key, load) in other.pending.loads(end(other)) {
                let total = loads.entry(key).or_default();
                total.held_count += load.held_count;
                total.is_reserved |= load.is_reserved;
                total.next_turn = total.next_turn.max(load.next_turn);
            }
        }
        for member in parts.get_mut(&id).into_iter().flat_map(|part| part.pending.members_mut()) {
            member.set_elsewhere(loads.get(&member.key).copied().unwrap_or_default());
        }
    }
}

/// Delivers a part's records before offset `end`.
fn serve(part: &mut Consumer, end: u64, context: &mut DeliveryContext<'_>) -> Result<Stepped, StorageError> {
    let Some(view) = context.streams.named(&part.stream) else { return Ok(Stepped::default()) };
    if part.reader.is_none() {
        // This fails until the node's copy of the replicated stream has reached the position.
        part.reader = part.open_reader(view).ok();
    }
    part.begin_cycle(context);
    let (old, new) = (part.redeliver(view, end, context)?, part.read_on(view, end, context)?);
    part.charge_readers(context);
    Ok(Stepped { records: old.records + new.records, has_more: part.send(context) || old.has_more || new.has_more })
}
