//! Prefetches memory. `eventstream-core` has the same function, but depending on it would link its counting
//! allocator into the gateway, which has an allocator of its own.

#![allow(unsafe_code)]

/// Number of records between the prefetch of a record's hash bucket and the prefetch of the entry that it points to.
pub const PREFETCH_DISTANCE: usize = 8;

/// Prefetches the cache line that contains `place`. This is only a performance hint.
#[inline]
pub fn prefetch<T>(place: &T) {
    prefetch_address(place);
}

/// Like [`prefetch`], for an address that needs no bounds check, because it need not be valid.
#[inline(always)]
pub(crate) fn prefetch_address<T>(place: *const T) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch has no visible memory effects. SSE is part of x86_64.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(place.cast()) };
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: a prefetch has no visible memory effects, and never faults.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) place.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = place;
}

/// Prefetches the first `bytes` bytes of a list, or all if it is shorter.
#[inline(always)]
pub fn prefetch_start<T>(list: &[T], bytes: usize) {
    const CACHE_LINE_BYTES: usize = 64;
    let start = list.as_ptr().cast::<[u8; CACHE_LINE_BYTES]>();
    for line in 0..size_of_val(list).min(bytes).div_ceil(CACHE_LINE_BYTES) {
        prefetch_address(start.wrapping_add(line));
    }
}
