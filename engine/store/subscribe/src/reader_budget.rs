//! Bounds the memory in the buffers of all subscribers' log readers. A reader of a compressed segment has up to 3 MiB.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Overload**: a reader whose buffers do not fit frees them after each use. It keeps its position and its file, so
//!   it only becomes slower. Readers that have stopped advancing make way for the others.

use eventstream_storage::log::Reader;

/// The memory that readers may keep between uses.
#[derive(Debug, Default)]
pub(super) struct ReaderBudget {
    /// The unused part of the budget, or `None` if there is no limit.
    free_bytes: Option<usize>,
}

/// The part of the budget that the readers of one subscription use.
#[derive(Debug, Default)]
pub(super) struct Lease {
    bytes: usize,
    /// Sum of the readers' offsets, which changes when one of them advances.
    offsets: u64,
    has_advanced: bool,
}

impl ReaderBudget {
    /// Creates a budget. If it replaces another, every lease must be [renewed](Self::renew).
    pub const fn new(bytes: Option<usize>) -> Self {
        Self { free_bytes: bytes }
    }

    pub const fn is_limited(&self) -> bool {
        self.free_bytes.is_some()
    }

    /// Charges the buffers of readers that have just been used, and frees those that do not fit.
    pub fn charge<'r>(&mut self, lease: &mut Lease, readers: impl IntoIterator<Item = &'r mut Reader>) {
        let Some(free_bytes) = &mut self.free_bytes else { return };
        *free_bytes += std::mem::take(&mut lease.bytes);
        let mut offsets = 0_u64;
        for reader in readers {
            offsets = offsets.wrapping_add(reader.offset());
            match reader.buffer_bytes() {
                bytes if bytes <= *free_bytes => {
                    (*free_bytes, lease.bytes) = (*free_bytes - bytes, lease.bytes + bytes)
                }
                _ => reader.free_buffers(),
            }
        }
        lease.has_advanced |= std::mem::replace(&mut lease.offsets, offsets) != offsets;
    }

    /// Moves a lease to this budget. Frees the buffers if no reader has advanced since the last renewal.
    pub fn renew<'r>(&mut self, lease: &mut Lease, readers: impl IntoIterator<Item = &'r mut Reader>) {
        lease.bytes = 0;
        if std::mem::take(&mut lease.has_advanced) {
            self.charge(lease, readers);
        } else {
            readers.into_iter().for_each(Reader::free_buffers);
        }
    }
}
