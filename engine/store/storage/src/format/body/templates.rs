//! Numbers the templates of a block. A template has a record's codes, its frame's header and its topic.
//!
//! A fleet's topics recur in every block, so they are remembered from one block to the next. A known template then costs
//! one lookup and no allocation, and its topic is never hashed for a filter again.

use std::ops::Range;

use eventstream_core::frame::HEADER_BYTES;
use foldhash::HashMap;

use super::CODES_BYTES;
use crate::topics::filter_keys;

/// Memory from which the known templates are forgotten, enough for about 40,000 short topics.
const KNOWN_BYTES_MAX: usize = 4 << 20;
/// Approximate memory of a known template, apart from its text and its filter keys.
const ENTRY_BYTES: usize = 64;

struct Known {
    /// The last block that had this template, and its key there.
    block: u64,
    key: u32,
    /// Its part of [`Templates::known_filter_keys`].
    filter_keys: Range<u32>,
}

#[derive(Default)]
pub(super) struct Templates {
    known: HashMap<Box<[u8]>, Known>,
    known_filter_keys: Vec<u64>,
    known_bytes: usize,
    /// Number of finished blocks.
    block: u64,
    /// The position of each topic in the block's list of templates, by key.
    pub topics: Vec<Range<usize>>,
    /// The filter keys of these topics.
    pub filter_keys: Vec<u64>,
}

impl Templates {
    /// Returns a template's key in this block. A template that is new to the block is appended to `list`.
    #[inline]
    pub fn key(&mut self, template: &[u8], list: &mut Vec<u8>) -> u64 {
        let Some(known) = self.known.get_mut(template) else { return self.learn(template, list) };
        if std::mem::replace(&mut known.block, self.block) != self.block {
            known.key = self.topics.len() as u32;
            self.topics.push(list.len() + CODES_BYTES + HEADER_BYTES..list.len() + template.len());
            list.extend_from_slice(template);
            let Range { start, end } = known.filter_keys;
            self.filter_keys.extend_from_slice(&self.known_filter_keys[start as usize..end as usize]);
        }
        known.key.into()
    }

    #[cold]
    fn learn(&mut self, template: &[u8], list: &mut Vec<u8>) -> u64 {
        let start = self.known_filter_keys.len();
        self.known_filter_keys.extend(filter_keys(&template[CODES_BYTES + HEADER_BYTES..]));
        self.known_bytes += ENTRY_BYTES + template.len() + size_of_val(&self.known_filter_keys[start..]);
        let filter_keys = start as u32..self.known_filter_keys.len() as u32;
        self.known.insert(template.into(), Known { block: u64::MAX, key: 0, filter_keys });
        self.key(template, list)
    }

    /// Starts the next block.
    pub fn finish(&mut self) {
        self.block += 1;
        self.topics.clear();
        self.filter_keys.clear();
        if self.known_bytes > KNOWN_BYTES_MAX {
            self.known.clear();
            self.known_filter_keys.clear();
            self.known_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(topic: &str) -> Vec<u8> {
        [&[0; CODES_BYTES + HEADER_BYTES], topic.as_bytes()].concat()
    }

    #[test]
    fn each_block_numbers_and_lists_only_its_own_templates() {
        let mut templates = Templates::default();
        // The third block exceeds the limit, so the fourth starts without any known template.
        let many = Vec::from_iter((0..KNOWN_BYTES_MAX / ENTRY_BYTES).map(|number| format!("many/{number}")));
        let many = Vec::from_iter(many.iter().map(String::as_str));
        for topics in [&["a/1", "b", "c/2/3"][..], &["c/2/3", "d"], &many, &["d", "a/1"]] {
            let mut list = Vec::new();
            for _ in 0..2 {
                assert!(
                    topics.iter().map(|topic| templates.key(&template(topic), &mut list)).eq(0..topics.len() as u64)
                );
            }
            assert!(templates.topics.iter().map(|at| &list[at.clone()]).eq(topics.iter().map(|it| it.as_bytes())));
            assert!(topics.iter().flat_map(|topic| filter_keys(topic.as_bytes())).eq(templates.filter_keys.clone()));
            templates.finish();
            assert!(templates.known_bytes <= KNOWN_BYTES_MAX);
        }
    }
}
