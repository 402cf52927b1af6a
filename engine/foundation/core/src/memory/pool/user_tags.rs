//! Keeps the users of events whose slots are shared by several users. An event's descriptor has no space for a tag.
//!
//! - **Threads**: the pool's owner writes a tag before it creates the event, and the event's holders read it.
//! - **Invariant**: a tag does not change while an event refers to it.

use std::sync::atomic::{AtomicU64, Ordering};

use super::FramePool;
use crate::frame::{FLAG_ID, LENGTH_BYTES};
use crate::memory::slot::OpenSlot;
use crate::user::UserTag;

/// A table has `1 << CELLS_PER_SLOT_SHIFT` cells for each slot. With slots of 64 KiB, a cell covers 128 bytes, and the
/// table adds a sixteenth to the pool's memory.
const CELLS_PER_SLOT_SHIFT: u32 = 9;

/// The place where a pool keeps the tags of its events.
pub(in crate::memory) enum UserTags {
    InCopyPrefix,
    /// Each event is a [`TaggedFrame`].
    BeforeFrame,
    /// The frames are where a socket has put them, so the tags are kept apart.
    InTable(TagTable),
}

/// One tag for each `1 << shift` bytes of a pool. All accesses are Relaxed, because publishing an event orders them.
pub(in crate::memory) struct TagTable {
    shift: u32,
    cells: Box<[AtomicU64]>,
}

impl TagTable {
    /// Returns the tag of the frame at a position in the pool's region.
    #[inline]
    pub(in crate::memory) fn at(&self, position: u32) -> UserTag {
        let cell = self.cells.get((position >> self.shift) as usize);
        cell.map_or(UserTag::NONE, |cell| UserTag(cell.load(Ordering::Relaxed)))
    }
}

/// A frame for a pool that [keeps a user per event](FramePool::keep_user_per_event).
#[derive(Clone, Copy)]
pub struct TaggedFrame<'a> {
    /// The frame without its length field.
    pub body: &'a [u8],
    pub user: UserTag,
    /// The value for [`Frames::ordinal`](crate::memory::Frames::ordinal).
    pub ordinal: u32,
}

impl TaggedFrame<'_> {
    /// Returns the space that a frame takes in a slot. Only a frame with an id needs a tag.
    #[inline]
    pub fn slot_bytes(body: &[u8]) -> usize {
        let has_id = body.first().is_some_and(|head| head & FLAG_ID != 0);
        usize::from(has_id) * UserTag::BYTES + LENGTH_BYTES + body.len()
    }

    /// Writes the frame at `*position` in a slot, and advances that. Returns the offset of the frame's event.
    ///
    /// # Panics
    ///
    /// Panics unless [`slot_bytes`](Self::slot_bytes) are left in the slot.
    #[inline]
    pub fn write(self, slot: &mut [u8], position: &mut usize) -> u32 {
        let end = *position + Self::slot_bytes(self.body);
        let offset = end - self.body.len();
        if offset - *position > LENGTH_BYTES {
            slot[*position..][..UserTag::BYTES].copy_from_slice(&self.user.to_bytes());
        }
        slot[offset - LENGTH_BYTES..offset].copy_from_slice(&self.ordinal.to_be_bytes());
        slot[offset..end].copy_from_slice(self.body);
        *position = end;
        offset as u32
    }
}

impl FramePool {
    /// Requires every new event to be written as a [`TaggedFrame`].
    pub fn keep_user_per_event(&self) {
        self.shared.user_tags.get_or_init(|| UserTags::BeforeFrame);
    }

    /// Allocates a table with a user for each part of an open slot. Every part then needs
    /// [`start_part`](Self::start_part) and [`set_user_of_part`](Self::set_user_of_part).
    pub fn keep_user_per_part(&self) {
        let shift = self.shared.slot_shift.saturating_sub(CELLS_PER_SLOT_SHIFT);
        let cells = (0..self.shared.region.bytes() >> shift).map(|_| AtomicU64::new(0)).collect();
        self.shared.user_tags.get_or_init(|| UserTags::InTable(TagTable { shift, cells }));
    }

