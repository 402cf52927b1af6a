//! The UDP publisher, which packs events into datagrams and receives no acks.
//!
//! Invariant: a datagram contains whole frames in publish order, and exceeds `datagram_bytes` only if a single frame
//! does. Event ids contain a counter, so a receiver can detect loss.

use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::message::{EventIds, Message};
use crate::publisher::spawn;

/// UDP payload size of a 1500-byte IPv6 packet.
const DATAGRAM_BYTES: usize = 1452;
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Options that control when a [`UdpPublisher`] sends a datagram.
#[derive(Clone, Debug)]
pub struct UdpOptions {
    /// Maximum datagram size, in bytes. A single larger frame is sent in its own datagram.
    pub datagram_bytes: usize,
    /// Maximum time that a frame waits for the datagram to fill up.
    pub linger: Duration,
}

impl Default for UdpOptions {
    fn default() -> Self {
        Self { datagram_bytes: DATAGRAM_BYTES, linger: Duration::from_millis(5) }
    }
}

/// Publishes events over UDP, packing several into each datagram. It can be shared between threads.
///
/// ```
/// use std::net::UdpSocket;
///
/// use eventstream_client::{Message, UdpPublisher};
///
/// let engine = UdpSocket::bind("127.0.0.1:0").unwrap();
/// let publisher = UdpPublisher::new(&engine.local_addr().unwrap().to_string())?;
/// for _ in 0..3 {
///     publisher.publish(Message::new("sensor/temp", "23.5"))?;
/// }
/// publisher.flush()?;
/// let mut datagram = [0; 1500];
/// // Three frames, each with a length, header, id, timestamp, topic and payload.
/// assert_eq!(engine.recv(&mut datagram).unwrap(), 3 * (4 + 3 + 16 + 8 + 11 + 4));
/// # Ok::<(), eventstream_client::Error>(())
/// ```
#[derive(Debug)]
pub struct UdpPublisher {
    shared: Arc<UdpInner>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct UdpInner {
    /// The socket is left unconnected. On a connected socket, a "port unreachable" reply would make the next send fail.
    socket: UdpSocket,
    address: SocketAddr,
    options: UdpOptions,
    packed: Mutex<Packed>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Packed {
    frames: Vec<u8>,
    frame: Vec<u8>,
    ids: EventIds,
    due: Option<Instant>,
    /// An error from a send by the timer thread, to be returned to the next caller.
    failure: Option<Error>,
    is_closed: bool,
}

impl UdpPublisher {
    /// Creates a publisher for an address such as `127.0.0.1:8082`.
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with_options(address, UdpOptions::default())
    }

    pub fn with_options(address: &str, options: UdpOptions) -> Result<Self, Error> {
        if !(1..=DATAGRAM_BYTES_MAX).contains(&options.datagram_bytes) {
            return Err(Error::Usage(format!("datagram_bytes must be between 1 and {DATAGRAM_BYTES_MAX}")));
        }
        let socket_error = |error: std::io::Error| Error::Socket(format!("{address}: {error}"));
        let resolved = address.to_socket_addrs().map_err(socket_error)?.next();
        let resolved = resolved
            .ok_or_else(|| Error::Socket(format!("{address}: the host name did not resolve to any address")))?;
        let socket = UdpSocket::bind(if resolved.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).map_err(socket_error)?;
        let packed = Mutex::new(Packed { frames: Vec::with_capacity(options.datagram_bytes), ..Packed::default() });
        let shared = Arc::new(UdpInner { socket, address: resolved, options, packed, changed: Condvar::new() });
        let thread = spawn("eventstream-udp", shared.clone(), UdpInner::run)?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Adds an event to the current datagram. Drops by the kernel or the network are not reported.
    pub fn publish(&self, message: Message<'_>) -> Result<(), Error> {
        let mut packed = self.shared.lock();
        packed.failure.take().map_or(Ok(()), Err)?;
        let Packed { frame, ids, .. } = &mut *packed;
        frame.clear();
        message.encode(frame, ids, 0)?;
        let frame_bytes = frame.len();
        if frame_bytes > DATAGRAM_BYTES_MAX {
            let message = format!("a frame of {frame_bytes} bytes does not fit in a datagram: publish it over TCP");
            return Err(Error::Usage(message));
        }
        if packed.frames.len() + frame_bytes > self.shared.options.datagram_bytes {
            self.shared.send(&mut packed)?;
        }
        let Packed { frames, frame, due, .. } = &mut *packed;
        frames.extend_from_slice(frame);
        if due.is_none() {
            *due = Some(Instant::now() + self.shared.options.linger);
            self.shared.changed.notify_one();
        }
        Ok(())
    }

    /// Sends the current datagram.
    pub fn flush(&self) -> Result<(), Error> {
        let mut packed = self.shared.lock();
        let sent = self.shared.send(&mut packed);
        packed.failure.take().map_or(sent, Err)
    }
}

impl Drop for UdpPublisher {
    /// Sends the current datagram, and prints an error that no call has returned.
    fn drop(&mut self) {
        if let Err(error) = self.flush() {
            error.report_unseen("the events of a datagram");
        }
        self.shared.lock().is_closed = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl UdpInner {
    fn lock(&self) -> MutexGuard<'_, Packed> {
        self.packed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, packed: &mut Packed) -> Result<(), Error> {
        packed.due = None;
        if packed.frames.is_empty() {
            return Ok(());
        }
        let sent = self.socket.send_to(&packed.frames, self.address);
        packed.frames.clear();
        sent.map(drop).map_err(|error| Error::Socket(format!("{}: {error}", self.address)))
    }

    fn run(&self) {
        let mut packed = self.lock();
        while !packed.is_closed {
            let now = Instant::now();
            if packed.due.is_some_and(|due| due <= now)
                && let Err(error) = self.send(&mut packed)
            {
                packed.failure = Some(error);
            }
            packed = match packed.due {
                None => self.changed.wait(packed).unwrap_or_else(PoisonError::into_inner),
                Some(due) => {
                    let waited = self.changed.wait_timeout(packed, due.saturating_duration_since(now));
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }
}
