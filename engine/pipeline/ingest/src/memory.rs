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
use eventstream_metrics::Counter;

use super::{Backend, Datagram, Intake};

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

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{FrameHeader, Limits, Parser, Priority, Transport, encode};
    use eventstream_core::memory::{Event, FramePool, Frames, PoolSpec, Region, Releaser};
    use eventstream_core::queue::mpsc;
    use eventstream_core::runtime::StateCell;
    use eventstream_core::runtime::agent::Agent;

    use super::*;
    use crate::{IngestAgent, IntakeSpec};

    /// Returns an intake with four slots, and the consumer of its queue.
    fn intake() -> (Intake, mpsc::Consumer<Event>, Frames) {
        let pool = FramePool::new(0, Region::map(4 * 256).unwrap(), &PoolSpec { slot_bytes: 256, reliable: false });
        let frames = Frames::new(&[&pool]);
        let (mut producers, events) = mpsc::queue(1024, 1);
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let parser = Parser::new(limits, Transport::Udp, Priority::Critical, 7);
        (Intake::new(IntakeSpec { pool, queue: producers.remove(0), parser, waker: None }), events, frames)
    }

    #[test]
    fn a_released_slot_is_reused_first() {
        let ((intake, mut events, frames), (sender, backend)) = (intake(), MemoryBackend::new());
        let mut agent = IngestAgent::new("memory".into(), backend, intake, StateCell::new(State::Running));
        let mut datagram = Vec::new();
        encode(&mut datagram, &FrameHeader::new(Priority::Low), b"t", b"");
        let slots = [(); 3].map(|()| {
            sender.send(&datagram, None);
            agent.duty_cycle(&Cycle { now: 1, busy: true, is_urgent: false });
            let event = events.take().unwrap();
            let slot = frames.slot(&event).key();
            Releaser::new(frames.clone()).release(event);
            slot
        });
        assert_eq!(slots, [slots[0]; 3]);
    }

    #[test]
    fn datagrams_come_out_in_order() {
        let (mut intake, mut events, frames) = intake();
        let (sender, mut backend) = MemoryBackend::new();
        let from: SocketAddr = "[2001:db8::1]:7".parse().unwrap();
        for number in 0..10_u8 {
            let mut datagram = Vec::new();
            encode(&mut datagram, &FrameHeader::new(Priority::Low), b"t", &[number]);
            sender.send(&datagram, Some(from));
        }
        sender.send(&[0; 257], None);
        sender.send(&[], None);
        let cycle = Cycle { now: 1, busy: false, is_urgent: false };
        let mut releaser = Releaser::new(frames.clone());
        let mut numbers = Vec::new();
        while backend.receive(&mut intake, State::Draining, &cycle) > 0 {
            while let Some(event) = events.take() {
                numbers.push(*frames.bytes(&event).last().unwrap());
                assert_eq!(frames.peer(&event), from);
                releaser.release(event);
            }
            events.release();
            releaser.flush();
        }
        assert_eq!(
            numbers,
            (0..10).collect::<Vec<u8>>(),
            "all datagrams must arrive although there are only four slots"
        );
        assert!(backend.drained());
        let counters = [Counter::DATAGRAMS_SOCKET_RECEIVED, Counter::DATAGRAMS_PARSED, Counter::DATAGRAMS_TRUNCATED];
        assert_eq!(counters.map(|counter| intake.counters.get(counter)), [11, 10, 1]);
        intake.pool.reclaim();
        assert_eq!(intake.pool.free(), 4);
    }
}
