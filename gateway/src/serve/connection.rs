//! Per-connection state: the slot in `limits.connections`, memory accounting for partial WebSocket messages, and
//! lingering close.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use super::body::{BODY_TIMEOUT, UNCOUNTED_BYTES};
use super::engine::connector::Stream;
use super::memory::{Allowance, Share};
use crate::sync::lock;

/// How long to keep reading and discarding a rejected body before closing the socket.
const LINGER: Duration = Duration::from_secs(5);
/// Size of a WebSocket control frame's header and mask, in bytes.
const CONTROL_HEAD_BYTES: usize = 6;

/// State shared between a connection's socket and its requests, which hold it as an extension.
pub struct Connection {
    _slot: OwnedSemaphorePermit,
    // All accesses are Relaxed, because the flags do not synchronize other data.
    has_request: AtomicBool,
    has_unread_input: AtomicBool,
    /// Set when the connection is upgraded to a WebSocket.
    unfinished: OnceLock<Mutex<Unfinished>>,
}

/// Accounting for the bytes that a WebSocket has read since its last complete message.
struct Unfinished {
    bytes: usize,
    share: Share,
    counted_since: Option<Instant>,
}

impl Connection {
    pub fn new(slot: OwnedSemaphorePermit) -> Arc<Self> {
        Arc::new(Self {
            _slot: slot,
            has_request: false.into(),
            has_unread_input: false.into(),
            unfinished: OnceLock::new(),
        })
    }

    pub fn note_request(&self) {
        self.has_request.store(true, Ordering::Relaxed);
    }

    pub fn has_request(&self) -> bool {
        self.has_request.load(Ordering::Relaxed)
    }

    /// Records whether the caller may still be sending data. Closing the socket at that point would reset the
    /// connection before the caller could read the error response.
    pub fn set_unread_input(&self, has_unread_input: bool) {
        self.has_unread_input.store(has_unread_input, Ordering::Relaxed);
    }

    /// Starts charging received bytes to `memory`. Reads fail with [`io::ErrorKind::OutOfMemory`] when it is exhausted.
    pub fn count_messages(&self, memory: Allowance) {
        self.unfinished.get_or_init(|| {
            Unfinished { bytes: 0, share: Share::new(memory, UNCOUNTED_BYTES), counted_since: None }.into()
        });
    }

    fn unfinished(&self) -> Option<MutexGuard<'_, Unfinished>> {
        self.unfinished.get().map(|unfinished| lock(unfinished))
    }

    /// Releases the memory reserved for a message once it is complete or has been abandoned.
    pub fn end_message(&self) {
        if let Some(mut unfinished) = self.unfinished() {
            (unfinished.bytes, unfinished.counted_since) = (0, None);
            unfinished.share.release();
        }
    }

    /// Excludes a ping or pong frame from the current message's byte count. Such frames may arrive between the
    /// fragments of a message.
    pub fn end_control_frame(&self, payload_bytes: usize) {
        if let Some(mut unfinished) = self.unfinished() {
            unfinished.bytes = unfinished.bytes.saturating_sub(CONTROL_HEAD_BYTES + payload_bytes);
        }
    }

    /// Returns whether a partial message has held memory for longer than the body timeout.
    pub fn is_message_late(&self) -> bool {
        self.unfinished()
            .and_then(|unfinished| unfinished.counted_since)
            .is_some_and(|since| since.elapsed() >= BODY_TIMEOUT)
    }

    fn note_read(&self, bytes: usize) -> io::Result<()> {
        let Some(mut unfinished) = self.unfinished() else { return Ok(()) };
        let total = unfinished.bytes + bytes;
        unfinished.bytes = total;
        if total > UNCOUNTED_BYTES {
            unfinished.counted_since.get_or_insert_with(Instant::now);
        }
        unfinished.share.cover(total).map_err(|problem| io::Error::new(io::ErrorKind::OutOfMemory, problem.message))
    }
}

/// A client socket, wrapping the TLS stream if there is one.
pub struct Socket {
    pub stream: Box<dyn Stream>,
    pub connection: Arc<Connection>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        let has_unread_input = self.connection.has_unread_input.load(Ordering::Relaxed);
        let Some(runtime) = has_unread_input.then(tokio::runtime::Handle::try_current).and_then(Result::ok) else {
            return;
        };
        let mut stream = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        let connection = self.connection.clone();
        runtime.spawn(async move {
            let _ = tokio::time::timeout(LINGER, async {
                stream.shutdown().await?;
                tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
            })
            .await;
            drop(connection);
        });
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        Poll::Ready(
            self.connection.note_read(buffer.filled().len() - before).inspect_err(|_| buffer.set_filled(before)),
        )
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
