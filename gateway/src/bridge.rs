//! One bridge: a thread that reads events, one that writes for each lane, and one that asks the engine for patience.
//!
//! - **Order**: the events of a topic go through one lane, one batch after the other.
//! - **A target that is down or slow**: its events wait. The keeper asks the engine for more time before `ack_wait_ms` is over, so that it
//!   does not give them to another gateway. The group has no delivery limit, so neither timeouts nor restarts make dead letters.
//!   The engine delivers no more than `max_in_flight`.
//! - **The end**: the reader stops, the writers finish what they have if the target takes it, and the engine hears what is done.

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use eventstream_client::{Delivery, Endpoint, Error, Event, Handle, Subscriber};
use foldhash::quality::RandomState;
use tokio::sync::mpsc;

use crate::config::{self, Config};
use crate::item::{Item, UniqueTimes};
use crate::lane::Lane;
use crate::policy::{Evidence, Outcomes, Policy};
use crate::status::Status;
use crate::target::{self, Target};

/// What does not come within this time is not at hand.
const AT_HAND: Duration = Duration::from_millis(1);
/// How often the reader looks whether it has to stop.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Payload bytes that a bridge may hold even with small batches, so that a blocked topic does not stop the others at once.
const HELD_BYTES_MIN: usize = 8 << 20;
/// Events for which the keeper asks at once: their requests fit into a socket's buffer.
const ASKED_TOGETHER: usize = 512;

/// Set once, and noticed by all threads.
#[derive(Default)]
pub struct Stop {
    is_requested: Mutex<bool>,
    has_changed: Condvar,
}

impl Stop {
    pub fn request(&self) {
        *self.is_requested.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.has_changed.notify_all();
    }

