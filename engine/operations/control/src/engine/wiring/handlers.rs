//! Prepares each worker for an application's handler, and keeps the gauges that a restart needs. The built-in handlers
//! get none of this.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::frame::{Class, Priority, Transport};
use eventstream_core::runtime::agent::Agent;
use eventstream_server::Admission;
use eventstream_worker::{
    Application, HandlerStatus, Handlers, LoggedTopics, QueueGauge, RetryTimes, Worker, WorkerSetup,
};

use super::context::frame_limits;
use super::{Context, cluster};
use crate::engine::EngineError;
use crate::topology::Role;

/// The work that waits for an application's handlers.
#[derive(Default)]
pub(crate) struct HandlerGauges {
    pub queues: Vec<QueueGauge>,
    pub retries: Vec<Arc<RetryTimes>>,
    /// The state of each handler, by the name of its worker.
    pub statuses: BTreeMap<String, Arc<HandlerStatus>>,
    /// Each worker, with the metrics that the application has registered for it.
    pub workers: Vec<WorkerSetup>,
}

impl HandlerGauges {
    pub fn read_fields(&self) -> bool {
        self.statuses.values().any(|status| status.reads_fields.load(Ordering::Relaxed))
    }

    /// Returns whether any handler is running.
    pub fn are_called(&self) -> bool {
        self.statuses.values().any(|status| status.is_called.load(Ordering::Relaxed))
    }

    pub fn are_custom(&self) -> bool {
        !self.queues.is_empty()
    }
}

pub(super) struct WiredHandlers<'a> {
    handlers: &'a mut dyn Handlers,
    application: Application,
    pub gauges: HandlerGauges,
}

impl<'a> WiredHandlers<'a> {
    /// Runs a factory that can fail.
    pub fn new(
        context @ Context { config, .. }: &Context<'_>,
        handlers: &'a mut dyn Handlers,
        tcp_port: Option<u16>,
        admission: &Admission,
    ) -> Result<Self, EngineError> {
        let application = Application {
            limits: frame_limits(config),
            streams: config.local_streams().map(|stream| stream.topics.clone()).collect(),
            replicated: config.cluster.filters().to_vec(),
            logged: config.storage.directory.is_some().then(|| LoggedTopics {
                table: context.topics.clone(),
                parser: context.parser(Transport::Udp, Priority::Critical),
                of_streams: config.storage.streams.iter().flat_map(|stream| stream.topics.clone()).collect(),
            }),
            address: tcp_port.map(|port| SocketAddr::new(config.listen.tcp_address, port)),
            is_serving: admission.flag(),
        };
        let mut workers = workers(context);
        handlers.make_all(&mut workers).map_err(EngineError)?;
        Ok(Self { handlers, application, gauges: HandlerGauges { workers, ..HandlerGauges::default() } })
    }
}

fn workers(context: &Context<'_>) -> Vec<WorkerSetup> {
    let planned = context.agents(|_| true).into_iter().filter_map(|agent| match agent.role {
        Role::Worker(class) => Some(WorkerSetup::new(&agent.name, class, agent.index)),
        _ => None,
    });
    let replicated = || WorkerSetup::new(cluster::WORKER, Class::Transactional, cluster::worker_index(context));
    planned.chain(context.config.cluster.is_on().then(replicated)).collect()
}

impl Handlers for WiredHandlers<'_> {
    fn attach(&mut self, mut worker: Worker, index: usize) -> Box<dyn Agent> {
        if self.are_custom() {
            self.gauges.queues.push(worker.queue_gauge());
            self.gauges.retries.push(worker.retry_times());
            self.gauges.statuses.extend([worker.status()]);
            worker = worker.for_application(&self.application);
        }
        self.handlers.attach(worker, index)
    }

    fn are_custom(&self) -> bool {
        self.handlers.are_custom()
    }
}
