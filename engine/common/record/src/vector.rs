//! Runs a loop with the widest vector instructions that the CPU has. The compiler generates each variant from the same
//! safe code, so the closure must be `#[inline(always)]`.
#![allow(unsafe_code)]

#[cfg(test)]
thread_local! {
    static BITS_MAX: std::cell::Cell<u32> = const { std::cell::Cell::new(512) };
}

/// Returns the width of the widest vectors that may be used.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn bits_max() -> u32 {
    #[cfg(test)]
    return BITS_MAX.get();
    #[cfg(not(test))]
    512
}

#[inline(always)]
pub(crate) fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx512bw,bmi1,bmi2")]
        fn with_avx512<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        #[target_feature(enable = "avx2,bmi1,bmi2")]
        fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        let has_bmi = is_x86_feature_detected!("bmi1") && is_x86_feature_detected!("bmi2");
        // CPUs from before VBMI2 lower their clock for AVX-512, which would slow down the data threads.
        if bits_max() >= 512
            && has_bmi
            && is_x86_feature_detected!("avx512vbmi2")
            && is_x86_feature_detected!("avx512bw")
        {
            // SAFETY: the CPU has just reported the features.
            return unsafe { with_avx512(work) };
        }
        if bits_max() >= 256 && has_bmi && is_x86_feature_detected!("avx2") {
            // SAFETY: the CPU has just reported the features.
            return unsafe { with_avx2(work) };
        }
    }
    work()
}

/// Returns the indexes of the values that pass a test, plus `first`. It tests 64 values at once.
#[inline(always)]
pub(crate) fn positions<T: Copy>(values: &[T], mut first: u32, test: impl Fn(T) -> bool) -> Vec<u32> {
    vectorized(
        #[inline(always)]
        move || {
            let ((chunks, rest), mut found) = (values.as_chunks::<64>(), Vec::with_capacity(values.len().min(2048)));
            for chunk in chunks {
                let mut bits = mask(chunk, &test);
                found.extend((0..bits.count_ones()).map(move |_| {
                    let position = first + bits.trailing_zeros();
                    bits &= bits - 1;
                    position
                }));
                first += 64;
            }
            found.extend((first..).zip(rest).filter(|(_, value)| test(**value)).map(|(position, _)| position));
            found
        },
    )
}

/// Returns a bit for each value that passes a test.
#[inline(always)]
pub(crate) fn mask<T: Copy>(values: &[T; 64], test: impl Fn(T) -> bool) -> u64 {
    let mut bytes = [0; 64];
    for index in 0..64 {
        bytes[index] = if test(values[index]) { u8::MAX } else { 0 };
    }
    #[cfg(target_arch = "x86_64")]
    if bits_max() >= 128 {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_movemask_epi8};
        return bytes.as_chunks::<16>().0.iter().rev().fold(0, |bits, bytes| {
            // SAFETY: the array has the 16 bytes that are read, which need no alignment.
            let vector = unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) };
            // SAFETY: every x86-64 CPU has SSE2.
            bits << 16 | u64::from(unsafe { _mm_movemask_epi8(vector) } as u16)
        });
    }
    let pack = |word: u64| (word & 0x8080_8080_8080_8080).wrapping_mul(0x0002_0408_1020_4081) >> 56;
    bytes.as_chunks().0.iter().rev().fold(0, |bits, bytes| bits << 8 | pack(u64::from_le_bytes(*bytes)))
}

/// Runs `work` with each set of instructions, checks that the results are equal, and returns the result.
#[cfg(test)]
pub(crate) fn in_all_variants<R: PartialEq + std::fmt::Debug>(mut work: impl FnMut() -> R) -> R {
    let [baseline, narrow, wide] = [0, 256, 512].map(|bits| {
        BITS_MAX.set(bits);
        work()
    });
    assert_eq!([&narrow, &wide], [&baseline; 2]);
    baseline
}