    /// Skips the rest of the last part's cell, if the pool has a table of users. Call this before filling a part.
    #[inline]
    pub fn start_part(&self, open: &mut OpenSlot) {
        self.check(open.pool);
        if let Some(UserTags::InTable(table)) = self.shared.user_tags.get() {
            open.sealed = open.sealed.next_multiple_of(1 << table.shift);
        }
    }

    /// Sets the user of the next `bytes` of an open slot, if the pool has a table of users.
    #[inline]
    pub fn set_user_of_part(&self, open: &OpenSlot, bytes: usize, user: UserTag) {
        let Some(UserTags::InTable(table)) = self.shared.user_tags.get() else { return };
        self.check(open.pool);
        debug_assert!(open.sealed.is_multiple_of(1 << table.shift), "the part shares a cell with the previous one");
        let start = ((open.index as usize) << self.shared.slot_shift) + open.sealed as usize;
        let cells = table.cells.iter().skip(start >> table.shift).take(bytes.div_ceil(1 << table.shift));
        cells.for_each(|cell| cell.store(user.0, Ordering::Relaxed));
    }
}

#[cfg(all(test, not(loom_model)))]
mod tests {
    use super::*;
    use crate::frame::Shape;
    use crate::memory::{FRAME_PORT_INPUT, Frames, Peer, PoolSpec, Region, Releaser, Route, SlotLabel};

    fn pool() -> FramePool {
        FramePool::new(0, Region::map(128 << 10).unwrap(), &PoolSpec { slot_bytes: 64 << 10, reliable: false })
    }

    fn route(head: u8) -> Route {
        Route { shape: Shape::new(head, 1), ..Route::default() }
    }

    #[test]
    fn the_parts_of_a_slot_keep_their_own_users() {
        let mut pool = pool();
        pool.keep_user_per_part();
        let frames = Frames::with_users(&[&pool]);
        let slot = pool.acquire().unwrap();
        let mut open = pool.open(slot, 0, Peer::NONE);
        // The sizes are below, at and above that of a cell. Each event is the last frame of its part.
        let events = [(30, 7), (128, 8), (129, 0), (1000, 9), (24, 7)].map(|(bytes, user)| {
            pool.start_part(&mut open);
            pool.set_user_of_part(&open, bytes, UserTag(user));
            let offset = (open.sealed() + bytes - 20) as u32;
            (pool.seal_part(&mut open, bytes, 1).make(offset, 20, route(FLAG_ID)), UserTag(user))
        });
        let mut releaser = Releaser::new(frames.clone());
        for (event, user) in events {
            assert_eq!((frames.user(&event), frames.is_datagram(&event)), (user, false));
            releaser.release(event);
        }
        pool.close(open);
    }

    #[test]
    fn only_frames_with_an_id_on_the_frame_port_have_the_udp_tag() {
        let mut pool = pool();
        let frames = Frames::with_users(&[&pool]);
        let without_users = Frames::new(&[&pool]);
        for (input, head, user) in [
            (FRAME_PORT_INPUT, FLAG_ID, UserTag::UDP),
            (FRAME_PORT_INPUT, 0, UserTag::NONE),
            (1, FLAG_ID, UserTag::NONE),
        ] {
            let slot = pool.acquire().unwrap();
            let label = SlotLabel { arrival_ns: 0, queued_us: 0, peer: Peer::NONE, input };
            let event = pool.seal_single(slot, label, 4, 20, route(head));
            assert_eq!((frames.user(&event), without_users.user(&event)), (user, UserTag::NONE));
            assert!(frames.is_datagram(&event) && without_users.is_datagram(&event));
            Releaser::new(frames.clone()).release(event);
        }
    }
}
