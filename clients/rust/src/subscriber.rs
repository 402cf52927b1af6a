//! Subscribes over TCP.
//!
//! Each subscription has its own connection. The thread that takes deliveries reads it, so nothing is read ahead, and the engine notices a
//! slow subscriber. Other threads use a [`Handle`].

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::connection::{Connection, Target};
use crate::endpoint::{Endpoint, Token};
use crate::error::{Error, Failure};
use crate::heartbeat::{CHECK_INTERVAL, FAILOVER_TIMEOUT, Watch};
use crate::publisher::Options;
use crate::reconnect::{Attempts, random};
use crate::signal::Signal;
use crate::subscribing::Subscribing;
use crate::subscription::Subscription;
#[cfg(feature = "tls")]
use crate::tls::Tls;
use crate::types::{Delivery, Event};

/// How long an event that is done may wait for others, to be sent with them.
const GATHER: Duration = Duration::from_millis(1);
/// How long an engine that does not answer can hold up the end of a subscription.
const FINISH: Duration = Duration::from_secs(1);
/// Bytes of one read. The subscriber reports done events before each read, so a durable one is a sixth slower with 64 KiB.
const READ_BYTES: usize = 256 << 10;

/// A subscription, as an iterator over its deliveries. It continues after broken connections, and ends when it is closed or after an error.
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
    /// Read by this thread only.
    stream: Option<Arc<Connection>>,
    attempts: Attempts,
    retry_at: Instant,
    /// When the connection was made, or last had data.
    heard_at: Instant,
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
    shared: Mutex<Shared>,
    /// Signals that it is closed, or that done events wait to be sent.
    has_changed: Signal,
}

#[derive(Debug)]
struct Shared {
    state: Subscribing,
    stream: Option<Arc<Connection>>,
    is_closed: bool,
    /// There is a thread that sends done events in time. It begins with the first event that waits for others.
    has_sender: bool,
}

impl Subscriber {
    /// Subscribes, and returns when the engine has accepted. Gives up after 30 seconds without an engine, now or later.
    pub fn new(address: &str, subscription: Subscription) -> Result<Self, Error> {
        Self::with_patience(address, subscription, Options::default().give_up_after)
    }

    /// The same, but gives up after `give_up_after` without an engine, or never.
    pub fn with_patience(
        address: &str,
        subscription: Subscription,
        give_up_after: Option<Duration>,
    ) -> Result<Self, Error> {
        Self::connect(&Endpoint::new(address), subscription, give_up_after)
    }

    /// The same for an engine that clients show a token or a certificate.
    pub fn connect(
        engine: &Endpoint,
        subscription: Subscription,
        give_up_after: Option<Duration>,
    ) -> Result<Self, Error> {
        let (target, token) = engine.checked()?;
        Self::to(target, token, subscription, give_up_after)
    }

    /// The same for an engine whose TCP port takes TLS clients.
    #[cfg(feature = "tls")]
    pub fn with_tls(
        address: &str,
        subscription: Subscription,
        give_up_after: Option<Duration>,
        tls: Tls,
    ) -> Result<Self, Error> {
        Self::connect(&Endpoint::new(address).tls(tls), subscription, give_up_after)
    }

