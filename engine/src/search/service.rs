//! Runs the searches of an engine, each on a thread of its own.
//!
//! The delivery agent calls [`Searches::start`], which therefore takes no lock that a low-priority thread could hold.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use eventstream_client::{Search, SearchEnd, SearchError, SearchItem, SearchProgress};

use super::catalog::{Catalog, Stream};
use super::execution::PROGRESS_INTERVAL;
use super::outbox::{Encode, Outbox, Results};
use super::plan::{Limits, Plan};
use crate::config::{self, Config};
use crate::metrics::{Counter, CounterBlock, Counters};
use crate::runtime::threads::{self, ThreadWork};
use crate::runtime::waker::Waker;
use crate::runtime::{State, StateCell};
use crate::storage::TopicFilter;

/// The nice value of a search. It gets about 1 % of a CPU that a data thread wants, and 10 % beside an ordinary thread.
/// At 19, a search would hardly advance during the flood that it is meant to explain.
const NICENESS: i32 = 10;
/// Maximum number of threads beyond `search.concurrent`: searches that wait, and live views of the web page.
const WAITING_MAX: usize = 64;
/// Maximum number of searches that one user may have waiting.
const USER_WAITING_MAX: usize = WAITING_MAX / 4;

/// Gives the calling thread the CPU priority of a search.
pub fn lower_priority() {
    // On Linux, pid 0 is the calling thread. The call fails only if its priority is even lower.
    let _ = rustix::process::setpriority_process(None, NICENESS);
}

/// A search that the client is allowed to run.
pub(crate) struct Job {
    pub search: Search,
    /// The topics to search: the search's filter, or the parts of it that the user may read.
    pub topics: Vec<TopicFilter>,
    /// The user's name, if the engine has users.
    pub user: Option<String>,
}

pub(crate) struct Searches {
    catalog: ArcSwap<Catalog>,
    settings: config::Search,
    cpus: Vec<u32>,
    state: StateCell,
    thread_count: AtomicUsize,
    queue: Mutex<Queue>,
    slot_freed: Condvar,
    counters: Mutex<Counters>,
}

/// The users of the searches that are running and waiting.
#[derive(Default)]
struct Queue {
    running: Vec<Option<String>>,
    waiting: Vec<Option<String>>,
}

/// An entry in the queue, which is removed on drop.
struct Ticket<'a> {
    searches: &'a Searches,
    user: Option<String>,
    is_running: bool,
}

/// Counts a thread until it is dropped.
struct ThreadSlot(Arc<Searches>);

