//! The delivery agent, which reads events from the workers and the log and writes them to subscribers.
//!
//! - **Thread**: a dedicated runner, separate from the data threads, because reading the log may block and because
//!   sending costs more than all earlier stages together. It never waits for a subscriber, a write or another node.
//! - **Input**: batches of live events from the workers of classes that are not logged, log records, and client
//!   requests.
//! - **Output**: frames on the subscribers' sockets.
//! - **Overload**: data that a socket does not accept waits in a bounded buffer. When that is full, live events are
//!   dropped and counted, or the subscriber is disconnected, depending on the subscription's setting. Logged events are
//!   reread from the log later.
//! - **Invariant**: `matched = delivered + dropped + waiting`. Within a subscription, events are delivered in the order
//!   in which they completed or were appended.

mod compiling;
mod memory;
mod opening;
mod permissions;
mod requests;
mod searches;
mod sending;

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle, Idling, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::LogReaders;
use rustix::event::{Timespec, epoll};

use self::compiling::Compiler;
use self::memory::MemoryUse;
use self::opening::Openings;
use super::client::Client;
use super::durable::{DurableSpec, Names};
use super::fan_out::{FanOuts, Rendered};
use super::filter::{FilterBudget, PAUSE};
use super::interest::Interest;
use super::link::{ConnectionKey, Message};
use super::live::LiveConsumer;
use super::reading::{Cursor, Streams};

/// Time allowed for subscribers to read the last events at shutdown.
const CLOSE_TIMEOUT_NS: Nanos = 250_000_000;
/// Time after the last live event for which a spinning agent keeps its CPU.
const SPIN_NS: Nanos = 1_000_000_000;
const POLL_EVENTS_MAX: usize = 128;
/// Maximum number of requests handled per duty cycle.
const CYCLE_REQUESTS: usize = 256;
/// Delay before retrying a write while the TCP agent holds the write lock.
const WRITE_LOCK_RETRY_NS: Nanos = 100_000;
/// Delay before retrying after a disk error.
const DISK_RETRY_NS: Nanos = 100_000_000;

/// The per-connection limits of the delivery agent.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryLimits {
    pub subs_per_connection: usize,
    /// Maximum number of bytes buffered for one socket.
    pub backlog_bytes: usize,
    /// Maximum number of bytes buffered for all sockets together.
    pub all_backlogs_bytes: Option<usize>,
}

impl DeliveryLimits {
    /// Returns the maximum backlog for each of `client_count` sockets.
    fn backlog_bytes_of(&self, client_count: usize) -> usize {
        const BACKLOG_BYTES_MIN: usize = 64 << 10;
        let share_bytes = self.all_backlogs_bytes.map_or(usize::MAX, |all| all / client_count.max(1));
        self.backlog_bytes.min(share_bytes.max(BACKLOG_BYTES_MIN))
    }
}

/// The parameters for creating a [`DeliveryAgent`].
pub struct DeliverySpec {
    pub name: String,
    pub requests: Receiver<Message>,
    pub outlets: Vec<LiveConsumer>,
    pub streams: Streams,
    /// Whether each class is written to the event log.
    pub logged: [bool; 3],
    pub interest: Arc<Interest>,
    pub limits: DeliveryLimits,
    /// The handle that signals to the log writer whether the log has any readers.
    pub readers: Option<LogReaders>,
    pub clock: Clock,
}

