//! The TCP publisher.
//!
//! One thread connects on demand and writes frames. A second thread reads responses while the connection is open.
//! Callers queue frames under a lock that is never held during socket I/O. A caller that publishes one event at a time
//! writes it itself, which saves a thread switch.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::connection::{Connection, Target};
use crate::endpoint::{Endpoint, Token};
use crate::error::{Error, Failure};
use crate::heartbeat::{CHECK_INTERVAL, UNAVAILABLE};
use crate::message::{EventIds, Message};
use crate::own_engine::StallWatch;
use crate::publishing::Publishing;
use crate::receipt::{Receipt, Receipts};
use crate::reconnect::{Attempts, random};
use crate::signal::Signal;
use crate::wire::FLAG_ACK;

const READ_BYTES: usize = 1 << 16;
/// Size of a write that never blocks on an idle connection.
const DIRECT_BYTES_MAX: usize = 4096;
/// How long a dropped publisher waits without any ack, unless `give_up_after` is longer.
const DROP_TIMEOUT: Duration = Duration::from_secs(30);

/// Options for a [`Publisher`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum number of unacknowledged events. [`Publisher::publish`] blocks when the limit is reached.
    pub max_outstanding: usize,
    /// How long to retry connecting before pending events fail with [`Error::Unreachable`], and to resend a lost event
    /// before it fails with [`Error::Lost`]. `None` retries forever.
    pub give_up_after: Option<Duration>,
}

impl Default for Options {
    fn default() -> Self {
        Self { max_outstanding: 1024, give_up_after: Some(Duration::from_secs(30)) }
    }
}

/// Publishes events and receives an acknowledgement for each. A publisher can be shared between threads.
///
/// If the connection is lost, the publisher reconnects and resends unacknowledged events with the same ids, so an
/// engine with deduplication enabled processes each event once. It also resends the events that the engine reports
/// as lost.
///
/// A failed event's receipt returns the error. If the program does not look at it, [`flush`](Self::flush) or
/// [`close`](Self::close) returns the error. Dropping the publisher blocks while acknowledgements arrive, and prints
/// the remaining failures to stderr.
///
/// ```no_run
/// use eventstream_client::{Message, Publisher, Status};
///
/// let publisher = Publisher::new("127.0.0.1:8081")?;
/// let receipts: Vec<_> = (0..1000)
///     .map(|number: u32| publisher.publish(Message::new("orders/new", &number.to_be_bytes())))
///     .collect::<Result<_, _>>()?;
/// for receipt in receipts {
///     assert_eq!(receipt.wait()?.status, Status::Durable);
/// }
/// # Ok::<(), eventstream_client::Error>(())
/// ```
#[derive(Debug)]
pub struct Publisher {
    shared: Arc<PublisherInner>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct PublisherInner {
    target: Target,
    token: Option<Token>,
    options: Options,
    state: Mutex<State>,
    /// Signals that there is something to send, or that the publisher is closed.
    has_work: Signal,
    /// Signaled when events are acknowledged or fail.
    has_capacity: Signal,
    /// Signaled when no events are outstanding.
    is_settled: Signal,
    watch: Arc<StallWatch>,
}

#[derive(Debug, Default)]
struct State {
    publishing: Publishing,
    ids: EventIds,
    receipts: Receipts,
    is_closed: bool,
    /// The current connection, kept here so that dropping the publisher can shut it down.
    stream: Option<Arc<Connection>>,
    /// The failure that closed the current connection.
    failure: Option<Failure>,
    /// Whether the current connection was closed because the engine did not reply to the greeting.
    is_unanswered: bool,
    /// Whether a thread is writing to the connection.
    is_writing: bool,
    /// Whether no other event was outstanding when the latest one was published.
    was_alone: bool,
    /// The output of the latest write, kept for reuse.
    written: Vec<u8>,
}

impl Publisher {
    /// Creates a publisher for an address such as `127.0.0.1:8081`. The connection is opened when the first event is
    /// published.
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with_options(address, Options::default())
    }

    pub fn with_options(address: &str, options: Options) -> Result<Self, Error> {
        Self::connect(&Endpoint::new(address), options)
    }

