//! The output to a log. A handled event completes when the reader of its [feed](super::feed) reports its outcome.
//!
//! - **Overload**: a bounded number of inputs waits for emitted events. Beyond it, the worker treats the log as full.
//! - **Invariant**: an input's id and ack count only once everything that the worker has emitted before is stored. That
//!   includes the output of the other events in its window.
//!
//! Within a stream, the order of the records ensures that. But a crash can keep the end of one stream and lose that of
//! another, so an input then waits outside the log. Later inputs wait behind it.

use std::collections::VecDeque;

use eventstream_core::acks::{AckStatus, FROM_INPUT};
use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::LostReason;
use eventstream_storage::format::rows::event_count;
use eventstream_storage::{OUTSTANDING_MAX, TopicFilter, feed_bytes};

use super::feed::{Feed, Input, Kind};
use crate::burst::BURST;
use crate::context::view_of;
use crate::frame_queue::FrameQueue;
use crate::outcomes::{Fate, Outcomes, Ticket};

/// Maximum number of inputs that wait to be appended.
const WAITING_MAX: usize = 1 << 15;

/// For the worker's own feed and for the other one, a number of events that have left it.
type Positions = [u64; 2];

/// The topics of the streams that a handler can emit to.
#[derive(Default)]
pub(crate) struct Streams {
    pub named: Vec<Vec<TopicFilter>>,
    pub replicated: Vec<TopicFilter>,
}

impl Streams {
    /// Returns the index of a topic's local stream, or `None` if the topic is replicated.
    fn index_of(&self, topic: &[u8]) -> Option<usize> {
        let has_topic = |filters: &Vec<TopicFilter>| filters.iter().any(|filter| filter.matches(topic));
        (!has_topic(&self.replicated)).then(|| self.named.iter().position(has_topic).unwrap_or(self.named.len()))
    }
}

/// The inputs that wait for emitted events before they are appended.
#[derive(Default)]
struct Waiting {
    frames: FrameQueue,
    /// The size of `frames` from which no further input is handled.
    bytes_max: usize,
    inputs: VecDeque<(Positions, Input)>,
    event_count: usize,
    /// Number of leading inputs whose outputs may have been given up.
    doubtful_count: usize,
}

pub(crate) struct Log {
    own: Feed,
    /// In a cluster, the feed for emitted events that are replicated if the worker's inputs are not, and the reverse.
    pub(super) other: Option<Box<Feed>>,
    streams: Streams,
    /// The positions after the last events that were emitted for inputs.
    emitted: Positions,
    /// The same position in the worker's own feed, for each local stream. Empty unless that feed has several.
    emitted_by_stream: Vec<u64>,
    waiting: Waiting,
    /// Discarded inputs, each with the status with which its stream acknowledges an event.
    discards: VecDeque<(Positions, Ticket, AckStatus)>,
    /// Start time of the last duty cycle.
    now: Nanos,
    /// Time at which the last event that requested an ack was appended.
    requested_ns: Nanos,
}

impl Log {
    pub(super) fn new(own: Feed) -> Self {
        Self {
            own,
            other: None,
            streams: Streams::default(),
            emitted: [0; 2],
            emitted_by_stream: Vec::new(),
            waiting: Waiting { bytes_max: usize::MAX, ..Waiting::default() },
            discards: VecDeque::new(),
            now: 0,
            requested_ns: 0,
        }
    }

    /// Allocates space for a full outbox, and for the waiting inputs. A burst of those is never larger than the feed.
    pub fn allow_emitting(&mut self, frame_bytes: usize, streams: Streams) {
        self.feeds_mut().for_each(Feed::allow_emitting);
        self.waiting.bytes_max = feed_bytes(frame_bytes);
        self.waiting.frames = FrameQueue::with_capacity(2 * self.waiting.bytes_max);
        self.waiting.inputs.reserve_exact(WAITING_MAX + BURST);
        self.discards.reserve_exact(OUTSTANDING_MAX + BURST);
        if !self.own.is_raft() && !streams.named.is_empty() {
            self.emitted_by_stream = vec![0; streams.named.len() + 1];
        }
        self.streams = streams;
    }

    fn feeds(&self) -> impl Iterator<Item = &Feed> {
        std::iter::once(&self.own).chain(self.other.as_deref())
    }

    fn feeds_mut(&mut self) -> impl Iterator<Item = &mut Feed> {
        std::iter::once(&mut self.own).chain(self.other.as_deref_mut())
    }

    #[inline]
    pub fn has_overflow(&self) -> bool {
        self.feeds().any(Feed::has_overflow)
    }

    /// Returns the number of events that precede the next input.
    pub fn len(&self) -> usize {
        self.own.len() + self.waiting.event_count
    }

