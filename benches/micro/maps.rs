//! Deduplication baseline built on a concurrent map. An id is inserted with its timestamp if absent, and removed when
//! the window expires.
//!
//! The map has no expiry, so each thread keeps a FIFO of the ids it inserted and removes expired ids before each batch.
//! The map uses foldhash, which is faster than its default hasher. Keys are two words because the alignment of `u128`
//! would cost 8 bytes per entry.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use eventstream_core::dedup::EventId;
use foldhash::fast::RandomState;

use crate::dedup::Claims;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Key(u64, u64);

impl Hash for Key {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u128(u128::from(self.0) << 64 | u128::from(self.1));
    }
}

impl From<EventId> for Key {
    #[inline]
    fn from(id: EventId) -> Self {
        let (high, low) = id.parts();
        Self(high, low)
    }
}

type Map = scc::HashMap<Key, u64, RandomState>;

/// Removes expired ids, then inserts each new id and passes it to `inserted`.
#[inline]
fn step(map: &Map, expired: impl Iterator<Item = Key>, ids: &[EventId], now_ns: u64, mut inserted: impl FnMut(Key)) {
    for key in expired {
        assert!(map.remove_sync(&key).is_some(), "an expired id is missing from the map");
    }
    for key in ids.iter().copied().map(Key::from) {
        if map.insert_sync(key, now_ns).is_ok() {
            inserted(key);
        }
    }
}

/// The ids one thread has inserted, oldest first.
struct Ring {
    window_ns: u64,
    keys: VecDeque<Key>,
    /// The timestamp and number of inserted ids for each batch.
    batches: VecDeque<(u64, usize)>,
}

/// A per-thread handle to the map.
pub struct MapClaims {
    map: Arc<Map>,
    ring: Option<Ring>,
}

impl MapClaims {
    /// Creates a map for `remembered` ids and returns one handle per thread. Ids expire after `window_ns`, or never if
    /// it is `None`.
    pub fn new(threads: usize, remembered: usize, window_ns: Option<u64>) -> Vec<Self> {
        let map = Arc::new(Map::with_capacity_and_hasher(remembered, RandomState::default()));
        let keys = remembered / threads + 2 * crate::ids::BATCH;
        let ring = |window_ns| Ring {
            window_ns,
            keys: VecDeque::with_capacity(keys),
            batches: VecDeque::with_capacity(keys / (crate::ids::BATCH / 2)),
        };
        (0..threads).map(|_| Self { map: map.clone(), ring: window_ns.map(ring) }).collect()
    }
}

impl Claims for MapClaims {
    #[inline]
    fn claim(&mut self, ids: &[EventId], now_ns: u64) -> u64 {
        let mut won = 0;
        let Some(Ring { window_ns, keys, batches }) = &mut self.ring else {
            step(&self.map, std::iter::empty(), ids, now_ns, |_| won += 1);
            return won;
        };
        let mut expired = 0;
        while let Some((time_ns, count)) = batches.front()
            && time_ns + *window_ns < now_ns
        {
            expired += count;
            batches.pop_front();
        }
        // Buffer the new ids, because `keys` is still borrowed for draining the expired ids.
        let mut fresh = [Key(0, 0); crate::ids::BATCH];
        step(&self.map, keys.drain(..expired), ids, now_ns, |key| {
            fresh[won as usize] = key;
            won += 1;
        });
        keys.extend(&fresh[..won as usize]);
        batches.push_back((now_ns, won as usize));
        won
    }
}