    /// Creates a publisher for an endpoint, which can include a token or a client certificate.
    pub fn connect(engine: &Endpoint, options: Options) -> Result<Self, Error> {
        let (target, token) = engine.checked()?;
        Self::to(target, token, options)
    }

    /// Creates a publisher for an engine in this process. For each connection, `connect` must give the engine one end
    /// of a socket pair and return the other.
    pub fn within_process(
        connect: impl Fn() -> std::io::Result<UnixStream> + Send + Sync + 'static,
        options: Options,
    ) -> Result<Self, Error> {
        Self::to(Target::Local(Arc::new(connect)), None, options)
    }

    fn to(target: Target, token: Option<Token>, options: Options) -> Result<Self, Error> {
        if options.max_outstanding == 0 {
            return Err(Error::Usage("max_outstanding must be at least 1".into()));
        }
        let watch = Arc::new(StallWatch::new(target.addresses().cloned()));
        let publishing = Publishing::new(target.watch(), options.give_up_after);
        let state = State { publishing, receipts: Receipts::new(watch.clone()), ..State::default() };
        let shared = Arc::new(PublisherInner {
            target,
            token,
            options,
            state: Mutex::new(state),
            has_work: Signal::default(),
            has_capacity: Signal::default(),
            is_settled: Signal::default(),
            watch,
        });
        let thread = spawn("eventstream-publisher", shared.clone(), PublisherInner::run)?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Leaves all failures to a caller that passes each result on. A lost or forbidden event is then an acknowledgement
    /// with the status `Lost`, only receipts return errors, and dropping the publisher does not wait.
    #[doc(hidden)]
    pub fn relaying(self) -> Self {
        self.shared.lock().publishing.is_relaying = true;
        self
    }

    /// Publishes an event and returns a receipt for its acknowledgement. Blocks only if `max_outstanding` events are
    /// unacknowledged.
    pub fn publish(&self, message: Message<'_>) -> Result<Receipt, Error> {
        let PublisherInner { options, has_capacity, has_work, .. } = &*self.shared;
        let mut state =
            self.shared.wait(has_capacity, |state| state.publishing.outstanding() >= options.max_outstanding)?;
        let mut frame = state.publishing.spare_buffer();
        let id = message.encode(&mut frame, &mut state.ids, FLAG_ACK)?;
        let (settler, receipt) = state.receipts.issue(id);
        let is_alone = state.publishing.outstanding() == 0;
        // The first event of a batch is alone too, but must share a write, and thus a sync, with the others.
        let is_direct =
            std::mem::replace(&mut state.was_alone, is_alone) && is_alone && frame.len() <= DIRECT_BYTES_MAX;
        state.publishing.publish(id, frame, settler);
        if let Some(stream) = (is_direct && !state.is_writing).then(|| state.stream.clone()).flatten() {
            (state, _) = self.shared.write_output(state, &stream);
        }
        if state.publishing.has_output() || state.stream.is_none() {
            has_work.wake(state);
        }
        Ok(receipt)
    }

    /// Blocks until every event has been acknowledged or has failed. Returns the first failure since the last call
    /// that no receipt has returned.
    pub fn flush(&self) -> Result<(), Error> {
        let mut state = self.shared.wait(&self.shared.is_settled, |state| state.publishing.outstanding() > 0)?;
        state.publishing.unseen.take().map_or(Ok(()), |(error, _)| Err(error))
    }

    /// Like [`flush`](Self::flush), but also closes the connection.
    pub fn close(self) -> Result<(), Error> {
        self.flush()
    }

    /// Like [`close`](Self::close), but events that are unacknowledged after `timeout` fail with [`Error::Closed`].
    pub fn close_within(mut self, timeout: Duration) -> Result<(), Error> {
        let is_busy = |state: &State| state.publishing.outstanding() > 0;
        drop(self.shared.is_settled.wait_while_for(self.shared.lock(), timeout, is_busy));
        self.stop().map_or(Ok(()), |(error, _)| Err(error))
    }

    /// Closes the connection at once. Returns the first unseen failure, and their number.
    fn stop(&mut self) -> Option<(Error, u64)> {
        let mut state = self.shared.lock();
        state.is_closed = true;
        let stream = state.stream.take();
        self.shared.has_work.wake(state);
        if let Some(stream) = stream {
            let _ = stream.shutdown(Shutdown::Both);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        self.shared.lock().publishing.unseen.take()
    }

    /// Returns the number of events that have been neither acknowledged nor failed.
    pub fn outstanding(&self) -> usize {
        self.shared.lock().publishing.outstanding()
    }

    /// Returns the number of events that may have been processed twice despite deduplication. An event is counted if it
    /// was resent on a new connection and the engine acknowledged it as new after the deduplication window
    /// (`dedup.window_ms`) had expired, or if it was resent because the engine had forgotten its outcome.
    pub fn late_resends(&self) -> u64 {
        self.shared.lock().publishing.late_resends()
    }
}

/// Starts a publisher's background thread.
pub(crate) fn spawn<T: Send + Sync + 'static>(
    name: &str,
    shared: Arc<T>,
    run: fn(&T),
) -> Result<JoinHandle<()>, Error> {
    let started = thread::Builder::new().name(name.to_owned()).spawn(move || run(&shared));
    started.map_err(|error| Error::Socket(format!("cannot start the publisher's thread: {error}")))
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.shared.wait_while_acks_arrive();
        if let Some((error, count)) = self.stop() {
            error.report_unseen(format_args!("{count} of the published events"));
        }
    }
}

