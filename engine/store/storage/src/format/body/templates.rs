//! Numbers the templates of a block. A template has a record's codes, its frame's header and its topic.
//!
//! A fleet's topics recur in every block, so they are remembered from one block to the next. A known template then costs
//! one lookup and no allocation, and its topic is never hashed for a filter again.

use std::hash::BuildHasher as _;
use std::ops::Range;

use eventstream_core::frame::HEADER_BYTES;
use foldhash::HashMap;

use super::CODES_BYTES;
use crate::topics::filter_keys;

/// The part of a template before its topic.
pub(super) type Fixed = [u8; CODES_BYTES + HEADER_BYTES];

/// Memory from which the known templates are forgotten, enough for about 40,000 short topics.
const KNOWN_BYTES_MAX: usize = 4 << 20;

struct Known {
    /// The last block that had this template, and its key there.
    block: u32,
    key: u32,
    /// Its part of [`Templates::texts`].
    text: Range<u32>,
}

#[derive(Default)]
pub(super) struct Templates {
    /// By hash. A template replaces another with the same hash, which is then listed again.
    known: HashMap<u64, Known>,
    /// Each known template, followed by its filter keys. The caches are cold after a wakeup, so this is kept compact.
    texts: Vec<u8>,
    /// Number of finished blocks since the templates were last forgotten.
    block: u32,
    /// The position of each topic in the block's list of templates, by key.
    pub topics: Vec<Range<usize>>,
    /// The filter keys of these topics.
    pub filter_keys: Vec<u64>,
}

impl Templates {
    /// Returns a template's key in this block, and its size. A template that is new to the block is appended to `list`.
    #[inline]
    pub fn key(&mut self, fixed: Fixed, topic: &[u8], list: &mut Vec<u8>) -> (u64, usize) {
        let number = fixed.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let (hash, bytes) = (self.known.hasher().hash_one((number, topic)), fixed.len() + topic.len());
        let Some(known) = self.known.get_mut(&hash) else { return self.learn(hash, fixed, topic, list) };
        let text = &self.texts[known.text.start as usize..known.text.end as usize];
        // The fixed part includes the topic's length.
        if text.first_chunk() != Some(&fixed) || text[fixed.len()..bytes] != *topic {
            return self.learn(hash, fixed, topic, list);
        }
        if std::mem::replace(&mut known.block, self.block) != self.block {
            known.key = self.topics.len() as u32;
            self.topics.push(list.len() + fixed.len()..list.len() + bytes);
            list.extend_from_slice(&text[..bytes]);
            self.filter_keys.extend(text[bytes..].as_chunks().0.iter().copied().map(u64::from_ne_bytes));
        }
        (known.key.into(), bytes)
    }

    #[cold]
    fn learn(&mut self, hash: u64, fixed: Fixed, topic: &[u8], list: &mut Vec<u8>) -> (u64, usize) {
        let start = self.texts.len() as u32;
        self.texts.extend(fixed.iter().chain(topic));
        self.texts.extend(filter_keys(topic).flat_map(u64::to_ne_bytes));
        self.known.insert(hash, Known { block: u32::MAX, key: 0, text: start..self.texts.len() as u32 });
        self.key(fixed, topic, list)
    }

    /// Starts the next block.
    pub fn finish(&mut self) {
        self.block += 1;
        self.topics.clear();
        self.filter_keys.clear();
        let known_bytes = self.texts.len() + self.known.len() * 2 * size_of::<(u64, Known)>();
        if known_bytes > KNOWN_BYTES_MAX || self.block == u32::MAX {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_numbers_and_lists_only_its_own_templates() {
        let mut templates = Templates::default();
        // The third block exceeds the limit, so the fourth starts without any known template.
        let many = Vec::from_iter((0..100_000).map(|number| format!("many/{number}")));
        let many = Vec::from_iter(many.iter().map(String::as_str));
        for topics in [&["a/1", "b", "c/2/3"][..], &["c/2/3", "d"], &many, &["d", "a/1"]] {
            let mut list = Vec::new();
            let mut key =
                |topic: &&str| templates.key([0, 0, 0, 0, 0, 0, topic.len() as u8], topic.as_bytes(), &mut list).0;
            for _ in 0..2 {
                assert!(topics.iter().map(&mut key).eq(0..topics.len() as u64));
            }
            assert!(templates.topics.iter().map(|at| &list[at.clone()]).eq(topics.iter().map(|it| it.as_bytes())));
            assert!(topics.iter().flat_map(|topic| filter_keys(topic.as_bytes())).eq(templates.filter_keys.clone()));
            templates.finish();
            assert!(templates.known.len() < 10);
        }
    }
}
