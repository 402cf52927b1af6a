//! The context of a handler call, and the outbox in which emitted events wait for the outcome of their input.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::frame::{Class, FrameView, HEADER_BYTES, Limits, Parser, Priority, Shape, Transport};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::MalformedReason;
use eventstream_storage::TopicFilter;

use crate::burst::BURST;
use crate::frame_queue::{FrameQueue, PREFIX_BYTES};
use crate::handler::EventView;

/// Space for the events that are emitted for one input.
const EVENT_BYTES: usize = 64 << 10;
/// Space for the events that are emitted in one burst, window or tick.
const CALL_BYTES: usize = BURST * EVENT_BYTES;
/// A window can close while the events of a burst are still in the outbox.
pub(super) const OUTBOX_BYTES: usize = 2 * CALL_BYTES;

/// The reason why an event was not emitted, or an input was not discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.as_str())]
#[non_exhaustive]
pub enum EmitError {
    /// The call has used up its space: see [`HandlerContext::emit`].
    Full,
    /// The topic is invalid, or the event exceeds the engine's `limits`.
    Malformed(MalformedReason),
    /// The call would replace a replicated input with an event that is not replicated.
    OtherStream,
    /// The call is a tick, or the input is replicated and a node of the cluster has yet to be upgraded.
    CannotDiscard,
}

impl EmitError {
    /// Returns a description that suits [`Outcome::Reject`](crate::Outcome::Reject).
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Full => "cannot emit more than 64 KiB for an event, or 16 MiB in a window or tick",
            Self::Malformed(MalformedReason::LengthLimit) => "cannot emit an event that exceeds limits.frame_bytes",
            Self::Malformed(MalformedReason::TopicLimit) => "cannot emit to a topic that exceeds limits.topic_bytes",
            Self::Malformed(_) => "cannot emit to a topic that is empty, starts with $esc/, or has a wildcard or NUL",
            Self::OtherStream => "cannot replace a replicated input with an event outside cluster.topics",
            Self::CannotDiscard => "cannot discard an input in a tick, or while a node of the cluster runs 0.6.0",
        }
    }
}

/// A handler's access to the engine during one call.
pub struct HandlerContext<'a> {
    outbox: &'a mut Outbox,
    /// `None` in a tick.
    input: Option<FrameView<'a>>,
    /// The input's index in its burst or window.
    index: u32,
    left_bytes: usize,
    is_end_of_batch: bool,
    is_last_tick: bool,
    /// Whether the worker for replicated topics has emitted to another topic.
    has_local_output: bool,
    pub(super) is_discarded: bool,
    /// Number of calls of `emit` that have failed.
    pub(super) failed_count: u64,
}

impl<'a> HandlerContext<'a> {
    #[inline]
    pub(super) fn new(outbox: &'a mut Outbox, input: &EventView<'a>, index: u32, is_end_of_batch: bool) -> Self {
        Self {
            outbox,
            input: Some(input.frame),
            index,
            left_bytes: EVENT_BYTES,
            is_end_of_batch,
            is_last_tick: false,
            has_local_output: false,
            is_discarded: false,
            failed_count: 0,
        }
    }

    pub(super) fn of_tick(outbox: &'a mut Outbox, is_last_tick: bool) -> Self {
        Self {
            outbox,
            input: None,
            index: 0,
            left_bytes: CALL_BYTES,
            is_end_of_batch: true,
            is_last_tick,
            has_local_output: false,
            is_discarded: false,
            failed_count: 0,
        }
    }

    /// Emits an event to the log and the subscribers, without blocking or allocating. It has the worker's class and no
    /// id, and reaches no handler.
    ///
    /// The event is discarded if the call panics, or if its input is not [`Done`](crate::Outcome::Done). Otherwise it
    /// is stored before the input's id and ack count, in whichever stream. It can repeat after a crash or a failover.
    ///
    /// There is always space for 64 KiB per input, within 16 MiB per window or tick. An event takes its topic, its
    /// payload and 11 bytes.
    #[inline]
    pub fn emit(&mut self, topic: &str, payload: impl AsRef<[u8]>) -> Result<(), EmitError> {
        self.push(topic.as_bytes(), payload.as_ref()).inspect_err(|_| self.failed_count += 1)
    }

