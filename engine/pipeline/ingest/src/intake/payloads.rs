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
use eventstream_core::frame::{FLAG_DEDUP, Parser};
use eventstream_core::memory::Slot;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters, MalformedReason};

use super::shedding::Shedder;
use super::{Datagram, Intake, Origin, OutboxReader};
use crate::framing::datagram::{Next, Payloads};
use crate::inputs::{InputCounts, InputReader};

/// The part of an [`Intake`] that only inputs and their decoders need.
pub(crate) struct Inputs {
    pub reader: InputReader,
    /// Payloads that still have to be copied, and are waiting for a free slot.
    split: Option<Split>,
    /// Holds the payloads of `split` if their slot must be freed so that the first copies can be made.
    pub(super) scratch: Box<[u8]>,
    /// The extra count of each decoded frame.
    pub(super) extra_counts: Vec<u8>,
    pub(super) shedder: Option<Shedder>,
    pub(super) outbox: Option<Box<OutboxReader>>,
}

/// Progress in splitting one slot's payloads into events.
pub(super) struct Split {
    /// The slot that contains the payloads, or `None` once they have moved to the scratch buffer.
    pub slot: Option<Slot>,
    /// Size of the slots in the pool that received the payloads, which identifies that pool.
    slot_bytes: usize,
    /// Position in the slot after the last payload.
    end: usize,
    pub payloads: Payloads,
    /// Index of the input in the input table.
    pub index: usize,
    pub origin: Origin,
    /// Whether the current datagram has produced an event.
    pub is_parsed: bool,
    /// Position of the message that a decoder has started and not finished.
    pub message: Option<Range<usize>>,
}

/// The reason why filling a slot stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    SlotFull,
    /// The next record exceeds a normal slot.
    NeedsJumboSlot,
    /// An oversized record is waiting for capacity in the outbox.
    Blocked,
}

impl Inputs {
    /// `slot_bytes` is the size of the agent's largest slots.
    pub(super) fn new(reader: InputReader, slot_bytes: usize) -> Self {
        Self {
            reader,
            split: None,
            scratch: vec![0; slot_bytes].into(),
            extra_counts: Vec::with_capacity(Parser::max_frames(slot_bytes)),
            shedder: None,
            outbox: None,
        }
    }

    #[inline]
    pub(super) fn is_splitting(&self) -> bool {
        self.split.is_some()
    }

    /// Turns a datagram into events of the input with the given index and format.
    pub(super) fn accept(&mut self, intake: &mut Intake, (index, format): (usize, InputFormat), datagram: Datagram) {
        let Datagram { ref payload, segment_bytes, .. } = datagram;
        if self.reader.copies(index) {
            self.reader.copy(index, datagram.bytes(&intake.pool), segment_bytes, datagram.peer, datagram.hop_limit);
        }
        if format == InputFormat::Datagram && segment_bytes == 0 && !payload.is_empty() && !self.reader.decodes(index) {
            return self.add_header(intake, index, datagram);
        }
        let split = Split {
            slot_bytes: intake.pool.slot_bytes(),
            end: payload.end,
            payloads: Payloads::new(format, payload.clone(), segment_bytes),
            index,
            origin: datagram.origin(Some(index)),
            is_parsed: false,
            message: None,
            slot: Some(datagram.slot),
        };
        self.split_payloads(intake, split);
    }

    /// Turns a datagram into an event without copying it.
    fn add_header(&mut self, intake: &mut Intake, index: usize, datagram: Datagram) {
        let origin = datagram.origin(Some(index));
        let Datagram { mut slot, payload, peer, arrival, .. } = datagram;
        let reader = &mut self.reader;
        let bytes = intake.pool.bytes_mut(&mut slot);
        let length = payload.len();
        let mut at = payload.start;
        let mut start = reader.write_head(index, &peer, bytes, at, length);
        if start.is_none() {
            // No known driver leaves this little headroom, but there is no guarantee.
            at = reader.head_bytes_max(index, &peer);
            if at + length <= bytes.len() {
                bytes.copy_within(payload, at);
                start = reader.write_head(index, &peer, bytes, at, length);
            }
        }
        let parsed = start.ok_or(MalformedReason::LengthLimit).and_then(|start| {
            let parsed = reader.parser.datagram(&bytes[start..at + length], &mut intake.frames);
            parsed.map(|()| start).map_err(|malformed| malformed.reason)
        });
        count_datagram(reader.count(index), &mut intake.counters, parsed.map(drop));
        let Ok(start) = parsed else {
            reader.count_invalid(index, &peer, arrival.consumed_ns);
            return intake.pool.give_back(slot);
        };
        reader.count_sender(index, u128::from_le_bytes(peer.address), arrival.consumed_ns);
        self.publish(intake, index, slot, start, origin);
    }

