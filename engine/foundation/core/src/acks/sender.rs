//! Sends acknowledgements. Each agent that completes events has one ring to every TCP agent whose events it gets.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crossbeam_utils::CachePadded;

use super::{Ack, AckRequest, AckStatus, FORWARDED, is_replay};
use crate::frame::FLAG_ACK;
use crate::memory::{Event, Frames};
use crate::queue::spsc;
use crate::runtime::waker::Waker;

/// The number of TCP agents with outstanding acknowledgements. Cheap to clone.
///
/// An agent increments the count before it publishes the first event that requests an ack, and decrements it after
/// receiving the last ack.
#[derive(Clone, Debug, Default)]
pub struct AcksWanted(Arc<CachePadded<AtomicU32>>);

impl AcksWanted {
    /// Registers an agent. Call this before publishing its first ack request.
    pub fn begin(&self) {
        // Relaxed: dequeuing an event acquires everything stored before it was enqueued, including this increment.
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Unregisters an agent. Call this after it has received its last ack.
    pub fn end(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    #[inline]
    fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) != 0
    }
}

/// The ack ring to one TCP agent.
pub struct AckLink {
    pub ring: spsc::Producer<Ack>,
    /// Wakes the receiving agent's runner. `None` if the sender is on the same runner.
    pub waker: Option<Waker>,
}

/// Sends acknowledgements on behalf of one agent that completes events.
pub struct AckSender {
    /// Rings to the TCP agents, indexed by connection number modulo the number of rings.
    links: Vec<Option<AckLink>>,
    /// Ring to the agent that replays dead letters.
    replay: Option<AckLink>,
    /// Ring to the agent that admits events forwarded by cluster nodes.
    forwarded: Option<AckLink>,
    wanted: AcksWanted,
    /// Whether any ack has been pushed but not yet published.
    pushed: bool,
}

impl AckSender {
    /// Creates a sender. `links` must be in the same order as the TCP agents.
    pub fn new(links: Vec<AckLink>, wanted: AcksWanted) -> Self {
        Self::to_some(links.into_iter().map(Some).collect(), wanted)
    }

    /// Like [`new`](Self::new), with `None` for the TCP agents of other shards.
    pub fn to_some(links: Vec<Option<AckLink>>, wanted: AcksWanted) -> Self {
        Self { links, replay: None, forwarded: None, wanted, pushed: false }
    }

    /// Sets the ring to the agent that replays dead letters.
    pub fn with_replay(self, replay: Option<AckLink>) -> Self {
        Self { replay, ..self }
    }

    /// Sets the ring to the agent that admits events forwarded by cluster nodes.
    pub fn with_forwarded(self, forwarded: Option<AckLink>) -> Self {
        Self { forwarded, ..self }
    }

    fn all_links(&mut self) -> impl Iterator<Item = &mut AckLink> {
        self.links.iter_mut().flatten().chain(&mut self.replay).chain(&mut self.forwarded)
    }

    /// Creates a sender for an engine that accepts no connections.
    pub fn none() -> Self {
        Self::new(Vec::new(), AcksWanted::default())
    }

    /// Returns the maximum number of outstanding acknowledgements.
    pub fn bound(&self) -> usize {
        self.links.iter().flatten().chain(&self.replay).map(|link| link.ring.capacity() as usize).sum()
    }

    /// Returns whether any event in the current batch may request an ack. Call this after dequeuing the events.
    #[inline]
    pub fn are_wanted(&self) -> bool {
        self.wanted.any()
    }

    /// Returns the event's ack request, if it has one.
    #[inline]
    pub fn request(&self, event: &Event, frames: &Frames) -> Option<AckRequest> {
        // UDP events have no connection, and their ack flag is ignored.
        let has_link = !self.links.is_empty() || self.replay.is_some() || self.forwarded.is_some();
        let is_requested = event.shape().has(FLAG_ACK) && event.connection() != 0 && has_link;
        is_requested.then(|| AckRequest {
            connection: event.connection(),
            ordinal: frames.ordinal(event),
            id: frames.view(event).id().unwrap_or_default(),
        })
    }

    /// Queues an acknowledgement. The receiving agent sees it after the next call to [`publish`](Self::publish).
    pub fn acknowledge(&mut self, request: AckRequest, status: AckStatus) {
        let AckRequest { connection, ordinal, id } = request;
        let link = match (&mut self.replay, &mut self.forwarded) {
            (Some(replay), _) if is_replay(connection) => replay,
            (_, Some(forwarded)) if connection == FORWARDED => forwarded,
            _ => {
                let place = connection as usize % self.links.len().max(1);
                let Some(Some(link)) = self.links.get_mut(place) else { return };
                link
            }
        };
        let pushed = link.ring.push(Ack { connection, ordinal, id, told: status });
        debug_assert!(pushed.is_ok(), "outstanding acknowledgements exceed the ring's capacity");
        self.pushed = true;
    }

    /// Publishes the queued acknowledgements. Call this once per batch.
    #[inline]
    pub fn publish(&mut self) {
        if self.pushed {
            self.publish_links();
        }
    }

    #[cold]
    fn publish_links(&mut self) {
        self.pushed = false;
        for link in self.all_links() {
            if link.ring.publish() > 0
                && let Some(waker) = &link.waker
            {
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Shape;
    use crate::memory::{FramePool, Peer, PoolSpec, Region, Releaser, Route};

    #[test]
    fn acks_are_routed_by_connection_number() {
        let (links, mut ends): (Vec<_>, Vec<_>) =
            (0..3).map(|_| spsc::ring(4)).map(|(ring, end)| (AckLink { ring, waker: None }, end)).unzip();
        let mut sender = AckSender::new(links, AcksWanted::default());
        assert_eq!(sender.bound(), 12);
        for connection in [7, 9, 10] {
            sender.acknowledge(AckRequest { connection, ordinal: 1, id: [0; 16] }, AckStatus::PROCESSED);
        }
        assert!(ends.iter_mut().all(|end| end.take().is_none()), "not published yet");
        sender.publish();
        let mut taken =
            |end: usize| std::iter::from_fn(|| ends[end].take().map(|ack| ack.connection)).collect::<Vec<_>>();
        assert_eq!((taken(0), taken(1), taken(2)), (vec![9], vec![7, 10], vec![]));
    }

    #[test]
    fn only_tcp_frames_with_the_ack_flag_request_an_acknowledgement() {
        let mut pool = FramePool::new(0, Region::map(64).unwrap(), &PoolSpec { slot_bytes: 64, reliable: true });
        let frames = Frames::new(&[&pool]);
        let (ring, _end) = spsc::ring(4);
        let sender = AckSender::new(vec![AckLink { ring, waker: None }], AcksWanted::default());
        let mut slot = pool.acquire().unwrap();
        pool.bytes_mut(&mut slot)[..4].copy_from_slice(&77_u32.to_be_bytes());
        let mut maker = pool.seal(slot, 3, 0, Peer::NONE);
        let mut releaser = Releaser::new(frames.clone());
        for (head, connection, expected) in [(0, 5, None), (FLAG_ACK, 0, None), (FLAG_ACK, 5, Some(77))] {
            let event = maker.make(4, 8, Route { shape: Shape::new(head, 1), connection, ..Route::default() });
            assert_eq!(sender.request(&event, &frames).map(|request| request.ordinal), expected);
            assert_eq!(AckSender::none().request(&event, &frames), None);
            releaser.release(event);
        }
    }
}
