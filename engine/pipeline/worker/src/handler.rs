//! The handler API, which applications implement to process events.

use std::net::SocketAddr;

use eventstream_core::acks::FORWARDED;
use eventstream_core::frame::{Class, FrameView, Priority, word_at};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;

use super::window_view::WindowView;

/// A view of an event, borrowed from its frame for the duration of a handler call.
#[derive(Clone, Copy)]
pub struct EventView<'a> {
    frames: &'a Frames,
    event: &'a Event,
    frame: FrameView<'a>,
    class: Class,
    attempt: u32,
}

impl<'a> EventView<'a> {
    #[inline]
    pub(super) fn new(frames: &'a Frames, event: &'a Event, class: Class, attempt: u32) -> Self {
        let frame = frames.view(event);
        Self { frames, event, frame, class, attempt }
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

    /// Returns the payload without copying it.
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        self.frame.payload()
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

    /// Returns the time when the engine received the event, in CLOCK_MONOTONIC nanoseconds.
    #[inline]
    pub fn arrival_ns(&self) -> Nanos {
        self.frames.arrival_ns(self.event)
    }

    /// Returns the sender's address for a datagram. For TCP the address is unspecified, so use
    /// [`connection`](Self::connection) to distinguish senders.
    pub fn source(&self) -> SocketAddr {
        self.frames.peer(self.event)
    }

    /// Returns the TCP connection number, or `None` for a datagram.
    #[inline]
    pub fn connection(&self) -> Option<u32> {
        Some(self.event.connection()).filter(|connection| ![0, FORWARDED].contains(connection))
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

/// Processes events. Each handler belongs to one worker, which calls it on its own thread with one event at a time.
///
/// If the handler panics, the event is dead-lettered with reason `handler_panic`. The worker then continues to use the
/// handler, in whatever state the panic left it.
pub trait Handler: Send {
    /// Handles one event. `end_of_batch` is set for the last event in the worker's current batch, which is a good time
    /// to flush buffered output.
    fn handle(&mut self, event: &EventView<'_>, end_of_batch: bool) -> Outcome;

    /// Handles a window of events. Called instead of [`handle`](Self::handle) for batch topics that use windows.
    ///
    /// The returned outcome applies to every event that was not [settled](super::WindowEvent::settle) individually. On
    /// a retry, those events are handled again together. If this method panics, they are all dead-lettered.
    ///
    /// The default implementation calls `handle` for each event, so each gets its own outcome.
    fn handle_window(&mut self, window: &WindowView<'_>) -> Outcome {
        window.each(|event, end_of_batch| self.handle(event, end_of_batch))
    }
}

/// Creates a handler for each worker at startup.
pub trait HandlerFactory: Send {
    /// Type of the handlers that this factory creates.
    type Handler: Handler + 'static;

    /// Creates the handler for one worker. `worker` is its zero-based index within `class`.
    ///
    /// A cluster node has one extra transactional worker for replicated topics, with index `workers.transactional`.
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
        let payload = event.payload();
        let edges = payload.len().checked_sub(8).map_or(0, |last| word_at(payload, 0) ^ word_at(payload, last));
        self.checksum = self.checksum.rotate_left(1) ^ edges;
        Outcome::Done
    }
}
