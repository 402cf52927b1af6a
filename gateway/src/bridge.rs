//! One bridge: a thread that reads events, one that writes for each lane, and one that asks the engine for patience.
//!
//! - **Order**: the events of a topic go through one lane, one batch after the other.
//! - **A target that is down or slow**: its events wait. The keeper asks the engine for more time before `ack_wait_ms` is over, so that it
//!   neither gives them to another gateway nor makes dead letters of them. The engine delivers no more than `max_in_flight`.
//! - **The end**: the reader stops, the writers finish what they have if the target takes it, and the engine hears what is done.

use std::borrow::Cow;
use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use eventstream_client::{Delivery, Endpoint, Error, Event, Handle, Subscriber};
use foldhash::quality::RandomState;
use tokio::sync::mpsc;

use crate::config::{self, Config};
use crate::item::Item;
use crate::lane::Lane;
use crate::status::Status;
use crate::target::{self, Target, Verdict};

/// What does not come within this time is not at hand.
const AT_HAND: Duration = Duration::from_millis(1);
/// How often the reader looks whether it has to stop.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The time before a failed batch is sent again doubles from the first to the last.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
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
        let subscriber = Subscriber::connect(&self.endpoint, self.config.subscription(), None);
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
        for (number, target) in targets.into_iter().enumerate() {
            let writer = Writer {
                number,
                lane: self.status.lanes[number].clone(),
                status: self.status.clone(),
                engine: subscriber.handle(),
                stop: self.stop.clone(),
            };
            writers.push(spawn("writer", move || writer.run(target))?);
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
        let stream = subscriber.stream().unwrap_or_else(|| "default".to_owned());
        let (hasher, mut patience) = (RandomState::default(), AT_HAND);
        let mut by_lane = vec![Vec::new(); self.status.lanes.len()];
        while !self.stop.is_requested() {
            let mut next = subscriber.next_within(patience).map_err(|error| error.to_string())?;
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
            for (lane, events) in self.status.lanes.iter().zip(&mut by_lane).filter(|(_, events)| !events.is_empty()) {
                let log = subscriber.log().ok_or("the engine does not name its event log: use a newer engine")?;
                // Copies, so that the threads do not all count references in one place.
                let (log, stream) = (Arc::<str>::from(&*log), Arc::<str>::from(&*stream));
                self.status.read.fetch_add(events.len() as u64, Ordering::Relaxed);
                self.wait_for_room(events.iter().map(|event| event.payload.len() as u64).sum());
                lane.push(events.drain(..).map(|event| Arc::new(Item::new(event, log.clone(), stream.clone()))));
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
    fn wait_for_room(&self, bytes: u64) {
        let held = &self.status.held_bytes;
        let most = 2 * (self.config.lanes * self.config.batch().bytes) as u64;
        while held.load(Ordering::Relaxed) > most {
            self.hurry();
            if self.stop.wait(AT_HAND) {
                break;
            }
        }
        held.fetch_add(bytes, Ordering::Relaxed);
    }

    fn hurry(&self) {
        self.status.lanes.iter().for_each(|lane| lane.hurry());
    }
}

/// Writes the events of one lane.
struct Writer {
    number: usize,
    lane: Arc<Lane>,
    status: Arc<Status>,
    engine: Handle,
    stop: Arc<Stop>,
}

impl Writer {
    fn run(&self, mut target: Box<dyn Target>) {
        while let Some(items) = self.lane.next_batch() {
            if !self.write(target.as_mut(), &items) {
                return;
            }
            self.lane.finish(items.len());
        }
    }

    /// Sends the events until each is delivered or rejected. False: it has to stop, and the target takes nothing.
    fn write(&self, target: &mut dyn Target, items: &[Arc<Item>]) -> bool {
        let mut left = Cow::Borrowed(items);
        let mut pause = RETRY_AFTER[0];
        loop {
            let verdicts = target::deliver(target, &left);
            let later = self.settle(&left, &verdicts);
            self.status.note(self.number, later.as_deref());
            if later.is_none() {
                return true;
            }
            left.to_mut().retain(|item| !item.is_settled());
            if self.stop.wait(pause) {
                return false;
            }
            pause = (2 * pause).min(RETRY_AFTER[1]);
        }
    }

    /// Tells the engine what became of events. Returns why others have to be sent again.
    fn settle(&self, items: &[Arc<Item>], verdicts: &[Verdict]) -> Option<String> {
        let (mut done, mut later): (Vec<&Event>, _) = (Vec::with_capacity(items.len()), None);
        let mut settled_bytes = 0;
        for (item, verdict) in items.iter().zip(verdicts) {
            if !matches!(verdict, Verdict::Later(_)) {
                item.settle();
                settled_bytes += item.event.payload.len() as u64;
            }
            match verdict {
                Verdict::Done => done.push(&item.event),
                Verdict::Refused(reason) => {
                    self.status.rejected.fetch_add(1, Ordering::Relaxed);
                    self.told(self.engine.reject(&item.event, reason));
                }
                Verdict::Later(reason) => later = Some(reason.clone()),
            }
        }
        self.status.held_bytes.fetch_sub(settled_bytes, Ordering::Relaxed);
        self.status.delivered.fetch_add(done.len() as u64, Ordering::Relaxed);
        if !done.is_empty() {
            self.told(self.engine.done(&done));
        }
        later
    }

    /// An engine that did not hear of it delivers the event again.
    fn told(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            tracing::warn!(bridge = self.status.name, %error, "the engine was not told what became of an event");
        }
    }
}

/// Asks the engine for more time for what has been held since the last look.
fn keep(status: &Status, engine: &Handle, stop: &Stop, every: Duration) {
    while !stop.wait(every) {
        for lane in &status.lanes {
            let held = lane.held_long();
            let events: Vec<&Event> = held.iter().map(|item| &item.event).collect();
            for some in events.chunks(ASKED_TOGETHER) {
                if let Err(error) = engine.working(some) {
                    tracing::warn!(bridge = status.name, %error, "the engine was not asked for more time");
                    return;
                }
            }
        }
    }
}
