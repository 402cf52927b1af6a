//! The interface to a queue's fill and rx rings, implemented by AF_XDP sockets and by a fake for tests.

use std::io;
use std::os::fd::BorrowedFd;

/// The kernel's description of a received packet. It is untrusted input and must be validated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Descriptor {
    /// Position of the packet's first byte in the region.
    pub address: u64,
    pub length: u64,
    /// Whether the packet continues in the next descriptor.
    pub continues: bool,
}

/// The kernel's counters for a socket, cumulative since the socket was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct XskStatistics {
    /// Packets dropped because no frame was available or because they were too long.
    pub rx_dropped: u64,
    /// Fill ring entries that the kernel rejected as invalid.
    pub rx_invalid: u64,
    pub rx_ring_full: u64,
    /// Number of times the kernel found the fill ring empty. This helps to explain drops, but does not count packets.
    pub fill_ring_empty: u64,
}

impl std::ops::Add for XskStatistics {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            rx_dropped: self.rx_dropped + other.rx_dropped,
            rx_invalid: self.rx_invalid + other.rx_invalid,
            rx_ring_full: self.rx_ring_full + other.rx_ring_full,
            fill_ring_empty: self.fill_ring_empty + other.fill_ring_empty,
        }
    }
}

/// The rings of one queue. A single agent owns them, so they are `Send` but not `Sync`.
pub trait Rings: Send {
    /// Returns the number of free entries in the fill ring. May return a cached value if that is at least `wanted`.
    fn fill_room(&mut self, wanted: u32) -> u32;

    /// Adds the slots with these indices to the fill ring. If they do not all fit, adds none and returns `false`.
    ///
    /// # Safety
    ///
    /// The kernel may write to each slot until it returns it in the rx ring. The pool for this queue's region must have
    /// marked each slot as owned by the kernel, and the slot must not have been submitted since then.
    unsafe fn fill(&mut self, slots: &[u32]) -> bool;

    /// Returns whether the kernel needs a wakeup to continue receiving.
    fn needs_wakeup(&self) -> bool;

    /// Wakes up the kernel. This makes a system call.
    fn wake(&mut self) -> io::Result<()>;

    /// Takes up to `limit` descriptors from the rx ring, and returns the number taken. They can be read with
    /// [`descriptor`](Self::descriptor) until the next call.
    fn receive(&mut self, limit: usize) -> usize;

    /// Returns a descriptor from the last `receive`.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not less than the count that `receive` returned.
    fn descriptor(&self, index: usize) -> Descriptor;

    /// Like [`descriptor`](Self::descriptor), as a hint for prefetching. Also returns the descriptors after the last
    /// [`receive`](Self::receive), as far as they are known to be available.
    fn peek(&self, _index: usize) -> Option<Descriptor> {
        None
    }

    /// Returns whether the NIC receives all of the queue's traffic into this socket's frames.
    fn is_zero_copy(&self) -> bool {
        false
    }

    /// Returns the number of descriptors that wait after the last [`receive`](Self::receive), and the rx ring's size.
    fn rx_depth(&self) -> (u32, u32) {
        (0, 1)
    }

    /// Returns whether [`receive`](Self::receive) may find a descriptor.
    fn has_packets(&self) -> bool {
        true
    }

    /// Returns two likely addresses for the next packet. They are used for prefetching while the rx ring is empty.
    fn likely_next(&self) -> Option<[u64; 2]> {
        None
    }

    /// Returns whether the kernel copies this queue's packets on the caller's CPU.
    fn is_filled_here(&self) -> bool {
        false
    }

    /// Returns the position of a packet that the kernel will soon copy. Each call returns a later one, up to a limit.
    fn next_unfilled(&mut self) -> Option<u64> {
        None
    }

    fn statistics(&self) -> io::Result<XskStatistics>;

    /// Returns a file descriptor that is readable when the rx ring is not empty.
    fn file(&self) -> Option<BorrowedFd<'_>>;
}

/// In-memory rings, for tests that play the role of the kernel.
#[cfg(any(test, feature = "fakes"))]
pub mod fake {
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Default)]
    pub struct Kernel {
        pub fill: VecDeque<u32>,
        pub fill_capacity: usize,
        pub rx: VecDeque<Descriptor>,
        pub needs_wakeup: bool,
        pub is_zero_copy: bool,
        /// The calls to `fill`, `receive` and `wake`, in order.
        pub calls: Vec<&'static str>,
        pub statistics: XskStatistics,
    }

    /// Fake rings. A test keeps a clone to act as the kernel.
    #[derive(Clone, Default)]
    pub struct FakeRings {
        pub kernel: Arc<Mutex<Kernel>>,
        taken: Vec<Descriptor>,
    }

    impl FakeRings {
        pub fn new(fill_capacity: usize) -> Self {
            let kernel = Kernel { fill_capacity, ..Kernel::default() };
            Self { kernel: Arc::new(Mutex::new(kernel)), taken: Vec::new() }
        }

        /// Simulates the arrival of a packet: takes a frame from the fill ring and adds its descriptor to the rx ring.
        pub fn deliver(&self, slot_bytes: u64, offset: u64, length: u64) -> Option<u32> {
            let mut kernel = self.kernel.lock().unwrap();
            let slot = kernel.fill.pop_front()?;
            let address = u64::from(slot) * slot_bytes + offset;
            kernel.rx.push_back(Descriptor { address, length, continues: false });
            Some(slot)
        }
    }

    impl Rings for FakeRings {
        fn fill_room(&mut self, _wanted: u32) -> u32 {
            let kernel = self.kernel.lock().unwrap();
            (kernel.fill_capacity - kernel.fill.len()) as u32
        }

        unsafe fn fill(&mut self, slots: &[u32]) -> bool {
            let mut kernel = self.kernel.lock().unwrap();
            kernel.calls.push("fill");
            let fits = kernel.fill.len() + slots.len() <= kernel.fill_capacity;
            if fits {
                kernel.fill.extend(slots);
            }
            fits
        }

        fn needs_wakeup(&self) -> bool {
            self.kernel.lock().unwrap().needs_wakeup
        }

        fn wake(&mut self) -> io::Result<()> {
            let mut kernel = self.kernel.lock().unwrap();
            kernel.calls.push("wake");
            kernel.needs_wakeup = false;
            Ok(())
        }

        fn receive(&mut self, limit: usize) -> usize {
            let mut kernel = self.kernel.lock().unwrap();
            kernel.calls.push("receive");
            let count = limit.min(kernel.rx.len());
            self.taken = kernel.rx.drain(..count).collect();
            count
        }

        fn descriptor(&self, index: usize) -> Descriptor {
            self.taken[index]
        }

        fn is_zero_copy(&self) -> bool {
            self.kernel.lock().unwrap().is_zero_copy
        }

        fn statistics(&self) -> io::Result<XskStatistics> {
            Ok(self.kernel.lock().unwrap().statistics)
        }

        fn file(&self) -> Option<BorrowedFd<'_>> {
            None
        }
    }
}
