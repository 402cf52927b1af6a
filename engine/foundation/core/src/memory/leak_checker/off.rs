//! No-op leak checker for release builds.

use std::fmt;

use crate::clock::Nanos;

#[derive(Clone, Debug)]
pub(super) struct LeakChecker;

impl LeakChecker {
    pub(super) fn new(_pool: u8, _slots: u32) -> Self {
        Self
    }

    pub(super) fn name(&self, _name: &str) {}

    pub(super) fn defer_leak_check(&self) {}

    #[inline(always)]
    pub(super) fn acquired(&self, _slot: u32) -> SlotReference {
        SlotReference
    }

    #[inline(always)]
    pub(super) fn reference(&self, _slot: u32) -> SlotReference {
        SlotReference
    }

    #[inline(always)]
    pub(super) fn freed(&self, _slot: u32) {}

    #[inline(always)]
    pub(super) fn given_to_kernel(&self, _slot: u32) {}

    #[inline(always)]
    pub(super) fn opened(&self, _slot: u32, _arrival_ns: Nanos) {}

    #[inline(always)]
    pub(super) fn added(&self, _slot: u32, _events: u32) {}

    #[inline(always)]
    pub(super) fn closed(&self, _slot: u32) {}

    #[inline(always)]
    pub(super) fn sealed(&self, _slot: u32, _events: u32, _arrival_ns: Nanos) {}

    pub(super) fn lost(&self) -> Vec<LostSlot> {
        Vec::new()
    }
}

#[derive(Debug)]
pub(super) struct SlotReference;

// The checker adds no size and no drop glue to tokens and events.
const _: () =
    assert!(size_of::<(LeakChecker, SlotReference)>() == 0 && !std::mem::needs_drop::<(LeakChecker, SlotReference)>());

impl SlotReference {
    #[inline(always)]
    pub(super) fn end(self) {}
}

/// A leaked slot. This type is uninhabited in release builds.
#[derive(Clone, Copy, Debug)]
pub enum LostSlot {}

impl fmt::Display for LostSlot {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}
