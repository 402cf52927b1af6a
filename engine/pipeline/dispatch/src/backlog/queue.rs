//! A first-in, first-out queue of copied events, stored in a chain of slots from the backlog's pool.
//!
//! A waiting event has no descriptor. It is a record in the unsealed part of an open slot. Popping it seals the record
//! and creates an event that points to it, so the bytes are copied only once.

use std::collections::VecDeque;

use eventstream_core::frame::Shape;
use eventstream_core::memory::{BYTES_BEFORE_COPY, CopyPrefix, Event, FramePool, Frames, OpenSlot, Peer, Route};
use eventstream_core::overload::Origin;
use eventstream_core::runtime::clock::Nanos;

use super::pages::Pages;
use crate::routes::Destination;

/// A record's header has seven 32-bit words.
const HEADER_BYTES: usize = 28;
/// How long before an event a slot's timestamp is set. Events from different sources are not sorted by arrival.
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

/// The fields that precede a waiting event's bytes.
pub(super) struct Header {
    pub length: u32,
    pub route: Route,
    input: u8,
    pub arrival_ns: Nanos,
    pub target: Target,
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
    /// Number of events at the front that came from the previous run.
    pub inherited: u64,
}

impl Queue {
    pub fn new(pool: &FramePool) -> Self {
        Self { chunks: VecDeque::with_capacity(pool.slots()), len: 0, outdated: 0, inherited: 0 }
    }

    /// Appends a copy of `event`. Returns `false` if the pool has no space for it.
    #[inline]
    pub fn push(
        &mut self,
        pool: &mut FramePool,
        pages: &mut Pages,
        frames: &Frames,
        event: &Event,
        target: Target,
    ) -> bool {
        let (bytes, arrival_ns) = (record_bytes(event) as usize, frames.arrival_ns(event));
        if self.chunks.back().is_none_or(|chunk| chunk.end + bytes > pool.slot_bytes()) {
            let Some(slot) = (bytes <= pool.slot_bytes()).then(|| pages.acquire(pool)).flatten() else { return false };
            let slot = pool.open(slot, arrival_ns.saturating_sub(EARLIER_NS), Peer::NONE);
            self.chunks.push_back(Chunk { slot, end: 0 });
        }
        let Some(chunk) = self.chunks.back_mut() else { return false };
        let words = [
            event.length(),
            event.shape().bits() | u32::from(frames.input(event)) << Shape::BITS,
            event.connection(),
            (arrival_ns >> 32) as u32,
            arrival_ns as u32,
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

    /// Returns the oldest record's header.
    #[inline]
    pub fn header(&mut self, pool: &FramePool) -> Option<Header> {
        let words = pool.spare_mut(&mut self.chunks.front_mut()?.slot).as_chunks().0.first_chunk()?;
        let [length, shape, connection, arrival_high, arrival_low, word, links] = words.map(u32::from_ne_bytes);
        let to = Destination { link: links >> 8 & 0xff, word };
        Some(Header {
            length,
            route: Route { shape: Shape::from_bits(shape), topic: word, connection, arrival_delta_ns: 0 },
            input: (shape >> Shape::BITS) as u8,
            arrival_ns: u64::from(arrival_high) << 32 | u64::from(arrival_low),
            target: Target { to, previous_link: links & 0xff, key: (links >> 16) as u16 },
        })
    }

    /// Returns the oldest record's header, and the event's origin.
    pub fn head(&mut self, pool: &FramePool) -> Option<(Header, Origin)> {
        let header = self.header(pool)?;
        let prefix = pool.spare_mut(&mut self.chunks.front_mut()?.slot)[HEADER_BYTES..].first_chunk()?;
        let peer = CopyPrefix::from_bytes(prefix).sender;
        let origin = Origin { address: peer.address, input: header.input, priority: header.route.shape.priority() };
        Some((header, origin))
    }

    /// Prepares for the oldest event to keep its arrival time, which it stores as an offset of up to 4 s from its slot's
    /// timestamp. Returns `None` if the timestamp must change, but earlier events still use it.
    #[inline]
    pub fn prepare_pop(&mut self, pool: &mut FramePool) -> Option<()> {
        let arrival_ns = self.header(pool)?.arrival_ns;
        let slot = &self.chunks.front()?.slot;
        let fits = arrival_ns.wrapping_sub(pool.arrival_ns(slot)) <= u32::MAX.into();
        (fits || pool.set_arrival_ns(slot, arrival_ns.saturating_sub(EARLIER_NS))).then_some(())
    }

    /// Removes the oldest event. It keeps its slot until it is released.
    #[inline]
    pub fn pop(&mut self, pool: &mut FramePool) -> Option<Event> {
        let Header { length, mut route, arrival_ns, .. } = self.header(pool)?;
        let slot = &mut self.chunks.front_mut()?.slot;
        route.arrival_delta_ns = arrival_ns.saturating_sub(pool.arrival_ns(slot)).try_into().unwrap_or(u32::MAX);
        let prefix_bytes = HEADER_BYTES + BYTES_BEFORE_COPY;
        let offset = (slot.sealed() + prefix_bytes) as u32;
        let event = pool.seal_part(slot, prefix_bytes + length as usize, 1).make(offset, length, route);
        if let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.slot.sealed() == chunk.end) {
            pool.close(chunk.slot);
        }
        (self.len, self.outdated) = (self.len - 1, self.outdated.saturating_sub(1));
        self.inherited = self.inherited.saturating_sub(1);
        Some(event)
    }
}