    /// Publishes the intake's frames, which are relative to `at` in the slot, as events of an input.
    fn publish(&mut self, intake: &mut Intake, index: usize, slot: Slot, at: usize, origin: Origin) {
        if self.reader.has_ids(index) {
            intake.frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_DEDUP));
        }
        self.reader.count(index).events += intake.frames.len() as u64;
        intake.publish(slot, at, origin, &[]);
    }

    /// Resumes splitting payloads that were waiting for free slots.
    pub(super) fn resume(&mut self, intake: &mut Intake) {
        self.with_split(intake, Self::split_payloads);
    }

    /// Calls `work` with the unfinished split, if there is one, and with its pool as the intake's.
    fn with_split(&mut self, intake: &mut Intake, work: impl FnOnce(&mut Self, &mut Intake, Split)) {
        match self.split.take() {
            Some(split) if split.slot_bytes == intake.pool.slot_bytes() => work(self, intake, split),
            Some(split) => _ = intake.in_jumbo_pool(|intake| work(self, intake, split)),
            None => {}
        }
    }

    /// Copies or decodes payloads into slots and publishes them, until it runs out of slots or queue capacity.
    fn split_payloads(&mut self, intake: &mut Intake, mut split: Split) {
        while let Some(target) = intake.pool.acquire().or_else(|| self.vacate(intake, &mut split)) {
            let progress = if self.reader.decodes(split.index) {
                self.decode_payloads(intake, &mut split, target)
            } else {
                self.copy_payloads(intake, &mut split, target)
            };
            let can_continue = match progress {
                Progress::Done => return split.slot.into_iter().for_each(|slot| intake.pool.give_back(slot)),
                Progress::SlotFull => true,
                Progress::NeedsJumboSlot => self.publish_large_record(intake, &split).is_some(),
                Progress::Blocked => false,
            };
            if !can_continue || intake.is_blocked() {
                break;
            }
        }
        self.split = Some(split);
    }

    /// Moves the payloads to the scratch buffer, and returns their slot. This prevents a deadlock when every slot
    /// contains a datagram that is waiting to be split.
    #[cold]
    fn vacate(&mut self, intake: &Intake, split: &mut Split) -> Option<Slot> {
        let slot = split.slot.take()?;
        self.scratch[..split.end].copy_from_slice(&intake.pool.bytes(&slot)[..split.end]);
        Some(slot)
    }

    /// Copies payloads into one slot, and publishes them.
    fn copy_payloads(&mut self, intake: &mut Intake, split: &mut Split, mut target: Slot) -> Progress {
        let Split { ref slot, ref mut payloads, index, origin, ref mut is_parsed, .. } = *split;
        let Origin { peer, arrival, .. } = origin;
        let reader = &mut self.reader;
        let head_bytes = reader.head_bytes_max(index, &peer);
        let source = slot.as_ref().map_or(&*self.scratch, |slot| intake.pool.bytes(slot));
        let buffer = intake.pool.bytes_mut(&mut target);
        let mut used = 0;
        let progress = loop {
            let before = payloads.clone();
            match payloads.next(source) {
                Next::Event(payload) => {
                    let at = used + head_bytes;
                    let end = at + payload.len();
                    if end > buffer.len() {
                        *payloads = before;
                        break Progress::SlotFull;
                    }
                    buffer[at..end].copy_from_slice(&source[payload.clone()]);
                    let Some(start) = reader.write_head(index, &peer, buffer, at, payload.len()) else {
                        break Progress::SlotFull;
                    };
                    // A missing id or a short key makes a header shorter, which leaves a gap to close.
                    if start > used {
                        buffer.copy_within(start..end, used);
                    }
                    used += end - start;
                    reader.count_sender(index, u128::from_le_bytes(peer.address), arrival.consumed_ns);
                    *is_parsed = true;
                }
                Next::EndOfDatagram => {
                    if !end_datagram(is_parsed, reader.count(index), &mut intake.counters) {
                        reader.count_invalid(index, &peer, arrival.consumed_ns);
                    }
                }
                Next::End => break Progress::Done,
            }
        };
        let parsed = reader.parser.datagram(&buffer[..used], &mut intake.frames);
        debug_assert!(parsed.is_ok() || used == 0, "{parsed:?}");
        self.publish(intake, index, target, 0, origin);
        progress
    }

    /// Makes the agent that publishes the outbox responsible for the flows that the previous run has left waiting.
    pub(crate) fn adopt_flows(&mut self) {
        if self.outbox.is_some() {
            self.reader.adopt_flows();
        }
    }

    pub(super) fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.publish_outbox(intake, now);
        self.shedder.iter_mut().for_each(|shedder| shedder.tick(now));
        // This lets the decoders' windows detect a stall of the agent.
        self.reader.note_progress(now, intake.is_blocked() || self.is_splitting());
        self.reader.publish_senders(now);
    }

    pub(super) fn flush_counters(&mut self) {
        // An unfinished split refers to its input by its index in the current table.
        if self.is_splitting() { self.reader.publish() } else { self.reader.housekeeping() }
    }

    pub(super) fn close(&mut self, intake: &mut Intake) {
        self.with_split(intake, |_, intake, split| split.slot.into_iter().for_each(|slot| intake.pool.give_back(slot)));
        self.reader.publish_senders(Nanos::MAX);
    }
}

/// Counts a datagram whose payloads have all been read, and resets `is_parsed`. Returns `false` if it had none.
#[inline]
pub(super) fn end_datagram(is_parsed: &mut bool, counts: &mut InputCounts, counters: &mut Counters) -> bool {
    count_datagram(counts, counters, if *is_parsed { Ok(()) } else { Err(MalformedReason::EmptyDatagram) });
    std::mem::take(is_parsed)
}

#[inline]
fn count_datagram(counts: &mut InputCounts, counters: &mut Counters, outcome: Result<(), MalformedReason>) {
    counts.datagrams += 1;
    counts.parsed += u64::from(outcome.is_ok());
    counts.malformed += u64::from(outcome.is_err());
    counters.add(outcome.map_or_else(Counter::datagram_malformed, |()| Counter::DATAGRAMS_PARSED), 1);
}
