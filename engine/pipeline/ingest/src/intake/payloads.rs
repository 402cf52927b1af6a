//! Turns the payloads of inputs (plain datagrams and lines) into events.
//!
//! - **Overload**: if payloads must be copied and no slot is free, the remainder waits here and the backend stops
//!   receiving.
//! - **Invariant**: a datagram counts as parsed if it produced at least one event. An empty datagram is malformed.
//!
//! If a datagram is a single event, its frame header is written in place, in front of it. Lines and coalesced datagrams
//! have no space for headers between them, so they are copied to other slots of the pool.

use std::ops::Range;

use eventstream_config::InputFormat;
use eventstream_core::frame::FLAG_DEDUP;
use eventstream_core::memory::{FramePool, Peer, Slot};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, MalformedReason};

use super::records::Progress;
use super::{Arrival, Intake, input_number};
use crate::framing::datagram::{Next, Payloads};
use crate::inputs::{Destination, InputReader};

/// Progress in splitting one slot's payloads into events.
pub(super) struct Split {
    /// The slot that contains the payloads, or `None` once they have moved to the intake's scratch buffer.
    pub slot: Option<Slot>,
    /// Position in the slot after the last payload.
    end: usize,
    pub payloads: Payloads,
    /// Index of the input in the input table.
    pub index: usize,
    pub arrival: Arrival,
    pub peer: Peer,
    /// Whether the current datagram has produced an event.
    pub is_parsed: bool,
    /// Position of the message that a decoder has started and not finished.
    pub message: Option<Range<usize>>,
}

impl Split {
    pub(super) fn slot(self) -> Option<Slot> {
        self.slot
    }
}

impl Intake {
    /// Sets the reader for the configured inputs.
    pub fn with_inputs(mut self, inputs: InputReader) -> Self {
        self.inputs = Some(Box::new(inputs));
        self
    }

    /// Returns whether `port` receives frames in the engine's native protocol.
    #[inline]
    pub(crate) fn is_for_frames(&self, port: u16) -> bool {
        self.inputs.as_ref().is_none_or(|inputs| inputs.frame_port() == port)
    }

