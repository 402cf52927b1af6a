//! Takes page faults at startup that would otherwise interrupt a spinning thread. [`Paging`](super::Paging) covers the
//! pools and queues; this module covers the heap, the stack and the code.

use std::ffi::{c_int, c_void};
use std::hint::black_box;

use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// Heap memory for what a spinning thread allocates later. The default limit of 16,384 connections needs most of it.
pub const THREAD_HEAP_BYTES: usize = 16 << 20;
/// Below the size from which glibc maps each block separately.
const BLOCK_BYTES: usize = 64 << 10;
const STACK_BYTES: usize = 256 << 10;

/// Makes the memory resident that any thread gets from glibc's allocator during `allocate`, including unused capacity.
pub fn prefault_allocations<R>(allocate: impl FnOnce() -> R) -> R {
    fill_allocations(true);
    let allocated = allocate();
    fill_allocations(std::env::var_os("MALLOC_PERTURB_").is_some());
    allocated
}

/// Sets whether glibc writes to all of each block that it returns; see M_PERTURB in mallopt(3).
fn fill_allocations(is_on: bool) {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes the allocator's lock. The setting changes only uninitialized and freed memory.
    unsafe {
        libc::mallopt(libc::M_PERTURB, is_on.into())
    };
}

/// Makes the start of the calling thread's stack and heap resident, for as long as the result exists.
#[inline(never)]
pub(crate) fn prefault_thread() -> Option<Vec<u8>> {
    black_box(&mut [1_u8; STACK_BYTES]);
    let mut blocks = black_box(Vec::from_iter((0..THREAD_HEAP_BYTES / BLOCK_BYTES).map(|_| vec![1_u8; BLOCK_BYTES])));
    // The allocator returns free memory to the kernel only from the end of its heap, which this block occupies.
    blocks.pop()
}

/// Maps the code and the constants of the program and its libraries. Before Linux 5.14, this has no effect.
pub fn prefault_code() {
    unsafe extern "C" fn populate(object: *mut libc::dl_phdr_info, _: usize, _: *mut c_void) -> c_int {
        // SAFETY: the loader passes a description that is valid during this call.
        let object = unsafe { &*object };
        // SAFETY: as above; `dlpi_phnum` is the length of the array.
        let segments = unsafe { std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };
        for segment in segments.iter().filter(|segment| segment.p_type == libc::PT_LOAD) {
            let address = object.dlpi_addr.wrapping_add(segment.p_vaddr) as usize;
            let start = address - address % page_size();
            let bytes = address - start + segment.p_memsz as usize;
            // SAFETY: this advice reads the pages, and changes none.
            let _ = unsafe { madvise(start as *mut c_void, bytes, Advice::LinuxPopulateRead) };
        }
        0
    }
    // SAFETY: the callback neither unwinds nor uses its last argument.
    unsafe { libc::dl_iterate_phdr(Some(populate), std::ptr::null_mut()) };
}
