//! The scheduling lists, which hold the connections that are ready and those that are waiting for a resource.
//!
//! - **Thread**: the TCP agent's runner. The lists allocate only when a connection is accepted.
//! - **Invariant**: each slab index is on a given list at most once, even after the index is reused. The index of a
//!   closed connection is skipped when it is popped.

use std::collections::VecDeque;

use eventstream_core::frame::Class;
use eventstream_core::queue::Lane;
use eventstream_ingest::Traffic;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    /// Connections that can be served now.
    Ready,
    /// Connections waiting for credit or a free slot. These resources are shared by all connections.
    Room,
    /// Connections with acks to send.
    AcksToSend,
    /// Connections whose next frame requests an ack, waiting for other connections to free ack entries.
    AckRoom,
    /// Connections with output to write, waiting for the delivery agent to release the write lock.
    WriteLock,
    /// Connections that are blocked by a user's rate limit, or by a full queue of requests or dead letters. They are
    /// retried periodically.
    Retry,
    /// Connections of inputs whose first message waits for its delimiter, in deadline order.
    Held,
    /// Connections waiting for a large slot for this class, in deadline order.
    Large(Class),
    /// Connections whose next frame is for a destination that is full. The destination is either a class or the
    /// cluster.
    Full(Lane),
    /// Connections of inputs that wait for the timer of their kind of traffic.
    Waiting(Traffic),
}

impl List {
    const COUNT: usize = 7 + Class::ALL.len() + Lane::COUNT + Traffic::ALL.len();

    const fn index(self) -> usize {
        match self {
            Self::Ready => 0,
            Self::Room => 1,
            Self::AcksToSend => 2,
            Self::AckRoom => 3,
            Self::WriteLock => 4,
            Self::Retry => 5,
            Self::Held => 6,
            Self::Large(class) => 7 + class as usize,
            Self::Full(lane) => 7 + Class::ALL.len() + lane.index(),
            Self::Waiting(traffic) => 7 + Class::ALL.len() + Lane::COUNT + traffic as usize,
        }
    }

    const fn bit(self) -> u32 {
        1 << self.index()
    }
}

const _: () = assert!(List::COUNT <= u32::BITS as usize);

#[derive(Debug, Default)]
pub(super) struct Lists {
    queues: [VecDeque<u32>; List::COUNT],
    /// A bit mask of the lists that each connection is on, indexed by connection.
    listed: Vec<u32>,
}

impl Lists {
    /// Reserves capacity for `connections` entries on every list.
    pub(super) fn reserve(&mut self, connections: usize) {
        self.listed.resize(connections.max(self.listed.len()), 0);
        for queue in &mut self.queues {
            queue.reserve(connections - queue.len().min(connections));
        }
    }

    pub(super) fn has(&self, list: List, index: u32) -> bool {
        self.listed.get(index as usize).is_some_and(|listed| listed & list.bit() != 0)
    }

    /// Sets or clears a connection's bit for `list`. Returns whether it changed.
    fn set(&mut self, list: List, index: u32, on: bool) -> bool {
        let Some(listed) = self.listed.get_mut(index as usize) else { return false };
        let before = *listed;
        *listed = if on { before | list.bit() } else { before & !list.bit() };
        *listed != before
    }

    pub(super) fn push(&mut self, list: List, index: u32) {
        if self.set(list, index, true) {
            self.queues[list.index()].push_back(index);
        }
    }

    /// Puts a connection back at the front of a list, because it could not be served.
    pub(super) fn push_front(&mut self, list: List, index: u32) {
        if self.set(list, index, true) {
            self.queues[list.index()].push_front(index);
        }
    }

    pub(super) fn front(&self, list: List) -> Option<u32> {
        self.queues[list.index()].front().copied()
    }

    pub(super) fn pop(&mut self, list: List) -> Option<u32> {
        let index = self.queues[list.index()].pop_front()?;
        self.set(list, index, false);
        Some(index)
    }

    /// Moves up to `count_max` connections from the front of one list to the back of another.
    pub(super) fn transfer(&mut self, from: List, to: List, count_max: usize) {
        for _ in 0..count_max {
            let Some(index) = self.pop(from) else { break };
            self.push(to, index);
        }
    }

    pub(super) fn len(&self, list: List) -> usize {
        self.queues[list.index()].len()
    }

    pub(super) fn is_empty(&self, list: List) -> bool {
        self.len(list) == 0
    }
}