    /// Ingests a datagram received on an input's port. See [`datagram_with_prefetch`](Self::datagram_with_prefetch).
    pub fn payload<'a>(
        &mut self,
        to: impl Into<Destination<'a>>,
        slot: Slot,
        bytes: Range<usize>,
        arrival: Arrival,
        peer: Peer,
        prefetch_next: impl FnOnce(&FramePool),
    ) -> usize {
        debug_assert!(!self.is_blocked());
        let found = self.inputs.as_mut().and_then(|inputs| inputs.find(to.into()));
        let Some((index, format)) = found else {
            return self.datagram_with_prefetch(slot, bytes.start, bytes.len(), arrival, peer, prefetch_next);
        };
        self.counters.add(Counter::BYTES_RECEIVED, bytes.len() as u64);
        self.copy_to_receivers(index, &slot, &bytes, 0, peer);
        if format == InputFormat::Datagram && !bytes.is_empty() && !self.decodes(index) {
            return self.in_place(index, slot, bytes, arrival, peer, prefetch_next);
        }
        prefetch_next(&self.pool);
        self.start_split((index, format), slot, bytes, 0, arrival, peer)
    }

    /// Ingests coalesced datagrams received on an input's port. See [`segments`](Self::segments).
    pub fn payloads<'a>(
        &mut self,
        to: impl Into<Destination<'a>> + Copy,
        slot: Slot,
        bytes: Range<usize>,
        segment_bytes: usize,
        arrival: impl Into<Arrival>,
        peer: Peer,
    ) -> usize {
        let arrival = arrival.into();
        let is_run = segment_bytes > 0 && segment_bytes < bytes.len();
        match self.inputs.as_mut().filter(|_| is_run).and_then(|inputs| inputs.find(to.into())) {
            Some((index, format)) => {
                self.counters.add(Counter::BYTES_RECEIVED, bytes.len() as u64);
                self.copy_to_receivers(index, &slot, &bytes, segment_bytes, peer);
                self.start_split((index, format), slot, bytes, segment_bytes, arrival, peer)
            }
            None => self.payload(to, slot, bytes, arrival, peer, |_| {}),
        }
    }

    /// Returns whether the datagrams for `to` are copied to other collectors.
    #[inline]
    pub(crate) fn copies_for(&mut self, to: Destination<'_>) -> bool {
        self.inputs.as_mut().is_some_and(|inputs| inputs.copies_for(to))
    }

    #[inline]
    fn copy_to_receivers(&mut self, index: usize, slot: &Slot, bytes: &Range<usize>, segment_bytes: usize, peer: Peer) {
        if let Some(inputs) = self.inputs.as_mut().filter(|inputs| inputs.copies(index)) {
            let bytes = self.pool.bytes(slot).get(bytes.clone()).unwrap_or_default();
            inputs.copy(index, bytes, segment_bytes, peer, self.hop_limit);
        }
    }

    /// Counts datagrams for an input that the rate limit has dropped.
    pub(crate) fn count_rate_limited(&mut self, to: Destination<'_>, peer: &Peer, count: usize) {
        self.inputs.iter_mut().for_each(|inputs| inputs.count_rate_limited(to, peer, count as u64));
    }

    /// Publishes the counts of senders, if that is due at `now`.
    pub(crate) fn publish_senders(&mut self, now: Nanos) {
        self.inputs.iter_mut().for_each(|inputs| inputs.publish_senders(now));
    }

    #[inline]
    fn decodes(&self, index: usize) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| inputs.decodes(index))
    }

    /// Turns a datagram into an event without copying it.
    #[inline]
    fn in_place(
        &mut self,
        index: usize,
        mut slot: Slot,
        payload: Range<usize>,
        arrival: Arrival,
        peer: Peer,
        prefetch_next: impl FnOnce(&FramePool),
    ) -> usize {
        let Some(inputs) = &mut self.inputs else { return 0 };
        let bytes = self.pool.bytes_mut(&mut slot);
        let (mut at, length) = (payload.start, payload.len());
        let mut start = inputs.write_head(index, &peer, bytes, at, length);
        if start.is_none() {
            // No known driver leaves this little headroom, but there is no guarantee.
            at = inputs.head_bytes_max(index, &peer);
            if at + length <= bytes.len() {
                bytes.copy_within(payload, at);
                start = inputs.write_head(index, &peer, bytes, at, length);
            }
        }
        let parsed = start.ok_or(MalformedReason::LengthLimit).and_then(|start| {
            let parsed = inputs.parser.datagram(&bytes[start..at + length], &mut self.frames);
            parsed.map(|()| start).map_err(|malformed| malformed.reason)
        });
        prefetch_next(&self.pool);
        inputs.count(index).datagrams += 1;
        match parsed {
            Ok(start) => {
                if inputs.has_ids(index) {
                    self.frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_DEDUP));
                }
                inputs.count_sender(index, u128::from_le_bytes(peer.address), arrival.consumed_ns);
                let counts = inputs.count(index);
                counts.parsed += 1;
                counts.events += 1;
                self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                self.accept(slot, start, arrival, (peer, input_number(index)))
            }
            Err(reason) => {
                inputs.count(index).malformed += 1;
                inputs.count_invalid(index, &peer, arrival.consumed_ns);
                self.counters.add(Counter::datagram_malformed(reason), 1);
                self.pool.give_back(slot);
                0
            }
        }
    }

    /// Starts to turn the payloads in a slot into events, and returns the number of those that it could publish.
    #[inline]
    fn start_split(
        &mut self,
        (index, format): (usize, InputFormat),
        slot: Slot,
        bytes: Range<usize>,
        segment_bytes: usize,
        arrival: Arrival,
        peer: Peer,
    ) -> usize {
        self.split_payloads(Split {
            slot: Some(slot),
            end: bytes.end,
            payloads: Payloads::new(format, bytes, segment_bytes),
            index,
            arrival,
            peer,
            is_parsed: false,
            message: None,
        })
    }

    /// Resumes splitting payloads that were waiting for free slots.
    #[cold]
    pub(super) fn resume_split(&mut self) -> usize {
        if self.has_jumbo_split() {
            return self.in_jumbo_pool(Self::resume_split).unwrap_or(0);
        }
        self.split.take().map_or(0, |split| self.split_payloads(split))
    }

    /// Copies payloads into slots and publishes them, until it runs out of slots or queue capacity. Returns the number
    /// of events.
    fn split_payloads(&mut self, mut split: Split) -> usize {
        let mut events = 0;
        while let Some(target) = self.pool.acquire().or_else(|| self.vacate(&mut split)) {
            let (used, progress) = if self.decodes(split.index) {
                self.decode_payloads(&mut split, target)
            } else {
                let (used, is_done) = self.copy_payloads(&mut split, target);
                (used, if is_done { Progress::Done } else { Progress::SlotFull })
            };
            events += used;
            if progress == Progress::Done {
                split.slot.into_iter().for_each(|slot| self.pool.give_back(slot));
                return events;
            }
            if progress == Progress::NeedsJumboSlot {
                let Some(count) = self.accept_large_record(&split) else { break };
                events += count;
            }
            if !self.pending.is_empty() || progress == Progress::Blocked {
                break;
            }
        }
        self.split = Some(split);
        events
    }

    /// Moves the payloads to the scratch buffer and gives their slot back to the pool. This prevents a deadlock when
    /// every slot contains a datagram that is waiting to be split.
    #[cold]
    fn vacate(&mut self, split: &mut Split) -> Option<Slot> {
        let slot = split.slot.take()?;
        self.scratch[..split.end].copy_from_slice(&self.pool.bytes(&slot)[..split.end]);
        Some(slot)
    }

    /// Copies payloads into one slot. Returns the number of events, and whether all payloads have been copied.
    fn copy_payloads(&mut self, split: &mut Split, mut target: Slot) -> (usize, bool) {
        let Split { slot, payloads, index, arrival, peer, is_parsed, .. } = split;
        let Some(inputs) = &mut self.inputs else { return (0, true) };
        let head_bytes = inputs.head_bytes_max(*index, peer);
        let source = slot.as_ref().map_or(&*self.scratch, |slot| self.pool.bytes(slot));
        let buffer = self.pool.bytes_mut(&mut target);
        let (mut used, mut is_done) = (0, false);
        // Counts the frames written. A missing id or a short key makes a header shorter, which leaves a gap to close.
        let mut frame_count = 0;
        loop {
            let before = payloads.clone();
            match payloads.next(source) {
                Next::Event(payload) => {
                    let at = used + head_bytes;
                    let end = at + payload.len();
                    if end > buffer.len() {
                        *payloads = before;
                        break;
                    }
                    buffer[at..end].copy_from_slice(&source[payload.clone()]);
                    let Some(start) = inputs.write_head(*index, peer, buffer, at, payload.len()) else { break };
                    if start > used {
                        buffer.copy_within(start..end, used);
                    }
                    used += end - start;
                    frame_count += 1;
                    inputs.count_sender(*index, u128::from_le_bytes(peer.address), arrival.consumed_ns);
                    *is_parsed = true;
                }
                Next::EndOfDatagram => {
                    let counts = inputs.count(*index);
                    counts.datagrams += 1;
                    if std::mem::take(is_parsed) {
                        counts.parsed += 1;
                        self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                    } else {
                        counts.malformed += 1;
                        inputs.count_invalid(*index, peer, arrival.consumed_ns);
                        self.counters.add(Counter::datagram_malformed(MalformedReason::EmptyDatagram), 1);
                    }
                }
                Next::End => {
                    is_done = true;
                    break;
                }
            }
        }
        if frame_count == 0 {
            self.pool.give_back(target);
            return (0, is_done);
        }
        let parsed = inputs.parser.datagram(&buffer[..used], &mut self.frames);
        debug_assert!(parsed.is_ok() && self.frames.len() == frame_count, "{parsed:?}");
        if inputs.has_ids(*index) {
            self.frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_DEDUP));
        }
        inputs.count(*index).events += self.frames.len() as u64;
        (self.accept(target, 0, *arrival, (*peer, input_number(*index))), is_done)
    }
}