pub struct DeliveryAgent {
    spec: DeliverySpec,
    epoll: OwnedFd,
    clients: HashMap<ConnectionKey, Client>,
    fan_outs: FanOuts,
    cursors: HashMap<(ConnectionKey, u32), Cursor>,
    names: Names,
    compiler: Compiler,
    openings: Openings,
    /// The time until which the thread polls for live events. `None` if it always sleeps.
    spin_deadline: Option<Nanos>,
    filter_budget: FilterBudget,
    /// Whether a log reader is waiting because its filter has used up its time budget.
    has_paused_reader: bool,
    searches: searches::ClientSearches,
    /// The connections that have output to write.
    listed: Vec<ConnectionKey>,
    /// Whether a write was deferred because the TCP agent held the write lock.
    waits_for_write_lock: bool,
    /// The earliest time at which to read from the disk again after an error.
    disk_retry_at: Nanos,
    /// Whether a disk error has been logged and reads have not succeeded since.
    disk_fails: bool,
    overflowed: u64,
    /// The serial number of the most recently created subscription.
    serial: u64,
    counters: Counters,
    waiting: Arc<AtomicU64>,
    now: Nanos,
    /// Whether any cursor has more records to read and buffer space for them.
    has_more: bool,
    scratch: Rendered,
    memory: MemoryUse,
    /// Replaces [`CLOSE_TIMEOUT_NS`] once it is set.
    close_timeout: Arc<OnceLock<Duration>>,
    /// Whether any topic is listed as realtime. `None` if other topics can be realtime too.
    has_realtime_topics: Option<Arc<AtomicBool>>,
    is_shutting_down: bool,
}

impl DeliveryAgent {
    pub fn new(spec: DeliverySpec, durable: DurableSpec) -> Result<Self, String> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)
            .map_err(|error| format!("cannot poll subscribers' sockets: {error}"))?;
        Ok(Self {
            names: Names::new(durable, &spec.streams),
            openings: Openings::default(),
            fan_outs: FanOuts::with_round_bytes(spec.limits.round_bytes()),
            spec,
            epoll,
            clients: HashMap::new(),
            cursors: HashMap::new(),
            compiler: Compiler::default(),
            filter_budget: FilterBudget::new(),
            has_paused_reader: false,
            searches: searches::ClientSearches::default(),
            listed: Vec::new(),
            waits_for_write_lock: false,
            disk_retry_at: 0,
            disk_fails: false,
            overflowed: 0,
            serial: 0,
            counters: Counters::default(),
            waiting: Arc::default(),
            now: 0,
            has_more: false,
            spin_deadline: None,
            scratch: Rendered::default(),
            memory: MemoryUse::default(),
            close_timeout: Arc::default(),
            has_realtime_topics: None,
            is_shutting_down: false,
        })
    }

    /// Lets `link` change the time that subscribers have at shutdown.
    pub fn with_close_timeout_of(mut self, link: Option<&super::SubscriptionLink>) -> Self {
        self.close_timeout = link.map(|link| link.close_timeout.clone()).unwrap_or_default();
        self
    }

    /// Refuses subscriptions to only the realtime class while no topic has it.
    pub fn with_realtime_topics(self, has_realtime_topics: Option<Arc<AtomicBool>>) -> Self {
        Self { has_realtime_topics, ..self }
    }

    /// Makes the thread poll while it delivers live events, which saves each of them a wakeup.
    pub fn spinning(self, is_spinning: bool) -> Self {
        Self { spin_deadline: is_spinning.then_some(0), ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the ledger's gauge of frames that are buffered for sockets.
    pub fn waiting_gauge(&self) -> Arc<AtomicU64> {
        self.waiting.clone()
    }

    fn close(&mut self, connection: ConnectionKey) {
        self.cancel_opening(connection);
        self.searches.cancel(connection);
        self.remove_all(connection);
        if let Some(mut client) = self.clients.remove(&connection) {
            self.counters.add(Counter::SUBSCRIPTION_DELIVERED, client.take_delivered());
            self.counters.add(Counter::SUBSCRIPTION_DROPPED_GONE, client.give_up());
            // Remove the socket explicitly, because the TCP agent's duplicate would keep it in the epoll set.
            let _ = epoll::delete(&self.epoll, &client.socket);
        }
    }

    fn list(&mut self, connection: ConnectionKey) {
        if let Some(client) = self.clients.get_mut(&connection).filter(|client| !client.is_listed) {
            client.is_listed = true;
            self.listed.push(connection);
        }
    }

    /// Collects readiness events from epoll.
    fn poll_readiness(&mut self) {
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let none = epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) };
        let mut events = [none; POLL_EVENTS_MAX];
        let Ok(count) = epoll::wait(&self.epoll, &mut events[..], Some(&at_once)) else { return };
        for event in events.iter().take(count) {
            self.list(event.data.u64());
        }
    }

    fn publish_waiting(&self) {
        let waiting = self.clients.values().map(Client::waiting_frames).sum();
        self.waiting.store(waiting, Ordering::Release);
    }
}

