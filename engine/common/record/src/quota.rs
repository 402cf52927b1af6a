//! Shares a table's capacity among the senders that fill it, so that the one with the most entries loses first.
//!
//! Below its limit, a table admits every entry. Beyond it, only smaller senders get new entries, from a reserve of half
//! the limit. A table that lasts then calls [`Quota::evictions`] off the data path, to return to its limit.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use foldhash::HashMap;

use crate::value::Address;

/// A limit that is never reached.
pub const UNLIMITED: usize = usize::MAX >> 4;
/// A sender may use the reserve until it holds this multiple of what is left, so that a second flood leaves some too.
const RESERVE_FACTOR: usize = 4;
/// Number of senders that a preallocated quota tells apart. Further ones count as one.
const PREALLOCATED_SENDERS: usize = 7000;

/// A number of entries, and their total size.
type Usage = [usize; 2];

/// Returns the most that a table with this limit can hold.
pub const fn with_reserve(limit: usize) -> usize {
    limit + limit / 2
}

/// An entry that may be evicted.
pub struct Candidate<K> {
    pub key: K,
    pub sender: Address,
    pub size: usize,
    pub used_ns: i64,
}

/// The number and size of each sender's entries in one table.
#[derive(Debug)]
pub struct Quota {
    limit: Usage,
    total: Usage,
    senders: HashMap<Address, Usage>,
    senders_max: usize,
    /// The most that one sender holds, or `None` if that must be searched for.
    largest: Option<Usage>,
    /// Whether an entry has been refused, and no idle one has been evicted since.
    has_refused: bool,
}

impl Default for Quota {
    fn default() -> Self {
        Self::new(UNLIMITED, UNLIMITED)
    }
}

impl Quota {
    pub fn new(count_max: usize, size_max: usize) -> Self {
        let (total, senders, largest, has_refused) = Default::default();
        Self { limit: [count_max, size_max], total, senders, senders_max: usize::MAX, largest, has_refused }
    }

    /// Makes the quota free of allocations, for a table that is only ever cleared as a whole.
    pub fn preallocated(mut self) -> Self {
        self.senders_max = PREALLOCATED_SENDERS.min(with_reserve(self.limit[0]));
        self.senders.reserve(self.senders_max + 2);
        self
    }

    pub fn set_limit(&mut self, count_max: usize, size_max: usize) {
        self.limit = [count_max, size_max];
    }

    /// Returns the number of entries.
    pub fn count(&self) -> usize {
        self.total[0]
    }

    /// Returns the total size of the entries.
    pub fn size(&self) -> usize {
        self.total[1]
    }

    /// Returns the number of one sender's entries.
    pub fn count_of(&self, sender: Address) -> usize {
        self.usage(sender)[0]
    }

    fn account(&self, sender: Address) -> Address {
        if self.senders.len() < self.senders_max || self.senders.contains_key(&sender) { sender } else { Address(0) }
    }

    fn usage(&self, sender: Address) -> Usage {
        self.senders.get(&self.account(sender)).copied().unwrap_or_default()
    }

    /// Counts a new entry, unless the sender may not have it.
    #[must_use]
    pub fn admit(&mut self, sender: Address, size: usize) -> bool {
        for (unit, amount) in [1, size].into_iter().enumerate() {
            let total = self.total[unit] + amount;
            if total <= self.limit[unit] {
                continue;
            }
            let most = |unit: usize| self.senders.values().map(|usage| usage[unit]).max().unwrap_or(0);
            let largest = self.largest.get_or_insert_with(|| [most(0), most(1)])[unit];
            let (own, left) = (self.usage(sender)[unit], with_reserve(self.limit[unit]).checked_sub(total));
            if own + amount >= largest || left.is_none_or(|left| own > RESERVE_FACTOR * left) {
                self.has_refused = true;
                return false;
            }
        }
        self.add(sender, size);
        true
    }

    /// Counts an entry, whatever the limit is.
    pub fn add(&mut self, sender: Address, size: usize) {
        let own = self.senders.entry(self.account(sender)).or_default();
        (*own, self.total) = ([own[0] + 1, own[1] + size], [self.total[0] + 1, self.total[1] + size]);
        self.largest = self.largest.map(|largest| [largest[0].max(own[0]), largest[1].max(own[1])]);
    }

    pub fn remove(&mut self, sender: Address, size: usize) {
        let Some(own) = self.senders.get_mut(&sender) else { return };
        self.largest.take_if(|largest| largest[0] == own[0] || size > 0 && largest[1] == own[1]);
        (*own, self.total) = (without(*own, size), without(self.total, size));
        if own[0] == 0 {
            self.senders.remove(&sender);
        }
    }

    pub fn clear(&mut self) {
        self.senders.clear();
        (self.total, self.largest) = Default::default();
    }

    /// Returns the index in a [`Usage`] of the limit that is used the most.
    fn scarce_unit(&self) -> usize {
        let share = |unit: usize| self.total[unit] as f64 / self.limit[unit] as f64;
        usize::from(share(1) > share(0))
    }

    /// Returns the sender that holds the most, if its address is known.
    pub fn largest_sender(&self) -> Option<Address> {
        let unit = self.scarce_unit();
        let (sender, _) = self.senders.iter().max_by_key(|(sender, usage)| (usage[unit], **sender))?;
        Some(*sender).filter(|sender| *sender != Address(0))
    }

