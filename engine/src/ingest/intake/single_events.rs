//! The fast path for datagrams that each produce exactly one event, which is typical of floods.
//!
//! The general path claims queue cells, publishes them and updates counters once per datagram. The fast path does this
//! once per burst. It handles only valid datagrams, and only while there is no congestion. All other datagrams take the
//! general path.

use super::{Intake, miscount};
use crate::frame::{FLAG_ACK, ParsedFrame, Parser};
use crate::ingest::inputs::InputReader;
use crate::memory::{Event, FramePool, Peer, Route, Slot};
use crate::metrics::{Counter, Counters};
use crate::queue::mpsc::Claim;
use crate::runtime::clock::Nanos;

/// The position of a UDP payload in its slot, with its destination port and sender.
pub(in crate::ingest) struct UnicastDatagram {
    pub at: usize,
    pub length: usize,
    pub port: u16,
    /// The sender's address as a little-endian integer. An array would be slower, because the compiler would copy it
    /// byte by byte.
    pub address: u128,
    pub source_port: u16,
}

/// A burst of events under construction. The events are published and counted when this value is dropped.
pub(in crate::ingest) struct SingleEvents<'a> {
    pub pool: &'a mut FramePool,
    counters: &'a mut Counters,
    parser: &'a Parser,
    inputs: Option<&'a mut InputReader>,
    claim: Claim<'a, Event>,
    arrival_ns: Nanos,
    count: u64,
    bytes: u64,
}

impl Intake {
    /// Starts a burst of at most `limit` events, or returns `None` if the general path is required.
    #[inline]
    pub(in crate::ingest) fn single_events(&mut self, limit: usize, arrival_ns: Nanos) -> Option<SingleEvents<'_>> {
        if self.realtime.is_sampling() || self.throttle.as_ref().is_some_and(|throttle| throttle.has_congestion()) {
            return None;
        }
        let Self { pool, counters, parser, inputs, queue, .. } = self;
        let claim = queue.claim(limit)?;
        Some(SingleEvents {
            pool,
            counters,
            parser,
            inputs: inputs.as_deref_mut(),
            claim,
            arrival_ns,
            count: 0,
            bytes: 0,
        })
    }
}

impl SingleEvents<'_> {
    /// Creates an event from the datagram that `locate` finds in `slot`. If the datagram needs the general path,
    /// returns the slot unchanged.
    #[inline(always)]
    pub fn push(&mut self, mut slot: Slot, locate: impl FnOnce(&[u8]) -> Option<UnicastDatagram>) -> Result<(), Slot> {
        let bytes = self.pool.bytes_mut(&mut slot);
        let Some(UnicastDatagram { at, length, port, address, source_port }) = locate(bytes) else { return Err(slot) };
        let Some((headroom, rest)) = bytes.split_at_mut_checked(at) else { return Err(slot) };
        let frame = match &mut self.inputs {
            Some(inputs) if inputs.frame_port() != port => inputs.single_event(port, address, headroom, length),
            _ => rest
                .get(..length)
                .and_then(|datagram| self.parser.single_frame(datagram))
                .filter(|frame| !frame.shape.has(FLAG_ACK))
                .map(|frame| ParsedFrame { offset: at as u32 + frame.offset, ..frame }),
        };
        let Some(frame) = frame else { return Err(slot) };
        let route = Route { shape: frame.shape, topic: frame.topic_hash, connection: 0, arrival_delta_ns: 0 };
        let peer = Peer { address: address.to_le_bytes(), port: source_port };
        self.claim.write(self.pool.seal(slot, 1, self.arrival_ns, peer).make(frame.offset, frame.length, route));
        self.count += 1;
        self.bytes += length as u64;
        Ok(())
    }
}

impl Drop for SingleEvents<'_> {
    #[inline]
    fn drop(&mut self) {
        self.claim.give_up_rest();
        if self.count > 0 {
            self.counters.add(Counter::BYTES_RECEIVED, self.bytes);
            self.counters.add(Counter::DATAGRAMS_PARSED, self.count);
            self.counters.add(Counter::EVENTS_ACCEPTED, self.count.wrapping_add(miscount()));
        }
    }
}