    #[inline]
    fn push(&mut self, topic: &[u8], payload: &[u8]) -> Result<(), EmitError> {
        let (outbox, length) = (&mut *self.outbox, HEADER_BYTES + topic.len() + payload.len());
        let bytes = PREFIX_BYTES + length;
        outbox.parser.check_event(topic, length).map_err(EmitError::Malformed)?;
        if bytes > self.left_bytes.min(outbox.left_bytes) {
            return Err(EmitError::Full);
        }
        if let Some(replication) = &outbox.replication
            && !replication.topics.iter().any(|filter| filter.matches(topic))
        {
            if self.is_discarded {
                return Err(EmitError::OtherStream);
            }
            self.has_local_output = true;
        }
        let [high, low] = (topic.len() as u16).to_be_bytes();
        outbox.frames.push(self.index, [&[outbox.priority as u8, high, low], topic, payload]);
        self.left_bytes -= bytes;
        outbox.left_bytes -= bytes;
        Ok(())
    }

    /// Discards the input if it is [`Done`](crate::Outcome::Done), so that only the emitted events are stored and
    /// delivered. It is acknowledged once they are stored. A replicated input needs replicated outputs.
    ///
    /// Only a cluster logs the input's id. Otherwise deduplication forgets it at a crash or a stop, but not at a takeover.
    /// An input that fails or is shed is still dead-lettered with its payload, unless its topic is in `dlq.omit_payloads`.
    #[inline]
    pub fn discard_input(&mut self) -> Result<(), EmitError> {
        let keeps_all = |replication: &Replication| !replication.is_upgraded.load(Ordering::Relaxed);
        if self.input.is_none() || self.outbox.replication.as_ref().is_some_and(keeps_all) {
            return Err(EmitError::CannotDiscard);
        }
        if self.has_local_output {
            return Err(EmitError::OtherStream);
        }
        self.is_discarded = true;
        Ok(())
    }

    /// Returns whether this is the tick that [`wants_last_tick`](crate::Handler::wants_last_tick) has requested.
    #[inline]
    pub fn is_last_tick(&self) -> bool {
        self.is_last_tick
    }

    /// Returns whether this is the last call in the worker's current batch, which is a good time to flush output.
    #[inline]
    pub fn is_end_of_batch(&self) -> bool {
        self.is_end_of_batch
    }

    /// Returns the time at which the batch or tick began, on the clock of [`EventView::arrival_ns`].
    #[inline]
    pub fn now_ns(&self) -> Nanos {
        self.outbox.now
    }
}

/// The facts that decide whether the worker for replicated topics can discard an input.
pub(super) struct Replication {
    pub topics: Vec<TopicFilter>,
    /// Whether the raft log can hold an id without its event.
    pub is_upgraded: Arc<AtomicBool>,
}

pub(super) struct Outbox {
    /// The emitted frames, tagged with the index of their input.
    pub frames: FrameQueue,
    parser: Parser,
    replication: Option<Replication>,
    priority: Priority,
    left_bytes: usize,
    now: Nanos,
}

impl Outbox {
    /// Returns an outbox that has no memory, and accepts no event.
    pub fn closed() -> Self {
        let parser = parser(Limits { frame_bytes: 0, topic_bytes: 0 });
        Self {
            frames: FrameQueue::default(),
            parser,
            replication: None,
            priority: Priority::Low,
            left_bytes: 0,
            now: 0,
        }
    }

    pub fn new(class: Class, limits: Limits, replication: Option<Replication>) -> Self {
        let priority = match class {
            Class::Realtime => Priority::High,
            Class::Transactional => Priority::Medium,
            Class::Batch => Priority::Batch,
        };
        let frames = FrameQueue::with_capacity(OUTBOX_BYTES);
        Self { frames, parser: parser(limits), replication, priority, ..Self::closed() }
    }

    /// Reserves the space for a burst, a window or a tick. Returns the position of its first frame.
    #[inline]
    pub fn begin(&mut self, now: Nanos) -> usize {
        (self.left_bytes, self.now) = (CALL_BYTES, now);
        self.frames.end()
    }
}

pub(super) fn parser(limits: Limits) -> Parser {
    Parser::new(limits, Transport::Udp, Priority::Critical, 0)
}

/// Returns the view of a frame from the outbox.
pub(super) fn view_of(frame: &[u8]) -> FrameView<'_> {
    FrameView::new(frame, Shape::from_header(frame.first_chunk().copied().unwrap_or_default()))
}
