//! Reassembly buffers: the bytes of a connection between two reads. That is an unfinished frame, or whole frames that wait for credit.
//!
//! - **Thread**: the ingest agent's. **In**: the tail of a read. **Out**: the front of the next one.
//! - **Overload**: all buffers lie in one region, allocated at the start. The reader asks [`ReassemblyPool::can_hold`]
//!   before it takes bytes from the kernel, and leaves them there if the answer is no.
//! - **Invariant**: a buffer without bytes has no memory. Nothing is allocated or freed after the start, however many
//!   connections have an unfinished frame at once.

mod buddy;

use std::collections::TryReserveError;

use self::buddy::{Buddy, Extent, order_of};

/// The region's unit of allocation: ten thousand connections that each sent part of a small frame stay below 3 MiB.
const BLOCK_BYTES: usize = 256;

/// The buffer of one connection.
#[derive(Debug, Default)]
pub(super) struct ReassemblyBuffer {
    extent: Option<Extent>,
    /// Where in the extent the unconsumed bytes begin.
    start: usize,
    /// Where in the extent they end.
    end: usize,
}

impl ReassemblyBuffer {
    pub(super) fn len(&self) -> usize {
        self.end - self.start
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of bytes that the extent holds.
    fn capacity(&self) -> usize {
        self.extent.as_ref().map_or(0, |extent| extent.blocks() * BLOCK_BYTES)
    }

    /// Where its memory begins in the region.
    fn position(&self) -> usize {
        self.extent.as_ref().map_or(0, |extent| extent.first() * BLOCK_BYTES)
    }
}

/// The region that all buffers of an agent lie in.
#[derive(Debug)]
pub(super) struct ReassemblyPool {
    memory: Box<[u8]>,
    blocks: Buddy,
}

impl ReassemblyPool {
    pub(super) fn new(bytes: usize) -> Result<Self, TryReserveError> {
        let blocks = bytes / BLOCK_BYTES;
        let mut memory = Vec::new();
        memory.try_reserve_exact(blocks * BLOCK_BYTES)?;
        // Not zeros: the allocator could provide those without touching a page, and the data path would pay for each first touch.
        memory.resize(blocks * BLOCK_BYTES, !0);
        Ok(Self { memory: memory.into(), blocks: Buddy::new(blocks) })
    }

    /// Whether `buffer` could grow to `bytes`.
    pub(super) fn can_hold(&self, buffer: &ReassemblyBuffer, bytes: usize) -> bool {
        buffer.capacity() >= bytes || self.blocks.has(order_of(bytes.div_ceil(BLOCK_BYTES)))
    }

    pub(super) fn bytes(&self, buffer: &ReassemblyBuffer) -> &[u8] {
        &self.memory[buffer.position()..][buffer.start..buffer.end]
    }

    /// Appends `bytes` to `buffer`.
    ///
    /// # Panics
    /// When there is no room: callers must check [`can_hold`](Self::can_hold) first, because bytes of a stream must not be lost.
    pub(super) fn append(&mut self, buffer: &mut ReassemblyBuffer, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let length = buffer.len() + bytes.len();
        if length > buffer.capacity() {
            let extent =
                self.blocks.take(order_of(length.div_ceil(BLOCK_BYTES))).expect("the caller has checked `can_hold`");
            self.shift(buffer, extent.first() * BLOCK_BYTES);
            if let Some(outgrown) = buffer.extent.replace(extent) {
                self.blocks.give_back(outgrown);
            }
        } else if buffer.end + bytes.len() > buffer.capacity() {
            self.shift(buffer, buffer.position());
        }
        let end = buffer.position() + buffer.end;
        self.memory[end..end + bytes.len()].copy_from_slice(bytes);
        buffer.end += bytes.len();
    }

    /// Moves the bytes to the start of the memory at `position`.
    fn shift(&mut self, buffer: &mut ReassemblyBuffer, position: usize) {
        let from = buffer.position();
        self.memory.copy_within(from + buffer.start..from + buffer.end, position);
        (buffer.start, buffer.end) = (0, buffer.len());
    }