    fn to(
        target: Target,
        token: Option<Token>,
        subscription: Subscription,
        give_up_after: Option<Duration>,
    ) -> Result<Self, Error> {
        let state = Subscribing::new(subscription)?.with_watch(target.watch());
        let shared = Mutex::new(Shared { state, stream: None, is_closed: false, has_sender: false });
        let mut subscriber = Self {
            attempts: Attempts::new(give_up_after, target.longest_delay()),
            target,
            token,
            handle: Handle { inner: Arc::new(Inner { shared, has_changed: Signal::default() }), log: None },
            stream: None,
            retry_at: Instant::now(),
            heard_at: Instant::now(),
            buffer: vec![0; READ_BYTES],
        };
        while !subscriber.handle.lock().state.is_granted() {
            subscriber.step(None)?;
        }
        Ok(subscriber)
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Marks events of a durable or group subscription as done, so that the engine does not deliver them again.
    pub fn done(&self, events: &[&Event]) -> Result<(), Error> {
        self.handle.done(events)
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Event, reason: &str) -> Result<(), Error> {
        self.handle.reject(event, reason)
    }

    /// Restarts `ack_wait_ms` for events that take longer.
    pub fn working(&self, events: &[&Event]) -> Result<(), Error> {
        self.handle.working(events)
    }

    /// The stream of the event log that a durable or group subscription reads, if the engine names it.
    pub fn stream(&self) -> Option<String> {
        self.handle.lock().state.streams().0.clone()
    }

    /// Streams with topics of the filter that a durable or group subscription does not read.
    pub fn left_out(&self) -> Vec<String> {
        self.handle.lock().state.streams().1.clone()
    }

    /// The identity of the event log that the last delivery is from. Together with stream, epoch and offset it names one event among those
    /// of all engines. `None`: the engine keeps no log, or is older.
    pub fn log(&self) -> Option<Arc<str>> {
        self.handle.lock().state.log()
    }

    /// The next delivery. `None` if there is none within `patience`, or if the subscription is closed.
    pub fn next_within(&mut self, patience: Duration) -> Result<Option<Delivery>, Error> {
        self.wait_for_next(Some(patience))
    }

    fn wait_for_next(&mut self, patience: Option<Duration>) -> Result<Option<Delivery>, Error> {
        // Most deliveries are there already, and need no clock.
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
            let left =
                patience.map(|patience| patience.saturating_sub(began.get_or_insert_with(Instant::now).elapsed()));
            if left.is_some_and(|left| left.is_zero()) {
                return Ok(None);
            }
            if let Err(error) = self.step(left) {
                self.handle.close();
                return Err(error);
            }
        }
    }

    /// Waits for data on the connection, or makes a new connection.
    fn step(&mut self, patience: Option<Duration>) -> Result<(), Error> {
        let stepped = match self.stream.clone() {
            Some(stream) => self.receive(&stream, patience),
            None => self.open(patience),
        };
        match stepped {
            Ok(()) => Ok(()),
            Err(Failure::Final(error)) => Err(error),
            Err(Failure::Broken(reason)) => self.lost(reason),
        }
    }

    fn open(&mut self, patience: Option<Duration>) -> Result<(), Failure> {
        let now = Instant::now();
        self.attempts.begin(now);
        let wait = self.retry_at.saturating_duration_since(now);
        if !wait.is_zero() {
            self.handle.sleep(patience.map_or(wait, |patience| patience.min(wait)));
            return Ok(());
        }
        let token = self.token.as_ref().map(Token::read).transpose().map_err(Failure::Broken)?;
        let stream = Arc::new(self.target.connect()?);
        if self.target.watch() == Watch::SeveralAddresses {
            // A write that blocks holds the lock, and would keep the reading thread from failing over.
            stream.set_write_timeout(Some(FAILOVER_TIMEOUT))?;
        }
        (self.stream, self.heard_at) = (Some(stream.clone()), Instant::now());
        let mut shared = self.handle.lock();
        if shared.is_closed {
            return Ok(());
        }
        shared.stream = Some(stream);
        shared.state.connection_made(token)?;
        shared.send();
        Ok(())
    }

