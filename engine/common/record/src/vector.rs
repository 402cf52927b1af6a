//! Runs a loop with the widest vector instructions that the CPU has. The compiler generates each variant from the same
//! safe code, so the closure must be `#[inline(always)]`.
#![allow(unsafe_code)]

#[cfg(test)]
thread_local! {
    static BITS_MAX: std::cell::Cell<u32> = const { std::cell::Cell::new(512) };
}

#[inline(always)]
pub(crate) fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx512bw")]
        fn with_avx512<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        #[target_feature(enable = "avx2")]
        fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        #[cfg(test)]
        let bits_max = BITS_MAX.get();
        #[cfg(not(test))]
        let bits_max = 512;
        // CPUs from before VBMI2 lower their clock for AVX-512, which would slow down the data threads.
        if bits_max >= 512 && is_x86_feature_detected!("avx512vbmi2") && is_x86_feature_detected!("avx512bw") {
            // SAFETY: the CPU has just reported the feature.
            return unsafe { with_avx512(work) };
        }
        if bits_max >= 256 && is_x86_feature_detected!("avx2") {
            // SAFETY: the CPU has just reported the feature.
            return unsafe { with_avx2(work) };
        }
    }
    work()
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
