//! Publishes the decoders' outbox: summary rows, alerts, gaps, oversized records, and the inputs' dead letters.
//!
//! - **Thread**: the first UDP agent's, during housekeeping.
//! - **Overload**: a batch stays in the outbox until there is a free slot and no event is waiting for the queue. Rows
//!   also stay while a backlog [defers](BacklogGauges::defers_rows) their class, and oversized messages while the dead
//!   letter queue is backlogged or its disk is full, which in turn stops their connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_collect::decoding::{Content, DecodingHub};
use eventstream_core::dead_letter::{DeadLetterSender, Sent};
use eventstream_core::frame::{FLAG_SUMMARY, ParsedFrame};
use eventstream_core::memory::{Frames, Releaser, Slot, off_data_path};
use eventstream_core::overload::BacklogGauges;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counters, DeadLetterReason};

use super::{Inputs, Intake, Origin};

/// Size after which a call stops publishing, so that a large window does not delay incoming datagrams.
const CALL_BYTES_MAX: usize = 120 << 10;

/// The receiving end of the outbox.
pub struct OutboxReader {
    hub: Arc<DecodingHub>,
    dead_letters: DeadLetterSender,
    releaser: Releaser,
    backlogs: Vec<Arc<BacklogGauges>>,
    /// Never read. Samples are not events, so they have their own term in the ledger.
    sample_counters: Counters,
}

impl OutboxReader {
    pub fn new(
        hub: Arc<DecodingHub>,
        dead_letters: DeadLetterSender,
        frames: Frames,
        backlogs: Vec<Arc<BacklogGauges>>,
    ) -> Self {
        Self { hub, dead_letters, backlogs, releaser: Releaser::new(frames), sample_counters: Counters::default() }
    }
}

impl Intake {
    /// Call this after [`with_inputs`](Self::with_inputs).
    pub fn with_outbox(mut self, outbox: Option<OutboxReader>) -> Self {
        self.in_inputs(|inputs, _| inputs.outbox = outbox.map(Box::new));
        self
    }
}

impl Inputs {
    /// Records that the engine starts to read the messages that queued up during a restart.
    pub(crate) fn note_started(&self) {
        self.outbox.iter().for_each(|reader| reader.hub.note_started());
    }

    /// Records that the engine has stopped or resumed accepting datagrams, which makes the open windows partial.
    pub(crate) fn note_accepting(&self, is_accepting: bool) {
        self.outbox.iter().for_each(|reader| reader.hub.note_accepting(is_accepting));
    }

    pub(super) fn publish_outbox(&mut self, intake: &mut Intake, now: Nanos) {
        let Some(mut reader) = self.outbox.take_if(|reader| !reader.hub.outbox.is_empty()) else { return };
        let deferred_classes = reader.backlogs.iter().fold(0, |all, one| all | one.defers_rows.load(Ordering::Relaxed));
        let mut published_bytes = 0;
        while published_bytes < CALL_BYTES_MAX
            && let Some(bytes) = off_data_path(|| self.publish_batch(intake, &mut reader, deferred_classes, now))
        {
            published_bytes += bytes;
        }
        if published_bytes > 0 {
            intake.wake();
            // The later stages may share this runner, which is about to block.
            reader.hub.outbox.wake();
        }
        self.outbox = Some(reader);
    }

    /// Publishes or defers the oldest batch, and returns its size.
    #[cold]
    fn publish_batch(
        &self,
        intake: &mut Intake,
        reader: &mut OutboxReader,
        deferred_classes: u8,
        now: Nanos,
    ) -> Option<usize> {
        if intake.is_blocked() {
            return None;
        }
        let mut slot = intake.pool.acquire()?;
        let takes_oversized = !reader.is_backlogged(intake) && reader.dead_letters.would_keep(0, now);
        let oversized = takes_oversized.then(|| reader.hub.outbox.try_pop_oversized()).flatten();
        let next = oversized.map(|batch| (batch, false)).or_else(|| reader.hub.outbox.try_pop(deferred_classes));
        let Some((batch, was_deferred)) = next else {
            intake.pool.give_back(slot);
            return None;
        };
        intake.pool.bytes_mut(&mut slot)[..batch.frames.len()].copy_from_slice(&batch.frames);
        let parsed = self.reader.parser.datagram(&batch.frames, &mut intake.frames);
        debug_assert!(parsed.is_ok(), "{parsed:?}");
        let Some(&frame) = intake.frames.first() else {
            intake.pool.give_back(slot);
            return None;
        };
        let bytes = batch.frames.len();
        if matches!(batch.content, Content::Rows(..)) && !was_deferred {
            let classes = intake.frames.iter().filter_map(|frame| intake.realtime.class_of(&batch.frames, frame));
            let waits_for = classes.fold(0, |all, class| all | 1 << class as u8) & deferred_classes;
            if waits_for != 0 || reader.hub.outbox.has_deferred_before(&batch) {
                intake.pool.give_back(slot);
                reader.hub.outbox.defer(batch, waits_for);
                return Some(bytes);
            }
        }
        let origin = Origin { peer: batch.peer, input: 0, arrival: now.into() };
        let frame_count = intake.frames.len() as u64;
        if matches!(batch.content, Content::Rows(..) | Content::Alert | Content::Gap) {
            intake.frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_SUMMARY));
        }
        match batch.content {
            Content::Record | Content::Gap => intake.publish(slot, 0, origin, &[]),
            Content::Rows((input, _), count) => {
                intake.publish(slot, 0, origin, &[]);
                input.count_published(count, frame_count);
            }
            Content::Alert => {
                intake.publish(slot, 0, origin, &[]);
                reader.hub.alerts.published_count.fetch_add(frame_count, Ordering::Relaxed);
            }
            Content::Undecodable(input, reason) => {
                reader.dead_letter(intake, slot, (frame, origin), reason.name(), &input.dead_lettered, now);
            }
            Content::Oversized(total) => reader.dead_letter(intake, slot, (frame, origin), "too_long", &total, now),
        }
        Some(bytes)
    }
}

impl OutboxReader {
    /// Returns whether too many slots are held by dead letters that the disk has yet to accept.
    fn is_backlogged(&mut self, intake: &Intake) -> bool {
        self.dead_letters.in_transit() > intake.pool.slots() as u64 / 8
    }

    /// Sends the frame in `slot` to the dead letter queue unless that is backlogged, and counts it in `total`.
    fn dead_letter(
        &mut self,
        intake: &mut Intake,
        slot: Slot,
        (frame, origin): (ParsedFrame, Origin),
        reason: &'static str,
        total: &AtomicU64,
        now: Nanos,
    ) {
        if self.is_backlogged(intake) {
            return intake.pool.give_back(slot);
        }
        let Self { dead_letters, releaser, sample_counters, .. } = self;
        let event = intake.pool.seal(slot, 1, now, origin.peer).make(frame.offset, frame.length, origin.route(&frame));
        dead_letters.explain(reason);
        let details = (intake.realtime.class_by(frame.shape.priority()), DeadLetterReason::Rejected, None);
        let is_lost = matches!(dead_letters.send(event, details, now, sample_counters, releaser), Sent::Lost(..));
        total.fetch_add(u64::from(!is_lost), Ordering::Relaxed);
        dead_letters.publish();
        releaser.flush();
    }
}