    fn receive(&mut self, mut stream: &Connection, patience: Option<Duration>) -> Result<(), Failure> {
        // The engine may deliver more only when it knows what is done.
        self.handle.lock().send();
        stream.set_read_timeout(Some(patience.map_or(CHECK_INTERVAL, |patience| patience.min(CHECK_INTERVAL))))?;
        let count = match stream.read(&mut self.buffer) {
            Ok(0) => return Err(Failure::Broken("the engine closed the connection".into())),
            Ok(count) => count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return self.check_silence();
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        self.heard_at = Instant::now();
        let mut shared = self.handle.lock();
        shared.state.receive(&self.buffer[..count])?;
        shared.send();
        if shared.state.is_granted() {
            self.attempts.succeeded();
        }
        Ok(())
    }

    fn check_silence(&mut self) -> Result<(), Failure> {
        let shared = self.handle.lock();
        let heartbeats = shared.state.heartbeats();
        let Some(reason) = heartbeats.timed_out(self.heard_at.elapsed()) else { return Ok(()) };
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

impl Handle {
    /// Returns a handle for events from `log`, as [`Subscriber::log`] named it at their delivery. Its `done`, `reject` and `working` do
    /// nothing while the subscription reads another log, where the same offsets belong to other events.
    ///
    /// Use it if you hold events while you take further deliveries: a reconnect can lead to a replaced data directory or another node.
    pub fn for_log(&self, log: Arc<str>) -> Self {
        Self { inner: self.inner.clone(), log: Some(log) }
    }

    /// Marks events of a durable or group subscription as done, so that the engine does not deliver them again.
    pub fn done(&self, events: &[&Event]) -> Result<(), Error> {
        let Some(mut shared) = self.lock_in_log() else { return Ok(()) };
        shared.state.done(events)?;
        if shared.state.has_gathered_enough() || !self.has_sender(&mut shared) {
            shared.send();
        } else {
            self.inner.has_changed.wake(shared);
        }
        Ok(())
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Event, reason: &str) -> Result<(), Error> {
        let Some(mut shared) = self.lock_in_log() else { return Ok(()) };
        shared.state.reject(event, reason)?;
        shared.send();
        Ok(())
    }

    /// Restarts `ack_wait_ms` for events that take longer.
    pub fn working(&self, events: &[&Event]) -> Result<(), Error> {
        let Some(mut shared) = self.lock_in_log() else { return Ok(()) };
        shared.state.working(events)?;
        shared.send();
        Ok(())
    }

    /// Whether there is a connection over which the engine delivers. Without one the subscription waits for the engine.
    pub fn is_subscribed(&self) -> bool {
        self.lock().state.is_granted()
    }

    /// Ends the subscription, also while another thread iterates over it. A durable one keeps its position.
    pub fn close(&self) {
        let mut shared = self.lock();
        shared.is_closed = true;
        let (stream, last) = (shared.stream.take(), shared.state.take_output());
        let is_kept_by_engine = shared.state.is_kept_by_engine();
        self.inner.has_changed.wake(shared);
        if let Some(stream) = stream {
            if is_kept_by_engine {
                // An engine that does not hear of the last events that are done delivers them again.
                let _ = finish(&stream, &last);
            }
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Whether a thread sends done events in time; starts it if there is none.
    fn has_sender(&self, shared: &mut Shared) -> bool {
        if !shared.has_sender {
            let handle = self.clone();
            let sender = thread::Builder::new().name("eventstream-done".into());
            shared.has_sender = sender.spawn(move || handle.send_in_time()).is_ok();
        }
        shared.has_sender
    }

    /// Sends done events that neither others nor the next read have taken along.
    fn send_in_time(&self) {
        loop {
            let is_idle = |shared: &Shared| !shared.is_closed && !shared.state.gathers();
            if self.inner.has_changed.wait_while(self.lock(), is_idle).is_closed {
                return;
            }
            thread::sleep(GATHER);
            self.lock().send();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.inner.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if this handle is for another log than the subscription reads.
    fn lock_in_log(&self) -> Option<MutexGuard<'_, Shared>> {
        Some(self.lock()).filter(|shared| self.log.as_ref().is_none_or(|log| shared.state.reads(log)))
    }

    fn sleep(&self, duration: Duration) {
        drop(self.inner.has_changed.wait_while_for(self.lock(), duration, |shared| !shared.is_closed));
    }
}

/// Sends the last bytes, and lets the engine end the connection. One that is closed with unread deliveries is reset, and the engine can lose
/// what it has not read.
fn finish(mut stream: &Connection, last: &[u8]) -> std::io::Result<()> {
    let deadline = Instant::now() + FINISH;
    stream.set_write_timeout(Some(FINISH))?;
    stream.write_all(last)?;
    stream.shutdown(Shutdown::Write)?;
    let mut unread = vec![0; READ_BYTES];
    while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut unread) {
            Ok(0) => break,
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl Shared {
    /// Sends under the lock. Requests and done records are few enough to fit into the socket's buffer.
    fn send(&mut self) {
        let output = self.state.take_output();
        if let Some(stream) = self.stream.as_ref().filter(|_| !output.is_empty()) {
            // After any other error, the reading thread finds out why the connection broke.
            let written = (&**stream).write_all(&output);
            if written.is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        }
    }
}
