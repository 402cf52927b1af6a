//! A first-in, first-out queue of copied events, stored in a chain of slots from the backlog's pool.
//!
//! A waiting event has no descriptor. It is a record in the unsealed part of an open slot. Popping it seals the record
//! and creates an event that points to it, so the bytes are copied only once.

use std::collections::VecDeque;

use crate::dispatch::routes::Destination;
use crate::frame::Shape;
use crate::memory::{BYTES_BEFORE_COPY, Event, FramePool, Frames, OpenSlot, Peer, Route};
use crate::runtime::clock::Nanos;

/// A record's header has six 32-bit words.
const HEADER_BYTES: usize = 24;
/// How long before its first event a slot's timestamp lies. Events from different sources are not sorted by arrival.
const EARLIER_NS: Nanos = 500_000_000;

/// Returns the memory that an event uses while it waits.
#[inline]
pub(super) fn record_bytes(event: &Event) -> u64 {
    (HEADER_BYTES + BYTES_BEFORE_COPY) as u64 + u64::from(event.length())
}

/// The destination of a waiting event.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub to: Destination,
    /// The link that the topic used before a reload moved it. The same as `to.link` for any other topic.
    pub previous_link: u32,
    /// The event's [order key](super::order_key).
    pub key: u16,
}

impl Target {
    #[inline]
    pub fn has_moved(&self) -> bool {
        self.to.link != self.previous_link
    }
}

struct Chunk {
    slot: OpenSlot,
    /// Position after the last record.
    end: usize,
}

pub(super) struct Queue {
    chunks: VecDeque<Chunk>,
    pub len: u64,
    /// Number of events at the front that were routed with the previous topic table.
    pub outdated: u64,
}

impl Queue {
    pub fn new(pool: &FramePool) -> Self {
        Self { chunks: VecDeque::with_capacity(pool.slots()), len: 0, outdated: 0 }
    }

    /// Appends a copy of `event`. Returns `false` if the pool has no space for it.
    #[inline]
    pub fn push(&mut self, pool: &mut FramePool, frames: &Frames, event: &Event, target: Target) -> bool {
        let (bytes, arrival_ns) = (record_bytes(event) as usize, frames.arrival_ns(event));
        let delta_ns = |pool: &FramePool, chunk: &Chunk| {
            arrival_ns.checked_sub(pool.arrival_ns(&chunk.slot)).and_then(|delta| u32::try_from(delta).ok())
        };
        let fits = |chunk: &Chunk| chunk.end + bytes <= pool.slot_bytes() && delta_ns(pool, chunk).is_some();
        if !self.chunks.back().is_some_and(fits) {
            let Some(slot) = (bytes <= pool.slot_bytes()).then(|| pool.acquire()).flatten() else { return false };
            let slot = pool.open(slot, arrival_ns.saturating_sub(EARLIER_NS), Peer::NONE);
            self.chunks.push_back(Chunk { slot, end: 0 });
        }
        let Some(chunk) = self.chunks.back_mut() else { return false };
        let words = [
            event.length(),
            event.shape().bits(),
            event.connection(),
            delta_ns(pool, chunk).unwrap_or(0),
            target.to.word,
            u32::from(target.key) << 16 | target.to.link << 8 | target.previous_link,
        ];
        let start = chunk.end - chunk.slot.sealed();
        let (header, copy) = pool.spare_mut(&mut chunk.slot)[start..start + bytes].split_at_mut(HEADER_BYTES);
        header.copy_from_slice(words.map(u32::to_ne_bytes).as_flattened());
        frames.copy_with_prefix(event, copy);
        chunk.end += bytes;
        self.len += 1;
        true
    }

    /// Returns the oldest record's length, route and target.
    #[inline]
    fn header(&mut self, pool: &FramePool) -> Option<(u32, Route, Target)> {
        let words = pool.spare_mut(&mut self.chunks.front_mut()?.slot).as_chunks().0.first_chunk()?;
        let [length, shape, connection, arrival_delta_ns, word, links] = words.map(u32::from_ne_bytes);
        let route = Route { shape: Shape::from_bits(shape), topic: word, connection, arrival_delta_ns };
        let to = Destination { link: links >> 8 & 0xff, word };
        Some((length, route, Target { to, previous_link: links & 0xff, key: (links >> 16) as u16 }))
    }

    /// Returns the oldest event's target.
    #[inline]
    pub fn target(&mut self, pool: &FramePool) -> Option<Target> {
        self.header(pool).map(|(_, _, target)| target)
    }

    /// Returns the oldest event's arrival time.
    pub fn arrival_ns(&mut self, pool: &FramePool) -> Option<Nanos> {
        let (_, route, _) = self.header(pool)?;
        Some(pool.arrival_ns(&self.chunks.front()?.slot) + u64::from(route.arrival_delta_ns))
    }

    /// Removes the oldest event. It keeps its slot until it is released.
    #[inline]
    pub fn pop(&mut self, pool: &mut FramePool) -> Option<Event> {
        let (length, route, _) = self.header(pool)?;
        let slot = &mut self.chunks.front_mut()?.slot;
        let prefix_bytes = HEADER_BYTES + BYTES_BEFORE_COPY;
        let offset = (slot.sealed() + prefix_bytes) as u32;
        let event = pool.seal_part(slot, prefix_bytes + length as usize, 1).make(offset, length, route);
        if let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.slot.sealed() == chunk.end) {
            pool.close(chunk.slot);
        }
        (self.len, self.outdated) = (self.len - 1, self.outdated.saturating_sub(1));
        Some(event)
    }
}
