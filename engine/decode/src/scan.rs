//! Scans text eight bytes at a time.

const ONES: u64 = u64::from_ne_bytes([1; 8]);

/// Returns the index of the first occurrence of `byte`. On short text, this is faster than a call to `memchr`.
#[inline(always)]
pub(crate) fn find(text: &[u8], byte: u8) -> Option<usize> {
    let Some(last) = text.last_chunk() else { return text.iter().position(|&other| other == byte) };
    for (index, word) in text.as_chunks().0.iter().enumerate() {
        if let Some(at) = find_in_word(word, byte) {
            return Some(8 * index + at);
        }
    }
    Some(text.len() - 8 + find_in_word(last, byte)?)
}

#[inline(always)]
fn find_in_word(word: &[u8; 8], byte: u8) -> Option<usize> {
    let differences = u64::from_le_bytes(*word) ^ (ONES * u64::from(byte));
    // The subtraction sets the high bit of a zero byte. Its borrow can only affect later bytes.
    let matches = differences.wrapping_sub(ONES) & !differences & (ONES * 0x80);
    (matches != 0).then(|| matches.trailing_zeros() as usize / 8)
}

/// Returns the number of leading bytes that are ASCII and need no escape in a JSON string.
#[inline(always)]
pub(crate) fn plain_prefix(word: u64) -> usize {
    // A subtraction sets a byte's high bit if the byte is too small. Its borrow can only affect later bytes.
    let equal = |byte: u8| (word ^ (ONES * u64::from(byte))).wrapping_sub(ONES);
    let special = word | word.wrapping_sub(ONES * 0x20) | equal(b'"') | equal(b'\\');
    (special & (ONES * 0x80)).trailing_zeros() as usize / 8
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn find_matches_a_scalar_search(text: Vec<u8>) {
            for byte in 0..=u8::MAX {
                prop_assert_eq!(find(&text, byte), text.iter().position(|&other| other == byte));
            }
        }
    }
}
