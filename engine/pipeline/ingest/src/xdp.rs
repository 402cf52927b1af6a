//! The AF_XDP ingest backend. There is one per NIC queue, or per group of queues that share a frame pool.
//!
//! - **Thread**: the queue's ingest agent.
//! - **In**: frames that the steering program redirected to the queue's socket. **Out**: events, through the
//!   [`Intake`], that point into the UMEM.
//! - **Overload**: when the dispatcher's queue is full, received packets wait here and in the rx ring. The kernel then
//!   drops and counts packets (`rx_dropped`, `rx_ring_full`). No other part of the engine blocks.
//! - **Invariant**: each packet taken from the rx ring is counted as consumed, and then as parsed or malformed. Between
//!   duty cycles, `steered = consumed + kernel drops`. Once no packets are waiting, `consumed = parsed + malformed`.
//!
//! The backend keeps running while the engine is draining. The XDP program drops new packets, and the backend
//! ingests those already steered, until the rx ring is empty.

mod reassembly;
mod rx_waits;
mod single_events;

use std::ops::Range;
use std::os::fd::BorrowedFd;

use eventstream_core::memory::{CACHE_LINE_BYTES, FramePool, Peer, Slot};
use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::{Readiness, State};
use eventstream_metrics::{Counter, MalformedReason, Span, Spans};
use eventstream_nic::{BURST, Batch, PREFETCH_AHEAD, Received, Rings, XskQueue, XskRings};
use eventstream_steer::maps::{AddressKey, v4_mapped};
use eventstream_steer::stamp::STAMP_BYTES;
use eventstream_steer::{Datagram, Packet};

use self::rx_waits::RxWaits;
use super::coalescing::Coalescer;
use super::drop_checks::DropChecks;
use super::inputs::{Destination, InterfaceId, Multicast};
use super::kernel_queue::KernelQueue;
use super::{Arrival, Backend, BoxedBackend, IngestAgent, Intake};

/// How long the rx ring must stay empty to count as drained. This must exceed a NAPI poll, whose packets become visible
/// only when it finishes. A poll handles at most 64 packets in far less than a millisecond, and the margin allows for
/// interrupts.
const DRAIN_PAUSE_NS: Nanos = 3_000_000;
/// Polling interval while the fill ring is short of frames, because no file descriptor signals their return. At rates
/// low enough for the agent to sleep, the rings hold far more packets than arrive in this time.
const REFILL_PAUSE_NS: Nanos = 1_000_000;
/// Minimum interval between driver wakeups while the rx ring is empty. Each wakeup is a system call, and some drivers
/// request one constantly. Without this limit, a spinning agent would spend all of its time in the kernel.
const WAKE_INTERVAL_NS: Nanos = 50_000;

/// Progress in draining the rx ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// The rx ring was not empty at the last poll.
    Open,
    EmptySince(Nanos),
    Over,
}

/// The ingest backend for an agent's NIC queues.
pub struct XdpBackend<R: Rings = XskRings> {
    queue: XskQueue<R>,
    /// Packets taken from the rx ring but not yet passed to the intake.
    batch: Batch,
    waits: RxWaits,
    drain: Drain,
    last_wake: Nanos,
    now: Nanos,
    starving: bool,
    /// Whether the last cycle left events in the intake.
    is_blocked: bool,
    drop_checks: DropChecks,
    /// Whether the queue's socket was replaced since the runner last fetched the descriptors.
    is_renewed: bool,
    interface: InterfaceId,
    /// Whether the last packets produced one event each, which suggests that the fast path is worth trying.
    expects_single_events: bool,
    coalescer: Coalescer,
    /// Whether an input has a decoder, which is the only work that the agent can shed.
    decodes: bool,
    kernel_queue: KernelQueue,
    may_coalesce: bool,
    readiness: Readiness,
}

impl<R: Rings> XdpBackend<R> {
    /// Creates a backend for `queue`. It must be used with the intake that owns the queue's frame pool.
    pub fn new(queue: XskQueue<R>, clock: Clock) -> Self {
        Self {
            drop_checks: DropChecks::new(queue.rx_ring() as usize),
            queue,
            batch: XskQueue::<R>::empty_batch(),
            waits: RxWaits::new(clock),
            drain: Drain::Open,
            last_wake: 0,
            now: 0,
            starving: false,
            is_blocked: false,
            is_renewed: false,
            interface: InterfaceId::default(),
            expects_single_events: false,
            coalescer: Coalescer::default(),
            decodes: false,
            kernel_queue: KernelQueue::default(),
            may_coalesce: false,
            readiness: Readiness::default(),
        }
    }

