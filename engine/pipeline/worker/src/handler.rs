//! The handler API, which applications implement to process events.

use std::net::SocketAddr;
use std::time::Duration;

use eventstream_core::acks::{FORWARDED, is_replay};
use eventstream_core::frame::{Class, FLAG_ROW, FrameView, Priority, word_at};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::format::rows::{FieldKey, FieldValue};

use super::context::{EmitError, HandlerContext};
use super::printed::PrintedFrame;
use super::window_view::WindowView;

/// A view of an event, borrowed from its frame for the duration of a handler call.
///
/// The cluster and the dead letter queue carry only the frame. A replicated or replayed event therefore has no
/// [source](Self::source) or [connection](Self::connection), and its [priority](Self::priority) is not capped. It
/// [arrives](Self::arrival_ns) when the leader admits it or when it is replayed, and its [attempts](Self::attempt) count
/// from then. A replicated event is always transactional.
#[derive(Clone, Copy)]
pub struct EventView<'a> {
    frames: &'a Frames,
    event: &'a Event,
    pub(super) frame: FrameView<'a>,
    class: Class,
    attempt: u32,
    /// Present if the frame's payload is a typed row.
    printed: Option<&'a dyn PrintedFrame>,
}

impl<'a> EventView<'a> {
    #[inline]
    pub(super) fn new(frames: &'a Frames, event: &'a Event, class: Class, attempt: u32) -> Self {
        let frame = frames.view(event);
        Self { frames, event, frame, class, attempt, printed: None }
    }

    /// Prepares the view for a frame that may have a typed row. The events in a window have none.
    #[inline(always)]
    pub(super) fn with_rows(self, body: &[u8], printed: &'a dyn PrintedFrame) -> Self {
        Self { printed: body.first().is_some_and(|head| head & FLAG_ROW != 0).then_some(printed), ..self }
    }

    /// Returns the topic that the event was published to.
    #[inline]
    pub fn topic(&self) -> &'a str {
        self.frame.topic()
    }

    /// Returns the topic as UTF-8 bytes.
    #[inline]
    pub fn topic_bytes(&self) -> &'a [u8] {
        self.frame.topic_bytes()
    }

    /// Returns the payload without copying it. A decoded record is JSON, which may be printed by the first call.
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        match self.printed {
            None => self.frame.payload(),
            Some(printed) => FrameView::new(printed.body(), self.event.shape()).payload(),
        }
    }

    /// Returns a field of a decoded record or of any JSON object, or `None` if it is missing or `null`.
    ///
    /// This is fast with [`Handler::reads_fields`]. Otherwise each call scans the JSON, without validating all of it.
    pub fn field(&self, key: &FieldKey) -> Option<FieldValue<'a>> {
        if self.printed.is_some() { key.in_row(self.frame.payload()) } else { key.in_json(self.frame.payload()) }
    }

    /// Returns the event's priority, capped at the listener's `max_priority`.
    #[inline]
    pub fn priority(&self) -> Priority {
        self.frame.priority()
    }

    /// Returns the class that the engine assigned to the event, based on its topic or priority.
    #[inline]
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the event id used for deduplication, or `None` if the event has no id.
    #[inline]
    pub fn id(&self) -> Option<[u8; 16]> {
        self.frame.id()
    }

    /// Returns the send time in nanoseconds since the UNIX epoch, on the sender's clock, if the frame has one.
    #[inline]
    pub fn sent_time_ns(&self) -> Option<u64> {
        self.frame.sent_time_ns()
    }

    /// Returns the time at which the engine read the event's batch, in CLOCK_MONOTONIC nanoseconds.
    ///
    /// This can be long after the packet reached the host. A thread that sleeps reads a busy source on a timer, by
    /// default every millisecond, and a pause, a stall or a takeover leaves packets in the kernel for longer. The
    /// events of a batch have the same time. `configs/low-latency.yaml` removes the timer.
    #[inline]
    pub fn arrival_ns(&self) -> Nanos {
        self.frames.arrival_ns(self.event)
    }

    /// Returns the sender's address for a datagram. For TCP the address is unspecified, so use
    /// [`connection`](Self::connection) to distinguish senders.
    pub fn source(&self) -> SocketAddr {
        self.frames.peer(self.event)
    }

    /// Returns the TCP connection number, or `None` for a datagram. On a replicated topic, it also depends on the node.
    #[inline]
    pub fn connection(&self) -> Option<u32> {
        match self.event.connection() {
            FORWARDED => self.frames.sender(self.event).connection(),
            connection => (connection != 0 && !is_replay(connection)).then_some(connection),
        }
    }

    /// Returns the attempt number: 1 for the first call, 2 for the first retry, and so on.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }
}

/// The result of handling an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The event was processed successfully.
    Done,
    /// Retry the event later, up to the configured number of attempts. Realtime events are never retried, and are
    /// dead-lettered instead.
    Retry,
    /// Send the event to the dead letter queue with this message, without retrying.
    Reject(&'static str),
}

/// Rejects an event whose output could not be emitted.
impl From<Result<(), EmitError>> for Outcome {
    #[inline]
    fn from(emitted: Result<(), EmitError>) -> Self {
        emitted.map_or_else(|error| Self::Reject(error.as_str()), |()| Self::Done)
    }
}