    /// Takes `count` bytes off the front. An empty buffer gives its memory back.
    pub(super) fn consume(&mut self, buffer: &mut ReassemblyBuffer, count: usize) {
        buffer.start += count.min(buffer.len());
        if buffer.is_empty()
            && let Some(extent) = std::mem::take(buffer).extent
        {
            self.blocks.give_back(extent);
        }
    }

    pub(super) fn clear(&mut self, buffer: &mut ReassemblyBuffer) {
        self.consume(buffer, buffer.len());
    }

    /// The number of allocated bytes.
    #[cfg(test)]
    pub(super) fn used_bytes(&self) -> usize {
        self.memory.len() - self.blocks.free() * BLOCK_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_come_out_as_they_went_in() {
        let mut pool = ReassemblyPool::new(1 << 20).unwrap();
        let (mut buffer, mut other) = (ReassemblyBuffer::default(), ReassemblyBuffer::default());
        let bytes: Vec<u8> = (0..3000_u32).map(|number| number as u8).collect();
        for chunk in bytes.chunks(7) {
            pool.append(&mut buffer, chunk);
            pool.append(&mut other, &[9; 3]);
        }
        assert_eq!(pool.bytes(&buffer), bytes);
        pool.consume(&mut buffer, 1000);
        pool.append(&mut buffer, &bytes[..1900]);
        assert_eq!(pool.bytes(&buffer), [&bytes[1000..], &bytes[..1900]].concat());
        assert_eq!(pool.bytes(&other), [9; 3].repeat(bytes.len().div_ceil(7)));
        pool.consume(&mut buffer, usize::MAX);
        pool.clear(&mut other);
        assert_eq!((buffer.len(), buffer.capacity(), pool.used_bytes()), (0, 0, 0));
    }

    #[test]
    fn the_limit_is_for_all_together() {
        let mut pool = ReassemblyPool::new(2048 + 255).unwrap();
        let mut buffers: [ReassemblyBuffer; 3] = Default::default();
        assert!(!pool.can_hold(&buffers[0], 2049));
        pool.append(&mut buffers[0], &[1; 1000]);
        pool.append(&mut buffers[1], &[2; 1000]);
        assert!(!pool.can_hold(&buffers[2], 1));
        assert!(pool.can_hold(&buffers[1], 1024), "it has that room already");
        pool.clear(&mut buffers[0]);
        assert!(pool.can_hold(&buffers[2], 1));
        pool.append(&mut buffers[2], &[3; 1]);
        assert_eq!(pool.used_bytes(), 1024 + 256);
        buffers.iter_mut().for_each(|buffer| pool.clear(buffer));
        assert!(pool.can_hold(&buffers[0], 2048), "what came back in parts is one again");
    }

    #[test]
    fn ten_thousand_parts_of_small_frames_and_room_for_whole_slots_beside_them() {
        let mut pool = ReassemblyPool::new(16 << 20).unwrap();
        let mut small: Vec<ReassemblyBuffer> = (0..10_000).map(|_| ReassemblyBuffer::default()).collect();
        for _ in 0..3 {
            small.iter_mut().for_each(|buffer| pool.append(buffer, &[5; 70]));
        }
        assert!(pool.used_bytes() < 3 << 20);
        let mut large: Vec<ReassemblyBuffer> = (0..200).map(|_| ReassemblyBuffer::default()).collect();
        large.iter_mut().for_each(|buffer| pool.append(buffer, &[6; 64 << 10]));
        // Most of the small ones end: the others are as close together as they were.
        small.iter_mut().enumerate().filter(|(number, _)| number % 100 > 0).for_each(|(_, buffer)| pool.clear(buffer));
        large.iter_mut().for_each(|buffer| pool.clear(buffer));
        assert_eq!(pool.used_bytes(), 100 * BLOCK_BYTES);
        assert!(pool.can_hold(&large[0], 8 << 20));
    }

    #[test]
    fn without_memory_nothing_is_held() {
        let pool = ReassemblyPool::new(BLOCK_BYTES - 1).unwrap();
        assert!(pool.can_hold(&ReassemblyBuffer::default(), 0) && !pool.can_hold(&ReassemblyBuffer::default(), 1));
    }
}
