//! Cache prefetching.

/// Cache line size on x86-64 and almost all arm64 CPUs, in bytes.
pub const CACHE_LINE_BYTES: usize = 64;

/// Prefetches the cache line that contains `place`. This is only a performance hint.
#[inline]
pub fn prefetch<T>(place: &T) {
    prefetch_at(std::ptr::from_ref(place).cast());
}

/// Prefetches `count` cache lines from `start` on, which does not have to be valid.
#[inline]
pub(crate) fn prefetch_lines(start: *const u8, count: usize) {
    (0..count).for_each(|line| prefetch_at(start.wrapping_add(line * CACHE_LINE_BYTES)));
}

/// Prefetches the cache line at `address`, which does not have to be valid.
#[inline]
pub(super) fn prefetch_at(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(loom_model)))]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch has no visible memory effects and ignores unmapped addresses. SSE is part of x86_64.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    #[cfg(all(target_arch = "aarch64", not(loom_model)))]
    // SAFETY: a prefetch has no visible memory effects, and never faults.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(any(loom_model, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
    let _ = address;
}

/// Like [`prefetch_at`], but leaves the L1 cache to the data that is needed sooner.
#[inline]
pub(super) fn prefetch_to_l2(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(loom_model)))]
    {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: as in `prefetch_at`.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) };
    }
    #[cfg(all(target_arch = "aarch64", not(loom_model)))]
    // SAFETY: as in `prefetch_at`.
    unsafe {
        std::arch::asm!("prfm pldl2keep, [{}]", in(reg) address.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(any(loom_model, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
    let _ = address;
}
