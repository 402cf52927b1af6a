//! Sets of log positions.

use std::collections::btree_map::{BTreeMap, Entry};

use eventstream_client::EventRef;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An epoch and an offset.
pub type LogPosition = (u32, u64);

pub fn position(event: EventRef<'_>) -> LogPosition {
    (event.epoch, event.offset.unwrap_or_default())
}

/// A set of log positions, as ranges of 64 offsets with a bit for each. Operations on two sets take time in proportion
/// to the second.
#[derive(Clone, Default)]
pub struct PositionSet {
    /// The bits of each range that has any, by its epoch and its number.
    words: BTreeMap<LogPosition, u64>,
    len: u64,
}

impl FromIterator<LogPosition> for PositionSet {
    fn from_iter<I: IntoIterator<Item = LogPosition>>(positions: I) -> Self {
        let mut set = Self::default();
        let last = positions.into_iter().map(locate).reduce(|(key, bits), (next_key, bit)| {
            if key != next_key {
                set.add(key, bits);
            }
            (next_key, if key == next_key { bits | bit } else { bit })
        });
        last.map(|(key, bits)| set.add(key, bits));
        set
    }
}

/// The stored form lists each word that has a bit set, after its epoch and its number.
impl Serialize for PositionSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.words.iter().map(|((epoch, number), word)| (epoch, number, word)))
    }
}

impl<'de> Deserialize<'de> for PositionSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut set = Self::default();
        let words = Vec::<(u32, u64, u64)>::deserialize(deserializer)?;
        words.into_iter().for_each(|(epoch, number, word)| _ = set.add((epoch, number), word));
        Ok(set)
    }
}

/// Returns the key of a position's word, and its bit.
fn locate((epoch, offset): LogPosition) -> (LogPosition, u64) {
    ((epoch, offset / 64), 1 << (offset % 64))
}

impl PositionSet {
    pub fn of(events: &[EventRef<'_>]) -> Self {
        events.iter().copied().map(position).collect()
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = LogPosition> {
        self.words.iter().flat_map(|(&(epoch, number), word)| {
            let rests = std::iter::successors(Some(*word), |rest| Some(rest & (rest - 1)).filter(|rest| *rest != 0));
            rests.map(move |rest| (epoch, number * 64 + u64::from(rest.trailing_zeros())))
        })
    }

    pub fn first(&self) -> Option<LogPosition> {
        self.iter().next()
    }

    pub fn last(&self) -> Option<LogPosition> {
        self.words.last_key_value().map(|((epoch, number), word)| (*epoch, number * 64 + u64::from(word.ilog2())))
    }

    pub fn contains(&self, position: LogPosition) -> bool {
        let (key, bit) = locate(position);
        self.words.get(&key).is_some_and(|word| word & bit != 0)
    }

    /// Adds a position, and returns whether it is new.
    pub fn insert(&mut self, position: LogPosition) -> bool {
        let (key, bit) = locate(position);
        self.add(key, bit)
    }

    fn add(&mut self, key: LogPosition, bits: u64) -> bool {
        if bits == 0 {
            return false;
        }
        let word = self.words.entry(key).or_default();
        let new = bits & !*word;
        *word |= new;
        self.len += u64::from(new.count_ones());
        new != 0
    }

    pub fn insert_all(&mut self, other: &Self) {
        other.words.iter().for_each(|(key, bits)| _ = self.add(*key, *bits));
    }

    /// Removes a position, and returns whether it was present.
    pub fn remove(&mut self, position: LogPosition) -> bool {
        let (key, bit) = locate(position);
        !self.is_empty() && self.subtract(key, bit) != 0
    }

    /// Returns the `bits` that were present.
    fn subtract(&mut self, key: LogPosition, bits: u64) -> u64 {
        let Entry::Occupied(mut word) = self.words.entry(key) else { return 0 };
        let present = word.get() & bits;
        *word.get_mut() &= !bits;
        if *word.get() == 0 {
            word.remove();
        }
        self.len -= u64::from(present.count_ones());
        present
    }

    /// Removes the positions in `other`, and returns those that were present.
    pub fn remove_all(&mut self, other: &Self) -> Self {
        let mut present = Self::default();
        other.words.iter().for_each(|(key, bits)| _ = present.add(*key, self.subtract(*key, *bits)));
        present
    }

    pub fn intersection(&self, other: &Self) -> Self {
        let mut shared = Self::default();
        other.words.iter().for_each(|(key, bits)| _ = shared.add(*key, self.words.get(key).unwrap_or(&0) & bits));
        shared
    }

    /// Removes the ranges that end before `offset`, in all epochs.
    pub fn forget_before(&mut self, offset: u64) {
        let removed = self.words.extract_if(.., |(_, number), _| *number < offset / 64);
        self.len -= removed.map(|(_, word)| u64::from(word.count_ones())).sum::<u64>();
    }

    /// Removes the first ranges, as far as `count` positions remain.
    pub fn keep_last(&mut self, count: u64) {
        while let Some(first) = self.words.first_entry()
            && self.len >= count + u64::from(first.get().count_ones())
        {
            self.len -= u64::from(first.remove().count_ones());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_set_behaves_like_a_tree_of_positions() {
        let random = &mut fastrand::Rng::with_seed(1);
        let (mut set, mut model) = (PositionSet::default(), BTreeSet::new());
        for step in 0..3000 {
            let some = BTreeSet::from_iter((0..random.usize(1..30)).map(|_| (random.u32(..2), random.u64(..300))));
            let (other, one) = (PositionSet::from_iter(some.iter().copied()), *some.first().unwrap());
            assert_eq!(set.contains(one), model.contains(&one), "step {step}");
            assert!(set.intersection(&other).iter().eq(model.intersection(&some).copied()), "step {step}");
            match random.u8(..8) {
                0 => assert_eq!(set.insert(one), model.insert(one)),
                1 => assert_eq!(set.remove(one), model.remove(&one)),
                2 => set = serde_json::from_str(&serde_json::to_string(&set).unwrap()).unwrap(),
                3 | 4 => {
                    set.insert_all(&other);
                    model.extend(some);
                }
                _ => assert!(set.remove_all(&other).iter().eq(some.into_iter().filter(|it| model.remove(it)))),
            }
            assert!(set.iter().eq(model.iter().copied()), "step {step}");
            assert_eq!((set.len(), set.last()), (model.len() as u64, model.last().copied()), "step {step}");
        }
    }
}
