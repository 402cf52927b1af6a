//! Gives small indexes to a few keys that are far apart, such as the interfaces of several routers.

use std::hash::{BuildHasher as _, RandomState};

use crate::words::mix;

/// The table then fits into the L2 cache, and is at most a quarter full.
const SLOT_BITS: u32 = 14;
const KEYS_MAX: usize = 1 << (SLOT_BITS - 2);
/// Number of calls that fail at once after the table has overflowed. The next blocks are likely to be similar.
const SKIPPED_CALLS: u32 = 64;

/// The indexes stay the same from call to call, so that the table need not be cleared.
#[derive(Clone, Default)]
pub(super) struct Renumbering {
    /// One more than a key's index, or 0 if the slot is free.
    slots: Vec<u16>,
    keys: Vec<u64>,
    /// Random, so that senders cannot choose colliding keys.
    seed: u64,
    skip_count: u32,
}

impl Renumbering {
    /// Replaces `indexes` with one for each key. Returns the number of possible indexes, or `None` if there are too many.
    pub(super) fn apply(&mut self, keys: impl FnOnce() -> Vec<u64>, indexes: &mut Vec<u32>) -> Option<usize> {
        if self.skip_count > 0 {
            self.skip_count -= 1;
            return None;
        }
        if self.slots.is_empty() {
            (self.slots, self.seed) = (vec![0; 1 << SLOT_BITS], RandomState::new().hash_one(0));
        }
        let keys = keys();
        indexes.resize(keys.len(), 0);
        for (index, key) in indexes.iter_mut().zip(keys) {
            let mut slot = (mix(self.seed, key) >> (u64::BITS - SLOT_BITS)) as usize;
            *index = loop {
                match self.slots[slot].checked_sub(1) {
                    Some(known) if self.keys[usize::from(known)] == key => break known.into(),
                    Some(_) => slot = (slot + 1) % (1 << SLOT_BITS),
                    None if self.keys.len() == KEYS_MAX => {
                        *self = Self { skip_count: SKIPPED_CALLS, ..Self::default() };
                        return None;
                    }
                    None => {
                        self.keys.push(key);
                        self.slots[slot] = self.keys.len() as u16;
                    }
                }
            };
        }
        Some(self.keys.len())
    }
}