    /// Returns the number of events that wait for an outcome, including discarded ones.
    pub fn held(&self) -> usize {
        self.feeds().map(Feed::len).sum::<usize>() + self.waiting.event_count + self.discards.len()
    }

    #[inline]
    fn can_wait(&self) -> bool {
        let Waiting { frames, bytes_max, inputs, .. } = &self.waiting;
        self.discards.len() < OUTSTANDING_MAX && inputs.len() < WAITING_MAX && frames.end() < *bytes_max
    }

    /// Returns how many of these events the log producer has capacity for.
    pub fn fits<'a>(&mut self, events: impl Iterator<Item = &'a Event>) -> usize {
        if !self.can_wait() {
            self.report_if_full();
            return 0;
        }
        self.own.producer.fits(events.map(Event::length))
    }

    #[inline]
    pub fn has_room(&mut self) -> bool {
        !self.has_overflow() && self.can_wait() && self.own.producer.has_room()
    }

    /// Tells the dispatchers that the worker is waiting for the log, unless an event of any size fits.
    pub fn report_if_full(&mut self) {
        if !self.has_room() {
            self.own.producer.fits(std::iter::once(u32::MAX));
        }
    }

    /// Appends a run of inputs, and takes their `tokens`.
    #[inline(never)]
    pub fn append_run<'a>(
        &mut self,
        events: impl Iterator<Item = &'a Event>,
        tokens: &mut [Option<ClaimToken>],
        frames: &Frames,
        outcomes: &Outcomes,
    ) {
        if tokens.is_empty() && !outcomes.acks.are_wanted() && !self.is_queueing() {
            let before = self.own.progress.appended();
            events.for_each(|event| {
                self.own.producer.append(frames.bytes(event), frames.user(event), frames.received_ns(event), None);
            });
            return self.own.push(Ticket::bare((self.own.progress.appended() - before) as u32), Kind::Stored);
        }
        let mut tokens = tokens.iter_mut();
        for event in events {
            let (count, token) = (event_count(frames.bytes(event)) as u32, tokens.next().and_then(Option::take));
            let ticket = Ticket { count, token, request: outcomes.acks.request(event, frames) };
            self.append(event, frames, ticket, Kind::Stored);
        }
    }

    /// Returns whether every input has to wait, in order to keep its place.
    #[inline(always)]
    fn is_queueing(&self) -> bool {
        self.own.has_overflow() || !self.waiting.inputs.is_empty()
    }

    #[inline(always)]
    fn append(&mut self, event: &Event, frames: &Frames, ticket: Ticket, kind: Kind) {
        if ticket.request.is_some() {
            self.requested_ns = self.now;
        }
        let has_outputs = !ticket.is_bare() && !self.has_passed(self.emitted);
        let input = Input { user: frames.user(event), received_ns: frames.received_ns(event), ticket, kind };
        if self.is_queueing() || has_outputs && self.has_outputs_elsewhere(frames.view(event).topic_bytes()) {
            self.wait(frames.bytes(event), input);
        } else {
            self.own.append(frames.bytes(event), input);
        }
    }

    #[inline(always)]
    fn has_passed(&self, positions: Positions) -> bool {
        self.feeds().zip(positions).all(|(feed, position)| feed.progress.settled() >= position)
    }

    /// Returns whether another stream than that of `topic` has yet to store an emitted event.
    fn has_outputs_elsewhere(&self, topic: &[u8]) -> bool {
        let settled = self.own.progress.settled();
        let mut by_stream = self.emitted_by_stream.iter().enumerate().filter(|(_, position)| **position > settled);
        !self.has_passed([0, self.emitted[1]])
            || by_stream.any(|(index, _)| self.streams.index_of(topic) != Some(index))
    }

    #[inline(never)]
    fn wait(&mut self, body: &[u8], input: Input) {
        if self.waiting.inputs.is_empty() {
            // This rewinds the ring, so that only the part that is needed becomes resident.
            self.waiting.inputs.clear();
        }
        if input.ticket.request.is_some() {
            self.await_outputs();
        }
        self.waiting.frames.push(0, [body]);
        self.waiting.event_count += input.ticket.count as usize;
        self.waiting.inputs.push_back((self.emitted, input));
    }

    fn await_outputs(&mut self) {
        self.feeds_mut().filter(|feed| feed.len() > 0).for_each(|feed| feed.producer.await_appended());
    }

    /// Appends an emitted event to the feed of its topic.
    #[inline]
    pub fn append_emitted(&mut self, body: &[u8], origin: u32) {
        let has_choice = self.other.is_some() || !self.emitted_by_stream.is_empty();
        let stream = if has_choice { self.streams.index_of(view_of(body).topic_bytes()) } else { Some(0) };
        let other = self.other.as_deref_mut().filter(|_| stream.is_none() != self.own.is_raft());
        let (index, feed) = other.map_or((0, &mut self.own), |other| (1, other));
        feed.append_emitted(body, origin);
        if origin == FROM_INPUT {
            self.emitted[index] = feed.end();
            if let Some(position) = stream.and_then(|stream| self.emitted_by_stream.get_mut(stream)) {
                *position = feed.end();
            }
        }
    }

    /// Completes a discarded input once the events that have been emitted so far have an outcome.
    pub fn discard(
        &mut self,
        event: &Event,
        frames: &Frames,
        (ticket, status): (Ticket, AckStatus),
        outcomes: &mut Outcomes,
    ) {
        if self.own.is_raft() {
            return self.append(event, frames, ticket, Kind::Discarded);
        }
        if self.has_passed(self.emitted) {
            return self.complete_discard(ticket, status, outcomes);
        }
        if self.discards.is_empty() {
            // This rewinds the ring, as in `wait`.
            self.discards.clear();
        }
        if ticket.request.is_some() {
            self.await_outputs();
        }
        self.discards.push_back((self.emitted, ticket, status));
    }

    /// Computes the checksums of the appended events. Call this after each burst.
    pub fn checksum_bodies(&mut self) {
        self.own.producer.checksum_bodies();
    }

    pub fn publish(&mut self, now: Nanos, is_awaited: bool) {
        self.now = now;
        // Waiting inputs need their outputs soon, before they fill their queue.
        let is_awaited = is_awaited || self.waiting.inputs.len() >= WAITING_MAX / 2 || !self.can_wait();
        self.feeds_mut().for_each(|feed| feed.publish(now, is_awaited));
    }

    /// Returns whether a client has asked for an ack in the last millisecond.
    pub fn has_waiting_clients(&self) -> bool {
        self.now < self.requested_ns + 1_000_000
    }

    /// Returns the time by which the worker must run again.
    pub fn due_ns(&self) -> Option<Nanos> {
        self.feeds().filter_map(|feed| feed.producer.due_ns(self.now)).min()
    }

    /// Completes the events whose outcomes have been reported, and refills the feeds. Returns the work done.
    pub fn settle(&mut self, outcomes: &mut Outcomes, probe: Option<&mut Probe>) -> usize {
        let mut count = self.own.settle(outcomes, probe);
        let mut has_given_up = self.own.is_raft() && std::mem::take(&mut self.own.has_given_up);
        if let Some(other) = &mut self.other {
            count += other.settle(outcomes, None);
            has_given_up |= other.has_given_up;
        }
        if has_given_up {
            self.waiting.doubtful_count = self.waiting.inputs.len();
        }
        while self.discards.front().is_some_and(|(outputs, ..)| self.has_passed(*outputs))
            && let Some((_, ticket, status)) = self.discards.pop_front()
        {
            self.complete_discard(ticket, status, outcomes);
        }
        count + if self.waiting.inputs.is_empty() { 0 } else { self.append_waiting(outcomes) }
    }

    /// Appends the inputs whose outputs have an outcome, and returns their number.
    #[inline(never)]
    fn append_waiting(&mut self, outcomes: &mut Outcomes) -> usize {
        let mut count = 0;
        while self.waiting.inputs.front().is_some_and(|(outputs, _)| self.has_passed(*outputs))
            && self.own.has_room()
            && let Some(((_, input), (_, body))) =
                self.waiting.inputs.pop_front().zip(self.waiting.frames.take_if(|_| true))
        {
            self.waiting.event_count -= input.ticket.count as usize;
            // A sender that waits for an ack resends its event, which then emits again.
            if count < self.waiting.doubtful_count && input.ticket.request.is_some() {
                outcomes.record(input.ticket, Fate::Returned);
            } else {
                self.own.append(body, input);
            }
            count += 1;
        }
        self.waiting.doubtful_count = self.waiting.doubtful_count.saturating_sub(count);
        if self.waiting.inputs.is_empty() {
            self.waiting.frames.truncate(0);
        }
        count
    }

    fn complete_discard(&self, ticket: Ticket, status: AckStatus, outcomes: &mut Outcomes) {
        let fate = match self.feeds().any(|feed| feed.has_given_up) {
            true if self.own.has_given_up && !self.own.progress.is_spooled() => Fate::Lost(LostReason::LogDisk),
            // Outputs that go to the next run or the dead letter queue are not stored yet, which matters only for an ack.
            true if ticket.request.is_some() => Fate::Returned,
            _ => Fate::Discarded(status),
        };
        outcomes.record(ticket, fate);
    }
}
