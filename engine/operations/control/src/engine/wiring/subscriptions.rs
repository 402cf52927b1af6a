//! Builds the readers of the event log and of live events: the search service and the delivery agent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;

use eventstream_core::frame::Class;
use eventstream_core::runtime::RunnerHandle;
use eventstream_replication::NodeLink;
use eventstream_search::Searches;
use eventstream_storage::{LogReaders, is_logged};
use eventstream_subscribe::{
    ClusterLink, DeliveryAgent, DeliveryLimits, DeliverySpec, DurableSpec, Interest, LiveConsumer, LiveProducer,
    Message, Streams, SubscriptionLink, live_link,
};

use super::cluster::Clustering;
use super::logging::Logging;
use super::observe::Edge;
use super::{Assembly, Context, PlacedAgent};
use crate::engine::EngineError;
use crate::topology::{DEAD_LETTER, SUBSCRIBERS};

fn streams(context: &Context<'_>, log: Option<&Logging>, clustering: Option<&Clustering>) -> Streams {
    let replicated = clustering.map(|clustering| clustering.streams(context.config)).unwrap_or_default();
    log.map(|log| log.readable().with_replicated(replicated)).unwrap_or_default()
}

pub(super) fn searches(context: &Context<'_>, log: Option<&Logging>, clustering: Option<&Clustering>) -> Arc<Searches> {
    let node = clustering.map(|clustering| clustering.node.clone());
    let is_serving = Arc::new(move || node.as_ref().is_none_or(NodeLink::is_current));
    let streams = streams(context, log, clustering).for_search(&(is_serving as _));
    Searches::new(streams, context.config, context.run.plan.control_cpus.clone(), context.run.state.clone())
}

/// The parts of the delivery agent, held until the workers are connected to it.
pub(super) struct Subscribing {
    requests: Receiver<Message>,
    interest: Arc<Interest>,
    ends: Vec<LiveConsumer>,
    streams: Streams,
    durable: DurableSpec,
    /// Wakes the delivery agent when a log has new records.
    pub readers: Option<LogReaders>,
}

impl Subscribing {
    pub fn open(
        context: &Context<'_>,
        assembly: &mut Assembly,
        requests: Receiver<Message>,
        log: Option<&mut Logging>,
        clustering: Option<&Clustering>,
    ) -> Result<Self, EngineError> {
        let (waker, streams) = (&context.delivery_runner.waker, streams(context, log.as_deref(), clustering));
        let writer = context.log_runner.waker.clone();
        let readers = log.is_some().then(|| LogReaders::new(waker.clone(), writer, context.follower_count.clone()));
        let restart = context.run.is_restart.then(|| assembly.observers.spools.control.clone());
        let mut durable = DurableSpec {
            names_max: context.config.subscriptions.names as usize,
            cluster: clustering.map(|clustering| Box::new(clustering.node.clone()) as Box<dyn ClusterLink>),
            waker: waker.clone(),
            is_confirmed: Box::new(move || restart.as_ref().is_none_or(|restart| restart.is_serving())),
            store: None,
            letters: None,
        };
        if let Some(log) = log {
            let store = log.saved_positions()?;
            let letters = log.consumer_letters(waker.clone());
            let (name, depth) = (format!("{SUBSCRIBERS} -> {DEAD_LETTER}"), letters.depth());
            // This queue is not on the data path, so its depth must not trigger load shedding.
            assembly
                .observers
                .queue(Edge::DeadLetter, name, u64::MAX, move || [depth.load(Ordering::Acquire); 2].into());
            durable.store = Some(store);
            durable.letters = Some(letters);
        }
        let interest = Arc::new(Interest::new(context.run.hash_seed));
        Ok(Self { requests, interest, ends: Vec::new(), streams, durable, readers })
    }

    /// Creates the link on which `worker` passes on live events.
    pub fn outlet(&mut self, context: &Context<'_>, worker: &PlacedAgent, class: Class) -> LiveProducer {
        let (frame_bytes, waker) = (context.config.limits.frame_bytes as usize, context.delivery_runner.waker.clone());
        let (producer, end) = live_link(class, self.interest.clone(), frame_bytes, Some(waker), Some(worker.waker()));
        self.ends.push(end);
        producer
    }

    /// Starts the delivery thread.
    pub fn spawn(
        self,
        context: &Context<'_>,
        assembly: &mut Assembly,
        link: Option<&SubscriptionLink>,
        searches: Arc<Searches>,
    ) -> Result<RunnerHandle, EngineError> {
        let Self { requests, interest, ends, streams, durable, readers } = self;
        let config = &context.config.subscriptions;
        let spec = DeliverySpec {
            name: SUBSCRIBERS.into(),
            requests,
            outlets: ends,
            streams,
            logged: Class::ALL.map(is_logged),
            interest,
            limits: DeliveryLimits {
                subs_per_connection: config.per_connection as usize,
                backlog_bytes: config.backlog_bytes as usize,
                all_backlogs_bytes: context.config.all_backlogs_bytes().map(|bytes| bytes as usize),
            },
            readers,
            clock: context.run.clock.clone(),
        };
        let sender = DeliveryAgent::new(spec, durable)
            .map_err(EngineError)?
            .with_close_timeout_of(link)
            .with_realtime_topics(context.config.storage.directory.as_ref().map(|_| context.topics.has_realtime()))
            .spinning(context.run.plan.has_spinning_delivery())
            .with_searches(searches, context.delivery_runner.waker.clone());
        assembly.observers.blocks.push(sender.counters().block());
        assembly.observers.waiting.push(sender.waiting_gauge());
        context.delivery_runner.spawn(context, vec![Box::new(sender)])
    }
}
