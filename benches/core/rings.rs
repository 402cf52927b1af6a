//! In-memory simulation of the rings of an AF_XDP socket.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use eventstream_nic::{Descriptor, Rings, XskStatistics};

use crate::lap::DEFAULT_SLOTS;
use crate::traffic::Traffic;

pub const SLOT_BYTES: usize = 2048;
/// Offset within a slot at which the kernel places the packet, in bytes.
pub const HEADROOM: usize = 256;
/// Maximum receive batch size. Larger than any batch that the backend requests.
const TAKEN: usize = 256;

/// Number of packets left to receive in the current lap.
pub type Left = Arc<AtomicUsize>;

/// Simulated rings. Every slot submitted to the fill ring already holds a packet and is received in FIFO order.
pub struct MemoryRings {
    slots: Box<[u32; DEFAULT_SLOTS]>,
    capacity: usize,
    given: usize,
    received: usize,
    taken: [u32; TAKEN],
    taken_count: usize,
    left: Left,
    packet_bytes: u64,
}

impl MemoryRings {
    pub fn new(traffic: &Traffic, left: Left) -> Self {
        let packet_bytes = traffic.packet_bytes() as u64;
        Self {
            slots: Box::new([0; DEFAULT_SLOTS]),
            capacity: traffic.slots,
            given: 0,
            received: 0,
            taken: [0; TAKEN],
            taken_count: 0,
            left,
            packet_bytes,
        }
    }

    fn packet_in(&self, slot: u32) -> Descriptor {
        let address = slot as usize * SLOT_BYTES + HEADROOM;
        Descriptor { address: address as u64, length: self.packet_bytes, continues: false }
    }
}

impl Rings for MemoryRings {
    fn fill_room(&mut self, _wanted: u32) -> u32 {
        (self.capacity - (self.given - self.received)) as u32
    }

    unsafe fn fill(&mut self, slots: &[u32]) -> bool {
        for slot in slots {
            self.slots[self.given % DEFAULT_SLOTS] = *slot;
            self.given += 1;
        }
        true
    }

    fn needs_wakeup(&self) -> bool {
        false
    }

    fn wake(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn receive(&mut self, limit: usize) -> usize {
        // Relaxed is enough because this same thread sets the value between laps.
        let left = self.left.load(Ordering::Relaxed);
        let count = limit.min(TAKEN).min(self.given - self.received).min(left);
        for taken in &mut self.taken[..count] {
            *taken = self.slots[self.received % DEFAULT_SLOTS];
            self.received += 1;
        }
        self.taken_count = count;
        self.left.store(left - count, Ordering::Relaxed);
        count
    }

    fn descriptor(&self, index: usize) -> Descriptor {
        self.packet_in(self.taken[index])
    }

    fn peek(&self, index: usize) -> Option<Descriptor> {
        let Some(index) = index.checked_sub(self.taken_count) else { return Some(self.descriptor(index)) };
        let count = (self.given - self.received).min(self.left.load(Ordering::Relaxed));
        (index < count).then(|| self.packet_in(self.slots[(self.received + index) % DEFAULT_SLOTS]))
    }

    fn statistics(&self) -> io::Result<XskStatistics> {
        Ok(XskStatistics::default())
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
