//! A worker's output, which receives the events that its handler has completed or emitted.
//!
//! - **Thread**: the worker's.
//! - **Overload**: a live output never waits. While a [log](log) is full, the worker leaves events in its rings.
//! - **Invariant**: an event reaches the broadcast buffers before it is logged or acknowledged.

mod broadcast;
mod feed;
mod log;
mod unstored;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use eventstream_broadcast::writer::Writer;
use eventstream_core::acks::AckStatus;
use eventstream_core::dedup::ClaimToken;
use eventstream_core::fault::{self, Stage};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::Counter;
use eventstream_storage::{LogProducer, TopicFilter};
use eventstream_subscribe::LiveProducer;

use self::broadcast::Broadcaster;
use self::feed::{Feed, Target};
pub(super) use self::log::{Log, Streams};
pub use self::unstored::LoggedTopics;
pub(super) use self::unstored::UnstoredEmits;
use super::context::view_of;
use super::outcomes::Outcomes;

/// The destination of a worker's successful events.
pub struct Output {
    pub(super) kind: OutputKind,
    /// Present if the engine has broadcast buffers.
    pub(super) broadcaster: Option<Box<Broadcaster>>,
}

pub(super) enum OutputKind {
    /// An event completes when its handler returns.
    Live {
        outlet: Option<LiveProducer>,
        /// Present for an application's realtime handler, if the engine has a log.
        unstored: Option<Box<UnstoredEmits>>,
    },
    /// An event completes when the log writer reports its outcome.
    Log(Log),
    /// An event completes when the cluster commits it.
    Replicated(Log, Leadership),
}

/// The state that the worker shares with the admission agent. All accesses are Relaxed, because they share a thread.
pub(super) struct Leadership {
    /// Whether this node leads in the term in which the worker's events were admitted.
    pub is_leading: Arc<AtomicBool>,
    pub is_upgraded: Arc<AtomicBool>,
    pub retrying_count: Arc<AtomicU64>,
    /// After the last tick, events wait until this time for the next leader.
    pub transfer_until_ns: Option<Nanos>,
}

impl Output {
    /// Returns an output that stores nothing, and offers events to the live subscribers behind `outlet`.
    pub fn live(outlet: Option<LiveProducer>) -> Self {
        Self { kind: OutputKind::Live { outlet, unstored: None }, broadcaster: None }
    }

    /// Returns an output to the event log, from which subscribers read.
    pub fn log(producer: LogProducer) -> Self {
        Self { kind: OutputKind::Log(Log::new(Feed::new(producer, Target::Disk))), broadcaster: None }
    }

    /// Returns an output to the cluster's replicated log. `ordinals` receives the ack ordinal of each record.
    pub fn replicated(
        producer: LogProducer,
        ordinals: spsc::Producer<u32>,
        [is_leading, is_upgraded]: [Arc<AtomicBool>; 2],
        retrying_count: Arc<AtomicU64>,
    ) -> Self {
        let leadership = Leadership { is_leading, is_upgraded, retrying_count, transfer_until_ns: None };
        let log = Log::new(Feed::new(producer, Target::Raft(ordinals)));
        Self { kind: OutputKind::Replicated(log, leadership), broadcaster: None }
    }

    /// Adds the feed for the events that a handler in a cluster emits to the other kind of topic. It leads to the
    /// forwarding agent, or from the worker for replicated topics to the log writer.
    pub fn with_other_feed(mut self, producer: Option<LogProducer>) -> Self {
        let target = if self.is_replicated() { Target::Disk } else { Target::Forwarding };
        if let Some((log, producer)) = self.as_log_mut().zip(producer) {
            log.other = Some(Box::new(Feed::new(producer, target)));
        }
        self
    }

    /// Adds the worker's ring in each broadcast buffer, with the buffer's filter.
    pub fn with_broadcast(self, rings: Vec<(TopicFilter, Writer)>, clock: &Clock) -> Self {
        Self { broadcaster: (!rings.is_empty()).then(|| Box::new(Broadcaster::new(rings, clock))), ..self }
    }