impl PublisherInner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks while `condition` holds. Fails if the publisher is closed.
    fn wait(&self, signal: &Signal, condition: impl Fn(&State) -> bool) -> Result<MutexGuard<'_, State>, Error> {
        let state = self.watch.wait_while(signal, self.lock(), |state| condition(state) && !state.is_closed)?;
        if state.is_closed { Err(Error::Closed) } else { Ok(state) }
    }

    /// Waits for the outstanding events, but not forever, because a destructor cannot be given a timeout.
    fn wait_while_acks_arrive(&self) {
        let mut state = self.lock();
        let mut previous_count = usize::MAX;
        while !state.publishing.is_relaying && (1..previous_count).contains(&state.publishing.outstanding()) {
            previous_count = state.publishing.outstanding();
            let longest = self.options.give_up_after.unwrap_or_default().max(DROP_TIMEOUT);
            let timeout = self.watch.own_thread_timeout().unwrap_or(longest);
            state = self.is_settled.wait_while_for(state, timeout, |state| state.publishing.outstanding() > 0);
        }
    }

    fn run(&self) {
        let mut attempts = Attempts::new(self.options.give_up_after, self.target.backoff_max());
        while self.wait_for_work() {
            attempts.begin(Instant::now());
            match self.serve(&mut attempts) {
                Ok(()) => {}
                Err(Failure::Broken(reason)) => self.retry(&mut attempts, reason),
                Err(Failure::Final(error)) => {
                    self.fail(&error);
                    attempts.succeeded();
                }
            }
        }
        self.fail(&Error::Closed);
    }

    /// Blocks until there are events to publish. Returns false if the publisher is closed.
    fn wait_for_work(&self) -> bool {
        let is_idle = |state: &State| !state.is_closed && state.publishing.outstanding() == 0;
        !self.has_work.wait_while(self.lock(), is_idle).is_closed
    }

    /// Opens a connection and runs it until it fails or the publisher is closed.
    fn serve(&self, attempts: &mut Attempts) -> Result<(), Failure> {
        let token = self.token.as_ref().map(Token::read).transpose().map_err(Failure::Broken)?;
        let stream = Arc::new(self.target.connect()?);
        stream.set_read_timeout(Some(CHECK_INTERVAL))?;
        {
            let mut state = self.lock();
            state.publishing.connection_made(token)?;
            state.failure = None;
            state.stream = Some(stream.clone());
        }
        let served = thread::scope(|scope| {
            scope.spawn(|| self.read(&stream));
            let written = self.write(&stream);
            let _ = stream.shutdown(Shutdown::Both);
            written
        });
        let mut state = self.lock();
        if std::mem::take(&mut state.is_unanswered) || state.publishing.is_searching() {
            attempts.postpone();
        } else if state.publishing.is_greeted() {
            attempts.succeeded();
        }
        if served.is_err() {
            stream.discard_unsent();
        }
        let served = served.map_err(|failure| failure.or_close_reason(state.publishing.close_reason()));
        state.publishing.connection_lost();
        state.stream = None;
        served
    }

    fn write(&self, stream: &Connection) -> Result<(), Failure> {
        let (mut state, mut can_write) = (self.lock(), true);
        loop {
            let resend_at = state.publishing.resend_at();
            let has_turn = |state: &State| can_write && !state.is_writing && state.publishing.has_output();
            let is_idle = |state: &State| {
                !state.is_closed
                    && state.failure.is_none()
                    && !has_turn(state)
                    && state.publishing.resend_at() == resend_at
            };
            state = match resend_at {
                Some(at) => self.has_work.wait_while_for(state, at.saturating_duration_since(Instant::now()), is_idle),
                None => self.has_work.wait_while(state, is_idle),
            };
            if let Some(failure) = state.failure.take() {
                return Err(failure);
            }
            if state.is_closed {
                return Ok(());
            }
            if state.publishing.resend_at().is_some_and(|at| at <= Instant::now()) {
                state.publishing.resend_lost();
            }
            if has_turn(&state) {
                (state, can_write) = self.write_output(state, stream);
            }
        }
    }

    /// Writes the queued frames, and releases the lock meanwhile. Also returns whether that succeeded. If not, the reader
    /// thread detects the broken connection and reports the cause.
    fn write_output<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        mut stream: &Connection,
    ) -> (MutexGuard<'a, State>, bool) {
        let mut output = std::mem::take(&mut state.written);
        state.publishing.take_output(&mut output);
        state.is_writing = true;
        drop(state);
        let has_written = stream.write_all(&output).is_ok();
        state = self.lock();
        (state.is_writing, state.written) = (false, output);
        (state, has_written)
    }

    fn read(&self, stream: &Connection) {
        let failure = self.read_until_failure(stream);
        let mut state = self.lock();
        state.failure = Some(failure);
        self.has_work.wake(state);
        // Unblock the writer thread, which may be stuck if the engine has stopped reading.
        let _ = stream.shutdown(Shutdown::Both);
    }

    fn read_until_failure(&self, mut stream: &Connection) -> Failure {
        let (mut buffer, mut last_read_at) = (vec![0; READ_BYTES], Instant::now());
        loop {
            let count = match stream.read(&mut buffer) {
                Ok(0) => return Failure::Broken("the engine closed the connection".into()),
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    let mut state = self.lock();
                    let Some(reason) = state.publishing.heartbeats().timed_out(last_read_at.elapsed()) else {
                        continue;
                    };
                    state.is_unanswered = state.publishing.heartbeats().is_probing();
                    return Failure::Broken(reason);
                }
                Err(error) => return error.into(),
            };
            last_read_at = Instant::now();
            let mut state = self.lock();
            let had_output = state.publishing.has_output();
            let outstanding = state.publishing.outstanding();
            let received = state.publishing.receive(&buffer[..count]);
            self.watch.count_acknowledged(outstanding.saturating_sub(state.publishing.outstanding()));
            let has_work = (!had_output && state.publishing.has_output()) || state.publishing.resend_at().is_some();
            let is_searching = state.publishing.is_searching();
            self.wake_waiters(state);
            if has_work {
                self.has_work.wake(self.lock());
            }
            if let Err(error) = received {
                return error.into();
            }
            if is_searching {
                return Failure::Broken(UNAVAILABLE.into());
            }
        }
    }

    fn retry(&self, attempts: &mut Attempts, reason: String) {
        let state = self.lock();
        if state.publishing.outstanding() == 0 {
            return attempts.succeeded();
        }
        if let Some(delay) = attempts.next_delay(Instant::now(), random()) {
            drop(self.has_work.wait_while_for(state, delay, |state| !state.is_closed));
            return;
        }
        drop(state);
        self.fail(&Error::Unreachable(reason));
        attempts.succeeded();
    }

    fn fail(&self, error: &Error) {
        let mut state = self.lock();
        state.publishing.fail_all(error);
        self.wake_waiters(state);
    }

    /// Wakes threads that wait for events to be acknowledged or to fail.
    fn wake_waiters(&self, state: MutexGuard<'_, State>) {
        let is_settled = state.publishing.outstanding() == 0;
        self.has_capacity.wake(state);
        if is_settled {
            self.is_settled.wake(self.lock());
        }
    }
}
