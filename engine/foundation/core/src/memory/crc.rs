//! CRC-32C, tuned for inputs of the size of a record.
//!
//! The `crc32c` crate is the portable fallback. It handles such inputs with one chain of dependent instructions.

/// Extends the checksum `sum` with `bytes`.
#[inline]
pub fn crc32c_append(sum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: both features were checked above.
        return unsafe { lanes::append(sum, bytes) };
    }
    // Some CPUs, such as the Raspberry Pi 4's, cannot multiply polynomials. The crate still uses their CRC instructions.
    #[cfg(target_arch = "aarch64")]
    if std::arch::is_aarch64_feature_detected!("crc") && std::arch::is_aarch64_feature_detected!("aes") {
        // SAFETY: both features were checked above.
        return unsafe { lanes::append(sum, bytes) };
    }
    crc32c::crc32c_append(sum, bytes)
}

#[cfg(target_arch = "x86_64")]
mod instructions {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_cvtsi64_si128, _mm_cvtsi128_si64};
    pub(super) use std::arch::x86_64::{_mm_crc32_u8 as add_byte, _mm_crc32_u64 as add_word};

    /// Multiplies two polynomials of 32 bits.
    #[target_feature(enable = "pclmulqdq")]
    #[inline]
    pub(super) fn multiply(left: u64, right: u64) -> u64 {
        _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(left as i64), _mm_cvtsi64_si128(right as i64)))
            as u64
    }
}

#[cfg(target_arch = "aarch64")]
mod instructions {
    pub(super) use std::arch::aarch64::__crc32cb as add_byte;
    use std::arch::aarch64::{__crc32cd, vmull_p64};

    #[target_feature(enable = "crc")]
    #[inline]
    pub(super) fn add_word(state: u64, word: u64) -> u64 {
        __crc32cd(state as u32, word).into()
    }

    /// Multiplies two polynomials of 32 bits. Rust's feature `aes` includes PMULL.
    #[target_feature(enable = "aes")]
    #[inline]
    pub(super) fn multiply(left: u64, right: u64) -> u64 {
        vmull_p64(left, right) as u64
    }
}

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod lanes {
    use super::instructions::{add_byte, add_word, multiply};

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
    /// up to three cycles to finish one.
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2,pclmulqdq"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc,aes"))]
    pub(super) fn append(sum: u32, bytes: &[u8]) -> u32 {
        let add = |state, word: &[u8; 8]| add_word(state, u64::from_le_bytes(*word));
        let product = |state: u64, words: usize| multiply(state, SHIFTS[words].into());
        let (mut state, (mut words, tail)) = (u64::from(!sum), bytes.as_chunks());
        while words.len() >= 3 * LANE_WORDS_MIN {
            let count = (words.len() / 3).min(LANE_WORDS_MAX);
            let lanes = words[..count].iter().zip(&words[count..2 * count]).zip(&words[2 * count..3 * count]);
            let (a, b, c) = lanes.fold((state, 0, 0), |(a, b, c), ((x, y), z)| (add(a, x), add(b, y), add(c, z)));
            state = add_word(0, product(a, 2 * count) ^ product(b, count)) ^ c;
            words = &words[3 * count..];
        }
        !tail.iter().fold(words.iter().fold(state, add) as u32, |state, byte| add_byte(state, *byte))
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
