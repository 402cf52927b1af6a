//! Splits text into words, with one case for all letters.
//!
//! A *run* is a sequence of letters and digits. It has several *words* if Chinese, Japanese or Korean meets another
//! script in it, and a further word starts after each [escape](escapes). A search finds both runs and words.
//! `highlight.js` of the web page has the same rules.
//!
//! **Invariant**: these rules and the keys never change without a new mark in the
//! [filters](crate::columns::BlockFilter), which store them.

pub(crate) mod escapes;
mod folded;

pub(crate) use self::folded::{Dots, Folded, runs, words};
use crate::vector::{mask, vectorized};

const ONES: u64 = u64::from_ne_bytes([1; 8]);
const HIGH_BITS: u64 = ONES * 0x80;

#[inline(always)]
pub(crate) fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

/// Collects text in a form in which its runs and words are easy to find: folded, and with zeros for everything else.
#[derive(Default)]
pub(crate) struct Words {
    text: Vec<u8>,
    folded: Folded,
}

impl Words {
    pub(crate) fn push(&mut self, text: &[u8]) {
        if text.is_ascii() {
            return self.push_ascii(text);
        }
        for line in text.split(|byte| *byte == b'\n') {
            if line.is_ascii() {
                self.push_ascii(line);
                continue;
            }
            let mut push = |word: &str| {
                self.text.extend_from_slice(word.as_bytes());
                self.text.push(0);
            };
            let escape_ends = self.folded.fold_with_escapes(line);
            let mut rest = &self.folded.text[..];
            for run in runs(rest) {
                push(run);
                words(run).filter(|word| word.len() < run.len()).for_each(&mut push);
            }
            for end in escape_ends.into_iter().rev() {
                runs(&rest[end..]).take(1).flat_map(words).take(1).for_each(&mut push);
                rest = &rest[..end];
            }
            if self.folded.has_dots {
                runs(self.folded.fold(line, Dots::Kept)).for_each(push);
            }
        }
    }

    fn push_ascii(&mut self, text: &[u8]) {
        let start = self.text.len();
        self.text.resize(start + text.len() + 1, 0);
        let targets = &mut self.text[start..];
        vectorized(
            #[inline(always)]
            || {
                for (target, byte) in targets.iter_mut().zip(text) {
                    let is_word = ((byte | 0x20).wrapping_sub(b'a') < 26) | (byte.wrapping_sub(b'0') < 10);
                    *target = if is_word { byte | 0x20 } else { 0 };
                }
            },
        );
        for first in escapes::ends(text).into_iter().map(|end| start + end) {
            let length = self.text[first..].iter().take_while(|byte| **byte != 0).count();
            self.text.extend_from_within(first..=first + length);
        }
    }

    /// Calls `each` with the keys of a few words at a time, and discards the text.
    #[inline(always)]
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&[u64])) {
        self.text.resize(self.text.len().next_multiple_of(64) + 8, 0);
        let mut text = &self.text[..];
        let mut carry = 0;
        let mut keys = [0; 32];
        while let Some((chunk, window)) = text.first_chunk().zip(text.first_chunk::<72>()) {
            let in_word = mask(chunk, |byte| byte != 0);
            let mut starts = in_word & !(in_word << 1 | std::mem::replace(&mut carry, in_word >> 63));
            let keys = &mut keys[..starts.count_ones() as usize];
            for found in &mut *keys {
                let start = starts.trailing_zeros() as usize;
                let word = window[start..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
                *found = before_zero(word).map_or_else(|| key(&text[start..]), |word| mix(0, word));
                starts &= starts - 1;
            }
            each(keys);
            text = &text[64..];
        }
        self.text.clear();
    }
}

/// Returns the keys of those folded runs or words that are not empty.
pub(crate) fn keys<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<u64> {
    words.into_iter().filter(|word| !word.is_empty()).map(|word| key(&[word.as_bytes(), &[0; 8]].concat())).collect()
}

/// Returns the bytes before the first zero, if there is one.
#[inline(always)]
fn before_zero(word: u64) -> Option<u64> {
    let zeros = word.wrapping_sub(ONES) & !word & HIGH_BITS;
    (zeros != 0).then(|| word & (zeros ^ (zeros - 1)))
}

/// Hashes `text` up to its first zero.
#[inline(always)]
fn key(mut text: &[u8]) -> u64 {
    let mut state = 0;
    while let Some((bytes, rest)) = text.split_first_chunk() {
        let word = u64::from_le_bytes(*bytes);
        if let Some(last) = before_zero(word) {
            return mix(state, last);
        }
        state = mix(state, word);
        text = rest;
    }
    state
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::vector::in_all_variants;

    proptest! {
        #[test]
        fn a_text_has_the_keys_of_its_words(text in "([a-cXZ09]{0,20}[ -\"&-/:@\\[`{\n]){0,30}|[aZ9äÄж€ \n]{0,200}") {
            let found = in_all_variants(|| {
                let (mut words, mut keys) = (Words::default(), Vec::new());
                words.push(text.as_bytes());
                words.drain(|found| keys.extend_from_slice(found));
                keys
            });
            prop_assert_eq!(found, keys(text.to_lowercase().split(|letter: char| !letter.is_alphanumeric())));
        }
    }
}
