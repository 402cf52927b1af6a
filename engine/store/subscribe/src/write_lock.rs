//! The lock for writing to a connection. The TCP agent writes responses and the delivery agent writes events, and
//! neither may write in the middle of the other's frame.
//!
//! Neither writer blocks on the lock. A writer holds it while one of its frames is partially written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use eventstream_core::tcp_info::TcpOrigin;

const FREE: u8 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Writer {
    Reader = 1,
    Sender = 2,
}

/// A non-blocking lock that both writers of a connection share.
#[derive(Clone, Debug, Default)]
pub struct WriteLock {
    writer: Arc<AtomicU8>,
    origin: Option<TcpOrigin>,
}

impl WriteLock {
    /// Creates the lock for a connection. `origin` is the client's TCP connection, if it is relayed.
    pub fn relayed(origin: Option<TcpOrigin>) -> Self {
        Self { origin, ..Self::default() }
    }

    /// Returns the client's TCP connection, if output goes through a relay socket.
    pub(crate) const fn origin(&self) -> Option<&TcpOrigin> {
        self.origin.as_ref()
    }

    /// Tries to take the lock. Returns whether `writer` now holds it.
    pub fn take(&self, writer: Writer) -> bool {
        // Acquire: paired with the Release in `give_back`. On failure, nothing that the other writer wrote is read.
        let taken = self.writer.compare_exchange(FREE, writer as u8, Ordering::Acquire, Ordering::Relaxed);
        taken.is_ok() || taken == Err(writer as u8)
    }

    /// Releases the lock if `writer` holds it. Call this only after the last frame has been written completely.
    pub fn give_back(&self, writer: Writer) {
        // Release: orders this writer's socket writes before those of the other writer.
        let _ = self.writer.compare_exchange(writer as u8, FREE, Ordering::Release, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_exclusive_until_released() {
        let lock = WriteLock::default();
        assert!(lock.take(Writer::Reader) && lock.take(Writer::Reader) && !lock.take(Writer::Sender));
        lock.give_back(Writer::Sender);
        assert!(!lock.take(Writer::Sender));
        lock.give_back(Writer::Reader);
        assert!(lock.take(Writer::Sender) && !lock.take(Writer::Reader));
    }
}
