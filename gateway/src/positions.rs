//! Sets of log positions.

use std::collections::BTreeMap;

use eventstream_client::EventRef;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Size of one block of a [`PositionSet`], in 64-bit words.
const BLOCK_WORDS: usize = 64;

/// An epoch and an offset.
pub type LogPosition = (u32, u64);

pub fn position(event: EventRef<'_>) -> LogPosition {
    (event.epoch, event.offset.unwrap_or_default())
}

/// A sparse bitmap of log positions.
#[derive(Clone, Default)]
pub struct PositionSet(BTreeMap<LogPosition, [u64; BLOCK_WORDS]>);

impl FromIterator<LogPosition> for PositionSet {
    fn from_iter<I: IntoIterator<Item = LogPosition>>(positions: I) -> Self {
        let mut set = Self::default();
        positions.into_iter().for_each(|position| _ = set.insert(position));
        set
    }
}

/// The stored form lists each word that has a bit set, after its epoch and its number.
impl Serialize for PositionSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().flat_map(|((epoch, block), words)| {
            let numbered = (block * BLOCK_WORDS as u64..).zip(words).filter(|(_, word)| **word != 0);
            numbered.map(move |(number, word)| (epoch, number, word))
        }))
    }
}

impl<'de> Deserialize<'de> for PositionSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut set = Self::default();
        for (epoch, number, word) in Vec::<(u32, u64, u64)>::deserialize(deserializer)? {
            let words = set.0.entry((epoch, number / BLOCK_WORDS as u64)).or_insert([0; BLOCK_WORDS]);
            words[(number % BLOCK_WORDS as u64) as usize] = word;
        }
        Ok(set)
    }
}

impl PositionSet {
    /// Returns the location of a log position in the bitmap, as `(block, word index, bit mask)`.
    fn locate((epoch, offset): LogPosition) -> (LogPosition, usize, u64) {
        let word = offset / 64;
        ((epoch, word / BLOCK_WORDS as u64), (word % BLOCK_WORDS as u64) as usize, 1 << (offset % 64))
    }

    pub fn len(&self) -> u64 {
        self.0.values().flatten().map(|word| u64::from(word.count_ones())).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn first(&self) -> Option<LogPosition> {
        let ((epoch, block), words) = self.0.first_key_value()?;
        let (index, word) = (block * BLOCK_WORDS as u64..).zip(words).find(|(_, word)| **word != 0)?;
        Some((*epoch, index * 64 + u64::from(word.trailing_zeros())))
    }

    pub fn contains(&self, position: LogPosition) -> bool {
        let (block, word, bit) = Self::locate(position);
        self.0.get(&block).is_some_and(|words| words[word] & bit != 0)
    }

    /// Adds a position, and returns whether it is new.
    pub fn insert(&mut self, position: LogPosition) -> bool {
        let (block, word, bit) = Self::locate(position);
        let word = &mut self.0.entry(block).or_insert_with(|| [0; BLOCK_WORDS])[word];
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }

    pub fn insert_all(&mut self, other: &Self) {
        for (block, added) in &other.0 {
            let words = self.0.entry(*block).or_insert([0; BLOCK_WORDS]);
            words.iter_mut().zip(added).for_each(|(word, added)| *word |= added);
        }
    }

    /// Removes the positions in `other`, and returns how many were present.
    pub fn remove_all(&mut self, other: &Self) -> u64 {
        let before = self.len();
        self.0.retain(|block, words| {
            words
                .iter_mut()
                .zip(other.0.get(block).into_iter().flatten())
                .for_each(|(word, removed)| *word &= !removed);
            words.iter().any(|word| *word != 0)
        });
        before - self.len()
    }

    /// Removes a position, and returns whether it was present.
    #[inline]
    pub fn remove(&mut self, position: LogPosition) -> bool {
        let (block, word, bit) = Self::locate(position);
        let Some(words) = self.0.get_mut(&block).filter(|words| words[word] & bit != 0) else { return false };
        words[word] &= !bit;
        if words[word] == 0 && words.iter().all(|word| *word == 0) {
            self.0.remove(&block);
        }
        true
    }

    /// Keeps only the positions whose offsets satisfy `keep`.
    pub fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|(_, block), words| {
            for (index, word) in (block * BLOCK_WORDS as u64..).zip(words.iter_mut()).filter(|(_, word)| **word != 0) {
                let removed = (0..64).filter(|bit| *word & (1 << bit) != 0 && !keep(index * 64 + bit));
                *word = removed.fold(*word, |rest, bit| rest & !(1 << bit));
            }
            words.iter().any(|word| *word != 0)
        });
    }

    pub fn intersects(&self, other: &Self) -> bool {
        let shared = self.0.iter().filter_map(|(block, words)| Some(words.iter().zip(other.0.get(block)?)));
        shared.flatten().any(|(ours, theirs)| ours & theirs != 0)
    }
}