    /// Sets the queue's interface, which distinguishes inputs that join the same group on different interfaces.
    pub fn on_interface(self, name: Option<&str>) -> Self {
        Self { interface: InterfaceId::of(name), ..self }
    }

    /// Allows the backend to coalesce wakeups.
    pub fn coalescing(self) -> Self {
        Self { coalescer: Coalescer::for_ring(self.queue.rx_ring()), may_coalesce: true, ..self }
    }

    /// Returns the histogram of the waits in the rx ring.
    pub fn spans(&self) -> Spans {
        vec![(Span::RxToConsumed, self.waits.histogram.clone())]
    }

    #[inline]
    fn refill(&mut self, intake: &mut Intake) {
        if self.queue.fill(&mut intake.pool) > 0 && self.queue.wake_if_asked() {
            intake.counters.add(Counter::NEED_WAKEUP_FILL, 1);
        }
        self.starving = self.queue.is_starving(&intake.pool);
    }

    /// Returns whether a cycle at this time polls the rx ring.
    #[inline]
    fn reads(&self, now: Nanos) -> bool {
        self.batch.is_empty() && !self.coalescer.holds_back(now)
    }

    /// Polls the rx ring, and returns the indices of its descriptors.
    #[inline]
    fn poll(&mut self, intake: &mut Intake, now: Nanos) -> Range<usize> {
        let polled = self.queue.poll(&mut intake.pool, self.prefetched_by_poll());
        if polled.is_empty() {
            self.found_empty(intake, now);
        } else {
            self.drain = Drain::Open;
            self.drop_checks.read += polled.len();
            intake.nic_queue = self.queue.polled_index();
            // The cycle's timestamp may be stale, because other sources and their later stages may have run since.
            self.waits.consumed_ns = self.waits.stamps.now();
            if self.decodes {
                let level = if polled.len() < BURST { 0.0 } else { self.queue.fill_level() };
                intake.note_pressure(self.kernel_queue.observe(level, now), 0, polled.len(), now);
            }
        }
        polled
    }

    /// Moves the first `count` of the `polled` packets to the batch, for the general path.
    fn collect(&mut self, intake: &mut Intake, polled: &mut Range<usize>, count: usize) {
        let first = polled.start;
        polled.start = polled.end.min(first + count);
        let receipt = self.queue.collect(&mut intake.pool, &mut self.batch, first..polled.start);
        // The first packets have not been prefetched, unless they were already in the ring during the last batch.
        for first in self.batch.iter().take(PREFETCH_AHEAD) {
            intake.pool.prefetch_range(&first.slot, first.offset, first.length);
        }
        let in_pieces = receipt.in_pieces as u64;
        intake.counters.add(Counter::DATAGRAMS_CONSUMED, receipt.packets as u64 + in_pieces);
        intake.counters.add(Counter::RX_DESCRIPTOR_INVALID, receipt.invalid as u64);
        intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), in_pieces);
    }

    fn found_empty(&mut self, intake: &mut Intake, now: Nanos) {
        self.drain = match self.drain {
            _ if self.queue.is_throttled() => Drain::Open,
            Drain::Open => Drain::EmptySince(now),
            Drain::EmptySince(since) if now.saturating_sub(since) >= DRAIN_PAUSE_NS => Drain::Over,
            other => other,
        };
        if now.saturating_sub(self.last_wake) >= WAKE_INTERVAL_NS && self.queue.wake_if_asked() {
            self.last_wake = now;
            intake.counters.add(Counter::NEED_WAKEUP_RX, 1);
        }
    }

    /// Converts a packet to events, and returns the number of events. The XDP program has already checked the headers,
    /// but they are parsed again to locate the payload, and because frame contents are untrusted.
    ///
    /// This also prefetches the packet at `ahead`. Parsing follows a chain of length fields, so without prefetching
    /// each frame stalls on a cache miss, which costs a third of the pipeline's time. Half of the cache lines are
    /// requested before parsing and half after, because a core supports only 10 to 16 outstanding requests.
    ///
    /// Returns `None` if the packet was put back in the batch to wait for memory.
    #[inline]
    fn ingest_packet(
        &mut self,
        intake: &mut Intake,
        received: Received,
        ahead: Range<usize>,
        arrival: Arrival,
    ) -> Option<usize> {
        let Received { slot, offset, length } = received;
        let middle = ahead.start + (ahead.len() / 2).next_multiple_of(CACHE_LINE_BYTES);
        intake.pool.prefetcher().lines(ahead.start..middle);
        let Some(found) = datagram_in(&intake.pool, &slot, offset, length) else {
            return self.ingest_incomplete(intake, Received { slot, offset, length }, arrival);
        };
        let LocatedDatagram { payload_at, payload_bytes, peer, port, source_at, is_v6 } = found;
        let at = offset + payload_at;
        let prefetch_next = |pool: &FramePool| pool.prefetcher().lines(middle..ahead.end);
        let events = if intake.is_for_frames(port) {
            intake.datagram_with_prefetch(slot, at, payload_bytes, arrival, peer, prefetch_next)
        } else {
            let group = group_in(intake.pool.bytes(&slot), offset + source_at, is_v6);
            let multicast = group.map(|group| Multicast { group, source: peer.address, interface: self.interface });
            let to = Destination { port, multicast: multicast.as_ref() };
            intake.hop_limit = hop_limit_in(intake.pool.bytes(&slot), offset + source_at, is_v6);
            intake.payload(to, slot, at..at + payload_bytes, arrival, peer, prefetch_next)
        };
        Some(events)
    }
}

