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

mod headers;
mod reassembly;
mod rx_waits;

use std::ops::Range;
use std::os::fd::BorrowedFd;

use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::{Readiness, State};
use eventstream_metrics::{Counter, MalformedReason, Span, Spans};
use eventstream_nic::{BURST, Batch, Rings, XskQueue, XskRings};

use self::headers::datagram_in;
use self::rx_waits::RxWaits;
use super::allowance::Traffic;
use super::coalescing::Coalescer;
use super::drop_checks::DropChecks;
use super::inputs::InterfaceId;
use super::{Backend, BoxedBackend, Drain, IngestAgent, Intake};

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

/// The ingest backend for an agent's NIC queues.
pub struct XdpBackend<R: Rings = XskRings> {
    queue: XskQueue<R>,
    /// Packets of the last poll that had to wait for the intake, or that followed a multi-buffer packet.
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
    coalescer: Coalescer,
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
            coalescer: Coalescer::default(),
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

    /// Polls the rx ring, and returns the indices of its descriptors.
    #[inline]
    fn poll(&mut self, intake: &mut Intake, now: Nanos) -> Range<usize> {
        let polled = self.queue.poll(&mut intake.pool);
        if polled.is_empty() {
            self.found_empty(intake, now);
            return polled;
        }
        self.drain = Drain::Open;
        self.drop_checks.read += polled.len();
        self.waits.start(&intake.pool, polled.len(), |indices| self.queue.addresses(indices));
        if let Some(inputs) = &mut intake.inputs {
            let level = || if polled.len() < BURST { 0.0 } else { self.queue.fill_level() };
            inputs.note_ring_level(level, polled.len(), now);
        }
        polled
    }

    /// Passes the batch and the `polled` packets to the intake as one burst, and returns the number that it took. The
    /// others wait in the batch.
    #[inline(never)]
    fn ingest(&mut self, intake: &mut Intake, mut polled: Range<usize>) -> usize {
        let mut count = self.batch.len();
        // This repeats only after a multi-buffer packet, or one that is unreadable.
        while !(polled.is_empty() && self.batch.is_empty()) {
            let first = polled.start;
            let queue_index = self.queue.polled_index();
            let mut incomplete = None;
            let mut packets = self.queue.packets(&mut polled);
            intake.accept(
                #[inline(always)]
                |pool, _| {
                    let packet = if self.batch.is_empty() { packets(pool) } else { self.batch.pop_front() }?;
                    let arrival = self.waits.arrival(pool, &packet);
                    let found = datagram_in(pool, packet, self.interface, queue_index, arrival);
                    found.map_err(|frame| incomplete = Some((frame, arrival))).ok()
                },
            );
            drop(packets);
            intake.counters.add(Counter::DATAGRAMS_CONSUMED, (polled.start - first) as u64);
            count += polled.start - first;
            if !polled.is_empty() {
                count += self.collect(intake, std::mem::take(&mut polled));
            }
            let can_continue = incomplete.is_none_or(|(frame, arrival)| self.ingest_incomplete(intake, frame, arrival));
            if !can_continue || intake.is_blocked() {
                break;
            }
        }
        count - self.batch.len()
    }

    /// Moves the packets of the `polled` descriptors to the batch, and returns their number.
    #[cold]
    fn collect(&mut self, intake: &mut Intake, polled: Range<usize>) -> usize {
        let receipt = self.queue.collect(&mut intake.pool, &mut self.batch, polled);
        let in_pieces = receipt.in_pieces as u64;
        intake.counters.add(Counter::DATAGRAMS_CONSUMED, receipt.packets as u64 + in_pieces);
        intake.counters.add(Counter::RX_DESCRIPTOR_INVALID, receipt.invalid as u64);
        intake.counters.add(Counter::datagram_malformed(MalformedReason::PacketHeaders), in_pieces);
        receipt.packets
    }

    fn found_empty(&mut self, intake: &mut Intake, now: Nanos) {
        if self.queue.is_throttled() {
            self.drain = Drain::Open;
        } else {
            self.drain.found_empty(now, DRAIN_PAUSE_NS);
        }
        if now.saturating_sub(self.last_wake) >= WAKE_INTERVAL_NS && self.queue.wake_if_asked() {
            self.last_wake = now;
            intake.counters.add(Counter::NEED_WAKEUP_RX, 1);
        }
    }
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
        let reads = self.batch.is_empty() && !self.coalescer.holds_back(cycle.now);
        // Refilling first gives the kernel free frames as early as possible.
        if reads && !cycle.is_urgent {
            self.refill(intake);
        }
        let mut polled = 0..0;
        if reads {
            self.coalescer.before_read(&mut intake.realtime);
            polled = self.poll(intake, cycle.now);
        }
        let ingested = if polled.is_empty() && self.batch.is_empty() { 0 } else { self.ingest(intake, polled) };
        self.is_blocked = intake.is_blocked();
        // A lack of frames causes drops too, and a drain needs the final counts.
        if ingested > 0 && (self.starving || !state.receives_datagrams()) {
            self.drop_checks.request();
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
        if self.may_coalesce {
            let of_ports = intake.inputs.as_ref().and_then(|inputs| inputs.reader.ring_allowance(&intake.wait_rule));
            self.coalescer.allowance = of_ports.unwrap_or_else(|| intake.wait_rule.allowance(Traffic::Prompt));
        }
        self.waits.stamps.compare_clocks();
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
                intake.inputs.iter_mut().for_each(|inputs| inputs.note_ring_drops(now));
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
