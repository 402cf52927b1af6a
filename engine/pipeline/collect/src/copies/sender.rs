//! The `copies` thread, which sends the queued datagrams. It starts when the first receiver is configured.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::CopyDrop;
use eventstream_nic::{COPY_BATCH, CopyBatch, Outgoing, describe};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

use super::lock;
use super::queue::{Head, QueueReader};
use super::route::{ReceiverTotals, add};

/// Space for the payloads of one batch. It must exceed the largest datagram.
const BATCH_BYTES: usize = 128 << 10;
/// Time for which datagrams collect once the queues are empty. Under load, it spares the agents from waking the thread.
const GATHER: Duration = Duration::from_micros(200);

/// Passes new queues from the ingest agents to the thread.
#[derive(Default)]
pub struct CopyHub {
    added: Mutex<Vec<QueueReader>>,
    waker: OnceLock<Waker>,
    is_stopping: AtomicBool,
    /// Number of rounds in which the thread has found every queue empty.
    empty_rounds: AtomicU64,
}

impl CopyHub {
    /// Adds a queue, and returns the thread's waker.
    pub(super) fn add(&self, queue: QueueReader) -> Option<Waker> {
        lock(&self.added).push(queue);
        self.waker.get().cloned()
    }
}

/// The handle of the thread. Dropping it stops the thread.
pub struct CopyThread {
    hub: Arc<CopyHub>,
    thread: Option<JoinHandle<()>>,
}

impl CopyThread {
    pub fn new(hub: Arc<CopyHub>) -> Self {
        Self { hub, thread: None }
    }

    /// Starts the thread unless it is running. Call this before an agent can see a route.
    pub fn start(&mut self) -> Result<(), String> {
        if self.thread.is_some() {
            return Ok(());
        }
        let failed = |error: io::Error| format!("cannot start the thread that copies datagrams: {error}");
        let new = Waker::new().map_err(failed)?;
        let hub = self.hub.clone();
        let waker = self.hub.waker.get_or_init(|| new).clone();
        let thread = std::thread::Builder::new().name("copies".into()).spawn(move || {
            threads::begin(ThreadWork::Data);
            run(&hub, &waker);
        });
        self.thread = Some(thread.map_err(failed)?);
        Ok(())
    }

    /// Returns a function to poll, which tells whether the datagrams that are queued now have been sent.
    pub fn barrier(&self) -> impl Fn() -> bool {
        // AcqRel: pairs with the increment in `send_round`, so that later rounds see these datagrams.
        let before = self.hub.empty_rounds.fetch_add(0, Ordering::AcqRel);
        move || {
            self.hub.waker.get().into_iter().for_each(Waker::wake);
            // The current round may have passed their queue already.
            self.thread.is_none() || self.hub.empty_rounds.load(Ordering::Acquire) > before + 1
        }
    }

    /// Sends what is queued, and stops the thread. Call this after the ingest agents have stopped.
    pub fn stop(&mut self) {
        // Release: pairs with the Acquire in `run`.
        self.hub.is_stopping.store(true, Ordering::Release);
        self.hub.waker.get().into_iter().for_each(Waker::wake);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for CopyThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(hub: &CopyHub, waker: &Waker) {
    let mut sender = Sender { queues: Vec::new(), batch: Batch { heads: Vec::new(), payloads: vec![0; BATCH_BYTES] } };
    loop {
        // Acquire: pairs with the Release in `stop`.
        let is_stopping = hub.is_stopping.load(Ordering::Acquire);
        if sender.send_round(hub) {
            continue;
        }
        if is_stopping {
            return;
        }
        std::thread::sleep(GATHER);
        if !sender.send_round(hub) {
            waker.park();
            if !sender.send_round(hub) && !hub.is_stopping.load(Ordering::Relaxed) {
                let _ = rustix::event::poll(&mut [PollFd::new(&waker.descriptor(), PollFlags::IN)], None);
            }
            waker.unpark();
        }
    }
}

struct Sender {
    /// The queues in the order of their creation.
    queues: Vec<QueueReader>,
    batch: Batch,
}

impl Sender {
    /// Sends one batch from each queue, so that a flood on one input does not starve the others. Returns whether there
    /// was any.
    fn send_round(&mut self, hub: &CopyHub) -> bool {
        self.queues.append(&mut lock(&hub.added));
        let mut has_sent = false;
        self.queues.retain_mut(|queue| {
            // A closed queue is emptied at once, because its successor has later datagrams of the same senders.
            let is_closed = queue.is_closed();
            while self.batch.send_from(queue) {
                has_sent = true;
                if !is_closed {
                    break;
                }
            }
            !is_closed
        });
        // AcqRel: see `CopyThread::barrier`.
        hub.empty_rounds.fetch_add(u64::from(!has_sent), Ordering::AcqRel);
        has_sent
    }
}

struct Batch {
    /// The head of each datagram, and the position of its payload.
    heads: Vec<(Head, usize)>,
    payloads: Vec<u8>,
}

impl Batch {
    /// Takes a batch from the queue and sends it to each receiver. Returns `false` if the queue was empty.
    fn send_from(&mut self, queue: &mut QueueReader) -> bool {
        self.heads.clear();
        let mut used = 0;
        while self.heads.len() < COPY_BATCH
            && let Some(head) = queue.pop(&mut self.payloads[used..])
        {
            self.heads.push((head, used));
            used += head.payload_bytes as usize;
        }
        if self.heads.is_empty() {
            return false;
        }
        for (index, receiver) in queue.route.receivers.iter().enumerate() {
            let Some(socket) = &receiver.socket else { continue };
            let own = self.heads.iter().filter(|(head, _)| head.receivers & (1 << index) != 0).map(|(head, at)| {
                let payload = &self.payloads[*at..][..head.payload_bytes as usize];
                Outgoing { payload, source: head.source, hop_limit: head.hop_limit }
            });
            send(&mut CopyBatch::new(socket, own), &receiver.totals);
        }
        true
    }
}

/// Sends a batch to one receiver, and counts each datagram.
///
/// An ICMP error for an earlier copy makes the next one fail, once. Each datagram therefore gets a second attempt, so
/// that a receiver misses nothing from the moment at which it is back.
fn send(batch: &mut CopyBatch<'_>, totals: &ReceiverTotals) {
    let taken = batch.unsent_count() as u64;
    let (mut is_retry, mut last_error) = (false, None);
    while batch.unsent_count() > 0 {
        let error = match batch.send() {
            Ok(sent) => {
                add(&totals.sent, sent as u64);
                add(&totals.bounced, u64::from(is_retry));
                is_retry = false;
                continue;
            }
            Err(error) => error,
        };
        let reason = match Errno::from_io_error(&error) {
            Some(Errno::AGAIN | Errno::NOBUFS) => CopyDrop::Congested,
            Some(Errno::CONNREFUSED | Errno::HOSTUNREACH | Errno::NETUNREACH | Errno::NETDOWN) => CopyDrop::Unreachable,
            _ => CopyDrop::SendFailed,
        };
        last_error = Some(error);
        if reason == CopyDrop::Congested {
            totals.count_drops(reason, batch.unsent_count() as u64);
            break;
        }
        if is_retry {
            totals.count_drops(reason, 1);
            batch.skip();
        }
        is_retry = !is_retry;
    }
    add(&totals.taken, taken);
    if let Some(error) = last_error {
        *lock(&totals.last_error) = Some(describe(&error));
    }
}
