//! Receives events from AF_XDP: one backend for each NIC queue.
//!
//! - **Thread**: the queue's ingest agent. **In**: frames the steering program gave to the queue's socket. **Out**:
//!   events, through the [`Intake`], pointing into the UMEM where the kernel wrote them.
//! - **Overload**: when the dispatcher's queue is full, the received packets wait here, the fill ring runs dry and the
//!   kernel drops and counts (`rx_dropped`, `rx_ring_full`); nothing else of the engine waits.
//! - **Invariant**: each packet taken off the rx ring is counted consumed, and ends as parsed or malformed. So `steered =
//!   consumed + what the kernel dropped` holds at any time between duty cycles, and `consumed = parsed + malformed`
//!   once nothing waits here.
//!
//! While the engine is paused or draining this goes on as ever: the program refuses what is new, and what was steered
//! before is taken in, so that rx rings are empty and fill rings full when steering begins again.

use std::ops::Range;
use std::os::fd::BorrowedFd;

use eventstream_steer::maps::{AddressKey, v4_mapped};
use eventstream_steer::stamp::STAMP_BYTES;
use eventstream_steer::{Datagram, Packet};

use super::inputs::{Destination, InterfaceId, Multicast};
use super::{Arrival, Backend, Intake};
use crate::memory::{CACHE_LINE_BYTES, FramePool, Peer, Slot};
use crate::metrics::{Counter, Histogram, MalformedReason, Span, Spans};
use crate::nic::{Batch, PREFETCH_AHEAD, Received, Rings, StampReader, XskQueue, XskRings};
use crate::runtime::State;
use crate::runtime::agent::{Blocking, Cycle};
use crate::runtime::clock::{Clock, Nanos};

/// How long the rx ring must stay empty to count as drained: longer than a NAPI pass, whose packets become visible at
/// its end. A pass is at most 64 packets, far under a millisecond; the rest is for interrupts in the middle of it.
const DRAIN_PAUSE_NS: Nanos = 3_000_000;
/// How soon an agent looks again while frames are missing in the fill ring: they come back without a descriptor
/// becoming readable. The rings hold far more than a NIC fills in this time at the rates of a host that sleeps at all.
const REFILL_PAUSE_NS: Nanos = 1_000_000;
/// The least time between two wake-ups on an empty rx ring: each is a system call, and a driver that wants one
/// for every poll must not make a spinning agent live in the kernel.
const WAKE_INTERVAL_NS: Nanos = 50_000;

/// How far a drain is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// The rx ring was not empty when last seen.
    Open,
    EmptySince(Nanos),
    Over,
}

/// Receives from one queue.
pub struct XdpBackend<R: Rings = XskRings> {
    queue: XskQueue<R>,
    /// Consumed and not yet handed to the intake.
    batch: Batch,
    /// When the batch was taken off the rx ring.
    consumed_ns: Nanos,
    stamps: StampReader,
    rx_to_consumed: Histogram,
    drain: Drain,
    last_wake: Nanos,
    now: Nanos,
    starving: bool,
    /// The queue has another socket since the runner asked for descriptors.
    is_renewed: bool,
    interface: InterfaceId,
}

impl<R: Rings> XdpBackend<R> {
    /// The intake this backend is stepped with must own the pool that was opened with `queue`.
    pub fn new(queue: XskQueue<R>, clock: Clock) -> Self {
        Self {
            queue,
            batch: XskQueue::<R>::batch(),
            consumed_ns: 0,
            stamps: StampReader::new(clock),
            rx_to_consumed: Histogram::default(),
            drain: Drain::Open,
            last_wake: 0,
            now: 0,
            starving: false,
            is_renewed: false,
            interface: InterfaceId::default(),
        }
    }

    /// Sets the queue's interface, which tells inputs apart that join the same group on different interfaces.
    pub(crate) fn on_interface(self, name: Option<&str>) -> Self {
        Self { interface: InterfaceId::of(name), ..self }
    }

