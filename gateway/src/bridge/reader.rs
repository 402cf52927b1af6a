//! Reads one subscription, and passes its events to the lanes.
//!
//! - **Threads**: the reader, its shapers, one writer per lane, and a keeper that extends ack deadlines.
//! - **Overload**: if the target is down or slow, its events wait, and the engine stops delivering at `max_in_flight`.
//!   The keeper requests more time before `ack_wait_ms` expires, so that the engine does not redeliver the events to
//!   another gateway. The consumer group has no delivery limit, so timeouts and restarts never create dead letters.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_client::{Delivery, Endpoint, Error, LogIds, Subscriber};
use eventstream_protocol::DEFAULT_STREAM;
use eventstream_text::throttle::Throttle;

use super::ahead::{Limits, ReadAhead};
use super::nodes::{is_followed_replica, subscription};
use super::progress::Progress;
use super::report::Reporter;
use super::router::Router;
use super::{BUSY_POLL_TIMEOUT, IDLE_PAUSE, UNACKNOWLEDGED, spawn};
use crate::item::{ChunkSlice, Events, UniqueTimes};
use crate::policy::{Evidence, Policy};
use crate::positions::PositionSet;
use crate::status::{BridgeStatus, Status};
use crate::stop::Stop;
use crate::sync::lock;
use crate::targets::{Counts, Target};
use crate::{config, heap};

/// How often an idle reader checks for shutdown. This exceeds the recipes' sync interval, so that under a light load,
/// only events wake the reader.
const IDLE_POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// The same once it has received nothing for [`REST_AFTER`].
const REST_POLL_TIMEOUT: Duration = Duration::from_millis(500);
const REST_AFTER: Duration = Duration::from_secs(2);
/// How long a stopping reader waits for the delivery of events that it has already written.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the engine may be unreachable, or in use by another gateway, before a durable subscription is restarted.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
/// Delay before a refused subscription is requested again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The same for a log without the bridge's topics, in which only a replayed dead letter can appear.
const NO_TOPICS_DELAY: Duration = Duration::from_secs(10);

/// The reason why a reader has stopped.
pub enum Exit {
    Stopped,
    /// The reader has several addresses, but each node has its own stream.
    Unreplicated,
    /// The target has lost events that it had buffered. It must stay open until the next reader has opened its own.
    Reread(Box<dyn Target>, Arc<Progress>),
}

pub struct Reader<'a> {
    config: &'a config::Bridge,
    bridge: &'a BridgeStatus,
    status: Arc<Status>,
    stop: &'a Arc<Stop>,
    /// One endpoint for each address that the reader can try first. With several, it moves between the nodes.
    endpoints: Vec<Endpoint>,
    /// Whether this is the reader of an address other than the first.
    is_secondary: bool,
    pub progress: Arc<Progress>,
    writers: Vec<JoinHandle<Box<dyn Target>>>,
    refusal_log: Throttle<10>,
}

impl<'a> Reader<'a> {
    pub fn new(
        config: &'a config::Bridge,
        engine: &config::Engine,
        bridge: &'a BridgeStatus,
        status: Arc<Status>,
        stop: &'a Arc<Stop>,
    ) -> Self {
        let nodes = engine.nodes();
        let starting_at = |first| engine.endpoint(Some(&[&nodes[first..], &nodes[..first]].concat().join(",")));
        let others = (1..nodes.len()).filter(|_| status.node.is_none()).map(starting_at);
        Self {
            endpoints: std::iter::once(engine.endpoint(status.node.as_deref())).chain(others).collect(),
            is_secondary: status.node.as_deref().is_some_and(|node| nodes.first() != Some(&node)),
            progress: Arc::new(Progress::new(status.clone(), config)),
            writers: Vec::new(),
            refusal_log: Throttle::default(),
            config,
            bridge,
            status,
            stop,
        }
    }

