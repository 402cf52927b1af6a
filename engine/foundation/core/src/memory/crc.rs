//! CRC-32C, tuned for inputs of the size of a record.
//!
//! The `crc32c` crate is the portable fallback. It handles such inputs with one chain of dependent instructions.

/// Extends the checksum `sum` with `bytes`.
#[inline]
pub fn crc32c_append(sum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: both features were checked above.
        return unsafe { x86::append(sum, bytes) };
    }
    crc32c::crc32c_append(sum, bytes)
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64};

    /// The Castagnoli polynomial, with its bits reversed.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    /// Minimum number of words per lane. Below this, combining the lanes costs more than they save.
    const LANE_WORDS_MIN: usize = 6;
    const LANE_WORDS_MAX: usize = 128;

    /// Entry `n` is x^(64 n - 33) modulo the polynomial. Multiplying by it and reducing the product moves a state past
    /// `n` words; the missing 33 bits come from those two instructions.
    static SHIFTS: [u32; 2 * LANE_WORDS_MAX + 1] = {
        let (mut table, mut power, mut bit) = ([0; _], 1_u32, 0);
        while bit < 64 * 2 * LANE_WORDS_MAX {
            if bit % 64 == 0 {
                table[bit / 64 + 1] = power;
            }
            power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
            bit += 1;
        }
        table
    };

    /// Checksums three lanes of words at a time, because the CPU can start a CRC instruction in every cycle but needs
    /// three cycles to finish one.
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn append(sum: u32, bytes: &[u8]) -> u32 {
        let add = |state, word: &[u8; 8]| _mm_crc32_u64(state, u64::from_le_bytes(*word));
        let product = |state: u64, words: usize| {
            let factors = [state as i64, SHIFTS[words].into()].map(|factor| _mm_cvtsi64_si128(factor));
            _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(factors[0], factors[1])) as u64
        };
        let (mut state, (mut words, tail)) = (u64::from(!sum), bytes.as_chunks());
        while words.len() >= 3 * LANE_WORDS_MIN {
            let count = (words.len() / 3).min(LANE_WORDS_MAX);
            let lanes = words[..count].iter().zip(&words[count..2 * count]).zip(&words[2 * count..3 * count]);
            let (a, b, c) = lanes.fold((state, 0, 0), |(a, b, c), ((x, y), z)| (add(a, x), add(b, y), add(c, z)));
            state = _mm_crc32_u64(0, product(a, 2 * count) ^ product(b, count)) ^ c;
            words = &words[3 * count..];
        }
        !tail.iter().fold(words.iter().fold(state, add) as u32, |state, byte| _mm_crc32_u8(state, *byte))
    }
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
    fn every_lane_length_matches_the_crc32c_crate() {
        let bytes = Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(8000));
        for length in 0..=bytes.len() {
            assert_eq!(crc32c_append(7, &bytes[..length]), crc32c::crc32c_append(7, &bytes[..length]), "{length}");
        }
    }

    #[test]
    fn matches_the_rfc_test_vectors() {
        // Test vectors from RFC 3720, B.4: 32 bytes of 0x00, and 32 bytes of 0xff.
        assert_eq!([0, 0xff].map(|byte| crc32c_append(0, &[byte; 32])), [0x8a91_36aa, 0x62a8_ab43]);
    }
}