    /// Refills, then receives. Refilling first gives the kernel frames as early as possible.
    #[inline]
    fn take_in(&mut self, intake: &mut Intake, now: Nanos) {
        if self.queue.fill(&mut intake.pool) > 0 && self.queue.wake_if_asked() {
            intake.counters.add(Counter::NEED_WAKEUP_FILL, 1);
        }
        self.starving = self.queue.is_starving(&intake.pool);
        let receipt = self.queue.receive(&mut intake.pool, &mut self.batch);
        if receipt.is_empty() {
            self.found_empty(intake, now);
            return;
        }
        self.drain = Drain::Open;
        // Unless the ring had them during the last batch, nothing has prefetched the first packets.
        for first in self.batch.iter().take(PREFETCH_AHEAD) {
            intake.pool.prefetch_state(&first.slot);
            intake.pool.prefetch_range(&first.slot, first.offset, first.length);
        }
        // Not the round's time: other sources may have had their turn since, and the stages behind them.
        self.consumed_ns = self.stamps.now();
        let in_pieces = receipt.in_pieces as u64;
        intake.counters.add(Counter::DATAGRAMS_CONSUMED, receipt.packets as u64 + in_pieces);
        intake.counters.add(Counter::RX_DESCRIPTOR_INVALID, receipt.invalid as u64);
        intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), in_pieces);
    }

    fn found_empty(&mut self, intake: &mut Intake, now: Nanos) {
        self.drain = match self.drain {
            Drain::Open => Drain::EmptySince(now),
            Drain::EmptySince(since) if now.saturating_sub(since) >= DRAIN_PAUSE_NS => Drain::Over,
            other => other,
        };
        if now.saturating_sub(self.last_wake) >= WAKE_INTERVAL_NS && self.queue.wake_if_asked() {
            self.last_wake = now;
            intake.counters.add(Counter::NEED_WAKEUP_RX, 1);
        }
    }

    /// When a packet came.
    #[inline]
    fn arrival(&mut self, pool: &FramePool, received: &Received) -> Arrival {
        let waited = if self.stamps.is_due() { self.waited(pool, received) } else { None };
        Arrival { consumed_ns: self.consumed_ns, waited_ns: waited.unwrap_or(0) }
    }

    /// How long a packet was in the ring, if the program has stamped it.
    #[cold]
    fn waited(&mut self, pool: &FramePool, received: &Received) -> Option<u32> {
        let before = pool.bytes(&received.slot).get(..received.offset)?.last_chunk()?;
        let former = pool.former_arrival_ns(&received.slot);
        let waited = self.stamps.waited(before, former, self.consumed_ns)?;
        self.rx_to_consumed.record(waited, 1);
        // Zero means unknown; waits above 4.3 s are recorded as 4.3 s.
        Some(waited.clamp(1, u64::from(u32::MAX)) as u32)
    }

    /// Turns a packet into events. The XDP program has checked the headers already; they are read again because frame contents are
    /// input, and only the headers say where the payload is.
    ///
    /// Meanwhile the packet at `ahead` is prefetched. Parsing walks a chain of length fields, so without the prefetch each frame waits for
    /// its own cache line: a third of the whole pipeline's time. Half of the lines are requested before parsing and half after it: a core
    /// can have ten to sixteen requests outstanding, and stalls on further ones.
    #[inline]
    fn ingest_packet(&self, intake: &mut Intake, received: Received, ahead: Range<usize>, arrival: Arrival) {
        let Received { slot, offset, length } = received;
        let middle = ahead.start + (ahead.len() / 2).next_multiple_of(CACHE_LINE_BYTES);
        intake.pool.prefetch_state_at(ahead.start);
        intake.pool.prefetch_positions(ahead.start..middle);
        let Some(found) = datagram_in(&intake.pool, &slot, offset, length) else {
            intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), 1);
            intake.pool.give_back(slot);
            return;
        };
        let FoundDatagram { payload_at, payload_bytes, peer, port, source_at, is_v6 } = found;
        let at = offset + payload_at;
        let prefetch_next = |pool: &FramePool| pool.prefetch_positions(middle..ahead.end);
        if intake.is_for_frames(port) {
            intake.datagram_with_prefetch(slot, at, payload_bytes, arrival, peer, prefetch_next);
        } else {
            let group = group_in(intake.pool.bytes(&slot), offset + source_at, is_v6);
            let multicast = group.map(|group| Multicast { group, source: peer.address, interface: self.interface });
            let to = Destination { port, multicast: multicast.as_ref() };
            intake.payload(to, slot, at..at + payload_bytes, arrival, peer, prefetch_next);
        }
    }
}

