//! Dead-letters the events that the leader has rejected, and those that no leader confirms during a drain.

use eventstream_cluster::driver::Request;
use eventstream_core::acks::{AckRequest, AckStatus};
use eventstream_core::dead_letter::Sent;
use eventstream_core::frame::{Class, FLAG_ACK, ParsedFrame, Shape};
use eventstream_core::memory::{Event, Peer, Route, TaggedFrame};
use eventstream_core::runtime::State;
use eventstream_metrics::DeadLetterReason;
use eventstream_storage::LogOutcome;

use super::{Batch, Forwarding, ForwardingSpec};
use crate::batch::body_of;

impl Forwarding {
    /// During a drain, requests a leadership transfer, and abandons the events that no leader confirms in time.
    pub(super) fn drain(&mut self) {
        let ForwardingSpec { state, node, drain_wait_ns, .. } = &self.spec;
        if state.get() != State::Draining {
            // TCP senders that wait for a quorum can only be read once the earlier events are out of the way.
            if state.is_overdue() && !node.has_leader() {
                self.abandon_all();
            }
            return;
        }
        self.spec.pipeline.set_closed(self.held_events == 0);
        let began_at = *self.drain_began_at.get_or_insert_with(|| {
            // If the node's queue is full, it transfers leadership when it stops instead.
            let _ = node.get().map(|handle| handle.ask(Request::HandOver));
            self.now
        });
        // A leader may still commit what it has received, which a replay of the dead letters would then repeat.
        let timeout_ns = if node.has_leader() { drain_wait_ns * 5 / 2 } else { *drain_wait_ns };
        if self.now >= began_at.max(self.progress_at) + timeout_ns || node.is_cut_off() {
            self.abandon_all();
        } else if state.is_overdue() && self.now >= began_at + drain_wait_ns {
            self.abandon_unsent();
        }
    }

    fn abandon_all(&mut self) {
        self.abandoned.extend(self.sent.iter_mut().filter_map(Option::take).map(|batch| (batch, 0)));
        self.abandon_unsent();
    }

    fn abandon_unsent(&mut self) {
        self.spec.dead_letters.lift_budget();
        self.close_batch();
        self.abandoned.extend(self.queued.drain(..).map(|batch| (batch, 0)));
    }

    /// Dead-letters the events for which no response from a leader is expected any more.
    pub(super) fn dead_letter_abandoned(&mut self) -> usize {
        let mut count = 0;
        while let Some((mut batch, from)) = self.abandoned.pop_front() {
            let dead_lettered_count = self.dead_letter_from(&mut batch, from);
            count += dead_lettered_count;
            if from + dead_lettered_count < batch.requests.len() {
                self.abandoned.push_front((batch, from + dead_lettered_count));
                break;
            }
            self.forget(batch.frames.len(), 0);
        }
        self.spec.dead_letters.publish();
        count
    }

    /// Dead-letters as many events from `batch` as fit, starting at index `from`. Returns the number of events
    /// dead-lettered.
    fn dead_letter_from(&mut self, batch: &mut Batch, from: usize) -> usize {
        let count = self.spec.dead_letters.fits(batch.requests.len() - from, self.now);
        let slot = if count > 0 { self.spec.pool.acquire() } else { None };
        let Some(mut slot) = slot else { return 0 };
        let (mut frames, requests) = (Vec::new(), &mut batch.requests[from..from + count]);
        // This cannot fail, because the frames were already parsed at ingest.
        let _ = self.spec.parser.datagram(&batch.frames, &mut frames);
        let frames = &mut frames[from..from + count];
        let bytes = self.spec.pool.bytes_mut(&mut slot);
        let mut position = 0;
        for (index, (frame, request)) in (from..).zip(frames.iter_mut().zip(&*requests)) {
            let ordinal = request.as_ref().map_or(0, AckRequest::ordinal);
            let user = batch.sources.get(index).user;
            let tagged = TaggedFrame { body: body_of(&batch.frames, frame), user, ordinal };
            frame.offset = tagged.write(bytes, &mut position);
        }
        let mut maker = self.spec.pool.seal(slot, count as u32, self.now, Peer::NONE);
        let make = |(frame, request): (&ParsedFrame, &Option<AckRequest>)| {
            let flag = if request.is_some() { FLAG_ACK } else { 0 };
            let shape = Shape::new(frame.shape.head() & !FLAG_ACK | flag, frame.shape.topic_length());
            let connection = request.as_ref().map_or(0, AckRequest::connection);
            let route = Route { shape, topic: frame.topic_hash, connection, arrival_delta_ns: 0 };
            maker.make(frame.offset, frame.length, route)
        };
        let events: Vec<Event> = frames.iter().zip(&*requests).map(make).collect();
        drop(maker);
        for (event, request) in events.into_iter().zip(requests) {
            let Self { spec, counters, releaser, .. } = self;
            let reason = if let Some(text) = batch.rejection {
                spec.dead_letters.explain(text);
                DeadLetterReason::Rejected
            } else {
                spec.dead_letters.explain_no_quorum();
                DeadLetterReason::LinkFull
            };
            let letter = (Class::Transactional, reason, None);
            let status = match spec.dead_letters.send(event, letter, self.now, counters, releaser) {
                // The dead letter agent acknowledges the event after writing it.
                Sent::Later => continue,
                Sent::Kept(_) if batch.rejection.is_some() => AckStatus::dead_lettered(reason),
                Sent::Kept(_) => AckStatus::NO_QUORUM,
                Sent::Lost(reason, _) => AckStatus::lost(reason),
            };
            if let Some(request) = request.take() {
                spec.acks.acknowledge(request, status);
            }
        }
        self.releaser.flush();
        self.forget(0, count);
        let outcome = if batch.rejection.is_some() { LogOutcome::Refused } else { LogOutcome::GivenUp };
        batch.origin.into_iter().for_each(|origin| self.emitted.end(origin, count, outcome));
        count
    }
}
