//! Compresses full entries before they are proposed, so that the leader does that once for all nodes.
//!
//! - **Thread**: `cluster-encode`. Other entries pass through it only while it has work, which keeps the order.
//! - **Overload**: the proposer bounds the bytes that await a response.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};

use eventstream_cluster::driver::{Proposed, Request};
use eventstream_cluster::{Events, Refused};
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_storage::log::RunCompressor;

use super::link::NodeLink;

pub(crate) struct Encoder {
    node: NodeLink,
    /// Each request with whether to compress it. Dropping the sender stops the thread.
    jobs: Sender<(Request, bool)>,
    /// Number of requests that the thread has yet to submit.
    job_count: Arc<AtomicUsize>,
}

impl Encoder {
    pub fn start(node: NodeLink) -> io::Result<Self> {
        let (jobs, waiting) = channel::<(Request, bool)>();
        let this = Self { node: node.clone(), jobs, job_count: Arc::default() };
        let job_count = this.job_count.clone();
        let run = move || {
            threads::begin(ThreadWork::Files);
            let mut compressor = RunCompressor::default();
            for (mut request, compresses) in waiting {
                if let (Request::Propose { events: Events::Runs(runs), .. }, true) = (&mut request, compresses) {
                    compressor.compress(runs);
                }
                submit(&node, request);
                // Release: pairs with the Acquire in `propose`, so that a later request follows this one.
                job_count.fetch_sub(1, Ordering::Release);
            }
        };
        std::thread::Builder::new().name("cluster-encode".into()).spawn(run).map(|_| this)
    }

    pub fn propose(&self, request: Request, compresses: bool) {
        // Acquire: pairs with the Release in the thread.
        if !compresses && self.job_count.load(Ordering::Acquire) == 0 {
            return submit(&self.node, request);
        }
        self.job_count.fetch_add(1, Ordering::Relaxed);
        // If the thread has panicked, the request is dropped and its events are returned.
        let _ = self.jobs.send((request, compresses));
    }
}

fn submit(node: &NodeLink, request: Request) {
    // If the node has not started, the request is dropped and its events are returned.
    if let Some(Err(Request::Propose { answer, .. })) = node.get().map(|handle| handle.ask(request)) {
        answer(Proposed::Refused(Refused::Busy));
    }
}
