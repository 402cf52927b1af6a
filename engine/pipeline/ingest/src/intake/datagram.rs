//! The form in which every source hands a datagram to the intake.

use std::ops::Range;

use eventstream_core::frame::ParsedFrame;
use eventstream_core::memory::{FRAME_PORT_INPUT, FramePool, Peer, Route, Slot, SlotLabel};
use eventstream_core::runtime::clock::Nanos;

use crate::inputs::{Destination, FRAME_PORT_INDEX, Multicast};

const _: () = assert!(FRAME_PORT_INDEX + 1 == FRAME_PORT_INPUT as usize);

/// A received datagram. Its source has counted it as consumed or received, and the intake counts it as parsed or
/// malformed.
pub struct Datagram {
    pub slot: Slot,
    /// Position of the UDP payload in the slot. The intake may overwrite the bytes before it.
    pub payload: Range<usize>,
    /// If the kernel has coalesced several datagrams into the payload, the size of each but the last. Otherwise zero.
    pub segment_bytes: usize,
    pub peer: Peer,
    /// The destination port.
    pub port: u16,
    pub multicast: Option<Multicast>,
    /// The TTL or hop limit, or zero if it is unknown.
    pub hop_limit: u8,
    /// Index of the NIC queue among those of the agent.
    pub queue: usize,
    pub arrival: Arrival,
}

impl Datagram {
    /// Creates a single unicast datagram.
    #[inline(always)]
    pub fn new(slot: Slot, payload: Range<usize>, peer: Peer, port: u16, arrival: Arrival) -> Self {
        Self { slot, payload, segment_bytes: 0, peer, port, multicast: None, hop_limit: 0, queue: 0, arrival }
    }

    /// Returns the payload.
    #[inline(always)]
    pub(crate) fn bytes<'a>(&'a self, pool: &'a FramePool) -> &'a [u8] {
        &pool.bytes(&self.slot)[self.payload.clone()]
    }

    pub(super) fn destination(&self) -> Destination<'_> {
        Destination { port: self.port, multicast: self.multicast.as_ref() }
    }

    /// Returns the origin of the datagram's events. `input` is an index in the input table, or `None` for frames.
    #[inline(always)]
    pub(super) fn origin(&self, input: Option<usize>) -> Origin {
        Origin { peer: self.peer, input: input.unwrap_or(FRAME_PORT_INDEX) as u8 + 1, arrival: self.arrival }
    }
}

/// The arrival time of a datagram.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// Time at which the engine took the datagram from the rx ring or socket.
    pub consumed_ns: Nanos,
    /// Time that the packet waited there; zero unless it is in the latency sample.
    pub waited_ns: u32,
    /// The wait in a socket that the event log deducts from the time of the read.
    pub queued_us: u32,
}

impl From<Nanos> for Arrival {
    #[inline(always)]
    fn from(consumed_ns: Nanos) -> Self {
        Self { consumed_ns, waited_ns: 0, queued_us: 0 }
    }
}

/// Where and when the events of one slot arrived.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub peer: Peer,
    /// The number that identifies the input to the dispatcher. The engine's own events have the number 0.
    pub input: u8,
    pub arrival: Arrival,
}

impl Origin {
    #[inline(always)]
    pub fn label(self) -> SlotLabel {
        let Self { peer, input, arrival: Arrival { consumed_ns, waited_ns, queued_us } } = self;
        SlotLabel { arrival_ns: consumed_ns.saturating_sub(waited_ns.into()), queued_us, peer, input }
    }

    #[inline(always)]
    pub fn route(self, frame: &ParsedFrame) -> Route {
        Route { shape: frame.shape, topic: frame.topic_hash, connection: 0, arrival_delta_ns: self.arrival.waited_ns }
    }
}
