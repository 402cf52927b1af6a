//! Turns the datagrams of a decoding input into events, one for each kept record. The flows of a set share one
//! descriptor.
//!
//! - **Overload**: as for [lines](super::payloads), the rest of a datagram waits for free slots, and the backend stops
//!   receiving.
//! - **Invariant**: a datagram counts as parsed unless it is empty. The decoder's own counts record its outcome.

use eventstream_core::memory::{FramePool, Slot};
use eventstream_decode::Step;
use eventstream_storage::format::rows::event_count;

use super::payloads::{Progress, Split, end_datagram};
use super::shedding::Work;
use super::{Inputs, Intake, Origin};
use crate::framing::datagram::Next;

impl Inputs {
    /// Fills one slot with decoded events, and publishes them.
    pub(super) fn decode_payloads(&mut self, intake: &mut Intake, split: &mut Split, mut target: Slot) -> Progress {
        let Split { slot, payloads, index, origin, is_parsed, message, .. } = split;
        let Origin { peer, input, arrival } = *origin;
        let jumbo_slot_bytes = intake.jumbo_pool.as_ref().map_or(0, FramePool::slot_bytes);
        let Some((decoder, counts)) = self.reader.decoder(*index) else {
            intake.pool.give_back(target);
            return Progress::Done;
        };
        let source = slot.as_ref().map_or(&*self.scratch, |slot| intake.pool.bytes(slot));
        let buffer = intake.pool.bytes_mut(&mut target);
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
                    decoder.start_datagram(peer, arrival.consumed_ns);
                    if let Some(shedder) = &mut self.shedder {
                        shedder.start(decoder, (peer.address, input), range.len(), arrival.consumed_ns);
                    }
                    (*message, *is_parsed) = (Some(range), true);
                }
                Next::EndOfDatagram => {
                    if !end_datagram(is_parsed, counts, &mut intake.counters) {
                        decoder.count_empty(&peer, arrival.consumed_ns);
                    }
                }
                Next::End => break Progress::Done,
            }
        };
        self.publish_decoded(intake, split, target, used);
        progress
    }

    /// Publishes the record that caused [`Progress::NeedsJumboSlot`]. Returns `None` if no jumbo slot is free.
    #[cold]
    pub(super) fn publish_large_record(&mut self, intake: &mut Intake, split: &Split) -> Option<()> {
        intake.in_jumbo_pool(|intake| {
            let (decoder, _) = self.reader.decoder(split.index)?;
            let mut target = intake.pool.acquire()?;
            let used = decoder.processor.write_pending(intake.pool.bytes_mut(&mut target));
            self.publish_decoded(intake, split, target, used);
            Some(())
        })?
    }

    /// Publishes the frames in the first `used` bytes of `slot`.
    fn publish_decoded(&mut self, intake: &mut Intake, split: &Split, slot: Slot, used: usize) {
        let bytes = &intake.pool.bytes(&slot)[..used];
        self.reader.parser.decoded(bytes, &mut intake.frames);
        let counts = intake.frames.iter().map(|frame| event_count(&bytes[frame.offset as usize..]));
        let count: usize = counts.clone().sum();
        self.reader.count(split.index).events += count as u64;
        self.extra_counts.clear();
        if count > intake.frames.len() {
            self.extra_counts.extend(counts.map(|count| count as u8 - 1));
        }
        intake.publish(slot, 0, split.origin, &self.extra_counts);
    }
}
