//! Replays a group's dead letters when another node serves the group.
//!
//! A dead letter stays on the node that was the leader when the event failed. That node finds the record in its copy of
//! the replicated stream. It then asks the current leader to redeliver the record to the group.
//!
//! - **Thread**: the delivery agent's runner, which polls for requests and responses and never blocks on another node.
//! - **Invariant**: a dead letter is removed from its queue only after a majority of nodes has stored the record as
//!   unacknowledged.

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::{Receipt, Returned, ReturnedLetter};
use serde::{Deserialize, Serialize};

use super::DurableConsumers;
use super::calls::PolledCall;
use super::returning::kinds;
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::to_leader";

/// How long to keep trying to reach a leader before the dead letters are left in the queue.
const TIMEOUT_NS: Nanos = 10_000_000_000;
const RETRY_NS: Nanos = 100_000_000;
/// Maximum number of dead letters per request. This keeps it below the size limit for messages between nodes.
const REQUEST_LETTERS_MAX: usize = 4_096;

/// A request for the leader to redeliver a record to a group. It has no offset if the record is gone. A node of 0.5.0
/// lists all identical records, of which one is redelivered.
#[derive(Serialize, Deserialize)]
pub(super) struct Reopen {
    group: String,
    #[serde(default)]
    is_durable: bool,
    offsets: Vec<u64>,
}

/// The replayed dead letters that are waiting for the leader.
#[derive(Default)]
pub(super) struct ToLeader {
    /// The receipt and request of each dead letter, oldest first.
    waiting: Vec<(Receipt, Reopen)>,
    /// The request for this many of the oldest ones.
    call: PolledCall<usize>,
    retry_at: Nanos,
    deadline: Nanos,
}

impl ToLeader {
    pub fn push(&mut self, letter: &ReturnedLetter, offset: Option<u64>, now: Nanos) {
        if self.waiting.is_empty() {
            self.deadline = now + TIMEOUT_NS;
        }
        self.waiting.push((
            letter.receipt,
            Reopen { group: letter.group.clone(), is_durable: !letter.is_of_group, offsets: Vec::from_iter(offset) },
        ));
    }
}

impl DurableConsumers {
    /// Sends waiting dead letters to the leader, and handles its response.
    pub(super) fn return_to_leader(&mut self, now: Nanos) {
        let (Some(cluster), Some(letters), state) = (&self.cluster, &self.letters, &mut self.to_leader) else { return };
        let Some((count, response)) = state.call.poll() else {
            if !state.call.is_pending() && !state.waiting.is_empty() && now >= state.retry_at {
                let batch = Vec::from_iter(state.waiting.iter().map(|(_, reopen)| reopen).take(REQUEST_LETTERS_MAX));
                state.call.start(cluster, &batch, batch.len());
            }
            return;
        };
        let decode = |bytes: Vec<u8>| {
            let outcomes = serde_json::from_slice::<Vec<bool>>(&bytes).ok().filter(|outcomes| outcomes.len() == count);
            outcomes.ok_or_else(|| "the leader's response is malformed".to_owned())
        };
        match response.and_then(decode) {
            Ok(outcomes) => {
                state.deadline = now + TIMEOUT_NS;
                for ((receipt, Reopen { group, .. }), is_open) in state.waiting.drain(..count).zip(outcomes) {
                    if is_open {
                        letters.answer(Returned::Taken(receipt));
                    } else {
                        tracing::warn!(target: LOG_TARGET, %group, "cannot replay a dead letter because its group or its log record no longer exists, or another node serves the group; the \
                         dead letter stays in the queue");
                        letters.answer(Returned::Kept(receipt));
                    }
                }
            }
            Err(_) if now < state.deadline => state.retry_at = now + RETRY_NS,
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "cannot replay dead letters to their groups through the cluster's leader; the dead letters stay \
                 in the queue");
                state.waiting.drain(..).for_each(|(receipt, _)| letters.answer(Returned::Kept(receipt)));
            }
        }
    }

    pub(super) fn reopen_all(
        &mut self,
        request: Vec<Reopen>,
        streams: &Streams,
        now: Nanos,
    ) -> Result<Vec<bool>, String> {
        let outcomes = request.iter().map(|reopen| self.reopen_shared(reopen, streams, now)).collect();
        self.shared_readers.note_positions(&mut self.consumers);
        self.save_shared().map_err(|error| error.to_string())?;
        Ok(outcomes)
    }

    /// Queues a record for redelivery to a replicated group. Returns whether the group will receive it. The record may
    /// already be queued if the response to an earlier request was lost.
    fn reopen_shared(&mut self, Reopen { group, is_durable, offsets }: &Reopen, streams: &Streams, now: Nanos) -> bool {
        let leased =
            |kind| self.leased_id(kind, group, streams.replicated_name()?).filter(|id| !self.is_held(*id, now));
        let name = |kind| self.id_of(kind, true, group).or_else(|| leased(kind));
        let Some(id) = kinds(!is_durable).into_iter().find_map(name) else { return false };
        let Some(consumer) = self.consumers.get_mut(&id) else { return false };
        self.shared_readers.detach(id, consumer);
        if let Some(offset) = offsets.iter().find(|offset| !consumer.pending.is_open(**offset)) {
            consumer.pending.reopen(*offset);
            consumer.is_dirty = true;
        }
        self.schedule.wake(id, consumer);
        !offsets.is_empty()
    }
}
