//! Turns the datagrams of a decoding input into events, one for each kept record. The flows of a set share one
//! descriptor.
//!
//! - **Overload**: as for [lines](super::payloads), the rest of a datagram waits for free slots, and the backend stops
//!   receiving.
//! - **Invariant**: a datagram counts as parsed unless it is empty. The decoder's own counts record its outcome.

use eventstream_core::frame::ParsedFrame;
use eventstream_core::memory::{Route, Slot};
use eventstream_decode::Step;
use eventstream_metrics::{Counter, MalformedReason};
use eventstream_storage::format::rows::event_count;

use super::payloads::Split;
use super::shedding::Work;
use super::{Arrival, FrameOrigin, Intake, input_number, miscount};
use crate::allowance::{Allowance, Traffic};
use crate::framing::datagram::Next;
use crate::inputs::Destination;

impl Intake {
    /// Returns the kind of the datagrams for `to`, which determines how long they may wait in their socket.
    pub(crate) fn traffic_of(&mut self, to: Destination<'_>) -> Traffic {
        self.inputs.as_mut().map_or(Traffic::Prompt, |inputs| inputs.traffic_of(to))
    }

    pub(crate) fn ring_allowance(&self) -> Allowance {
        let of_ports = self.inputs.as_ref().and_then(|inputs| inputs.ring_allowance(&self.wait_rule));
        of_ports.unwrap_or_else(|| self.wait_rule.allowance(Traffic::Prompt))
    }

    pub(crate) fn has_decoders(&self) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| inputs.has_decoders())
    }

    /// Fills one slot with decoded events. Returns their number, and the reason for stopping.
    pub(super) fn decode_payloads(&mut self, split: &mut Split, mut target: Slot) -> (usize, Progress) {
        let Split { slot, payloads, index, arrival, peer, is_parsed, message, .. } = split;
        let jumbo_slot_bytes = self.jumbo_slot_bytes();
        let Some((decoder, counts, _)) = self.inputs.as_mut().and_then(|inputs| inputs.decoder(*index)) else {
            self.pool.give_back(target);
            return (0, Progress::Done);
        };
        let source = slot.as_ref().map_or(&*self.scratch, |slot| self.pool.bytes(slot));
        let buffer = self.pool.bytes_mut(&mut target);
        let mut used = 0;
        let progress = loop {
            if let Some(range) = message.clone() {
                let shedder = self.shedder.as_mut().filter(|shedder| shedder.is_accounting());
                let accounted = shedder.map(|shedder| (shedder, Work::of(decoder.processor.counts())));
                let (bytes, step) = decoder.fill(&source[range], &mut buffer[used..]);
                if let Some((shedder, before)) = accounted {
                    shedder.account(before, Work::of(decoder.processor.counts()));
                }
                used += bytes;
                match step {
                    Step::Done(_) => *message = None,
                    Step::Full if used > 0 => break Progress::SlotFull,
                    Step::Full if decoder.processor.pending_bytes() <= jumbo_slot_bytes => {
                        break Progress::NeedsJumboSlot;
                    }
                    Step::Full if decoder.divert() => counts.events += 1,
                    Step::Full => break Progress::Blocked,
                }
                continue;
            }
            match payloads.next(source) {
                Next::Event(range) => {
                    decoder.start_datagram(*peer, arrival.consumed_ns);
                    if let Some(shedder) = &mut self.shedder {
                        shedder.start(decoder, (peer.address, input_number(*index)), range.len(), arrival.consumed_ns);
                    }
                    (*message, *is_parsed) = (Some(range), true);
                }
                Next::EndOfDatagram => {
                    counts.datagrams += 1;
                    if std::mem::take(is_parsed) {
                        counts.parsed += 1;
                        self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                    } else {
                        counts.malformed += 1;
                        decoder.count_empty(peer, arrival.consumed_ns);
                        self.counters.add(Counter::datagram_malformed(MalformedReason::EmptyDatagram), 1);
                    }
                }
                Next::End => break Progress::Done,
            }
        };
        (self.accept_decoded(split, target, used), progress)
    }

    /// Publishes the record that caused [`Progress::NeedsJumboSlot`]. Returns `None` if no jumbo slot is free.
    #[cold]
    pub(super) fn accept_large_record(&mut self, split: &Split) -> Option<usize> {
        self.in_jumbo_pool(|intake| {
            let (decoder, ..) = intake.inputs.as_mut()?.decoder(split.index)?;
            let mut target = intake.pool.acquire()?;
            let used = decoder.processor.write_pending(intake.pool.bytes_mut(&mut target));
            Some(intake.accept_decoded(split, target, used))
        })?
    }

    /// Publishes the frames in the first `used` bytes of `slot`, and returns the number of their events.
    #[inline]
    fn accept_decoded(&mut self, split: &Split, slot: Slot, used: usize) -> usize {
        let Some(inputs) = self.inputs.as_mut().filter(|_| used > 0) else {
            self.pool.give_back(slot);
            return 0;
        };
        let frames = &self.pool.bytes(&slot)[..used];
        inputs.parser.decoded(frames, &mut self.frames);
        let count_of = |frame: &ParsedFrame| event_count(&frames[frame.offset as usize..]);
        let count: usize = self.frames.iter().map(count_of).sum();
        inputs.count(split.index).events += count as u64;
        if count == self.frames.len() {
            return self.accept(slot, 0, split.arrival, (split.peer, input_number(split.index)));
        }
        self.extra_counts.clear();
        self.extra_counts.extend(self.frames.iter().map(|frame| count_of(frame) as u8 - 1));
        self.accept_sets(split, slot, count);
        count
    }

    /// Like [`accept`](Self::accept), for frames that have `count` events together.
    fn accept_sets(&mut self, split: &Split, slot: Slot, count: usize) {
        let Self { pool, counters, queue, frames, extra_counts, pending, realtime, .. } = self;
        let Arrival { consumed_ns, waited_ns, queued_us } = split.arrival;
        if realtime.is_sampling() {
            realtime.sample(pool.bytes(&slot), frames);
        }
        counters.add(Counter::EVENTS_ACCEPTED, (count as u64).wrapping_add(miscount()));
        queue.add_extra((count - frames.len()) as u64);
        let origin = (split.peer, input_number(split.index));
        pool.set_queued_us(&slot, queued_us);
        let mut maker = pool.seal_from(slot, frames.len() as u32, consumed_ns.saturating_sub(waited_ns.into()), origin);
        pending.extend(frames.iter().zip(&*extra_counts).rev().map(move |(frame, &extra)| {
            let connection = Route::SET_CONNECTION + u32::from(extra);
            FrameOrigin { at: 0, connection, arrival_delta_ns: waited_ns }.make(frame, &mut maker)
        }));
        self.queue_pending();
        self.counters.add(Counter::MPSC_BACKPRESSURED, (!self.pending.is_empty()).into());
    }
}

/// The reason why decoding stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    SlotFull,
    /// The next record exceeds a normal slot.
    NeedsJumboSlot,
    /// An oversized record is waiting for capacity in the outbox.
    Blocked,
}