    /// Selects the entries that the caller must [remove](Self::remove), each sender's least recently used first.
    ///
    /// Idle entries go first, but only those of the largest senders that together hold a quarter of the table. They
    /// free an eighth of it if entries have been refused. Active entries go only while the table exceeds its limit.
    pub fn evictions<K>(&mut self, entries: impl Iterator<Item = Candidate<K>>, idle_since_ns: i64) -> Vec<K> {
        let exceeds = |total: Usage, limit: Usage| total[0] > limit[0] || total[1] > limit[1];
        let target = if self.has_refused { self.limit.map(|limit| limit - limit.div_ceil(8)) } else { self.limit };
        if !exceeds(self.total, target) {
            self.has_refused = false;
            return Vec::new();
        }
        let (unit, mut total, mut evicted) = (self.scarce_unit(), self.total, Vec::new());
        let mut by_sender = HashMap::<Address, Vec<Candidate<K>>>::default();
        entries.for_each(|entry| by_sender.entry(entry.sender).or_default().push(entry));
        let mut holders = Vec::from_iter(by_sender.into_iter().map(|(sender, entries)| (self.usage(sender), entries)));
        holders.iter_mut().for_each(|(_, entries)| entries.sort_unstable_by_key(|entry| Reverse(entry.used_ns)));
        holders.sort_unstable_by_key(|(usage, entries)| (Reverse(usage[unit]), entries.last().map(|it| it.used_ns)));
        let held_before = holders.iter().scan(0, |held, (usage, _)| Some(std::mem::replace(held, *held + usage[unit])));
        let large_count = held_before.take_while(|held| *held <= total[unit] / 4).count();
        for (count, until_ns, target) in [(large_count, idle_since_ns, target), (holders.len(), i64::MAX, self.limit)] {
            let mut queue = BinaryHeap::from_iter((0..count).map(|index| (holders[index].0[unit], Reverse(index))));
            while let Some((_, Reverse(index))) = queue.pop().filter(|_| exceeds(total, target)) {
                let (usage, entries) = &mut holders[index];
                let Some(entry) = entries.pop_if(|entry| entry.used_ns <= until_ns) else { continue };
                (*usage, total) = (without(*usage, entry.size), without(total, entry.size));
                self.has_refused &= entry.used_ns > idle_since_ns;
                evicted.push(entry.key);
                queue.push((usage[unit], Reverse(index)));
            }
        }
        evicted
    }
}

fn without([count, total_size]: Usage, size: usize) -> Usage {
    [count - 1, total_size - size]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A quota, and the sender, size and time of each entry.
    struct Table(Quota, Vec<(u128, usize, i64)>);

    impl Table {
        fn insert(&mut self, sender: u128, size: usize, now_ns: i64) -> bool {
            self.0.admit(Address(sender), size).then(|| self.1.push((sender, size, now_ns))).is_some()
        }

        fn trim(&mut self, idle_since_ns: i64) {
            let candidate = |(key, &(sender, size, used_ns))| Candidate { key, sender: Address(sender), size, used_ns };
            let mut evicted = self.0.evictions(self.1.iter().enumerate().map(candidate), idle_since_ns);
            evicted.sort_unstable();
            for (sender, size, _) in evicted.into_iter().rev().map(|index| self.1.remove(index)) {
                self.0.remove(Address(sender), size);
            }
        }

        fn fits(&self, count: usize, size: usize) -> bool {
            self.1.len() <= count && self.1.iter().map(|entry| entry.1).sum::<usize>() <= size
        }
    }

    #[test]
    fn floods_cost_a_quiet_sender_nothing_and_end_by_themselves() {
        for seed in 0..100 {
            let (mut random, mut table) = (fastrand::Rng::with_seed(seed), Table(Quota::new(400, 4000), Vec::new()));
            let (flood_count, size_max) = (random.u128(1..5), random.usize(1..40));
            for now_ns in 0..10 {
                for _ in 0..random.usize(100..600) {
                    table.insert(10 + random.u128(..flood_count), random.usize(..size_max), now_ns);
                }
                assert!(table.insert(1, 10, now_ns) && table.fits(600, 6000), "seed {seed}");
                table.trim(now_ns - 3);
                assert!(table.fits(400, 4000) && table.0.count_of(Address(1)) as i64 == now_ns + 1, "seed {seed}");
            }
            let Address(largest) = table.0.largest_sender().unwrap();
            while table.insert(largest, 1, 10) {}
            table.trim(20);
            assert!(largest >= 10 && table.insert(largest, 1, 20), "seed {seed}");
        }
    }

    #[test]
    fn many_senders_that_have_left_make_room_before_an_active_one() {
        let mut table = Table(Quota::new(100, UNLIMITED), Vec::new());
        assert!((0..90).all(|entry| table.insert(10 + entry / 3, 0, 0)) && (0..10).all(|_| table.insert(1, 0, 9)));
        assert!((0..3).all(|_| table.insert(2, 0, 9)));
        table.trim(5);
        assert_eq!((table.0.count(), table.0.count_of(Address(1)), table.0.count_of(Address(2))), (100, 10, 3));
    }
}
