//! Packet access shared by both XDP programs.
#![no_std]
#![feature(asm_experimental_arch)]

use core::arch::asm;

use aya_ebpf::helpers::generated::{bpf_xdp_get_buff_len, bpf_xdp_load_bytes};
use aya_ebpf::programs::XdpContext;
use eventstream_steer::Packet;
use eventstream_steer::decision::HEADER_BYTES_MAX;

/// Mask applied to a position before it is added to a packet pointer. The verifier only tracks packet offsets of up to
/// 16 bits, and every position in a single-page packet fits in the mask.
const POSITION_MASK: usize = 0x3fff;

/// A packet, delimited by the kernel's `data` and `data_end` pointers.
pub struct XdpPacket {
    data: usize,
    data_end: usize,
}

impl XdpPacket {
    #[inline(always)]
    pub fn new(context: &XdpContext) -> Self {
        Self { data: context.data(), data_end: context.data_end() }
    }

    /// Returns a pointer to a `T` at `position`, or `None` if it is out of bounds.
    #[inline(always)]
    pub fn pointer<T>(&self, position: usize) -> Option<*mut T> {
        const { assert!(align_of::<T>() == 1, "packet data is unaligned") };
        let start = self.data + (position & POSITION_MASK);
        if opaque(start + size_of::<T>()) > self.data_end {
            return None;
        }
        Some(start as *mut T)
    }
}

/// Returns a pointer to the metadata in front of the packet, or `None` if the metadata is smaller than `T`.
#[inline(always)]
pub fn metadata<T>(context: &XdpContext) -> Option<*mut T> {
    const { assert!(align_of::<T>() == 1, "packet data is unaligned") };
    let start = context.metadata();
    if opaque(start + size_of::<T>()) > context.metadata_end() {
        return None;
    }
    Some(start as *mut T)
}

/// Hides an address from the optimizer. Otherwise the compiler moves the constant to the other side of the comparison
/// (`end - 8`), and the verifier rejects arithmetic on the packet's end pointer.
#[inline(always)]
fn opaque(mut address: usize) -> usize {
    // SAFETY: this only moves a register to itself. (An empty block would put two line table entries at one address,
    // which the kernel rejects.)
    unsafe { asm!("{0} = {0}", inout(reg) address, options(pure, nomem, nostack, preserves_flags)) };
    address
}

/// Atomically adds `value` to `*number`, using the atomic instruction that all kernels support.
///
/// # Safety
///
/// `number` must be aligned and point to memory that the program may write.
#[inline(always)]
pub unsafe fn add_atomically(number: *mut u64, value: u64) {
    // SAFETY: guaranteed by the caller. `AtomicU64` has no `fetch_add` on this target.
    unsafe { asm!("lock *(u64 *)({0} + 0) += {1}", in(reg) number, in(reg) value, options(nostack, preserves_flags)) };
}

impl Packet for XdpPacket {
    #[inline(always)]
    fn byte_count(&self) -> usize {
        self.data_end - self.data
    }

    #[inline(always)]
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        let pointer = self.pointer::<[u8; N]>(position)?;
        // SAFETY: `pointer` checked the range against the end of the packet, and the verifier enforces that check.
        Some(unsafe { *pointer })
    }

    #[inline(always)]
    fn head<const N: usize>(&self) -> Option<&[u8; N]> {
        let pointer = self.pointer::<[u8; N]>(0)?;
        // SAFETY: the kernel's packet pointer is never null. Without the hint, the program would compare it with zero.
        unsafe { core::hint::assert_unchecked(!pointer.is_null()) };
        // SAFETY: as in `bytes`. The steering decision, which is the only caller, does not write to the packet.
        Some(unsafe { &*pointer })
    }
}

/// A packet that may continue after its first buffer, which has all its headers. The helpers that read the rest need
/// Linux 5.18.
pub struct MultiBufferPacket<'a> {
    context: &'a XdpContext,
    first: XdpPacket,
    byte_count: usize,
}

impl<'a> MultiBufferPacket<'a> {
    #[inline(always)]
    pub fn new(context: &'a XdpContext) -> Self {
        // SAFETY: the context comes from the kernel.
        let byte_count = unsafe { bpf_xdp_get_buff_len(context.ctx) } as usize;
        Self { context, first: XdpPacket::new(context), byte_count }
    }

    /// Returns whether the headers may continue after the first buffer.
    #[inline(always)]
    pub fn has_split_headers(context: &'a XdpContext) -> bool {
        let first_bytes = opaque(XdpPacket::new(context).byte_count());
        first_bytes < HEADER_BYTES_MAX && first_bytes < Self::new(context).byte_count
    }
}

impl Packet for MultiBufferPacket<'_> {
    const IS_MULTI_BUFFER: bool = true;

    #[inline(always)]
    fn byte_count(&self) -> usize {
        self.byte_count
    }

    #[inline(always)]
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        self.first.bytes(position)
    }

    #[inline(always)]
    fn head<const N: usize>(&self) -> Option<&[u8; N]> {
        self.first.head()
    }

    #[inline(always)]
    fn first_buffer_bytes(&self) -> usize {
        self.first.byte_count()
    }

    #[inline(always)]
    fn copy_to(&self, position: usize, target: &mut [u8]) -> bool {
        let (to, length) = (target.as_mut_ptr().cast(), target.len() as u32);
        // SAFETY: the helper writes at most `length` bytes to `target`, and checks the range against the packet.
        unsafe { bpf_xdp_load_bytes(self.context.ctx, position as u32, to, length) == 0 }
    }
}

/// A packet whose headers may be in any buffer, so that every read is a copy. At a jumbo MTU, mlx5 leaves the first
/// buffer empty (`mlx5e_skb_from_cqe_mpwrq_nonlinear`).
pub struct SplitPacket<'a>(pub MultiBufferPacket<'a>);

impl Packet for SplitPacket<'_> {
    const IS_MULTI_BUFFER: bool = true;

    #[inline(always)]
    fn byte_count(&self) -> usize {
        self.0.byte_count
    }

    #[inline(always)]
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.0.copy_to(position, &mut bytes).then_some(bytes)
    }

    #[inline(always)]
    fn first_buffer_bytes(&self) -> usize {
        0
    }

    #[inline(always)]
    fn copy_to(&self, position: usize, target: &mut [u8]) -> bool {
        self.0.copy_to(position, target)
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // This is never linked in. If it were, the verifier would reject the loop.
    loop {}
}
