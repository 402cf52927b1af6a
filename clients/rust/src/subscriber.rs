//! The TCP subscriber.
//!
//! Each subscription has its own connection, which is read by the thread that consumes the deliveries. So a slow
//! subscriber applies backpressure to the engine. Only a durable or group subscription reads ahead, up to
//! `max_in_flight`. Other threads use a [`Handle`].

mod handle;

use std::cell::Cell;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::borrowed::{Delivered as _, EventMetadata, EventRef, EventSink};
use crate::connection::{Connection, Target};
use crate::endpoint::{Endpoint, Token};
use crate::error::{Error, Failure};
use crate::heartbeat::{CHECK_INTERVAL, FAILOVER_TIMEOUT, Watch};
use crate::logs::LogIds;
use crate::publisher::Options;
use crate::reconnect::{Attempts, random};
use crate::signal::Signal;
use crate::subscribing::Subscribing;
use crate::subscription::Subscription;
use crate::types::{Delivery, Event};

/// Read buffer size, in bytes. A large buffer matters because acks are flushed before each read. With 64 KiB, a durable
/// subscriber is about one sixth slower.
const READ_BYTES: usize = 256 << 10;
/// Interval at which a durable or group subscriber reads although it has buffered events, in nanoseconds.
const POLL_INTERVAL_NS: i64 = 10_000_000;
/// The clock is read for each delivery, and the coarse one is several times faster.
#[cfg(target_os = "linux")]
const POLL_CLOCK: ClockId = ClockId::MonotonicCoarse;
#[cfg(not(target_os = "linux"))]
const POLL_CLOCK: ClockId = ClockId::Monotonic;

/// An iterator over the deliveries of a subscription. It reconnects automatically, and stops after an error or when it
/// is closed.
///
/// ```no_run
/// use eventstream_client::{Delivery, Subscriber, Subscription};
///
/// let mut subscriber = Subscriber::new("127.0.0.1:8081", Subscription::new("orders/#").durable("billing"))?;
/// while let Some(delivery) = subscriber.next() {
///     if let Delivery::Event(event) = delivery? {
///         println!("{}: {} bytes", event.topic, event.payload.len());
///         subscriber.done(&[&event])?;
///     }
/// }
/// # Ok::<(), eventstream_client::Error>(())
/// ```
#[derive(Debug)]
pub struct Subscriber {
    target: Target,
    token: Option<Token>,
    handle: Handle,
    /// The current connection. Only the subscriber's own thread reads from it.
    stream: Option<Arc<Connection>>,
    attempts: Attempts,
    retry_at: Instant,
    /// When the connection was opened or last received data.
    last_read_at: Instant,
    /// Time on [`POLL_CLOCK`] of the next poll. `None` unless the engine can take events back.
    poll_at_ns: Option<i64>,
    buffer: Vec<u8>,
}

/// Controls a subscription from other threads.
#[derive(Clone, Debug)]
pub struct Handle {
    inner: Arc<Inner>,
    /// See [`for_log`](Self::for_log).
    log: Option<Arc<str>>,
}

#[derive(Debug)]
struct Inner {
    shared: Mutex<SubscriberState>,
    /// Signaled when the subscription is closed or acks are waiting to be sent.
    has_changed: Signal,
}

#[derive(Debug)]
struct SubscriberState {
    state: Subscribing,
    stream: Option<Arc<Connection>>,
    is_closed: bool,
    /// Whether the thread that flushes acks is running. It starts when the first ack is delayed for batching.
    has_sender: bool,
}

impl Subscriber {
    /// Subscribes, and blocks until the engine accepts the subscription. The subscriber fails if the engine is ever
    /// unreachable for 30 seconds.
    pub fn new(address: &str, subscription: Subscription) -> Result<Self, Error> {
        Self::with_patience(address, subscription, Options::default().give_up_after)
    }

    /// Like [`new`](Self::new), but fails when the engine is unreachable for `give_up_after`. `None` retries forever.
    pub fn with_patience(
        address: &str,
        subscription: Subscription,
        give_up_after: Option<Duration>,
    ) -> Result<Self, Error> {
        Self::connect(&Endpoint::new(address), subscription, give_up_after)
    }

