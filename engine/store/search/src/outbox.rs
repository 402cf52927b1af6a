//! Passes the encoded result of a search from its thread to the thread that serves its client.
//!
//! - **Overload**: the search waits while a few chunks are unread, and fails if that lasts too long. The receiver never
//!   waits, and cancels the search by dropping [`Results`].
//! - **Invariant**: the last chunk is marked, and contains the end of the result or an error, even after a panic.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use eventstream_client::{SearchError, SearchItem};
use eventstream_core::runtime::waker::Waker;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::execution::PROGRESS_INTERVAL;

/// Size at which a chunk is sent. The delivery agent writes one chunk per search and duty cycle.
const CHUNK_BYTES: usize = 64 << 10;
const UNREAD_CHUNKS_MAX: usize = 4;

/// Appends an item or an error in the client's format.
pub(crate) type Encode = fn(&mut Vec<u8>, Result<SearchItem, SearchError>);
/// Returns an error if the search must stop.
pub(crate) type StopCheck = Box<dyn Fn() -> Result<(), SearchError> + Send>;
pub type Results = UnboundedReceiver<Chunk>;

/// A part of the result. Dropping it lets the search send another.
pub struct Chunk {
    pub bytes: Vec<u8>,
    pub is_last: bool,
    read: Sender<()>,
}

impl Drop for Chunk {
    fn drop(&mut self) {
        // The search may have finished.
        let _ = self.read.send(());
    }
}

pub struct Outbox {
    /// The output that has not been sent yet.
    pub buffer: Vec<u8>,
    encode: Encode,
    waker: Option<Waker>,
    stop_checks: Vec<StopCheck>,
    stall_timeout: Duration,
    chunks: UnboundedSender<Chunk>,
    reads: (Sender<()>, Receiver<()>),
    unread_count: usize,
    /// The final item, which is sent on drop.
    last: Result<SearchItem, SearchError>,
}

impl Outbox {
    /// Creates an outbox. `waker` wakes the thread that reads the results.
    pub(super) fn new(encode: Encode, waker: Option<Waker>, stall_timeout: Duration) -> (Self, Results) {
        let (chunks, results) = unbounded_channel();
        let outbox = Self {
            buffer: Vec::new(),
            encode,
            waker,
            stop_checks: Vec::new(),
            stall_timeout,
            chunks,
            reads: channel(),
            unread_count: 0,
            last: Err(SearchError::refused("internal", "the search failed unexpectedly; see the engine's log")),
        };
        (outbox, results)
    }

    /// Adds a check that runs before each chunk is sent.
    pub fn stop_if(&mut self, check: StopCheck) {
        self.stop_checks.push(check);
    }

    /// Buffers an event or a row. Sends any other item at once.
    pub fn send(&mut self, item: SearchItem) -> Result<(), SearchError> {
        let may_wait = matches!(item, SearchItem::Event(_) | SearchItem::Row(_));
        (self.encode)(&mut self.buffer, Ok(item));
        if may_wait && self.buffer.len() < CHUNK_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), SearchError> {
        let started = Instant::now();
        loop {
            self.unread_count -= self.reads.1.try_iter().count();
            self.check(started).inspect_err(|_| self.buffer.clear())?;
            if self.unread_count < UNREAD_CHUNKS_MAX {
                self.send_chunk(false);
                return Ok(());
            }
            self.unread_count -= usize::from(self.reads.1.recv_timeout(PROGRESS_INTERVAL).is_ok());
        }
    }

    fn check(&self, waiting_since: Instant) -> Result<(), SearchError> {
        if self.chunks.is_closed() {
            return Err(SearchError::refused("canceled", "the client has disconnected"));
        }
        if self.unread_count >= UNREAD_CHUNKS_MAX && waiting_since.elapsed() >= self.stall_timeout {
            let timeout = self.stall_timeout;
            let message =
                format!("the search was stopped, because its result was not read for {timeout:?} (search.stall_ms)");
            return Err(SearchError::refused("stalled", message));
        }
        self.stop_checks.iter().try_for_each(|check| check())
    }

    fn send_chunk(&mut self, is_last: bool) {
        self.unread_count += 1;
        // If the receiver is gone, the next check fails.
        let _ =
            self.chunks.send(Chunk { bytes: std::mem::take(&mut self.buffer), is_last, read: self.reads.0.clone() });
        self.waker.iter().for_each(Waker::wake);
    }

    /// Sends the remaining output and the final item, without waiting.
    pub(super) fn finish(mut self, last: Result<SearchItem, SearchError>) {
        self.last =
            self.stop_checks.iter().try_for_each(|check| check()).inspect_err(|_| self.buffer.clear()).and(last);
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        (self.encode)(&mut self.buffer, self.last.clone());
        self.send_chunk(true);
    }
}

/// Returns an error in the form in which clients receive it.
pub fn code_and_message(error: SearchError) -> (String, String) {
    match error {
        SearchError::Refused { code, message } => (code, message),
        error => ("internal".to_owned(), error.to_string()),
    }
}
