//! The fast path for datagrams that each become exactly one event, as in most floods.
//!
//! The general path claims queue cells, publishes them and updates counters once per datagram. This one does all that
//! once per burst. It handles only valid datagrams while nothing is congested, and leaves the rest to the general path.

use super::{Intake, miscount};
use crate::frame::{FLAG_ACK, ParsedFrame, Parser};
use crate::ingest::inputs::InputReader;
use crate::memory::{Event, FramePool, Peer, Route, Slot};
use crate::metrics::{Counter, Counters};
use crate::queue::mpsc::Claim;
use crate::runtime::clock::Nanos;

/// A burst of events in the making. Dropping it publishes and counts them.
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
    /// Returns the frame of the datagram at `at..at + length` in `slot`, which was sent to the unicast `port`. The caller
    /// must then [`push`](Self::push) it. `None` leaves the slot unchanged, for the general path.
    #[inline(always)]
    pub fn frame(&mut self, slot: &mut Slot, at: usize, length: usize, port: u16, peer: &Peer) -> Option<ParsedFrame> {
        let (headroom, rest) = self.pool.bytes_mut(slot).split_at_mut_checked(at)?;
        let frame = match &mut self.inputs {
            Some(inputs) if inputs.frame_port() != port => inputs.single_event(port, peer, headroom, length)?,
            _ => {
                let frame = self.parser.single_frame(rest.get(..length)?).filter(|frame| !frame.shape.has(FLAG_ACK))?;
                ParsedFrame { offset: at as u32 + frame.offset, ..frame }
            }
        };
        self.bytes += length as u64;
        Some(frame)
    }

    #[inline(always)]
    pub fn push(&mut self, slot: Slot, frame: ParsedFrame, peer: Peer) {
        let route = Route { shape: frame.shape, topic: frame.topic_hash, connection: 0, arrival_delta_ns: 0 };
        self.claim.write(self.pool.seal(slot, 1, self.arrival_ns, peer).make(frame.offset, frame.length, route));
        self.count += 1;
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
