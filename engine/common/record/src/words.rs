//! Splits text into *words*: runs of letters and digits, with one case for all letters.
//!
//! **Invariant**: the key of a word never changes, because [filters](crate::columns::BlockFilter) store it.

use crate::vector::vectorized;

const ONES: u64 = u64::from_ne_bytes([1; 8]);
const HIGH_BITS: u64 = ONES * 0x80;

/// Returns `text` with one case for all letters. Bytes that are not valid UTF-8 stay as they are.
pub(crate) fn fold<'b>(text: &[u8], buffer: &'b mut Vec<u8>) -> &'b [u8] {
    buffer.clear();
    if text.is_ascii() {
        buffer.extend(text.iter().map(u8::to_ascii_lowercase));
        return buffer;
    }
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_ascii() {
                buffer.push(letter.to_ascii_lowercase() as u8);
                continue;
            }
            // Going through upper case unites letters that have several lower cases, such as the Greek sigma.
            let folded = letter.to_lowercase().flat_map(char::to_uppercase).flat_map(char::to_lowercase);
            folded.for_each(|letter| buffer.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()));
        }
        buffer.extend_from_slice(chunk.invalid());
    }
    buffer
}

#[inline(always)]
pub(crate) fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

/// Collects text in a form in which its words are easy to find: folded, and with zeros for everything else.
#[derive(Default)]
pub(crate) struct Words {
    text: Vec<u8>,
    folded: Vec<u8>,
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
            let chunks = fold(line, &mut self.folded).utf8_chunks();
            for word in chunks.flat_map(|chunk| chunk.valid().split(|letter: char| !letter.is_alphanumeric())) {
                self.text.extend_from_slice(word.as_bytes());
                self.text.push(0);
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
    }

    /// Calls `each` with the key of each word, and discards the text.
    #[inline(always)]
    pub(crate) fn drain(&mut self, mut each: impl FnMut(u64)) {
        self.text.resize(self.text.len().next_multiple_of(64) + 8, 0);
        let (text, mut carry) = (&self.text[..], 0);
        for (index, chunk) in text.as_chunks::<64>().0.iter().enumerate() {
            let bits =
                |bytes: &[u8; 8]| (non_zero(u64::from_le_bytes(*bytes)) >> 7).wrapping_mul(0x0102_0408_1020_4080) >> 56;
            let in_word = chunk.as_chunks().0.iter().rev().fold(0, |mask, bytes| mask << 8 | bits(bytes));
            let mut starts = in_word & !(in_word << 1 | std::mem::replace(&mut carry, in_word >> 63));
            while starts != 0 {
                each(key(&text[64 * index + starts.trailing_zeros() as usize..]));
                starts &= starts - 1;
            }
        }
        self.text.clear();
    }

    pub(crate) fn keys_of(text: &[u8]) -> Vec<u64> {
        let (mut words, mut keys) = (Self::default(), Vec::new());
        words.push(text);
        words.drain(|key| keys.push(key));
        keys
    }
}

/// Sets the high bit of each byte that is not zero, and clears all other bits.
#[inline(always)]
const fn non_zero(word: u64) -> u64 {
    (word | ((word & !HIGH_BITS) + !HIGH_BITS)) & HIGH_BITS
}

/// Hashes `text` up to its first zero.
#[inline(always)]
fn key(mut text: &[u8]) -> u64 {
    let mut state = 0;
    while let Some((bytes, rest)) = text.split_first_chunk() {
        let word = u64::from_le_bytes(*bytes);
        let zeros = non_zero(word) ^ HIGH_BITS;
        state = mix(state, word & (zeros ^ zeros.wrapping_sub(1)));
        if zeros != 0 {
            break;
        }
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
        fn a_text_has_the_keys_of_its_words(text in "([a-cXZ09]{0,20}[ -/:@\\[`{\n]){0,30}|[aZ9äÄж€ \n]{0,200}") {
            let lower = text.to_lowercase();
            let words = lower.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty());
            let expected = Vec::from_iter(words.map(|word| key(&[word.as_bytes(), &[0; 8]].concat())));
            prop_assert_eq!(in_all_variants(|| Words::keys_of(text.as_bytes())), expected);
        }
    }
}
