//! Decides which nodes a bridge reads.
//!
//! A bridge starts with one reader, which subscribes at whichever address responds. That is enough for a replicated
//! stream. Any other stream has different events on each node, so that reader is replaced by one for each address.
//!
//! If some of the topics become replicated later, the subscription on every node follows them, and delivers the same
//! events under its own keys. The reader of the first address takes them. The others *pin* their subscriptions to the
//! original stream. They ack none of the copies, because nothing proves that the first address delivers them.
//!
//! A bridge in the engine's file instead has a reader for each log: the node's own, and the replicated one. The engine
//! keeps those on standby that have nothing to read.
//!
//! - **Threads**: each reader has its own threads, lanes and connections to the target.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use eventstream_client::{EventRef, LogIds, Subscription};
use eventstream_protocol::FOLLOWED_STREAM_SHIFT;

use super::progress::Progress;
use super::reader::{Exit, Reader};
use super::spawn;
use crate::lane::BridgeLane;
use crate::status::{BridgeStatus, Status};
use crate::stop::Stop;
use crate::sync::lock;
use crate::{config, targets};

/// Returns a reader's durable or group subscription.
pub fn subscription(config: &config::Bridge, status: &Status) -> Subscription {
    let subscription = config.subscription(status.filters_in_gateway.load(Ordering::Relaxed), status.replicated);
    status.pinned_stream.get().into_iter().fold(subscription, |all, stream| all.stream(stream))
}

/// Returns whether a node's own subscription has followed the event's topic to the replicated stream.
///
/// The engine does not report that directly. But each local stream ends with the id of the current run, whereas the
/// replicated one has no runs, and gets the identity of the node's log.
pub fn is_followed_replica(ids: &LogIds, event: EventRef<'_>) -> bool {
    const STREAM_END: u64 = (1 << FOLLOWED_STREAM_SHIFT) - 1;
    let ends_with_identity = |offset| ids.at(offset | STREAM_END).map(|id| &**id) == ids.log();
    event.offset.is_some_and(|offset| offset > STREAM_END && ends_with_identity(offset) && !ends_with_identity(0))
}

/// Starts the readers of one bridge.
pub struct Launcher {
    pub config: config::Bridge,
    pub engine: config::Engine,
    pub status: Arc<BridgeStatus>,
    pub merger: Arc<Mutex<targets::Merger>>,
    pub stop: Arc<Stop>,
}

impl Launcher {
    pub fn start(self: &Arc<Self>) -> Result<(), String> {
        if matches!(&self.config.target, config::Target::Http(http) if http.format == config::Format::Loki) {
            tracing::info!(
                bridge = self.config.name,
                "timestamps in Loki are accurate to about a millisecond: the digits below it come from the event's \
                 offset, so that Loki does not drop equal lines"
            );
        }
        if self.config.origin.holder.is_none() {
            return self.start_reader(None, None, None);
        }
        lock(&self.merger).reset_connections();
        let nodes = self.engine.nodes();
        let logs: &[_] = match self.config.stream {
            Some(_) => &[None],
            None if self.config.origin.is_in_cluster || nodes.len() > 1 => &[Some(false), Some(true)],
            None => &[Some(false)],
        };
        let each_node = nodes.iter().map(|node| (nodes.len() > 1).then_some(*node));
        let mut readers = each_node.flat_map(|node| logs.iter().map(move |log| (node, *log)));
        readers.try_for_each(|(node, log)| self.start_reader(node, log, None))
    }

    fn start_reader(
        self: &Arc<Self>,
        node: Option<&str>,
        replicated: Option<bool>,
        earlier: Option<Arc<Progress>>,
    ) -> Result<(), String> {
        let targets = (0..self.config.lanes())
            .map(|_| targets::open(&self.config, &self.merger))
            .collect::<Result<Vec<_>, _>>()?;
        if self.status.running().is_empty() {
            // The error of an earlier attempt was shown until now.
            lock(&self.status.failure).take_if(|_| self.config.is_in_engine_file);
        }
        let lanes = targets.iter().map(|_| Arc::new(BridgeLane::new(self.config.batch()))).collect();
        let (launcher, status) = (self.clone(), self.status.add_reader(node.map(str::to_owned), replicated, lanes));
        let run = move || {
            let Self { config, engine, status: bridge, stop, .. } = &*launcher;
            let reader = Reader::new(config, engine, bridge, status.clone(), stop);
            earlier.into_iter().for_each(|earlier| reader.progress.inherit(&earlier));
            let result = match catch_unwind(AssertUnwindSafe(|| reader.run(targets))) {
                Ok(Ok(Exit::Stopped)) => Ok(()),
                Ok(Ok(Exit::Unreplicated)) => launcher.read_each_node(),
                Ok(Ok(Exit::Reread(_open, acks))) => {
                    launcher.start_reader(status.node.as_deref(), replicated, Some(acks))
                }
                Ok(Err(error)) => Err(error),
                Err(_) => Err("a reader thread failed".to_owned()),
            };
            status.has_stopped.store(true, Ordering::Relaxed);
            result.unwrap_or_else(|error| bridge.fail(&error));
        };
        spawn("reader", run).map(drop)
    }

    fn read_each_node(self: &Arc<Self>) -> Result<(), String> {
        tracing::info!(bridge = self.config.name, "each node has its own events on these topics; reading all nodes");
        self.engine.nodes().into_iter().try_for_each(|node| self.start_reader(Some(node), None, None))
    }
}
