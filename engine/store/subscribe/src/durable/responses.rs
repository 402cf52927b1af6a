//! Applies the responses of members to their records: `done`, `reject`, `working` and `retry`.

use eventstream_core::runtime::clock::{Nanos, unix_now};

use super::consumer::{Consumer, MS_NS};
use super::pending::Finished;
use super::{DurableConsumers, Key, SAVE_AFTER_NS};
use crate::client_request::Response;
use crate::routing::StreamTag;

impl DurableConsumers {
    /// Returns the part of a member's consumer that delivered `offset`, and the tag's share of the offset. Wakes the part.
    fn part_of(&mut self, key: Key, offset: u64) -> Option<(&mut Consumer, u64)> {
        let (id, untagged) = self.locate(*self.members.get(&key)?, offset);
        let consumer = self.consumers.get_mut(&id)?;
        self.schedule.wake(id, consumer);
        Some((consumer, offset - untagged))
    }

    /// Applies a member's response. Returns `false` if the subscription is not a member of any consumer.
    pub fn respond(&mut self, key: Key, response: Response, now: Nanos) -> bool {
        match response {
            Response::Done(offsets) => {
                let tag = |offset: &u64| StreamTag::split_offset(*offset).0;
                for alike in offsets.chunk_by(|one, other| tag(one) == tag(other)) {
                    let Some((consumer, base)) = self.part_of(key, alike[0]) else { return false };
                    for offset in alike {
                        consumer.is_dirty |= consumer.pending.done(key, offset.wrapping_sub(base));
                    }
                }
            }
            Response::Reject { offset, reason } => {
                let Some((consumer, base)) = self.part_of(key, offset) else { return false };
                if consumer.pending.reject(key, offset - base) {
                    consumer.rejections.insert(offset - base, reason);
                    consumer.is_dirty = true;
                }
            }
            Response::Retry { offset, delay_ms } => {
                let Some((consumer, base)) = self.part_of(key, offset) else { return false };
                let until_ms = unix_now().div_ceil(MS_NS) + u64::from(delay_ms);
                consumer.is_dirty |= consumer.pending.retry(key, offset - base, until_ms);
            }
            Response::Working(offset) => {
                let Some((consumer, base)) = self.part_of(key, offset) else { return false };
                consumer.pending.working(key, offset - base, now);
            }
        }
        self.answered(key, now);
        true
    }

    /// Restarts a member's timer in all its streams. Schedules a save if the consumer has changed.
    fn answered(&mut self, key: Key, now: Nanos) {
        let parts = self.members.get(&key).map(|id| self.parts(*id)).unwrap_or_default();
        let finished =
            parts.iter().filter_map(|id| self.consumers.get(id)?.pending.finished(key)).reduce(Finished::and);
        for id in parts {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            self.schedule.wake(id, consumer);
            consumer.pending.note_progress(key, finished, now);
            if consumer.is_dirty {
                self.save_due.get_or_insert(now + SAVE_AFTER_NS);
            }
        }
    }
}
