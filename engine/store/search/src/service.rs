//! Runs the searches of an engine, each on a thread of its own.
//!
//! The delivery agent only queues a request. One low-priority thread checks the limits, compiles the request, and
//! starts a thread for it if it is valid. A client that repeats requests therefore delays no subscriber.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwap;
use eventstream_client::{Search, SearchEnd, SearchError, SearchItem, SearchProgress, SearchStart};
use eventstream_config::Config;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{State, StateCell, lock};
use eventstream_metrics::{Counter, CounterBlock, Counters};
use eventstream_storage::TopicFilter;
use eventstream_storage::directory::DataDirectory;

use super::catalog::{Catalog, GapExchange, GapFile, Interruption, StoredUntil, Stream, WaitingFlows};
use super::outbox::{Encode, Outbox, Results};
use super::plan::{Form, Limits, Plan};
use super::slots::{Slot, Slots, Use};
use super::sources::Source;

const LOG_TARGET: &str = "eventstream::storage::search";

/// The nice value of a search. It gets about 1 % of a CPU when competing with a data thread, and 10 % with an ordinary
/// thread. At 19, a search would stall during the flood that it is investigating.
const NICENESS: i32 = 10;
/// Maximum number of requests that wait to be compiled.
const REQUESTS_MAX: usize = 128;

/// Gives the calling thread the CPU priority of a search.
pub fn lower_priority() {
    // On Linux, pid 0 is the calling thread. The call fails only if its priority is even lower.
    let _ = rustix::process::setpriority_process(None, NICENESS);
}

/// A search that the client is allowed to run.
pub struct Job {
    pub search: Search,
    /// The topics to search: the search's filter, or the parts of it that the user may read.
    pub topics: Vec<TopicFilter>,
    /// The user's name, if the engine has users.
    pub user: Option<String>,
    pub form: Form,
}

/// Serves a live view of the web page with the job's plan, until it fails.
pub(crate) type Follow = Box<dyn FnOnce(Plan, &mut Outbox) -> SearchError + Send>;

struct Request {
    searches: Arc<Searches>,
    job: Job,
    follow: Option<Follow>,
    outbox: Outbox,
}

pub struct Searches {
    catalog: Arc<ArcSwap<Catalog>>,
    /// It is locked while the sources are saved. A strong reference would keep the directory locked after a stop.
    directory: Arc<Mutex<Weak<DataDirectory>>>,
    settings: eventstream_config::Search,
    cpus: Vec<u32>,
    state: StateCell,
    /// The queue of the admission thread, once that has started. Low-priority threads never take this lock.
    requests: Mutex<Option<SyncSender<Request>>>,
    /// Number of requests that found the queue full, and have not been counted yet.
    overflow_count: AtomicU64,
    slots: Arc<Slots>,
    counters: Mutex<Counters>,
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) {
    // On failure, the outboxes are dropped, which sends their clients an error.
    if let Err(error) = std::thread::Builder::new().name(name.into()).spawn(run) {
        tracing::warn!(target: LOG_TARGET, %error, "cannot start a thread for a search");
    }
}

impl Searches {
    /// Creates the service. `streams` is empty if there is no event log. Searches run on `cpus`.
    pub fn new(streams: Vec<Stream>, config: &Config, cpus: Vec<u32>, state: StateCell) -> Arc<Self> {
        Arc::new(Self {
            catalog: ArcSwap::from_pointee(Catalog::of_streams(streams).with_config(config)).into(),
            directory: Arc::default(),
            settings: config.search.clone(),
            cpus,
            state,
            requests: Mutex::default(),
            overflow_count: AtomicU64::new(0),
            slots: Slots::new(config.search.concurrent as usize),
            counters: Mutex::default(),
        })
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        lock(&self.counters).block()
    }

    pub fn streams(&self) -> Vec<Stream> {
        self.catalog.load().streams.clone()
    }

    /// Applies the topics and inputs of a reloaded configuration.
    pub fn reload(&self, config: &Config) {
        let catalog = Catalog::clone(&self.catalog.load_full()).with_config(config);
        self.catalog.store(Arc::new(catalog));
        // A reload must not wait for the disk.
        let (catalog, directory, cpus) = (self.catalog.clone(), self.directory.clone(), self.cpus.clone());
        spawn("sources", move || {
            let _ = eventstream_core::runtime::confine(&cpus);
            threads::begin(ThreadWork::Files);
            let locked = lock(&directory);
            locked.upgrade().inspect(|directory| catalog.load_full().save_sources(directory));
        });
    }

    /// Returns where the inputs store their events, or `None` if there is no event log.
    pub fn sources(&self) -> Option<Vec<Source>> {
        let catalog = self.catalog.load();
        (!catalog.streams.is_empty()).then(|| catalog.sources.clone())
    }

    /// Records where earlier configurations stored their topics. Call this at startup.
    pub fn set_stored_until(&self, stored_until: StoredUntil) {
        let mut catalog = Catalog::clone(&self.catalog.load_full());
        catalog.stored_until = Some(stored_until);
        self.catalog.store(Arc::new(catalog));
    }

    /// Lets searches report the flows that are waiting for a sampling rate. Call this at startup.
    pub fn set_waiting_flows(&self, waiting_flows: WaitingFlows) {
        let mut catalog = Catalog::clone(&self.catalog.load_full());
        catalog.waiting_flows = Some(waiting_flows);
        self.catalog.store(Arc::new(catalog));
    }