    /// Subscribes to an endpoint, which can include a token or a client certificate.
    pub fn connect(
        engine: &Endpoint,
        subscription: Subscription,
        give_up_after: Option<Duration>,
    ) -> Result<Self, Error> {
        let (target, token) = engine.checked()?;
        let state = Subscribing::new(subscription)?.with_watch(target.watch());
        let poll_at_ns = state.is_kept_by_engine().then_some(0);
        let shared = Mutex::new(SubscriberState { state, stream: None, is_closed: false, has_sender: false });
        let mut subscriber = Self {
            attempts: Attempts::new(give_up_after, target.backoff_max()),
            target,
            token,
            handle: Handle { inner: Arc::new(Inner { shared, has_changed: Signal::default() }), log: None },
            stream: None,
            retry_at: Instant::now(),
            last_read_at: Instant::now(),
            poll_at_ns,
            buffer: vec![0; READ_BYTES],
        };
        while !subscriber.handle.lock().state.is_granted() {
            subscriber.step(None, &mut None)?;
        }
        Ok(subscriber)
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Acks events on a durable or group subscription, so that the engine does not redeliver them.
    pub fn done(&self, events: &[&Event]) -> Result<(), Error> {
        self.handle.done(events)
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Event, reason: &str) -> Result<(), Error> {
        self.handle.reject(event, reason)
    }

    /// Has the engine deliver an event again after `delay`, which is at most a day. In a group, this uses up one of
    /// `max_deliveries`, and the last one makes the event a dead letter.
    pub fn retry(&self, event: &Event, delay: Duration) -> Result<(), Error> {
        self.handle.retry(event, delay)
    }

    /// Restarts the `ack_wait_ms` timer for events that need more time.
    pub fn working(&self, events: &[&Event]) -> Result<(), Error> {
        self.handle.working(events)
    }

    /// Returns the stream that a durable or group subscription reads, if the engine reported it.
    pub fn stream(&self) -> Option<String> {
        self.handle.lock().state.stream.clone()
    }

    /// Returns the streams that contain topics matching the filter, but are not read by this subscription.
    pub fn left_out(&self) -> Vec<String> {
        self.handle.lock().state.left_out.clone()
    }

    /// Returns the selections from before the edits of the gateway's bridge.
    #[doc(hidden)]
    pub fn bridge_selections(&self) -> serde_json::Value {
        self.handle.lock().state.selections.clone()
    }

    /// Returns the saved position of the gateway's bridge in each stream, or `None` if the engine does not report it.
    #[doc(hidden)]
    pub fn saved_offsets(&self) -> Option<Vec<u64>> {
        self.handle.lock().state.saved_offsets.clone()
    }

    /// Returns the unique id of the event log that the last delivery came from.
    ///
    /// Copies of a data directory have the same id, so use [`log_ids`](Self::log_ids) to identify events. Returns
    /// `None` if the engine has no log.
    pub fn log(&self) -> Option<Arc<str>> {
        self.handle.lock().state.log.clone()
    }

    /// Returns the log ids that apply to the last delivery. The result is the same `Arc` until the subscriber reconnects
    /// or the ids change.
    pub fn log_ids(&self) -> Arc<LogIds> {
        self.handle.lock().state.log_ids().clone()
    }

    /// Returns `false` for an event from another log, or from before a move.
    #[doc(hidden)]
    pub fn is_current(&self, event: &EventMetadata) -> bool {
        self.handle.lock().state.is_current(event)
    }

    /// Returns the next delivery, or `None` if `timeout` expires or the subscription is closed.
    pub fn next_within(&mut self, timeout: Duration) -> Result<Option<Delivery>, Error> {
        self.wait_for_next(Some(timeout))
    }

    /// Waits for one read's worth of deliveries. Lends each event to `each`, which must not use a [`Handle`], and returns
    /// the notices.
    #[doc(hidden)]
    pub fn read_within(
        &mut self,
        timeout: Duration,
        each: &mut dyn FnMut(EventRef<'_>),
    ) -> Result<Vec<Delivery>, Error> {
        let began = Instant::now();
        let mut left = timeout;
        let mut notices = Vec::new();
        let has_events = Cell::new(false);
        let mut sink = |event: EventRef<'_>| {
            has_events.set(true);
            each(event);
        };
        loop {
            while let Some(delivery) = self.next_within(Duration::ZERO)? {
                match &delivery {
                    Delivery::Event(event @ Event { topic, payload, .. }) => {
                        sink(EventRef { topic, payload, metadata: &event.metadata() });
                    }
                    _ => notices.push(delivery),
                }
            }
            if has_events.get() || !notices.is_empty() || left.is_zero() || self.handle.lock().is_closed {
                return Ok(notices);
            }
            self.step(Some(left), &mut Some(&mut sink)).inspect_err(|_| self.handle.close())?;
            left = timeout.saturating_sub(began.elapsed());
        }
    }

    fn wait_for_next(&mut self, timeout: Option<Duration>) -> Result<Option<Delivery>, Error> {
        self.poll().inspect_err(|_| self.handle.close())?;
        // Read the clock lazily, because most deliveries are already buffered.
        let mut began = None;
        loop {
            {
                let mut shared = self.handle.lock();
                if shared.is_closed {
                    return Ok(None);
                }
                if let Some(delivery) = shared.state.next_delivery() {
                    return Ok(Some(delivery));
                }
            }
            let left = timeout.map(|timeout| timeout.saturating_sub(began.get_or_insert_with(Instant::now).elapsed()));
            if left.is_some_and(|left| left.is_zero()) {
                return Ok(None);
            }
            self.step(left, &mut None).inspect_err(|_| self.handle.close())?;
        }
    }

    /// Reads the data that has arrived, if a poll is due. Otherwise, a slow consumer would process all buffered events
    /// before it noticed that the engine had taken them back.
    fn poll(&mut self) -> Result<(), Error> {
        if self.poll_at_ns.is_none_or(|poll_at_ns| poll_clock_ns() < poll_at_ns) {
            return Ok(());
        }
        while self.handle.lock().state.has_deliveries() && self.stream.as_ref().is_some_and(|it| it.is_readable()) {
            // The timeout applies only to an incomplete TLS record.
            self.step(Some(Duration::from_millis(1)), &mut None)?;
        }
        self.postpone_poll();
        Ok(())
    }

    fn postpone_poll(&mut self) {
        self.poll_at_ns = self.poll_at_ns.map(|_| poll_clock_ns() + POLL_INTERVAL_NS);
    }

    /// Waits for data on the connection, or makes a new connection.
    fn step(&mut self, timeout: Option<Duration>, sink: &mut EventSink<'_>) -> Result<(), Error> {
        let stepped = match self.stream.clone() {
            Some(stream) => self.receive(&stream, timeout, sink),
            None => self.open(timeout),
        };
        match stepped {
            Ok(()) => Ok(()),
            Err(Failure::Final(error)) => Err(error),
            Err(Failure::Broken(reason)) => self.lost(reason),
        }
    }

    fn open(&mut self, timeout: Option<Duration>) -> Result<(), Failure> {
        let now = Instant::now();
        self.attempts.begin(now);
        let wait = self.retry_at.saturating_duration_since(now);
        if !wait.is_zero() {
            self.handle.sleep(timeout.map_or(wait, |timeout| timeout.min(wait)));
            return Ok(());
        }
        let token = self.token.as_ref().map(Token::read).transpose().map_err(Failure::Broken)?;
        let stream = Arc::new(self.target.connect()?);
        if self.target.watch() == Watch::SeveralAddresses {
            // A blocked write holds the lock, which would prevent the reader thread from failing over.
            stream.set_write_timeout(Some(FAILOVER_TIMEOUT))?;
        }
        (self.stream, self.last_read_at) = (Some(stream.clone()), Instant::now());
        let mut shared = self.handle.lock();
        if shared.is_closed {
            return Ok(());
        }
        shared.stream = Some(stream);
        shared.state.connection_made(token)?;
        shared.send();
        Ok(())
    }

    fn receive(
        &mut self,
        mut stream: &Connection,
        timeout: Option<Duration>,
        sink: &mut EventSink<'_>,
    ) -> Result<(), Failure> {
        // Flush acks first, because the engine may be waiting for them before it delivers more.
        self.handle.lock().send();
        stream.set_read_timeout(Some(timeout.map_or(CHECK_INTERVAL, |timeout| timeout.min(CHECK_INTERVAL))))?;
        let count = match stream.read(&mut self.buffer) {
            Ok(0) => return Err(Failure::Broken("the engine closed the connection".into())),
            Ok(count) => count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return self.check_silence();
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        self.last_read_at = Instant::now();
        self.postpone_poll();
        let mut shared = self.handle.lock();
        shared.state.receive_into(&self.buffer[..count], sink)?;
        shared.send();
        if shared.state.is_granted() {
            self.attempts.succeeded();
        }
        Ok(())
    }

    fn check_silence(&mut self) -> Result<(), Failure> {
        let shared = self.handle.lock();
        let heartbeats = shared.state.heartbeats();
        let Some(reason) = heartbeats.timed_out(self.last_read_at.elapsed()) else { return Ok(()) };
        if heartbeats.is_probing() {
            self.attempts.postpone();
        }
        Err(Failure::Broken(reason))
    }

    fn lost(&mut self, reason: String) -> Result<(), Error> {
        self.stream = None;
        let mut shared = self.handle.lock();
        shared.stream = None;
        shared.state.connection_lost();
        if shared.is_closed {
            return Ok(());
        }
        let now = Instant::now();
        let delay = self.attempts.next_delay(now, random()).ok_or(Error::Unreachable(reason))?;
        self.retry_at = now + delay;
        Ok(())
    }
}

fn poll_clock_ns() -> i64 {
    let now = clock_gettime(POLL_CLOCK);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

impl Iterator for Subscriber {
    type Item = Result<Delivery, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.wait_for_next(None).transpose()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.handle.close();
    }
}

impl SubscriberState {
    /// Sends pending output while holding the lock. Requests and acks are small enough to fit in the socket buffer.
    fn send(&mut self) {
        let output = self.state.take_output();
        if let Some(stream) = self.stream.as_ref().filter(|_| !output.is_empty()) {
            // For errors other than a timeout, the reader thread detects the broken connection and reports the cause.
            let written = (&**stream).write_all(&output);
            if written.is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }
}