    pub(super) fn as_log(&self) -> Option<&Log> {
        match &self.kind {
            OutputKind::Live { .. } => None,
            OutputKind::Log(log) | OutputKind::Replicated(log, _) => Some(log),
        }
    }

    pub(super) fn as_log_mut(&mut self) -> Option<&mut Log> {
        match &mut self.kind {
            OutputKind::Live { .. } => None,
            OutputKind::Log(log) | OutputKind::Replicated(log, _) => Some(log),
        }
    }

    pub(super) fn is_replicated(&self) -> bool {
        matches!(self.kind, OutputKind::Replicated(..))
    }

    /// Writes a run of events that are done, and takes their `tokens`, which may be empty if there are none.
    /// `event_count` includes all flows of a set.
    #[inline]
    pub(super) fn write<'a>(
        &mut self,
        events: impl ExactSizeIterator<Item = &'a Event> + Clone,
        event_count: u64,
        tokens: &mut [Option<ClaimToken>],
        frames: &'a Frames,
        outcomes: &mut Outcomes,
    ) {
        if fault::doubles(Stage::of(outcomes.class)) {
            outcomes.counters.add(Counter::processed(outcomes.class), 1);
        }
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.write_run(events.clone(), frames, &mut outcomes.counters);
        }
        match &mut self.kind {
            OutputKind::Live { outlet, .. } => {
                if let Some(outlet) = outlet.as_mut().filter(|outlet| outlet.is_wanted()) {
                    events.clone().for_each(|event| outlet.offer(event, frames));
                }
                let Outcomes { class, counters, claimer, acks, .. } = outcomes;
                counters.add(Counter::processed(*class), event_count);
                if let Some(claimer) = claimer.as_ref().filter(|_| !tokens.is_empty()) {
                    tokens.iter_mut().filter_map(Option::take).for_each(|token| claimer.table.finish(token));
                }
                if acks.are_wanted() {
                    events.for_each(|event| acks.acknowledge(acks.request(event, frames), AckStatus::PROCESSED));
                }
            }
            OutputKind::Log(log) | OutputKind::Replicated(log, _) => log.append_run(events, tokens, frames, outcomes),
        }
    }

    /// Writes a frame that the handler has emitted for an input or in a tick, as `origin` says.
    #[inline]
    pub(super) fn emit(&mut self, frame: &[u8], origin: u32, now: Nanos, outcomes: &mut Outcomes) {
        let Outcomes { class, counters, .. } = outcomes;
        counters.add(Counter::EVENTS_EMITTED, 1);
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.write(frame, now, counters);
        }
        match &mut self.kind {
            OutputKind::Live { outlet, unstored } => {
                if unstored.as_mut().is_some_and(|unstored| unstored.note(view_of(frame).topic_bytes(), now)) {
                    counters.add(Counter::EVENTS_EMITTED_UNSTORED, 1);
                }
                if let Some(outlet) = outlet.as_mut().filter(|outlet| outlet.is_wanted()) {
                    outlet.offer_frame(view_of(frame).topic_bytes(), frame, || now);
                }
                counters.add(Counter::processed(*class), 1);
            }
            OutputKind::Log(log) | OutputKind::Replicated(log, _) => log.append_emitted(frame, origin),
        }
    }

    /// Passes the written events to the next thread. `is_awaited` returns whether the log should sync them at once.
    pub(super) fn publish(&mut self, now: Nanos, is_awaited: impl FnOnce() -> bool) {
        match &mut self.kind {
            OutputKind::Live { outlet, .. } => outlet.iter_mut().for_each(LiveProducer::publish),
            OutputKind::Log(log) | OutputKind::Replicated(log, _) => log.publish(now, is_awaited()),
        }
    }
}
