//! Recognizes the copies of a device's datagrams that a slow node delivers after another has delivered its reboot.
//!
//! The table of ids cannot tell these from the new boot's. But a node receives each datagram once, so an equal one from
//! another node is a copy, and an equal one from the same node is new.
//!
//! - **Overload**: a later datagram replaces an earlier one with the same place. A late copy of that is stored again.

use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU16;

use eventstream_core::dedup::IdKey;
use eventstream_core::runtime::clock::Nanos;

/// At 100,000 datagrams per second, most entries last through a failover.
const PLACE_COUNT: usize = 1 << 20;
/// Time for which a datagram is remembered, in units of about a second.
const AGE_MAX: u16 = 15;
const TIME_SHIFT: u32 = 30;

/// A part of the hash of an id and its payload, and the node, the boot and the time with which they have arrived.
type Entry = [u16; 5];

#[derive(Default)]
pub(super) struct LateCopies {
    /// This is empty until the first datagram.
    entries: Vec<Entry>,
    hasher: RandomState,
}

impl LateCopies {
    /// Returns the place of a datagram, and the entry that it would have.
    fn entry(&mut self, key: &IdKey, receiver: NonZeroU16, boot_count: u32, now: Nanos) -> (&mut Entry, Entry) {
        if self.entries.is_empty() {
            self.entries = vec![[0; _]; PLACE_COUNT];
        }
        let hash = self.hasher.hash_one(key);
        let entry =
            [(hash >> 48) as u16, (hash >> 32) as u16, receiver.get(), boot_count as u16, (now >> TIME_SHIFT) as u16];
        (&mut self.entries[hash as usize % PLACE_COUNT], entry)
    }

    /// Returns whether another node has delivered this datagram in an earlier boot. `key` must have its payload.
    pub fn has(&mut self, key: &IdKey, receiver: NonZeroU16, boot_count: u32, now: Nanos) -> bool {
        let (&mut [high, low, old_receiver, old_boot, old_time], [new @ .., receiver, boot, time]) =
            self.entry(key, receiver, boot_count, now);
        [high, low] == new && old_receiver != receiver && old_boot != boot && time.wrapping_sub(old_time) <= AGE_MAX
    }

    /// Remembers a datagram, unless it is a copy in the same boot.
    pub fn note(&mut self, key: &IdKey, receiver: NonZeroU16, boot_count: u32, now: Nanos) {
        let (old, new) = self.entry(key, receiver, boot_count, now);
        if [0, 1, 3].map(|index| old[index]) != [0, 1, 3].map(|index| new[index]) {
            *old = new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_datagram_of_an_earlier_boot_from_another_node_is_a_late_copy() {
        let (mut copies, key) = (LateCopies::default(), IdKey::global([1; 16]));
        let [first, second] = [1, 2].map(|node| NonZeroU16::new(node).unwrap());
        [first, second].into_iter().for_each(|node| copies.note(&key, node, 0, 0));
        let cases = [(second, 1, 1), (first, 1, 1), (second, 0, 1), (second, 1, 60)];
        let found = cases.map(|(node, boot_count, seconds)| copies.has(&key, node, boot_count, seconds << TIME_SHIFT));
        assert_eq!(found, [true, false, false, false]);
    }
}
