//! Bounds-checked packet access.
//!
//! The steering decision reads bytes only through [`Packet`]. In userspace a packet is a slice. In the XDP program it
//! is a pair of pointers, and the bounds check is the one that the verifier requires before each load.

/// A packet, starting at the Ethernet header.
pub trait Packet {
    /// Whether the packet may continue in further buffers, whose payload only [`copy_to`](Self::copy_to) can read.
    const IS_MULTI_BUFFER: bool = false;

    /// Returns the frame length in bytes, including any padding after the IP packet.
    fn byte_count(&self) -> usize;

    /// The `N` bytes at `position`, or `None` if the packet ends before them.
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]>;

    /// Returns the first `N` bytes, whose fields can then be read without further bounds checks. `None` is always
    /// correct, and only costs time.
    #[inline(always)]
    fn head<const N: usize>(&self) -> Option<&[u8; N]> {
        None
    }

    /// Returns the number of bytes that can be read in place.
    #[inline(always)]
    fn first_buffer_bytes(&self) -> usize {
        self.byte_count()
    }

    /// Fills `target` with the bytes at `position` of a multi-buffer packet. Returns `false` if the packet ends first.
    #[inline(always)]
    fn copy_to(&self, _position: usize, _target: &mut [u8]) -> bool {
        false
    }

    #[inline(always)]
    fn u16_be(&self, position: usize) -> Option<u16> {
        self.bytes(position).map(u16::from_be_bytes)
    }
}

impl Packet for [u8] {
    fn byte_count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        self.get(position..)?.first_chunk().copied()
    }

    fn head<const N: usize>(&self) -> Option<&[u8; N]> {
        self.first_chunk()
    }
}