    /// Returns the Unix time of the previous run's last write. Call this at startup, after a crash.
    pub fn last_write_ns(&self) -> Option<u64> {
        self.catalog.load().last_write_ns()
    }

    /// Saves the sources, reads the gaps in the summaries, and records those that an `interruption` has left. Call this
    /// at startup. `lost_waits` are the [`WaitingFlows`] that it has lost.
    pub fn open_directory(
        &self,
        directory: &Arc<DataDirectory>,
        interruption: Option<Interruption>,
        lost_waits: &BTreeMap<String, u64>,
        exchange: Option<GapExchange>,
    ) {
        let catalog = Catalog::clone(&self.catalog.load_full()).with_gaps(directory.path());
        catalog.save_sources(directory);
        *lock(&self.directory) = Arc::downgrade(directory);
        let mut file = GapFile::new(directory, &catalog);
        interruption.into_iter().for_each(|cause| catalog.add_gaps(cause, lost_waits));
        if exchange.is_none() {
            // The directory may have been a cluster node's.
            catalog.merge_gaps(&[], &[]);
        }
        self.catalog.store(Arc::new(catalog));
        if !file.save() || exchange.is_some() {
            let (catalog, cpus) = (Arc::downgrade(&self.catalog), self.cpus.clone());
            spawn("summary-gaps", move || {
                let _ = eventstream_core::runtime::confine(&cpus);
                threads::begin(ThreadWork::Files);
                file.maintain(&catalog, exchange.as_ref());
            });
        }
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

    /// Queues a search, or with `follow` a live view. Its result or error arrives through the outbox.
    pub fn start(self: &Arc<Self>, job: Job, follow: Option<Follow>, outbox: Outbox) {
        let mut requests = lock(&self.requests);
        let request = Request { searches: self.clone(), job, follow, outbox };
        match requests.get_or_insert_with(|| self.start_admission()).try_send(request) {
            Ok(()) => {}
            Err(TrySendError::Full(request)) => {
                // Relaxed: the count guards no data.
                self.overflow_count.fetch_add(1, Ordering::Relaxed);
                request.outbox.finish(Err(SearchError::refused("busy", "too many searches are starting; try again")));
            }
            Err(TrySendError::Disconnected(_)) => *requests = None,
        }
    }

    /// Starts the thread that admits requests. The threads that it starts inherit its CPUs, priority and privileges.
    fn start_admission(&self) -> SyncSender<Request> {
        let ((sender, requests), cpus) = (sync_channel::<Request>(REQUESTS_MAX), self.cpus.clone());
        spawn("search-admit", move || {
            // The control thread uses the same CPUs, and warns if this fails.
            let _ = eventstream_core::runtime::confine(&cpus);
            lower_priority();
            threads::begin(ThreadWork::Files);
            requests.into_iter().for_each(Request::admit);
        });
        sender
    }

    fn prepare(&self, Job { mut search, topics, user, form }: Job, kind: Use) -> Result<(Plan, Slot), SearchError> {
        if kind != Use::Live && self.catalog.load().streams.is_empty() {
            let message = "this engine has no event log to search, because storage.directory is not set";
            return Err(SearchError::refused("no_log", message));
        }
        if matches!(form, Form::Chart) {
            // A chart shows only the amounts.
            (search.min, search.max, search.distinct) = Default::default();
            search.top = search.top.or((!search.by.is_empty()).then_some(1));
        }
        let (shows_paths, slot) = (user.is_none(), self.slots.take(kind, user)?);
        let limits =
            Limits { memory_bytes: self.settings.memory_bytes as usize, max_results: self.settings.max_results };
        let inputs = self.catalog.load().flow_inputs(&topics);
        Ok((Plan { topics, shows_paths, ..Plan::for_inputs(&search, limits, inputs)? }.in_form(form, &search)?, slot))
    }

    fn run(&self, plan: Plan, slot: &mut Slot, outbox: &mut Outbox) -> Result<SearchEnd, SearchError> {
        self.count(Counter::SEARCHES_STARTED, 1);
        let standalone = self.catalog.load().streams.iter().all(|stream| stream.is_current.is_none());
        let outcome = outbox.send(SearchItem::Start(SearchStart { standalone, ..plan.start() })).and_then(|()| {
            while !slot.try_run() {
                outbox.send(SearchItem::Progress(SearchProgress::default()))?;
            }
            let (end, appendix) = plan.run_in_form(&self.catalog.load_full(), &mut |item| outbox.send(item))?;
            outbox.buffer.extend(appendix.map(|line| format!("{line}\n")).unwrap_or_default().as_bytes());
            Ok(end)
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

    fn count(&self, counter: Counter, count: u64) {
        let mut counters = lock(&self.counters);
        counters.add(counter, count);
        counters.flush();
    }
}

impl Request {
    fn admit(self) {
        let Self { searches, job, follow, mut outbox } = self;
        let prepared = searches.prepare(job, if follow.is_some() { Use::Live } else { Use::Waiting });
        let refused_count = searches.overflow_count.swap(0, Ordering::Relaxed) + u64::from(prepared.is_err());
        searches.count(Counter::SEARCHES_REFUSED, refused_count);
        let (plan, mut slot) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => return outbox.finish(Err(error)),
        };
        spawn("search", move || {
            let outcome = match follow {
                Some(follow) => Err(follow(plan, &mut outbox)),
                None => searches.run(plan, &mut slot, &mut outbox),
            };
            // Free the slot first, so that the client's next search finds it.
            drop(slot);
            outbox.finish(outcome.map(SearchItem::End));
        });
    }
}