impl Drop for ThreadSlot {
    fn drop(&mut self) {
        self.0.thread_count.fetch_sub(1, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn busy() -> SearchError {
    SearchError::refused("busy", "too many searches are waiting (search.concurrent); try again later")
}

impl Searches {
    /// Creates the service. `streams` is empty if there is no event log. Searches run on `cpus`.
    pub fn new(streams: Vec<Stream>, config: &Config, cpus: Vec<u32>, state: StateCell) -> Arc<Self> {
        Arc::new(Self {
            catalog: ArcSwap::from_pointee(Catalog::new(streams, config)),
            settings: config.search.clone(),
            cpus,
            state,
            thread_count: AtomicUsize::new(0),
            queue: Mutex::default(),
            slot_freed: Condvar::new(),
            counters: Mutex::default(),
        })
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        lock(&self.counters).block()
    }

    pub fn limits(&self) -> Limits {
        Limits { memory_bytes: self.settings.memory_bytes as usize, max_results: self.settings.max_results }
    }

    /// Applies the topics and inputs of a reloaded configuration.
    pub fn reload(&self, config: &Config) {
        self.catalog.store(Arc::new(Catalog::new(self.catalog.load().streams.clone(), config)));
    }

    /// Creates the channel for a result. Its sender fails once the engine is shutting down.
    pub fn outbox(&self, encode: Encode, waker: Option<Waker>) -> (Outbox, Results) {
        let (mut outbox, results) = Outbox::new(encode, waker, self.settings.stall);
        let state = self.state.clone();
        outbox.stop_if(Box::new(move || match state.get() {
            State::Draining => Err(SearchError::refused("shutting_down", "the engine is shutting down")),
            _ => Ok(()),
        }));
        (outbox, results)
    }

    /// Starts a search. Its result or error arrives through the outbox.
    pub fn start(self: &Arc<Self>, job: Job, outbox: Outbox) {
        let searches = self.clone();
        self.spawn(outbox, move |outbox| searches.run(job, outbox));
    }

    /// Runs `work` on a low-priority thread, and sends its outcome as the last item.
    pub fn spawn(
        self: &Arc<Self>,
        mut outbox: Outbox,
        work: impl FnOnce(&mut Outbox) -> Result<SearchEnd, SearchError> + Send + 'static,
    ) {
        // Relaxed: the count guards no data.
        let (others, slot) = (self.thread_count.fetch_add(1, Ordering::Relaxed), ThreadSlot(self.clone()));
        if others >= self.settings.concurrent as usize + WAITING_MAX {
            return outbox.finish(Err(busy()));
        }
        let run = move || {
            // The control thread uses the same CPUs, and warns if this fails.
            let _ = crate::runtime::confine(&slot.0.cpus);
            lower_priority();
            threads::begin(ThreadWork::Files);
            let outcome = work(&mut outbox);
            drop(slot);
            outbox.finish(outcome.map(SearchItem::End));
        };
        if let Err(error) = std::thread::Builder::new().name("search".into()).spawn(run) {
            tracing::warn!(%error, "cannot start a thread for a search");
        }
    }

    fn run(&self, job: Job, outbox: &mut Outbox) -> Result<SearchEnd, SearchError> {
        let (plan, mut ticket) = self.admit(job).inspect_err(|_| self.count(Counter::SEARCHES_REFUSED, 1))?;
        self.count(Counter::SEARCHES_STARTED, 1);
        let outcome = outbox.send(SearchItem::Start(plan.start())).and_then(|()| {
            while !ticket.wait_for_slot() {
                outbox.send(SearchItem::Progress(SearchProgress::default()))?;
            }
            plan.run(&self.catalog.load_full(), &mut |item| outbox.send(item))
        });
        match &outcome {
            Ok(end) => {
                self.count(Counter::SEARCH_RECORDS_SCANNED, end.scanned);
                self.count(if end.complete { Counter::SEARCHES_COMPLETE } else { Counter::SEARCHES_INCOMPLETE }, 1);
            }
            Err(_) => self.count(Counter::SEARCHES_STOPPED, 1),
        }
        outcome
    }

    fn admit(&self, Job { search, topics, user }: Job) -> Result<(Plan, Ticket<'_>), SearchError> {
        if self.catalog.load().streams.is_empty() {
            let message = "this engine has no event log to search, because storage.directory is not set";
            return Err(SearchError::refused("no_log", message));
        }
        let plan = Plan { topics, ..Plan::new(&search, self.limits())? };
        let mut queue = lock(&self.queue);
        if user.is_some() && queue.waiting.iter().filter(|other| **other == user).count() >= USER_WAITING_MAX {
            return Err(busy());
        }
        queue.waiting.push(user.clone());
        Ok((plan, Ticket { searches: self, user, is_running: false }))
    }

    fn count(&self, counter: Counter, count: u64) {
        let mut counters = lock(&self.counters);
        counters.add(counter, count);
        counters.flush();
    }
}

impl Ticket<'_> {
    /// Waits briefly until the search may run. One user gets at most half of the slots, rounded up.
    fn wait_for_slot(&mut self) -> bool {
        let Searches { queue, slot_freed, settings, .. } = self.searches;
        let slot_count = settings.concurrent as usize;
        let is_full = |queue: &mut Queue| {
            let own_count = queue.running.iter().filter(|user| user.is_some() && **user == self.user).count();
            queue.running.len() >= slot_count || own_count >= slot_count.div_ceil(2)
        };
        let waited = slot_freed.wait_timeout_while(lock(queue), PROGRESS_INTERVAL, is_full);
        let (mut queue, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if !waited.timed_out() {
            self.leave(&mut queue);
            queue.running.push(self.user.clone());
            self.is_running = true;
        }
        self.is_running
    }

    fn leave(&self, queue: &mut Queue) {
        let users = if self.is_running { &mut queue.running } else { &mut queue.waiting };
        if let Some(index) = users.iter().position(|user| *user == self.user) {
            users.swap_remove(index);
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.leave(&mut lock(&self.searches.queue));
        self.searches.slot_freed.notify_all();
    }
}