/// A UDP payload in a packet.
struct LocatedDatagram {
    payload_at: usize,
    payload_bytes: usize,
    peer: Peer,
    /// The destination port.
    port: u16,
    /// Position of the source address; the destination address follows it.
    source_at: usize,
    is_v6: bool,
}

/// Returns a packet's destination address if it is a multicast group.
#[inline]
fn group_in(bytes: &[u8], source_at: usize, is_v6: bool) -> Option<AddressKey> {
    if is_v6 {
        bytes.bytes(source_at + 16).filter(|address: &AddressKey| address[0] == 0xff)
    } else {
        bytes.bytes(source_at + 4).filter(|address: &[u8; 4]| address[0] >> 4 == 0xe).map(v4_mapped)
    }
}

/// Returns a packet's TTL or hop limit.
#[inline]
fn hop_limit_in(bytes: &[u8], source_at: usize, is_v6: bool) -> u8 {
    bytes.get(source_at.wrapping_sub(if is_v6 { 1 } else { 4 })).copied().unwrap_or(0)
}

#[inline]
fn datagram_in(pool: &FramePool, slot: &Slot, offset: usize, length: usize) -> Option<LocatedDatagram> {
    let packet = pool.bytes(slot).get(offset..)?.get(..length)?;
    let found = Datagram::locate(packet).ok()?;
    let address = if found.is_v6 { packet.bytes(found.source_at)? } else { v4_mapped(packet.bytes(found.source_at)?) };
    let [high, low, to_high, to_low] = packet.bytes(found.udp_at)?;
    let peer = Peer { address, port: u16::from_be_bytes([high, low]) };
    let port = u16::from_be_bytes([to_high, to_low]);
    let Datagram { payload_at, payload_bytes, source_at, is_v6, .. } = found;
    Some(LocatedDatagram { payload_at, payload_bytes, peer, port, source_at, is_v6 })
}

impl BoxedBackend for XdpBackend {
    #[inline(never)]
    fn boxed(agent: IngestAgent<Self>) -> Box<dyn Agent> {
        Box::new(agent)
    }
}

