//! Passes the datagrams of inputs with `copy_to` to the agent's [queues](CopyQueue).

use eventstream_collect::copies::CopyQueue;
use eventstream_core::memory::{Peer, off_data_path};

use super::{Destination, InputReader};

impl InputReader {
    #[inline]
    pub(crate) fn copies(&self, index: usize) -> bool {
        self.table.entries[index].copies.is_some()
    }

    /// Returns whether the datagrams for `to` are copied.
    #[inline]
    pub(crate) fn copies_for(&mut self, to: Destination<'_>) -> bool {
        !self.copy_queues.is_empty() && self.find(to).is_some_and(|(index, _)| self.copies(index))
    }

    /// Copies a datagram, or several coalesced ones of `segment_bytes` each.
    #[inline(never)]
    pub(crate) fn copy(&mut self, index: usize, bytes: &[u8], segment_bytes: usize, peer: Peer, hop_limit: u8) {
        let (Some(route), Some(queue)) = (&self.table.entries[index].copies, self.copy_queues.get_mut(index)) else {
            return;
        };
        // Only the agents that receive the input's datagrams need the memory.
        let queue = queue.get_or_insert_with(|| off_data_path(|| CopyQueue::new(route.clone(), &self.cell.copies)));
        match segment_bytes {
            0 => queue.push(bytes, peer, hop_limit),
            _ => bytes.chunks(segment_bytes).for_each(|datagram| queue.push(datagram, peer, hop_limit)),
        }
    }

    /// Moves the queues to the indices of a new table, and closes those whose route it no longer has.
    pub(super) fn renew_copy_queues(&mut self) {
        let (mut old, entries) = (std::mem::take(&mut self.copy_queues), &self.table.entries);
        if entries.iter().any(|entry| entry.copies.is_some()) {
            let mut take = |route| old.iter_mut().find_map(|queue| queue.take_if(|queue| queue.is_for(route)));
            self.copy_queues = entries.iter().map(|entry| entry.copies.as_ref().and_then(&mut take)).collect();
        }
    }
}
