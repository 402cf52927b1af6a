//! Recognizes the copies of a device's datagrams that a slow node delivers after another has delivered its reboot.
//!
//! The table of ids cannot tell these from the new boot's. But a device sends its copies together, so an equal datagram
//! that another node has received at the same time is a copy.
//!
//! - **Overload**: a later datagram replaces an earlier one with the same place. A late copy of that is stored again.

use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU16;

use eventstream_core::dedup::IdKey;

/// At 100,000 datagrams per second, most entries last through a failover.
const PLACE_COUNT: usize = 1 << 20;
/// Maximum difference between the times at which two nodes have received copies. A batch has one time for 100 ms.
const SKEW_MAX_MS: u32 = 150;

/// The node that has received a datagram, and the time of that on the leader's clock.
#[derive(Clone, Copy)]
pub(super) struct Reception {
    pub node: NonZeroU16,
    pub time_ms: u32,
}

#[derive(Clone, Copy, Default)]
struct Entry {
    /// A part of the hash of an id and its payload.
    tag: u32,
    time_ms: u32,
    node: u16,
    boot: u16,
}

#[derive(Default)]
pub(super) struct LateCopies {
    /// This is empty until the first datagram.
    entries: Vec<Entry>,
    hasher: RandomState,
}

impl LateCopies {
    /// Returns the place of a datagram, and the entry that it would have.
    fn entry(&mut self, key: &IdKey, Reception { node, time_ms }: Reception, boot_count: u32) -> (&mut Entry, Entry) {
        self.entries.resize(PLACE_COUNT, Entry::default());
        let hash = self.hasher.hash_one(key);
        let entry = Entry { tag: (hash >> 32) as u32, time_ms, node: node.get(), boot: boot_count as u16 };
        (&mut self.entries[hash as usize % PLACE_COUNT], entry)
    }

    /// Returns whether another node has delivered this datagram in an earlier boot. `key` must have its payload.
    pub fn has(&mut self, key: &IdKey, reception: Reception, boot_count: u32) -> bool {
        let (old, new) = self.entry(key, reception, boot_count);
        let skew_ms = new.time_ms.wrapping_sub(old.time_ms).cast_signed().unsigned_abs();
        old.tag == new.tag && old.node != new.node && old.boot != new.boot && skew_ms <= SKEW_MAX_MS
    }

    /// Remembers a datagram, unless it is a copy in the same boot.
    pub fn note(&mut self, key: &IdKey, reception: Reception, boot_count: u32) {
        let (old, new) = self.entry(key, reception, boot_count);
        if (old.tag, old.boot) != (new.tag, new.boot) {
            *old = new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_simultaneous_datagram_of_an_earlier_boot_from_another_node_is_a_late_copy() {
        let (mut copies, key) = (LateCopies::default(), IdKey::global([1; 16]));
        let at = |node, time_ms| Reception { node: NonZeroU16::new(node).unwrap(), time_ms };
        [1, 2].into_iter().for_each(|node| copies.note(&key, at(node, 1000), 0));
        let cases = [(at(2, 990), 1), (at(1, 990), 1), (at(2, 990), 0), (at(2, 1500), 1)];
        assert_eq!(
            cases.map(|(reception, boot_count)| copies.has(&key, reception, boot_count)),
            [true, false, false, false]
        );
    }
}
