//! The item sent through the queues: a plain struct with the same layout as the engine's event descriptor.
//!
//! A real [`Event`] holds a reference to a frame, so it must be created by a pool and released explicitly. That would
//! add to the measured cost, and the baseline queues could not be allowed to drop one.

use std::mem::{align_of, size_of};

use eventstream_core::memory::Event;

#[repr(C, align(8))]
#[derive(Clone, Copy, Default)]
pub struct Descriptor {
    position: u32,
    length: u32,
    topic: u32,
    connection: u32,
    arrival_delta_ns: u32,
    topic_length: u16,
    head: u8,
    pool: u8,
}

// In debug builds, which are not measured, an event has an extra field for the leak checker.
const _: () = assert!(size_of::<Descriptor>() == size_of::<Event>() || cfg!(debug_assertions));
const _: () = assert!(align_of::<Descriptor>() == align_of::<Event>());

impl Descriptor {
    #[inline(always)]
    pub fn new(producer: u32, sequence: u32) -> Self {
        Self {
            position: sequence,
            length: 64,
            topic: mixed(sequence),
            connection: producer,
            arrival_delta_ns: 1,
            topic_length: 11,
            head: 3,
            pool: 0,
        }
    }
}

#[inline(always)]
fn mixed(sequence: u32) -> u32 {
    sequence.wrapping_mul(0x9e37_79b1)
}

/// Verifies that the descriptors from each of `P` producers arrive exactly once, intact and in order.
pub struct Order<const P: usize> {
    expected: [u32; P],
    wrong: u32,
}

impl<const P: usize> Order<P> {
    pub fn new() -> Self {
        Self { expected: [0; P], wrong: 0 }
    }

    #[inline(always)]
    pub fn see(&mut self, descriptor: &Descriptor) {
        // With one producer the index is a constant, and the expected sequence can stay in a register.
        let producer = if P == 1 { 0 } else { descriptor.connection as usize % P };
        let expected = self.expected[producer];
        self.wrong |= (descriptor.position ^ expected) | (descriptor.topic ^ mixed(expected));
        self.expected[producer] = expected.wrapping_add(1);
    }

    pub fn check(&self, each: u32) {
        assert_eq!(self.wrong, 0, "descriptors were lost, duplicated, torn or reordered");
        assert_eq!(self.expected, [each; P], "descriptors are missing");
    }
}
