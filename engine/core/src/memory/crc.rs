//! CRC-32C, with a fast path for short inputs.

/// Maximum input size for the fast path. Up to this size, a serial chain of CRC instructions is faster than the setup
/// and combine steps of the parallel algorithm.
#[cfg(target_arch = "x86_64")]
const SHORT_BYTES: usize = 256;

/// Extends the checksum `sum` with `bytes`.
#[inline]
pub fn crc32c_append(sum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() <= SHORT_BYTES && is_x86_feature_detected!("sse4.2") {
        // SAFETY: SSE4.2 support was checked above.
        return unsafe { by_words(sum, bytes) };
    }
    crc32c::crc32c_append(sum, bytes)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn by_words(sum: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u64};
    let (words, rest) = bytes.as_chunks();
    let words = words.iter().fold(u64::from(!sum), |state, word| _mm_crc32_u64(state, u64::from_le_bytes(*word)));
    !rest.iter().fold(words as u32, |state, byte| _mm_crc32_u8(state, *byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_the_crc32c_crate(sum in any::<u32>(), bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            prop_assert_eq!(crc32c_append(sum, &bytes), crc32c::crc32c_append(sum, &bytes));
        }
    }

    #[test]
    fn matches_the_rfc_test_vectors() {
        // Test vectors from RFC 3720, B.4: 32 bytes of 0x00, and 32 bytes of 0xff.
        assert_eq!([0, 0xff].map(|byte| crc32c_append(0, &[byte; 32])), [0x8a91_36aa, 0x62a8_ab43]);
    }
}