/// A UDP payload in a packet.
struct FoundDatagram {
    payload_at: usize,
    payload_bytes: usize,
    peer: Peer,
    /// The one it was sent to.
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

#[inline]
fn datagram_in(pool: &FramePool, slot: &Slot, offset: usize, length: usize) -> Option<FoundDatagram> {
    let packet = pool.bytes(slot).get(offset..)?.get(..length)?;
    let found = Datagram::locate(packet).ok()?;
    let address = if found.is_v6 { packet.bytes(found.source_at)? } else { v4_mapped(packet.bytes(found.source_at)?) };
    let [high, low, to_high, to_low] = packet.bytes(found.udp_at)?;
    let peer = Peer { address, port: u16::from_be_bytes([high, low]) };
    let port = u16::from_be_bytes([to_high, to_low]);
    let Datagram { payload_at, payload_bytes, source_at, is_v6, .. } = found;
    Some(FoundDatagram { payload_at, payload_bytes, peer, port, source_at, is_v6 })
}

impl<R: Rings> Backend for XdpBackend<R> {
    fn receive(&mut self, intake: &mut Intake, _state: State, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        if self.batch.is_empty() {
            self.take_in(intake, cycle.now);
        }
        let mut ingested = 0;
        while let Some(received) = self.batch.pop_front() {
            let arrival = self.arrival(&intake.pool, &received);
            let ahead = self.queue.ahead(&intake.pool, &self.batch, PREFETCH_AHEAD - 1);
            if self.stamps.is_due_within(PREFETCH_AHEAD) {
                intake.pool.prefetch(ahead.start.saturating_sub(STAMP_BYTES));
            }
            self.ingest_packet(intake, received, ahead, arrival);
            ingested += 1;
            if intake.is_blocked() {
                break;
            }
        }
        if ingested > 0 {
            intake.wake();
        }
        ingested
    }

    fn asks_memory(&self) -> bool {
        true
    }

    fn has_input(&self, intake: &Intake) -> bool {
        !self.batch.is_empty() || self.queue.has_packets(&intake.pool)
    }

    fn state_changed(&mut self, _intake: &mut Intake, state: State) {
        self.drain = Drain::Open;
        if state.takes_in() {
            // A driver that went to sleep while nothing was steered waits to be told that there are frames.
            self.queue.wake_if_asked();
        }
    }

    fn drained(&self) -> bool {
        self.batch.is_empty() && self.drain == Drain::Over
    }

    fn spans(&self) -> Spans {
        vec![(Span::RxToConsumed, self.rx_to_consumed.clone())]
    }

    fn housekeeping(&mut self, intake: &mut Intake, _now: Nanos) {
        self.stamps.compare_clocks();
        self.is_renewed |= self.batch.is_empty() && self.queue.renew(&mut intake.pool);
        // Fails only when the socket is gone; what was read last stays.
        if let Ok(statistics) = self.queue.statistics() {
            intake.counters.set(Counter::KERNEL_RX_DROPPED, statistics.rx_dropped);
            intake.counters.set(Counter::KERNEL_RX_RING_FULL, statistics.rx_ring_full);
            intake.counters.set(Counter::KERNEL_FILL_RING_EMPTY, statistics.fill_ring_empty);
        }
    }

    fn blocking(&self) -> Blocking {
        if !self.batch.is_empty() || self.starving {
            return Blocking::Forbidden;
        }
        match self.drain {
            // Looking once more after the pause costs an idle agent one round, and saves a flag for drains.
            Drain::EmptySince(since) => Blocking::Until(since + DRAIN_PAUSE_NS),
            _ if self.queue.lacks_frames() => Blocking::Until(self.now + REFILL_PAUSE_NS),
            _ => Blocking::Allowed,
        }
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.queue.file().into_iter().collect()
    }

    fn has_new_descriptors(&mut self) -> bool {
        std::mem::take(&mut self.is_renewed)
    }
}

#[cfg(test)]
mod tests;
