//! Prepares each worker for an application's handler, and keeps the gauges that a restart needs. The built-in handlers
//! get none of this.

use std::net::SocketAddr;
use std::sync::Arc;

use eventstream_core::runtime::agent::Agent;
use eventstream_server::Admission;
use eventstream_worker::{Application, Handlers, QueueGauge, RetryTimes, Worker};

use super::Context;
use super::context::frame_limits;

/// The work that waits for an application's handlers.
#[derive(Default)]
pub(crate) struct HandlerGauges {
    pub queues: Vec<QueueGauge>,
    pub retries: Vec<Arc<RetryTimes>>,
}

impl HandlerGauges {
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
    pub fn new(
        Context { config, .. }: &Context<'_>,
        handlers: &'a mut dyn Handlers,
        tcp_port: Option<u16>,
        admission: &Admission,
    ) -> Self {
        let application = Application {
            limits: frame_limits(config),
            streams: config.storage.streams.iter().map(|stream| stream.topics.clone()).collect(),
            replicated: config.cluster.topics.clone(),
            address: tcp_port.map(|port| SocketAddr::new(config.listen.tcp_address, port)),
            is_serving: admission.flag(),
        };
        Self { handlers, application, gauges: HandlerGauges::default() }
    }
}

impl Handlers for WiredHandlers<'_> {
    fn attach(&mut self, mut worker: Worker<()>, index: usize) -> Box<dyn Agent> {
        if self.are_custom() {
            self.gauges.queues.push(worker.queue_gauge());
            self.gauges.retries.push(worker.retry_times());
            worker = worker.for_application(&self.application);
        }
        self.handlers.attach(worker, index)
    }

    fn are_custom(&self) -> bool {
        self.handlers.are_custom()
    }
}
