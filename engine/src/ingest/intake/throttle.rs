//! Backpressure for datagram sources: selects the inputs that the backend should stop reading, and reports kernel
//! drops.

use std::sync::Arc;

use super::Intake;
use crate::frame::{FrameView, ParsedFrame, Shape};
use crate::memory::Event;
use crate::metrics::Counter;
use crate::queue::{Backpressure, Lane, mpsc};

/// Queue depth at which the intake stops splitting datagrams into lines while the dispatcher is congested.
///
/// The lines take up more frames than the original datagrams. Reading further ahead would therefore reduce the size of
/// the burst that an rx ring can absorb.
const READ_AHEAD_EVENTS: u64 = 1024;

/// A function that returns an event's [`Lane`], given its topic hash, shape and topic.
pub type LaneOf = Box<dyn Fn(u32, Shape, &[u8]) -> Lane + Send>;

pub(super) struct Throttle {
    signals: Arc<Backpressure>,
    lane_of: LaneOf,
    /// The depth of the dispatcher's queue, used to limit read-ahead from an rx ring. `None` for a kernel socket,
    /// because its receive buffer does not use slots from the pool.
    queue_depth: Option<mpsc::Depth<Event>>,
    /// The [`Lane`] to which the last input datagram was routed. Only recorded during congestion.
    last_lane: Option<Lane>,
}

impl Throttle {
    #[inline]
    pub(super) fn has_congestion(&self) -> bool {
        !self.signals.congested().is_empty()
    }

    /// Records the [`Lane`] to which an input's frame will be routed. The frame's offset is relative to `bytes`.
    #[inline]
    pub(super) fn note(&mut self, bytes: &[u8], frame: Option<&ParsedFrame>) {
        if self.has_congestion()
            && let Some(frame) = frame
            && let Some(body) = bytes.get(frame.offset as usize..(frame.offset + frame.length) as usize)
        {
            let topic = FrameView::new(body, frame.shape).topic_bytes();
            self.last_lane = Some((self.lane_of)(frame.topic_hash, frame.shape, topic));
        }
    }

    pub(super) fn is_far_ahead(&self) -> bool {
        let depth = self.queue_depth.as_ref().filter(|_| self.has_congestion());
        depth.is_some_and(|depth| depth.len() >= READ_AHEAD_EVENTS)
    }
}

impl Intake {
    /// Connects a datagram source to its dispatcher's backpressure.
    pub fn with_backpressure(mut self, signals: Arc<Backpressure>, lane_of: LaneOf, is_rx_ring: bool) -> Self {
        let queue_depth = is_rx_ring.then(|| self.queue.depth());
        self.throttle = Some(Throttle { signals, lane_of, queue_depth, last_lane: None });
        self
    }

    /// Performs a dummy routing lookup at startup, because the first lookup on each thread allocates memory.
    pub(in crate::ingest) fn start(&self) {
        self.realtime.start();
        if let Some(throttle) = &self.throttle {
            (throttle.lane_of)(0, Shape::default(), b"");
        }
    }

    /// Returns whether `lane` is congested, in which case the inputs that feed it should not be read.
    pub(in crate::ingest) fn is_congested(&self, lane: Lane) -> bool {
        self.throttle.as_ref().is_some_and(|throttle| throttle.signals.congested().has_lane(lane))
    }

    /// Returns the [`Lane`] of the most recently ingested input datagram, if that lane is congested.
    #[inline]
    pub(in crate::ingest) fn take_congested_lane(&mut self) -> Option<Lane> {
        self.throttle.as_mut()?.last_lane.take().filter(|lane| self.is_congested(*lane))
    }

    pub(super) fn publish_kernel_drops(&self) {
        let Some(throttle) = &self.throttle else { return };
        let dropped = [Counter::KERNEL_RX_DROPPED, Counter::KERNEL_RX_RING_FULL, Counter::DATAGRAMS_SOCKET_DROPPED];
        let dropped: u64 = dropped.into_iter().map(|counter| self.counters.get(counter)).sum();
        throttle.signals.set_kernel_drops(dropped.saturating_sub(self.counters.get(Counter::DATAGRAMS_SOCKET_REFUSED)));
    }
}