    /// Runs until shutdown or a fatal error.
    pub fn run(mut self, targets: Vec<Box<dyn Target>>) -> Result<Exit, String> {
        let evidence = Arc::new(Evidence::new(targets.len(), self.config.max_rejected_percent));
        for (lane, target) in targets.into_iter().enumerate() {
            let policy = Policy::new(target, self.progress.clone(), lane, self.config.batch(), evidence.clone());
            let status = self.status.clone();
            let stop = self.stop.clone();
            self.writers.push(spawn("writer", move || write(policy, &status, lane, &stop))?);
        }
        let keeper_stop = Arc::new(Stop::default());
        if !self.config.is_exclusive() {
            let (progress, stop, every) = (self.progress.clone(), keeper_stop.clone(), self.config.ack_wait() / 4);
            spawn("keeper", move || {
                let mut held = PositionSet::default();
                while !stop.wait(every) {
                    held = progress.extend_deadlines(&held);
                }
            })?;
        }
        let exit = self.follow_until_stopped();
        self.close_lanes();
        while self.is_writing() {
            std::thread::sleep(IDLE_PAUSE);
        }
        self.count_repeats();
        let (finished, abandoned): (Vec<_>, Vec<_>) = self.writers.into_iter().partition(JoinHandle::is_finished);
        if !abandoned.is_empty() {
            tracing::warn!(bridge = self.config.name, "{UNACKNOWLEDGED}");
        }
        keeper_stop.request(Duration::ZERO);
        self.status.lanes.iter().filter(|_| abandoned.is_empty()).for_each(|lane| lane.clear());
        let targets: Result<Vec<_>, _> = finished.into_iter().map(JoinHandle::join).collect();
        let targets = targets.map_err(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            format!("a writer thread panicked: {}; please report this bug", message.unwrap_or("no message"))
        })?;
        match targets.into_iter().find(|target| target.has_lost_events()) {
            Some(target) if !self.stop.is_requested() => Ok(Exit::Reread(target, self.progress)),
            _ => exit.map_err(|error| error.to_string()),
        }
    }

    fn is_stopping(&self) -> bool {
        self.stop.is_requested() || self.writers.iter().any(JoinHandle::is_finished)
    }

    /// Reports the events that the next bridge will take for new ones, if the target cannot recognize them.
    fn count_repeats(&self) {
        let count = self.progress.scanned_unacked_count();
        if count > 0 && matches!(self.config.target, config::Target::Kafka(_) | config::Target::Syslog(_)) {
            self.bridge.repeated_after_stop.fetch_add(count, Ordering::Relaxed);
            tracing::warn!(
                bridge = self.config.name,
                events = count,
                "events that were read ahead are stored but not acknowledged, so they will be sent again"
            );
        }
    }

    /// Returns whether to wait for the writers. After the deadline, a request is left to its own timeout, but a write to
    /// a file has none, and keeps the journal locked.
    fn is_writing(&self) -> bool {
        !self.writers.iter().all(JoinHandle::is_finished)
            && (self.config.target.is_file() || !self.stop.is_overdue(Duration::ZERO))
    }

    fn close_lanes(&self) {
        self.status.lanes.iter().for_each(|lane| lane.close(self.stop.drain_until()));
    }

    fn flush_lanes(&self) {
        self.status.lanes.iter().for_each(|lane| lane.flush());
    }

    fn subscribe(&self, endpoint: &Endpoint) -> Result<Subscriber, Error> {
        self.status.filters_in_gateway.store(self.config.filters_in_gateway(), Ordering::Relaxed);
        match self.join(endpoint) {
            // The engine continues to evaluate a `where` that it has stored with the group.
            Err(Error::SubscriptionRefused { code, .. })
                if matches!(&*code, "group_mismatch" | "durable_mismatch")
                    && self.config.origin.holder.is_none()
                    && self.status.filters_in_gateway.swap(false, Ordering::Relaxed) =>
            {
                self.join(endpoint)
            }
            subscriber => subscriber,
        }
    }

    fn join(&self, endpoint: &Endpoint) -> Result<Subscriber, Error> {
        let request = || subscription(self.config, &self.status);
        if self.config.is_exclusive() {
            return Subscriber::connect(endpoint, request(), Some(GIVE_UP_AFTER));
        }
        // A reload must be able to stop the reader, and the engine's report needs the reason.
        let timeout = self.config.is_in_engine_file.then_some(GIVE_UP_AFTER);
        Subscriber::connect(endpoint, request().max_deliveries(0), timeout)
    }

    fn follow_until_stopped(&self) -> Result<Exit, Error> {
        let (bridge, node) = (&self.config.name, self.status.node.as_deref());
        let mut router = Router::new(self.config, &self.status);
        let mut ahead = ReadAhead::new(self.config, &self.endpoints[0], &self.status, &self.progress);
        let (mut first, mut refusal_count) = (0, 0);
        while !self.is_stopping() {
            let subscribed = self.subscribe(&self.endpoints[first]);
            if subscribed.is_ok() {
                refusal_count = 0;
                *lock(&self.status.engine_error) = None;
                self.status.is_standby.store(false, Ordering::Relaxed);
            }
            let followed = subscribed.and_then(|subscriber| self.follow(subscriber, &mut router, &mut ahead));
            ahead.close();
            let code = if let Err(Error::SubscriptionRefused { code, .. }) = &followed { &**code } else { "" };
            let (has_topics, is_standby) =
                (code != "no_topics", matches!(code, "durable_in_use" | "standby" | "no_topics"));
            if !self.status.is_standby.swap(is_standby, Ordering::Relaxed) && is_standby && has_topics {
                tracing::info!(bridge, node, "another gateway is running this bridge; waiting as a standby");
            }
            *lock(&self.status.engine_error) = followed.as_ref().err().filter(|_| !is_standby).map(Error::to_string);
            match followed {
                Ok(Some(exit)) => return Ok(exit),
                Ok(None) => {}
                Err(_) if is_standby => _ = self.stop.wait(if has_topics { RETRY_DELAY } else { NO_TOPICS_DELAY }),
                Err(Error::Unreachable(_)) => {}
                // One misconfigured node must not stop the readers of the others.
                Err(error) if node.is_some() => {
                    if self.refusal_log.allows() {
                        tracing::warn!(bridge, node, %error, "cannot read this node's events; retrying");
                    }
                    self.stop.wait(RETRY_DELAY);
                }
                Err(error @ (Error::AccessRefused { .. } | Error::SubscriptionRefused { .. }))
                    if refusal_count + 1 < self.endpoints.len() =>
                {
                    tracing::warn!(bridge, %error, "a node refused the bridge; trying the other addresses");
                    (first, refusal_count) = ((first + 1) % self.endpoints.len(), refusal_count + 1);
                    ahead.endpoint = &self.endpoints[first];
                }
                Err(error @ (Error::AccessRefused { .. } | Error::SubscriptionRefused { .. }))
                    if self.config.is_in_engine_file =>
                {
                    if self.refusal_log.allows() {
                        tracing::error!(bridge, %error, "the engine refuses the bridge; retrying");
                    }
                    self.stop.wait(RETRY_DELAY);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Exit::Stopped)
    }

    /// Reads a subscription. Returns `None` if the reader must subscribe again.
    fn follow(
        &self,
        mut subscriber: Subscriber,
        router: &mut Router<'_>,
        ahead: &mut ReadAhead<'_>,
    ) -> Result<Option<Exit>, Error> {
        let limits = Limits::of(self.config);
        let mut events = Events::default();
        let (mut ids, mut stream) = (Arc::<LogIds>::default(), String::new());
        let (mut idle_since, mut reporter) = (None::<Instant>, Reporter::default());
        let mut received_at = Instant::now();
        while !self.is_stopping() {
            let has_moved = subscriber.log_ids().has_moved_since(&ids);
            if !Arc::ptr_eq(&ids, &subscriber.log_ids()) {
                ids = subscriber.log_ids();
                stream = subscriber.stream().unwrap_or_else(|| DEFAULT_STREAM.to_owned());
                if self.endpoints.len() > 1 && !ids.is_replicated() {
                    return Ok(Some(Exit::Unreplicated));
                }
                if let Some(twin) = self.bridge.register(&self.status, subscriber.handle(), ids.clone()) {
                    // Two addresses lead to one engine. A second member would take events out of order.
                    ahead.close();
                    drop(subscriber);
                    self.status.is_standby.store(true, Ordering::Relaxed);
                    while twin.is_subscribed() && !self.stop.wait(RETRY_DELAY) {}
                    self.status.is_standby.store(false, Ordering::Relaxed);
                    return Ok(None);
                }
                lock(&self.progress.selections).set_earlier(self.config, subscriber.bridge_selections());
                self.note_other_streams(&subscriber);
                router.set_group(&ids, None);
                ahead.switch_to(ids.clone(), stream.clone(), subscriber.handle());
                reporter.repeat();
            }
            reporter.report(&subscriber, self.config, &self.status, |now| {
                let in_rules = router.shapers.iter().flat_map(|shapers| shapers.unseen_fields(now));
                in_rules.chain(self.progress.unseen_fields(now)).collect()
            });
            if self.is_secondary
                && events.iter().any(|event| is_followed_replica(&ids, event))
                && self.status.pinned_stream.set(stream.clone()).is_ok()
            {
                tracing::warn!(bridge = self.config.name, "{}", self.status.pinning_problem().unwrap_or_default());
                return Ok(None);
            }
            let mut accepted = Vec::from_iter(events.iter());
            if has_moved {
                // The read that brought the notice may have brought earlier events too.
                accepted.retain(|event| subscriber.is_current(event));
            }
            router.set_saved(&ids, subscriber.saved_offsets());
            ahead.note_delivered(&accepted);
            self.progress.accept(&mut accepted, false);
            router.push(accepted, &ids, &stream).map_err(Error::Protocol)?;
            events.clear();

            let is_removed = self.bridge.is_removed.load(Ordering::Relaxed);
            let pause = ahead.read(is_removed, router);
            if self.status.held_bytes.load(Ordering::Relaxed) as usize > limits.bytes {
                self.flush_lanes();
                self.stop.wait(BUSY_POLL_TIMEOUT);
                continue;
            }
            let is_at_limit = || self.status.unsettled() as usize >= limits.count;
            let timeout = match idle_since {
                Some(since) if pause == Some(Duration::ZERO) && since.elapsed() < IDLE_PAUSE => continue,
                Some(_) if pause.is_none() && received_at.elapsed() > REST_AFTER => REST_POLL_TIMEOUT,
                Some(_) => pause.map_or(IDLE_POLL_TIMEOUT, |pause| pause.max(BUSY_POLL_TIMEOUT)),
                None if pause.is_some() || is_at_limit() => BUSY_POLL_TIMEOUT,
                None => IDLE_POLL_TIMEOUT,
            };
            self.read(&mut subscriber, timeout, &mut events)?;
            idle_since = events.is_empty().then(Instant::now);
            if idle_since.is_none() {
                received_at = Instant::now();
            }
            heap::trim_if_due();
            // At the in-flight limit, the engine sends nothing until it receives acks, so flush partial batches.
            if events.is_empty() && is_at_limit() {
                self.flush_lanes();
            }
        }
        // The bridge is stopping anyway, and the engine redelivers whatever is not acked.
        self.status.log_report_error(self.finish(&mut subscriber, &ids, ahead, events));
        Ok(Some(Exit::Stopped))
    }

    /// Waits for the writers, and acks their last events.
    fn finish(
        &self,
        subscriber: &mut Subscriber,
        ids: &Arc<LogIds>,
        ahead: &mut ReadAhead<'_>,
        mut events: Events,
    ) -> Result<(), Error> {
        self.close_lanes();
        // Events that were read ahead can be acked only once the subscription has delivered them.
        let mut report = |timeout| -> Result<bool, Error> {
            if !self.progress.has_unreported() || !Arc::ptr_eq(ids, &subscriber.log_ids()) {
                return Ok(false);
            }
            self.progress.accept(&mut events.iter().collect(), false);
            events.clear();
            if self.progress.has_unreported() {
                self.read(subscriber, timeout, &mut events)?;
            }
            Ok(!events.is_empty())
        };
        while self.is_writing() {
            if !report(BUSY_POLL_TIMEOUT)? {
                std::thread::sleep(IDLE_PAUSE);
            }
        }
        ahead.close();
        while report(FINAL_READ_TIMEOUT)? {}
        Ok(())
    }

    /// Appends the events from one read of the socket.
    fn read(&self, subscriber: &mut Subscriber, timeout: Duration, events: &mut Events) -> Result<(), Error> {
        for notice in subscriber.read_within(timeout, &mut |event| events.push(event))? {
            if let Delivery::Gap(gap) = notice {
                self.note_missed(gap.count);
            }
        }
        Ok(())
    }

    /// Reports the matching streams that a new subscription leaves out.
    fn note_other_streams(&self, subscriber: &Subscriber) {
        let left_out = subscriber.left_out();
        let is_partial = !left_out.is_empty() && self.config.stream.is_none();
        let streams = left_out.join(", ");
        *lock(&self.status.omission) = (is_partial && self.config.is_in_engine_file)
            .then(|| format!("it omits its topics in the streams {streams}; use one bridge with `stream` for each"));
        if is_partial {
            tracing::warn!(
                bridge = self.config.name,
                streams,
                "the filter also matches topics in other streams: add a bridge for each of them, and set its \
                 `stream`. Set it for this bridge too"
            );
        }
    }

    fn note_missed(&self, events: u64) {
        self.status.missed.fetch_add(events, Ordering::Relaxed);
        tracing::warn!(
            bridge = self.config.name,
            at_most = events,
            "events were deleted from the engine's log before they were read; increase the log's retention. The \
             count includes topics outside the filter"
        );
    }
}

/// Writes one lane's events to the target until the lane stops. The engine redelivers any unwritten events when the
/// bridge restarts.
fn write(mut policy: Policy<Arc<Progress>>, status: &Status, number: usize, stop: &Arc<Stop>) -> Box<dyn Target> {
    let lane = &status.lanes[number];
    let report = |policy: &mut Policy<_>| {
        status.note(number, policy.hold_reason().or_else(|| policy.target.outage()).as_deref());
        let Counts { incomplete, begun, resent } = policy.target.take_counts();
        status.possible_duplicates.fetch_add(resent, Ordering::Relaxed);
        status.begun.fetch_add(begun, Ordering::Relaxed);
        status.incomplete.fetch_add(incomplete, Ordering::Relaxed);
    };
    let mut times = UniqueTimes::default();
    while !policy.target.has_lost_events()
        && let Some(slices) = lane.next_batch(policy.retry_at(), policy.target.wanted_count())
    {
        let mut items = Vec::with_capacity(slices.iter().map(ChunkSlice::len).sum());
        slices.iter().for_each(|slice| items.extend(slice.items().inspect(|item| times.assign(item))));
        policy.deliver(&items, Instant::now());
        // A flush that is already due would cut the next batch short. A backlog needs many of them.
        while policy.is_flush_due() && !lane.has_stopped() {
            policy.deliver(&[], Instant::now());
            report(&mut policy);
        }
        report(&mut policy);
        lane.set_held(policy.held(), policy.is_refusing_topics());
    }
    while policy.finish(stop) && stop.is_unlimited() {
        report(&mut policy);
    }
    report(&mut policy);
    policy.target
}