impl Wakeups for DeliveryAgent {
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.epoll.as_fd()]
    }

    fn idling(&self, now: Nanos) -> Idling {
        if self.spin_deadline > Some(now) { Idling::Yield } else { Idling::SpinThenBlock }
    }
}

impl Agent for DeliveryAgent {
    fn name(&self) -> &str {
        &self.spec.name
    }

    fn kind(&self) -> AgentKind {
        AgentKind::FileStage
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        // The delivery agent is not on the data path, so it may allocate.
        off_data_path(|| {
            self.limit_memory();
            let mut work = self.take_requests(CYCLE_REQUESTS) + self.advance_openings();
            self.has_paused_reader = false;
            if let Some(readers) = &self.spec.readers {
                readers.set(!self.clients.is_empty());
            }
            if self.clients.is_empty() {
                work += self.step_durable();
                // Discard the live events that were queued for subscribers that have since disconnected.
                return work + self.take_live();
            }
            let live = self.take_live();
            if let Some(deadline) = self.spin_deadline.as_mut().filter(|_| live > 0) {
                *deadline = cycle.now + SPIN_NS;
            }
            work += live;
            let mut read = self.read_tails();
            self.send_fan_outs();
            read += self.step_cursors();
            read += self.step_durable();
            self.has_paused_reader = self.filter_budget.take_paused();
            if self.disk_fails && read > 0 && self.disk_retry_at <= self.now {
                self.disk_works();
            }
            work + read + self.step_searches() + self.flush_clients()
        })
    }

    fn housekeeping(&mut self, _: Nanos) {
        let overflowed = self.spec.outlets.iter().map(LiveConsumer::overflowed).sum();
        self.counters.add(Counter::SUBSCRIPTION_OVERFLOWED, overflowed - self.overflowed);
        self.overflowed = overflowed;
        self.publish_waiting();
        self.counters.flush();
    }

    fn blocking(&self) -> Blocking {
        let is_failing = self.disk_retry_at > self.now;
        if self.has_more || (self.names.has_more() && !is_failing) {
            return Blocking::Forbidden;
        }
        let turn = self.waits_for_write_lock.then_some(self.now + WRITE_LOCK_RETRY_NS);
        let disk = is_failing.then_some(self.disk_retry_at);
        let kept = self.names.due(self.now).map(|due| if is_failing { due.max(self.disk_retry_at) } else { due });
        let filters = self.has_paused_reader.then(|| self.now + PAUSE.as_nanos() as Nanos);
        match turn.into_iter().chain(disk).chain(kept).chain(filters).chain(self.openings.due()).min() {
            Some(due) => Blocking::Until(due),
            None => Blocking::Allowed,
        }
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(self)
    }

    fn close(&mut self) {
        // Deliver the remaining completed events, as far as the sockets accept them.
        let timeout_ns = self.close_timeout.get().map_or(CLOSE_TIMEOUT_NS, |timeout| timeout.as_nanos() as Nanos);
        let deadline = self.spec.clock.now() + timeout_ns;
        loop {
            let now = self.spec.clock.now();
            let work = self.duty_cycle(&Cycle { now, busy: true, is_urgent: false });
            let waits = self.has_more
                || self.has_paused_reader
                || self.clients.values().any(|client| client.waiting_bytes() > 0);
            if now >= deadline || (work == 0 && !waits) {
                break;
            }
            if work == 0 {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.poll_readiness();
        let connections: Vec<ConnectionKey> = self.clients.keys().copied().collect();
        connections.into_iter().for_each(|connection| self.close(connection));
        self.names.close(&self.spec.streams, &self.spec.clock);
        self.publish_waiting();
        self.counters.flush();
    }
}