/// Processes events. Each handler belongs to one worker, which calls it on its own thread with one event at a time.
///
/// If the handler panics, the event is dead-lettered with reason `handler_panic`. The worker then continues to use the
/// handler, in whatever state the panic left it. A panic in any other method is caught and counted too.
///
/// Implement either [`handle`](Self::handle) or [`handle_with`](Self::handle_with). To keep state across a restart, save
/// it in [`Drop`], within `drain.timeout_ms`, and load it in the factory.
pub trait Handler: Send {
    /// Handles one event. `end_of_batch` is set for the last event in the worker's current batch, which is a good time
    /// to flush buffered output.
    fn handle(&mut self, event: &EventView<'_>, end_of_batch: bool) -> Outcome {
        let _ = (event, end_of_batch);
        Outcome::Reject("the handler does not implement `handle`")
    }

    /// Handles one event, and may [emit](HandlerContext::emit) others. The default implementation calls `handle`.
    #[inline(always)]
    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        self.handle(event, context.is_end_of_batch())
    }

    /// Handles a window of events. Called instead of [`handle`](Self::handle) for batch topics that use windows.
    ///
    /// The returned outcome applies to every event that was not [settled](super::WindowEvent::settle) individually. On
    /// a retry, those events are handled again together. If this method panics, they are all dead-lettered.
    ///
    /// The default implementation calls `handle_with` for each event, so each gets its own outcome.
    fn handle_window(&mut self, window: &WindowView<'_>) -> Outcome {
        window.each_with(self)
    }

    /// Returns whether the handler uses [`EventView::field`], so that decoders should not print their records as JSON.
    /// The worker calls this once, at startup.
    ///
    /// It changes only the speed. It has no effect on replicated or replayed events, or if the engine has batch windows
    /// or an uncompressed log. A panic means `false`.
    fn reads_fields(&self) -> bool {
        false
    }

    /// Returns whether a shutdown or takeover should end with a [last tick](HandlerContext::is_last_tick), after all
    /// events. It needs no interval. The worker calls this once, at startup, and a panic means `true`.
    ///
    /// The worker for replicated topics has its last tick on the leader, just before that transfers leadership. If the
    /// transfer fails, more events and another last tick follow.
    fn wants_last_tick(&self) -> bool {
        false
    }

    /// Returns the time until the next tick, which is at least 1 ms, or `None` for no further ticks. The worker calls
    /// this at startup and after each tick.
    ///
    /// A panic counts as a failed tick. The previous interval then applies, or else one second.
    fn tick_interval(&self) -> Option<Duration> {
        None
    }

    /// Runs at each [interval](Self::tick_interval), between batches and also if no events arrive.
    ///
    /// Ticks are delayed while emitted events wait for space in the log, and missed ones are skipped. There are none
    /// during startup, a pause or a drain. The worker for replicated topics ticks only on the leader, and the output of
    /// its last ticks can be lost when the leader changes, which counts as `log_refused`.
    ///
    /// A panic discards the output, and raises the finding `handler_tick_failing` until a tick succeeds.
    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        let _ = context;
    }
}

/// Lets a factory return a different type of handler for each class.
impl Handler for Box<dyn Handler + '_> {
    #[inline]
    fn handle(&mut self, event: &EventView<'_>, end_of_batch: bool) -> Outcome {
        (**self).handle(event, end_of_batch)
    }

    #[inline]
    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        (**self).handle_with(event, context)
    }

    fn handle_window(&mut self, window: &WindowView<'_>) -> Outcome {
        (**self).handle_window(window)
    }

    fn reads_fields(&self) -> bool {
        (**self).reads_fields()
    }

    fn wants_last_tick(&self) -> bool {
        (**self).wants_last_tick()
    }

    fn tick_interval(&self) -> Option<Duration> {
        (**self).tick_interval()
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        (**self).handle_tick(context);
    }
}

/// Returns a handler whose [`handle_with`](Handler::handle_with) is this closure.
pub fn handler_fn(handle: impl FnMut(&EventView<'_>, &mut HandlerContext<'_>) -> Outcome + Send) -> impl Handler {
    FnHandler(handle)
}

struct FnHandler<F>(F);

impl<F: FnMut(&EventView<'_>, &mut HandlerContext<'_>) -> Outcome + Send> Handler for FnHandler<F> {
    #[inline]
    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        self.0(event, context)
    }
}

/// Creates a handler for each worker at startup.
pub trait HandlerFactory: Send {
    /// Type of the handlers that this factory creates.
    type Handler: Handler + 'static;

    /// Creates the handler for one worker. `worker` is its zero-based index within `class`.
    ///
    /// A cluster node has one extra transactional worker for replicated topics, with the next index. With
    /// `layout.shards`, each shard has a worker of each class, and an event's source selects it instead of its topic.
    fn make(&mut self, class: Class, worker: usize) -> Self::Handler;
}

impl<H: Handler + 'static, F: FnMut(Class, usize) -> H + Send> HandlerFactory for F {
    type Handler = H;

    fn make(&mut self, class: Class, worker: usize) -> H {
        self(class, worker)
    }
}

/// The default handler. Folds the first and last 8 bytes of every payload into a checksum, so that the payload is
/// actually read.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountingHandler {
    checksum: u64,
}

impl CountingHandler {
    /// Returns the checksum over the payloads handled so far. Payloads shorter than 8 bytes count as zero.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }
}

impl Handler for CountingHandler {
    #[inline]
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        let payload = event.frame.payload();
        let edges = payload.len().checked_sub(8).map_or(0, |last| word_at(payload, 0) ^ word_at(payload, last));
        self.checksum = self.checksum.rotate_left(1) ^ edges;
        Outcome::Done
    }
}
