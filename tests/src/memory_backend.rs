//! An in-memory ingest backend, for tests that step the whole pipeline on one thread.
//!
//! - **Thread**: the agent's. **In**: datagrams passed to a [`MemorySender`] on any thread. **Out**: events, through
//!   the [`Intake`].
//! - **Overload**: datagrams wait in an unbounded queue, since the test controls both ends. Unlike the other backends,
//!   this one never drops.
//! - **Invariant**: datagrams are processed once each, in the order sent, and counted as parsed, malformed or (if
//!   larger than a slot) truncated.
//!
//! The backend receives in every state. A drain is complete when the queue is empty.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_core::memory::Peer;
use eventstream_core::runtime::State;
use eventstream_core::runtime::agent::{Blocking, Cycle, Wakeups};
use eventstream_ingest::{Backend, Datagram, Intake};
use eventstream_metrics::Counter;

/// Maximum number of datagrams per duty cycle, the same as for a socket.
const BATCH: usize = 64;

struct Message {
    bytes: Vec<u8>,
    peer: Peer,
}

/// Sends datagrams to a [`MemoryBackend`]. Cheap to clone.
#[derive(Clone, Default)]
pub struct MemorySender(Arc<Mutex<VecDeque<Message>>>);

impl MemorySender {
    pub fn send(&self, datagram: &[u8], from: Option<SocketAddr>) {
        let peer = from.map_or(Peer::NONE, Peer::from);
        self.queue().push_back(Message { bytes: datagram.to_vec(), peer });
    }

    /// Returns the number of datagrams that the backend has not received yet.
    pub fn waiting(&self) -> usize {
        self.queue().len()
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<Message>> {
        // The queue stays consistent even if a sender panics.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend that receives datagrams from [`MemorySender`]s.
pub struct MemoryBackend(MemorySender);

impl MemoryBackend {
    pub fn new() -> (MemorySender, Self) {
        let sender = MemorySender::default();
        (sender.clone(), Self(sender))
    }
}

impl Wakeups for MemoryBackend {}

impl Backend for MemoryBackend {
    fn receive(&mut self, intake: &mut Intake, _: State, cycle: &Cycle) -> usize {
        let mut taken = 0;
        while taken < BATCH && !intake.is_blocked() {
            let mut queue = self.0.queue();
            let Some(length) = queue.front().map(|datagram| datagram.bytes.len()) else { break };
            if length > intake.pool.slot_bytes() {
                intake.counters.add(Counter::DATAGRAMS_TRUNCATED, 1);
                queue.pop_front();
                taken += 1;
                continue;
            }
            let Some(mut slot) = intake.pool.acquire() else { break };
            let Some(datagram) = queue.pop_front() else { break };
            drop(queue);
            intake.pool.bytes_mut(&mut slot)[..length].copy_from_slice(&datagram.bytes);
            intake.counters.add(Counter::DATAGRAMS_SOCKET_RECEIVED, 1);
            intake.accept_one(Datagram::new(slot, 0..length, datagram.peer, 0, cycle.now.into()));
            taken += 1;
        }
        taken
    }

    fn drained(&self) -> bool {
        self.0.waiting() == 0
    }

    /// The runner must not block, because no file descriptor signals new datagrams.
    fn blocking(&self) -> Blocking {
        Blocking::Forbidden
    }
}
