//! Notifies bridges of their saved position, so that they can forget the events that no crash will repeat.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: a notice has the position of the save before the latest, because the cluster's log confirms a save
//!   only at the next one.

use std::collections::HashMap;

use super::delivery::DeliveryContext;
use super::pending::Key;
use super::{DurableConsumers, Joining};
use crate::frames;

/// Number of records by which a position advances between two notices. Each notice wakes the member.
const STEP: u64 = 1 << 16;

/// The offset of the first unacknowledged record in each of a consumer's streams, with the stream's tag.
type TaggedOffsets = Vec<u64>;

#[derive(Default)]
pub(super) struct SaveNotices {
    /// The position of each member that has requested notices: at the latest save, and in its latest notice.
    members: HashMap<Key, [TaggedOffsets; 2]>,
    due: Vec<Key>,
}

impl SaveNotices {
    /// Adds a member. Its first notice has no offsets, and only shows that others will follow.
    pub fn join(&mut self, key: Key) {
        self.members.insert(key, Default::default());
        self.due.push(key);
    }

    pub fn leave(&mut self, key: Key) {
        self.members.remove(&key);
    }
}

impl Joining<'_> {
    pub(super) fn has_journal(&self) -> bool {
        self.options.bridge.as_ref().is_some_and(|claim| claim.has_journal)
    }
}

impl DurableConsumers {
    /// Records that all positions have been saved, and queues the notices that are due.
    pub(super) fn note_save(&mut self) {
        let mut notices = std::mem::take(&mut self.save_notices);
        for (key, [latest, announced]) in &mut notices.members {
            let parts = self.members.get(key).map(|id| self.parts(*id)).unwrap_or_default();
            let parts = parts.iter().filter_map(|part| self.consumers.get(part));
            let saved = parts.map(|part| part.tag().offset(part.pending.position())).collect();
            let confirmed = std::mem::replace(latest, saved);
            if !confirmed.iter().map(|offset| offset / STEP).eq(announced.iter().map(|offset| offset / STEP)) {
                *announced = confirmed;
                notices.due.push(*key);
                self.has_more = true;
            }
        }
        self.save_notices = notices;
    }

    pub(super) fn send_save_notices(&mut self, context: &mut DeliveryContext<'_>) {
        let SaveNotices { members, due } = &mut self.save_notices;
        for key @ (connection, sub) in due.drain(..) {
            let Some(([_, offsets], client)) = members.get(&key).zip(context.clients.get_mut(&connection)) else {
                continue;
            };
            client.push_control(|out| frames::saved(out, sub, offsets));
            context.touched.push(connection);
        }
    }
}
