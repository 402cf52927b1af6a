//! Which events of a burst are first copies, and which are duplicates.

use super::{Worker, WorkerSpec};
use crate::acks::REPLAY;
use crate::dedup::{Claim, EventId, Scope};
use crate::dispatch::topic_word;
use crate::frame::{FLAG_DEDUP, FLAG_ID};
use crate::memory::{Event, Frames};
use crate::runtime::clock::Nanos;
use crate::worker::acks::First;
use crate::worker::burst::{Burst, Verdict};
use crate::worker::handler::Handler;

/// Returns the key that an event claims. The id of an input's event already includes the input's scope.
#[inline(always)]
fn key_of(event: &Event, frames: &Frames, scope: Scope) -> Option<EventId> {
    let view = frames.view(event);
    let id = view.id()?;
    let is_global = scope == Scope::Global || event.shape().has(FLAG_DEDUP);
    Some(if is_global { EventId(id) } else { scope.key(id, || view.topic_bytes()) })
}

impl<H: Handler> Worker<H> {
    /// Claims the ids of the burst in one batch; events that lose get their verdict.
    pub(super) fn claim(&mut self, ring: usize, count: usize, now: Nanos) {
        let WorkerSpec { rings, frames, claimer: Some(claimer), .. } = &mut self.spec else { return };
        let Burst { verdicts, tokens, duplicates, may_ask, firsts, dead_lettered, .. } = &mut self.burst;
        let scope = claimer.scope();
        let ids = rings[ring].peek(0..count).enumerate().filter_map(|(index, event)| {
            let is_wanted = event.topic() & topic_word::DEDUP != 0 || event.shape().has(FLAG_DEDUP);
            let deduplicated = is_wanted && event.shape().has(FLAG_ID);
            let id = if deduplicated { key_of(event, frames, scope) } else { None };
            id.map(|id| (index as u32, id))
        });
        claimer.claim_each(
            ids,
            now,
            #[inline(always)]
            |index, answer| {
                if let Claim::Won(token) = answer {
                    tokens.push((index, token));
                    return;
                }
                verdicts[index as usize] = Verdict::Duplicate;
                *duplicates += 1;
                if *may_ask {
                    firsts.extend(First::of(&answer).map(|first| (index, first)));
                    if let Claim::DeadLettered = answer {
                        dead_lettered.push(index);
                    }
                }
            },
        );
        if !self.burst.dead_lettered.is_empty() {
            self.retake(ring, now);
        }
    }

    /// Takes the claims of letters up again that are replayed, and had failed: what was shed holds none. Other copies in the
    /// burst then wait for those.
    #[cold]
    fn retake(&mut self, ring: usize, now: Nanos) {
        let Self { spec: WorkerSpec { rings, frames, claimer: Some(claimer), .. }, burst, .. } = self else { return };
        let scope = claimer.scope();
        let id_of = |index: u32| {
            let place = index as usize;
            let event = rings[ring].peek(place..place + 1).next()?;
            Some((key_of(event, frames, scope)?, event.connection() == REPLAY))
        };
        let mut duplicates = std::mem::take(&mut burst.dead_lettered);
        duplicates.retain(|index| {
            let Some((id, true)) = id_of(*index) else { return true };
            let token = claimer.table().retake_dead_lettered(id, now);
            token.map(|token| burst.is_first(*index, token)).is_none()
        });
        for index in duplicates.drain(..) {
            let Some((id, _)) = id_of(index) else { continue };
            match claimer.claim(id, now) {
                Claim::Won(token) => burst.is_first(index, token),
                met => burst.is_duplicate_of(index, First::of(&met)),
            }
        }
        burst.dead_lettered = duplicates;
    }
}
