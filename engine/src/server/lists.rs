//! Lists of connections: ready ones, and those that wait for something.
//!
//! - **Thread**: the ingest agent's. Memory grows only when a connection is accepted.
//! - **Invariant**: each slab index is on a list at most once, even after another connection has taken the index. The index of a closed
//!   connection is skipped when its turn comes.

use std::collections::VecDeque;

use crate::frame::Class;
use crate::queue::Lane;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    /// Can be served now.
    Ready,
    /// Waits for credit or a slot, which all connections share.
    Room,
    /// Has acknowledgements to send.
    AcksToSend,
    /// Waits until other connections have fewer outstanding acknowledgements: its next frame requests one.
    AckRoom,
    /// Has something to write, while the delivery agent is writing an event to it.
    WriteLock,
    /// Waits for what nothing announces: its user's rate, or room for its request to the delivery agent.
    Retry,
    /// Waits for a large slot for a frame of a class, by deadline.
    Large(Class),
    /// Waits until a class, or the cluster, is no longer full.
    Full(Lane),
}

impl List {
    const COUNT: usize = 6 + Class::ALL.len() + Lane::COUNT;

    const fn index(self) -> usize {
        match self {
            Self::Ready => 0,
            Self::Room => 1,
            Self::AcksToSend => 2,
            Self::AckRoom => 3,
            Self::WriteLock => 4,
            Self::Retry => 5,
            Self::Large(class) => 6 + class as usize,
            Self::Full(lane) => 6 + Class::ALL.len() + lane.index(),
        }
    }

    const fn bit(self) -> u16 {
        1 << self.index()
    }
}

const _: () = assert!(List::COUNT <= u16::BITS as usize);

#[derive(Debug, Default)]
pub(super) struct Lists {
    queues: [VecDeque<u32>; List::COUNT],
    /// By connection index, the lists that it is on.
    listed: Vec<u16>,
}

impl Lists {
    /// Makes room for this many connections on every list.
    pub(super) fn reserve(&mut self, connections: usize) {
        self.listed.resize(connections.max(self.listed.len()), 0);
        for queue in &mut self.queues {
            queue.reserve(connections - queue.len().min(connections));
        }
    }

    pub(super) fn has(&self, list: List, index: u32) -> bool {
        self.listed.get(index as usize).is_some_and(|listed| listed & list.bit() != 0)
    }

    /// Returns whether that is a change.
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

    /// Puts a connection back in front, because it could not be served after all.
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

    pub(super) fn len(&self, list: List) -> usize {
        self.queues[list.index()].len()
    }

    pub(super) fn is_empty(&self, list: List) -> bool {
        self.len(list) == 0
    }
}