    fn is_requested(&self) -> bool {
        *self.is_requested.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it is requested within this time.
    fn wait(&self, patience: Duration) -> bool {
        let state = self.is_requested.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.has_changed.wait_timeout_while(state, patience, |is_requested| !*is_requested);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// All bridges of a configuration.
pub struct Bridges {
    statuses: Vec<Arc<Status>>,
    /// By number.
    has_ended: Vec<bool>,
    /// The number of each bridge that ends, and what it ends with.
    endings: mpsc::UnboundedReceiver<(usize, Result<(), String>)>,
}

impl Bridges {
    pub fn start(config: Config, stop: &Arc<Stop>) -> Result<Self, String> {
        let endpoint = config.engine.endpoint();
        let (ended, endings) = mpsc::unbounded_channel();
        let mut statuses = Vec::new();
        for (number, bridge) in config.bridges.into_iter().enumerate() {
            let targets = (0..bridge.lanes).map(|_| target::open(&bridge.target)).collect::<Result<Vec<_>, _>>();
            let targets = targets.map_err(|error| format!("bridge {}: {error}", bridge.name))?;
            let lanes = targets.iter().map(|_| Arc::new(Lane::new(bridge.batch()))).collect();
            let status = Arc::new(Status::new(bridge.name.clone(), lanes));
            statuses.push(status.clone());
            let parts = Running { config: bridge, endpoint: endpoint.clone(), status, stop: stop.clone() };
            let ended = ended.clone();
            spawn("reader", move || {
                let name = parts.config.name.clone();
                // Nobody is left to hear of it when the program ends.
                let _ = ended.send((number, parts.run(targets).map_err(|error| format!("bridge {name}: {error}"))));
            })?;
        }
        Ok(Self { has_ended: vec![false; statuses.len()], statuses, endings })
    }

    pub fn statuses(&self) -> Vec<Arc<Status>> {
        self.statuses.clone()
    }

    /// Waits until a bridge cannot go on.
    pub async fn failure(&mut self) -> String {
        match self.next_ending().await {
            Some(Err(error)) => error,
            _ => "a bridge has ended without a reason".to_owned(),
        }
    }

    async fn next_ending(&mut self) -> Option<Result<(), String>> {
        let (number, ending) = self.endings.recv().await?;
        self.has_ended[number] = true;
        Some(ending)
    }

    /// Waits for the bridges that have a subscription. The others hold nothing.
    pub async fn finish(&mut self) {
        let is_running = |(status, has_ended): (&Arc<Status>, &bool)| !has_ended && status.subscription.get().is_some();
        while self.statuses.iter().zip(&self.has_ended).any(is_running) {
            let _ = self.next_ending().await;
        }
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<thread::JoinHandle<()>, String> {
    thread::Builder::new().name(name.into()).spawn(run).map_err(|error| format!("no thread can be started: {error}"))
}

/// What the threads of a bridge need.
struct Running {
    config: config::Bridge,
    endpoint: Endpoint,
    status: Arc<Status>,
    stop: Arc<Stop>,
}

impl Running {
    /// Until it has to stop, or cannot go on.
    fn run(&self, targets: Vec<Box<dyn Target>>) -> Result<(), String> {
        let subscribe =
            |most| Subscriber::connect(&self.endpoint, self.config.subscription().max_deliveries(most), None);
        let subscriber = match subscribe(0) {
            // Older engines have no unlimited deliveries.
            Err(Error::SubscriptionRefused { message, .. }) if message.contains("max_deliveries") => {
                subscribe(u8::MAX.into())
            }
            subscriber => subscriber,
        };
        let mut subscriber = subscriber.map_err(|error| error.to_string())?;
        let _ = self.status.subscription.set(subscriber.handle());
        let left_out = subscriber.left_out();
        if !left_out.is_empty() {
            tracing::warn!(
                bridge = self.config.name,
                streams = left_out.join(", "),
                "topics of the filter are also in other streams: read those with a bridge of their own, with `stream`"
            );
        }
        let mut writers = Vec::new();
        let evidence = Arc::new(Evidence::new(targets.len(), self.config.max_rejected_percent));
        for (number, target) in targets.into_iter().enumerate() {
            let reporter = Reporter { status: self.status.clone(), engine: subscriber.handle() };
            let policy = Policy::new(target, reporter, number, self.config.batch(), evidence.clone());
            let status = self.status.clone();
            writers.push(spawn("writer", move || write(policy, &status, number))?);
        }
        let (status, engine, stop) = (self.status.clone(), subscriber.handle(), self.stop.clone());
        let every = self.config.ack_wait() / 4;
        spawn("keeper", move || keep(&status, &engine, &stop, every))?;
        let read = self.read(&mut subscriber);
        // On an error the writers still finish what they have.
        self.status.lanes.iter().for_each(|lane| lane.close());
        let ended = writers.into_iter().map(thread::JoinHandle::join).all(|ended| ended.is_ok());
        subscriber.handle().close();
        read.and_then(|()| if ended { Ok(()) } else { Err("a writer has failed".to_owned()) })
    }

    fn read(&self, subscriber: &mut Subscriber) -> Result<(), String> {
        let stream_of = |subscriber: &Subscriber| subscriber.stream().unwrap_or_else(|| "default".to_owned());
        let (mut current_log, mut stream) = (subscriber.log(), stream_of(subscriber));
        let (hasher, mut patience) = (RandomState::default(), AT_HAND);
        let mut by_lane = vec![Vec::new(); self.status.lanes.len()];
        let mut times: Vec<_> = by_lane.iter().map(|_| UniqueTimes::default()).collect();
        let mut items = Vec::new();
        while !self.stop.is_requested() {
            self.wait_for_room();
            self.status.lanes.iter().for_each(|lane| lane.forget_stored());
            let mut next = subscriber.next_within(patience).map_err(|error| error.to_string())?;
            if subscriber.handle().is_subscribed() && subscriber.log() != current_log {
                tracing::warn!(
                    bridge = self.config.name,
                    from = current_log.as_deref(),
                    to = subscriber.log().as_deref(),
                    "the engine has another event log, because it is another node or its data directory was replaced; \
                     the bridge continues at the group's position in that log, or at `start` if there is none"
                );
                (current_log, stream) = (subscriber.log(), stream_of(subscriber));
            }
            patience = if next.is_some() { AT_HAND } else { LOOK_EVERY };
            // The engine waits, too, until it hears that events are done.
            if next.is_none() && self.status.unsettled() >= self.config.in_flight() as u64 {
                self.hurry();
            }
            // All that one read from the socket has brought.
            while let Some(delivery) = next {
                match delivery {
                    Delivery::Event(event) => {
                        by_lane[hasher.hash_one(&event.topic) as usize % self.status.lanes.len()].push(event);
                    }
                    Delivery::Gap(gap) => self.note_missed(gap.count),
                    Delivery::Dropped(_) | Delivery::Reconnected { .. } => {}
                }
                next = subscriber.next_within(Duration::ZERO).map_err(|error| error.to_string())?;
            }
            let lanes = self.status.lanes.iter().zip(&mut times).zip(&mut by_lane);
            for ((lane, times), events) in lanes.filter(|(_, events)| !events.is_empty()) {
                let log = subscriber.log().ok_or("the engine does not name its event log: use a newer engine")?;
                // Copies, so that the threads do not all count references in one place.
                let (log, stream) = (Arc::<str>::from(&*log), Arc::<str>::from(&*stream));
                items.extend(
                    events.drain(..).map(|event| Arc::new(Item::new(event, log.clone(), stream.clone(), times))),
                );
                lane.remove_known(&mut items);
                self.status.read.fetch_add(items.len() as u64, Ordering::Relaxed);
                self.status.held_bytes.fetch_add(payload_bytes(&items), Ordering::Relaxed);
                lane.push(items.drain(..));
            }
        }
        Ok(())
    }

    fn note_missed(&self, events: u64) {
        self.status.missed.fetch_add(events, Ordering::Relaxed);
        tracing::warn!(
            bridge = self.config.name,
            events,
            "events have left the engine's log before they were read; keep the log for longer"
        );
    }

    /// Keeps the memory bounded: events that wait have as many bytes as one batch under way and one that fills, for each lane.
    fn wait_for_room(&self) {
        let held = &self.status.held_bytes;
        let most = (2 * self.config.lanes * self.config.batch().bytes).max(HELD_BYTES_MIN) as u64;
        while held.load(Ordering::Relaxed) > most {
            self.hurry();
            if self.stop.wait(AT_HAND) {
                break;
            }
        }
    }

    fn hurry(&self) {
        self.status.lanes.iter().for_each(|lane| lane.hurry());
    }
}

fn payload_bytes(items: &[Arc<Item>]) -> u64 {
    items.iter().map(|item| item.event.payload.len() as u64).sum()
}

/// Writes the events of one lane until it is closed. Events that are still held then are redelivered after the next start.
fn write(mut policy: Policy<Reporter>, status: &Status, number: usize) {
    let lane = &status.lanes[number];
    while let Some(items) = lane.next_batch(policy.retry_at()) {
        policy.deliver(&items, Instant::now());
        status.note(number, policy.obstacle().as_deref());
        lane.release_settled();
    }
}

/// Reports the outcomes of events to the engine, and counts them.
struct Reporter {
    status: Arc<Status>,
    engine: Handle,
}

impl Outcomes for Reporter {
    fn stored(&self, items: &[Arc<Item>]) {
        items.iter().for_each(|item| item.mark_stored());
        self.status.held_bytes.fetch_sub(payload_bytes(items), Ordering::Relaxed);
        self.status.delivered.fetch_add(items.len() as u64, Ordering::Relaxed);
        by_log(&self.engine, items).for_each(|(engine, events)| self.told(engine.done(&events)));
    }

    fn rejected(&self, item: &Item, reason: &str) {
        item.mark_rejected();
        self.status.held_bytes.fetch_sub(item.event.payload.len() as u64, Ordering::Relaxed);
        self.status.note_rejected(item, reason);
        self.told(self.engine.for_log(item.log.clone()).reject(&item.event, reason));
    }

    fn failed_attempt(&self) {
        self.status.failed_attempts.fetch_add(1, Ordering::Relaxed);
    }
}

impl Reporter {
    /// An engine that did not hear of it delivers the event again.
    fn told(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            tracing::warn!(bridge = self.status.name, %error, "the engine was not told what became of an event");
        }
    }
}

/// Splits events into runs from one log, each with a handle that applies their positions to that log only.
fn by_log<'a>(engine: &Handle, items: &'a [Arc<Item>]) -> impl Iterator<Item = (Handle, Vec<&'a Event>)> {
    let runs = items.chunk_by(|one, next| one.log == next.log);
    runs.map(|run| (engine.for_log(run[0].log.clone()), run.iter().map(|item| &item.event).collect()))
}

/// Asks the engine for more time for what has been held since the last look.
fn keep(status: &Status, engine: &Handle, stop: &Stop, every: Duration) {
    while !stop.wait(every) {
        for lane in &status.lanes {
            let held = lane.held_long();
            for (engine, events) in held.chunks(ASKED_TOGETHER).flat_map(|some| by_log(engine, some)) {
                if let Err(error) = engine.working(&events) {
                    tracing::warn!(bridge = status.name, %error, "the engine was not asked for more time");
                    return;
                }
            }
        }
    }
}