impl<R: Rings> Backend for XdpBackend<R> {
    const KIND: AgentKind = AgentKind::Ring;

    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        let reads = self.reads(cycle.now);
        // Refilling first gives the kernel free frames as early as possible.
        if reads && !cycle.is_urgent {
            self.refill(intake);
        }
        let mut polled = 0..0;
        if reads {
            self.coalescer.before_read(&mut intake.realtime);
            polled = self.poll(intake, cycle.now);
        }
        let mut ingested = 0;
        loop {
            let mut singles = 0;
            if self.batch.is_empty() && !polled.is_empty() {
                if self.expects_single_events {
                    singles = self.ingest_single_events(intake, polled.clone());
                    self.queue.warm_frames(singles);
                    polled.start += singles;
                    ingested += singles;
                }
                if !polled.is_empty() {
                    // If the fast path made progress, try it again after the packet that stopped it.
                    self.collect(intake, &mut polled, if singles > 0 { 1 } else { BURST });
                }
            }
            let Some(received) = self.batch.pop_front() else { break };
            let (pool, Received { slot, offset, .. }) = (&intake.pool, &received);
            let before = || (&pool.bytes(slot)[..*offset], pool.former_arrival_ns(slot));
            let arrival = self.waits.declined.take().unwrap_or_else(|| self.waits.arrival(before));
            let ahead = self.queue.ahead(&intake.pool, &self.batch, PREFETCH_AHEAD - 1);
            if self.waits.stamps.is_due_within(PREFETCH_AHEAD) {
                intake.pool.prefetcher().line(ahead.start.saturating_sub(STAMP_BYTES));
            }
            let Some(events) = self.ingest_packet(intake, received, ahead, arrival) else { break };
            self.expects_single_events = events == 1 || singles > 0;
            self.queue.warm_frames(1);
            ingested += 1;
            if intake.is_blocked() {
                break;
            }
        }
        if !polled.is_empty() {
            self.collect(intake, &mut polled, BURST);
        }
        self.is_blocked = intake.is_blocked();
        if ingested > 0 {
            intake.wake();
            // A lack of frames causes drops too, and a drain needs the final counts.
            if self.starving || !state.receives_datagrams() {
                self.drop_checks.request();
            }
        }
        if self.may_coalesce {
            if reads && state.receives_datagrams() {
                let is_empty = !self.queue.had_fragments()
                    && self.batch.is_empty()
                    && ingested < BURST
                    && !self.queue.has_unpolled_packets();
                self.coalescer.after_read(intake, cycle.now, ingested, is_empty);
                if is_empty {
                    self.coalescer.after_burst(&intake.wait_rule, cycle.now);
                }
            }
            self.readiness.watch(self.queue.files(), self.coalescer.deadline().is_none());
        }
        ingested
    }

    fn state_changed(&mut self, _intake: &mut Intake, state: State) {
        self.drain = Drain::Open;
        self.drop_checks.request();
        self.coalescer.stop();
        if state.receives_datagrams() {
            // A driver that went idle while steering was off needs a wakeup to see the available frames.
            self.queue.wake_if_asked();
        }
    }

    fn drained(&self) -> bool {
        self.batch.is_empty() && self.drain == Drain::Over
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.decodes = intake.has_decoders();
        if self.may_coalesce {
            self.coalescer.allowance = intake.ring_allowance();
        }
        self.waits.stamps.compare_clocks();
        if let (_, Some(pool)) = intake.pools() {
            pool.reclaim();
            pool.publish_gauges();
        }
        if self.batch.is_empty() && self.queue.renew(&mut intake.pool) {
            self.is_renewed = true;
            self.coalescer.stop();
        }
        self.queue.follow_receiving_cpus();
        if !self.drop_checks.take_due(now) {
            return;
        }
        // This fails only if the socket is gone. Keep the last values.
        if let Ok(statistics) = self.queue.statistics() {
            let counted =
                intake.counters.get(Counter::KERNEL_RX_DROPPED) + intake.counters.get(Counter::KERNEL_RX_RING_FULL);
            if statistics.rx_dropped + statistics.rx_ring_full > counted {
                self.kernel_queue.has_dropped = true;
                intake.note_kernel_drops(None, now);
            }
            intake.counters.set(Counter::KERNEL_RX_DROPPED, statistics.rx_dropped);
            intake.counters.set(Counter::KERNEL_RX_RING_FULL, statistics.rx_ring_full);
            intake.counters.set(Counter::KERNEL_FILL_RING_EMPTY, statistics.fill_ring_empty);
        }
    }

    fn blocking(&self) -> Blocking {
        let needs_switch = self.readiness.is_watching() == self.coalescer.deadline().is_some();
        if !self.batch.is_empty() || self.starving || needs_switch {
            return Blocking::Forbidden;
        }
        if let Some(deadline) = self.coalescer.deadline() {
            return Blocking::Until(deadline);
        }
        match self.drain {
            // Polling once more after the pause costs an idle agent one cycle, and avoids a separate flag for drains.
            Drain::EmptySince(since) => Blocking::Until(since + DRAIN_PAUSE_NS),
            _ if self.queue.lacks_frames() => Blocking::Until(self.now + REFILL_PAUSE_NS),
            _ => Blocking::Allowed,
        }
    }
}

impl<R: Rings> Wakeups for XdpBackend<R> {
    fn has_input(&self) -> bool {
        self.is_blocked || !self.batch.is_empty() || self.queue.has_packets()
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.queue.files().collect()
    }

    fn watched_by(&mut self, readiness: Readiness) {
        self.readiness = readiness;
    }

    fn has_new_descriptors(&mut self) -> bool {
        std::mem::take(&mut self.is_renewed)
    }
}

#[cfg(test)]
mod tests;
