//! AF_XDP support for frame pools: exposes a pool's memory to a socket, and recovers slots after the socket closes.

use std::sync::Arc;

use super::pool::{FramePool, PoolShared};

/// A handle that keeps a pool's memory mapped and exposes its address, but does not allow access to its contents.
#[derive(Clone)]
pub struct PoolMemory(Arc<PoolShared>);

impl PoolMemory {
    pub fn address(&self) -> usize {
        self.0.region.address()
    }

    pub fn bytes(&self) -> usize {
        self.0.region.bytes()
    }

    pub fn slot_bytes(&self) -> usize {
        1 << self.0.slot_shift
    }
}

impl FramePool {
    pub fn memory(&self) -> PoolMemory {
        PoolMemory(self.shared())
    }

    /// Reclaims those of `slots` that the kernel owns, and returns their number. Call this only if no socket can write
    /// to them.
    #[cold]
    pub fn leave_kernel(&mut self, slots: impl Iterator<Item = u32>) -> usize {
        let slot_bytes = self.slot_bytes() as u64;
        let mut count = 0;
        for index in slots {
            if let Some(slot) = self.from_kernel(u64::from(index) * slot_bytes) {
                self.give_back(slot);
                count += 1;
            }
        }
        count
    }
}

#[cfg(all(test, not(loom_model)))]
mod tests {
    use crate::memory::{FramePool, PoolSpec, Region};

    #[test]
    fn slots_of_a_closed_socket_are_free_again() {
        let mut pool = FramePool::new(0, Region::map(4 * 64).unwrap(), &PoolSpec { slot_bytes: 64, reliable: false });
        assert_eq!((pool.memory().bytes(), pool.memory().slot_bytes()), (256, 64));
        assert_eq!(pool.memory().address(), pool.region_address());
        let held = pool.acquire().unwrap();
        for _ in 0..2 {
            let slot = pool.acquire().unwrap();
            pool.into_kernel(slot);
        }
        assert_eq!((pool.leave_kernel(0..4), pool.kernel(), pool.free()), (2, 0, 3));
        pool.give_back(held);
    }
}
