//! The time and sender that a pool keeps for each slot, so that events need not carry them.

use crate::clock::Nanos;
use crate::memory::Peer;
use crate::sync::{Ordering, UnsafeCell};

/// The [input number](SlotLabel::input) of the UDP port for frames.
pub const FRAME_PORT_INPUT: u8 = u8::MAX;

/// The facts that all events of a slot share.
#[derive(Clone, Copy, Debug)]
pub struct SlotLabel {
    pub arrival_ns: Nanos,
    /// Time that the data waited in a socket.
    pub queued_us: u32,
    pub peer: Peer,
    /// The number of the [input](crate::memory::Frames::input), or 0 if the data is not from a datagram.
    pub input: u8,
}

/// Per-slot state, which only the owner writes.
#[repr(align(32))]
pub(in crate::memory) struct SlotState {
    /// The slot's timestamp. The owner writes it before publishing the slot's first event, and event holders read it.
    arrival_ns: UnsafeCell<Nanos>,
    /// The sender and the input's number, with the same rules.
    origin: UnsafeCell<(Peer, u8)>,
    /// How long the data waited in a socket, in microseconds. Relaxed, because it has the same rules too.
    pub(in crate::memory) queued_us: std::sync::atomic::AtomicU32,
}

impl SlotState {
    pub(super) fn new() -> Self {
        Self { arrival_ns: UnsafeCell::new(0), origin: UnsafeCell::new((Peer::NONE, 0)), queued_us: 0.into() }
    }

    /// Returns the slot's timestamp. The caller must be the pool's owner, or hold a reference to the slot.
    #[inline(always)]
    pub(in crate::memory) fn arrival_ns(&self) -> Nanos {
        self.arrival_ns.with(|arrival_ns| {
            // SAFETY: only the owner writes this. It does so before publishing the slot's first event, and not again
            // until the last one is released.
            unsafe { *arrival_ns }
        })
    }

    /// Returns the slot's sender and input. The requirements of [`arrival_ns`](Self::arrival_ns) apply.
    #[inline(always)]
    pub(in crate::memory) fn origin(&self) -> (Peer, u8) {
        // SAFETY: as in `arrival_ns`.
        self.origin.with(|origin| unsafe { *origin })
    }

    /// Sets all fields. The requirements of [`stamp`](Self::stamp) apply.
    #[inline(always)]
    pub(super) fn label(&self, label: SlotLabel) {
        self.stamp(label.arrival_ns, (label.peer, label.input));
        self.queued_us.store(label.queued_us, Ordering::Relaxed);
    }

    /// Sets the slot's timestamp and origin. The caller must be the pool's owner, and the slot must have no events.
    #[inline(always)]
    pub(super) fn stamp(&self, arrival_ns: Nanos, origin: (Peer, u8)) {
        self.arrival_ns.with_mut(|place| {
            // SAFETY: the owner has exclusive access to the slot until its first event is published.
            unsafe { *place = arrival_ns };
        });
        self.origin.with_mut(|place| {
            // SAFETY: as above.
            unsafe { *place = origin };
        });
    }
}
