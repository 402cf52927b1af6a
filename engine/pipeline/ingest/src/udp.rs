//! The ingest backend for a kernel UDP socket.
//!
//! - **Thread**: the socket's ingest agent.
//! - **In**: batches of datagrams, which the kernel writes directly into slots of the agent's pool. With `UDP_GRO`, a
//!   slot may hold several coalesced datagrams. **Out**: events, through the [`Intake`].
//! - **Overload**: reading stops when the dispatcher's queue is full or no slot is free. The socket buffer then fills
//!   up, and the kernel drops datagrams (`datagrams_socket_dropped`). Datagrams that were already read wait here, in
//!   order.
//! - **Invariant**: a datagram is counted as received when it is passed to the parser, so `received = parsed +
//!   malformed` holds between duty cycles. Truncated datagrams, broadcast copies and datagrams from refused senders
//!   only appear in their own counters. A 64 KiB slot fits any UDP datagram or coalesced message.
//!
//! While the engine is draining, a socket filter rejects all new datagrams, but those already buffered are
//! still read. The kernel counts filtered datagrams as socket drops, so `datagrams_socket_dropped` includes them.
//! `datagrams_socket_refused` counts that subset. Around a restart, a socket is *held* instead: it accepts datagrams
//! and is not read.

mod drops;
mod ports;
mod waits;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use eventstream_core::memory::Slot;
use eventstream_core::runtime::agent::{Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::{Readiness, State};
use eventstream_metrics::Counter;
use eventstream_nic::{Messages, PREFETCHED_BYTES, UdpSocket};
use eventstream_storage::LONG_LINGER_NS;

pub use self::ports::{UdpChange, UdpPorts};
use self::waits::{SocketWaits, Stamp};
use super::allowance::Traffic;
use super::coalescing::{Coalescer, DATAGRAM_BUFFER_BYTES};
use super::drop_checks::DropChecks;
use super::inputs::{Destination, HEAD_BYTES_MAX, Multicast};
use super::kernel_queue::KernelQueue;
use super::senders::Gate;
use super::{Backend, Datagram, Drain, Intake};

/// How long a filtered socket must stay empty to count as drained. A packet that arrived just before the filter was
/// attached may still be in a softirq on another core.
const DRAIN_PAUSE_NS: Nanos = 1_000_000;
/// Polling interval while waiting for free slots, because no file descriptor signals their return.
const SLOT_PAUSE_NS: Nanos = 1_000_000;
/// Interval between checks of a full socket's level, each of which is a system call.
const LEVEL_INTERVAL_NS: Nanos = 1_000_000;
/// Number of events after which a duty cycle stops early, so that the data is still in the L1 cache for later stages on
/// this core.
///
/// The limit is needed because one coalesced message can contain thousands of small frames. The value corresponds to 64
/// datagrams of 1.5 kB with 64-byte events.
const BURST_EVENTS: usize = 2048;
/// The same limit for an input. Its events are larger, and decoding writes them to slots of their own.
const INPUT_BURST_EVENTS: usize = 128;
/// Minimum batch size. Each message header and slot must be prepared even if no message arrives, so a read offers only
/// as many as the previous one suggests.
const BATCH_MIN: usize = 8;

/// Space reserved for the frame header in front of an input's datagram. This limits datagrams to 65,248 bytes.
const HEADROOM: usize = HEAD_BYTES_MAX.next_multiple_of(32);

/// Read options for a [`UdpBackend`].
#[derive(Clone, Debug)]
pub struct UdpOptions {
    /// Maximum number of messages per system call.
    pub batch: usize,
    /// Interval at which an empty socket is polled while other agents on the same runner are busy.
    pub poll_interval_ns: Nanos,
}

impl Default for UdpOptions {
    fn default() -> Self {
        Self { batch: 64, poll_interval_ns: 50_000 }
    }
}

/// The ingest backend for one UDP socket.
pub(crate) struct UdpBackend {
    socket: UdpSocket,
    options: UdpOptions,
    messages: Messages,
    /// Empty slots for the next read. Input and multicast sockets give their unused slots back after each read, because
    /// many such sockets may share the pool.
    slots: Vec<Slot>,
    /// Messages that were read and not yet handed to the intake, with their numbers of datagrams.
    pending: VecDeque<(Datagram, usize, Option<Stamp>)>,
    /// Earliest time at which a busy runner polls the socket again.
    next_poll: Nanos,
    now: Nanos,
    /// Number of messages that the next read has space for.
    next_batch: usize,
    /// Whether the pool had no free slot at the last read.
    starving: bool,
    kernel_queue: KernelQueue,
    /// How full the buffer was, and the time at which to check that again.
    level: (f32, Nanos),
    /// Whether the engine's state requires the socket to reject new datagrams. `refuses` records whether the socket
    /// filter that does so is attached.
    should_refuse: bool,
    refuses: bool,
    /// Whether datagrams must stay in the socket, because another run is responsible for it.
    is_held: bool,
    drain: Drain,
    drop_checks: DropChecks,
    readiness: Readiness,
    /// Whether a new datagram should wake the runner.
    needs_wakeups: bool,
    coalescer: Coalescer,
    /// Whether the port belongs to an input, so that its datagrams are plain payloads.
    is_input: bool,
    /// Whether the socket reports hop limits, which it does once its input has had `copy_to`.
    has_hop_limits: bool,
    /// Set if the socket receives a multicast channel.
    multicast: Option<Multicast>,
    gate: Gate,
    waits: Option<SocketWaits>,
}

impl UdpBackend {
    /// Creates a backend for `socket`.
    pub fn new(socket: UdpSocket, options: UdpOptions) -> Self {
        let coalescer = Coalescer::for_socket(socket.receive_buffer_bytes());
        let batch = options.batch.max(1);
        Self {
            drop_checks: DropChecks::new(socket.receive_buffer_bytes()),
            socket,
            options,
            messages: Messages::new(batch),
            slots: Vec::with_capacity(batch),
            pending: VecDeque::with_capacity(batch),
            next_poll: 0,
            now: 0,
            next_batch: batch.min(BATCH_MIN),
            starving: false,
            kernel_queue: KernelQueue::default(),
            level: (0.0, 0),
            should_refuse: false,
            refuses: false,
            is_held: false,
            drain: Drain::Open,
            readiness: Readiness::default(),
            needs_wakeups: true,
            coalescer,
            is_input: false,
            has_hop_limits: false,
            multicast: None,
            gate: Gate::default(),
            waits: None,
        }
    }

    /// Configures the backend to treat datagrams as an input's payloads.
    fn for_input(self) -> Self {
        Self { is_input: true, messages: self.messages.behind(HEADROOM), ..self }
    }

    /// Returns the key of the socket's input, or `None` for the native port.
    fn input(&self) -> Option<Destination<'_>> {
        self.is_input.then(|| Destination { port: self.socket.local_port(), multicast: self.multicast.as_ref() })
    }

    #[inline]
    fn keeps_slots(&self) -> bool {
        !self.is_input && self.multicast.is_none()
    }

    /// Applies the sender limits of `gate` to this socket.
    fn with_gate(self, gate: Gate) -> Self {
        if gate.has_rate() {
            // If the kernel does not support receive timestamps, the time of the read is used instead.
            let _ = self.socket.stamp_arrivals();
        }
        Self { gate, ..self }
    }

    fn with_waits(self, waits: Option<SocketWaits>) -> Self {
        Self { waits: waits.filter(|_| self.socket.stamp_arrivals().is_ok()), ..self }
    }

    /// Returns whether the backend has work to do even if no new datagram arrives.
    fn has_pending_work(&self) -> bool {
        // An unwatched socket raises no events until a cycle watches it again.
        !self.pending.is_empty()
            || !self.needs_wakeups
            || !self.readiness.is_watching()
            || self.starving
            || (self.should_refuse && self.drain != Drain::Over)
    }

    /// Reads one batch into `pending`, and returns the number of messages.
    #[inline]
    fn read(&mut self, intake: &mut Intake) -> usize {
        // An input holds its slots until it has ingested the batch, so it leaves half of the free slots for other inputs.
        while self.slots.len() < self.next_batch && (!self.is_input || self.slots.len() <= intake.pool.free()) {
            let Some(slot) = intake.pool.acquire() else { break };
            self.slots.push(slot);
        }
        self.starving = self.slots.is_empty();
        if self.starving {
            return 0;
        }
        let offered = self.slots.len().min(self.next_batch);
        let needs_control =
            self.socket.gro() || self.socket.leaves_copies() || self.has_hop_limits || !self.gate.is_open();
        self.messages.limit_control(self.waits.as_ref().filter(|_| !needs_control).map(SocketWaits::next_stamps));
        let received = self.messages.receive(&self.socket, &intake.pool, &mut self.slots[..offered]);
        let expected = received.as_ref().map_or(0, |count| if *count < offered { 2 * count } else { usize::MAX });
        self.next_batch = expected.max(BATCH_MIN).min(self.messages.capacity());
        let received = match received {
            Ok(received) => received,
            Err(error) => {
                self.found_empty(intake, &error);
                if !self.keeps_slots() {
                    self.return_slots(intake);
                }
                return 0;
            }
        };
        // A partial batch means that the socket buffer is now empty.
        self.next_poll = if received < offered { self.now + self.options.poll_interval_ns } else { 0 };
        // The smallest batches often fill up under a light load, which is not worth a system call. Their level stays unknown.
        if let Some(inputs) = intake.inputs.as_mut().filter(|_| self.is_input)
            && (received < offered || received > BATCH_MIN || received == self.messages.capacity())
        {
            if received < offered {
                self.level = (0.0, 0);
            } else if self.now >= self.level.1 {
                self.level = (self.socket.fill_level().unwrap_or(0.0), self.now + LEVEL_INTERVAL_NS);
            }
            let pressure = self.kernel_queue.observe(self.level.0, self.now);
            inputs.note_pressure(pressure, self.socket.local_port(), received, self.now);
        }
        let (mut truncated, mut copies) = (0, 0);
        for (index, slot) in self.slots.drain(..received).enumerate() {
            let message = self.messages.message(index);
            self.drop_checks.read += DATAGRAM_BUFFER_BYTES + message.bytes;
            if self.socket.leaves_copies() && self.messages.is_copy(index) {
                copies += 1;
                intake.pool.give_back(slot);
                continue;
            }
            let (mut bytes, segment_bytes, mut datagrams) = (message.bytes, message.segment_bytes, message.datagrams());
            if !self.gate.is_open() {
                let arrived_ns = self.messages.arrived_ns(index).unwrap_or(self.now);
                let is_forged = self.messages.has_forged_loopback(index, &message.peer);
                let admitted = self.gate.admit(&message, is_forged, arrived_ns, &mut intake.counters);
                if admitted < datagrams {
                    if let Some(inputs) = intake.inputs.as_mut().filter(|_| self.is_input && self.gate.was_over_rate())
                    {
                        let to = Destination { port: self.socket.local_port(), multicast: self.multicast.as_ref() };
                        inputs.reader.count_rate_limited(to, &message.peer, (datagrams - admitted) as u64);
                    }
                    (bytes, datagrams) = (admitted * segment_bytes, admitted);
                }
            }
            if message.truncated || datagrams == 0 {
                truncated += datagrams as u64;
                intake.pool.give_back(slot);
                continue;
            }
            let hop_limit = if self.has_hop_limits { self.messages.hop_limit(index).unwrap_or(0) } else { 0 };
            let is_first = self.pending.is_empty();
            let stamp = self.waits.as_mut().and_then(|waits| waits.stamp(is_first, || self.messages.arrived_ns(index)));
            let at = if self.is_input { HEADROOM } else { 0 };
            let datagram = Datagram {
                segment_bytes: if datagrams > 1 { segment_bytes } else { 0 },
                multicast: self.multicast,
                hop_limit,
                ..Datagram::new(slot, at..at + bytes, message.peer, self.socket.local_port(), self.now.into())
            };
            self.pending.push_back((datagram, datagrams, stamp));
        }
        if let Some(waits) = self.waits.as_mut().filter(|_| received < offered) {
            waits.empty_ns = self.now;
        }
        if !self.keeps_slots() {
            self.return_slots(intake);
        }
        intake.counters.add(Counter::DATAGRAMS_TRUNCATED, truncated);
        intake.counters.add(Counter::DATAGRAMS_SOCKET_COPIES, copies);
        if copies < received as u64 {
            self.drain = Drain::Open;
        }
        received
    }

    /// Passes pending messages to the intake as one burst, and returns the number of their datagrams.
    fn ingest(&mut self, intake: &mut Intake) -> usize {
        let event_limit = if self.is_input { INPUT_BURST_EVENTS } else { BURST_EVENTS };
        let mut count = 0;
        intake.accept(|pool, event_count| {
            let (datagram, datagram_count, stamp) = self.pending.pop_front_if(|(.., stamp)| {
                event_count < event_limit && stamp.is_none_or(|stamp| stamp.is_due(self.now))
            })?;
            // All slots start in the same cache sets, so the kernel's copies can evict each other.
            if let Some((next, ..)) = self.pending.front().filter(|_| self.is_input) {
                pool.prefetch_range(&next.slot, 0, next.payload.end.min(HEADROOM + PREFETCHED_BYTES));
            }
            count += datagram_count;
            Some(Datagram { arrival: stamp.map_or(self.now.into(), |stamp| stamp.arrival(self.now)), ..datagram })
        });
        intake.counters.add(Counter::DATAGRAMS_SOCKET_RECEIVED, count as u64);
        count
    }

    #[cold]
    fn found_empty(&mut self, intake: &mut Intake, error: &io::Error) {
        self.next_poll = self.now + self.options.poll_interval_ns;
        if error.kind() != io::ErrorKind::WouldBlock {
            return; // EINTR or a pending socket error does not mean that the buffer is empty
        }
        self.waits.iter_mut().for_each(|waits| waits.empty_ns = self.now);
        if self.should_refuse {
            self.drain.found_empty(self.now, DRAIN_PAUSE_NS);
        }
        if self.drain == Drain::Over {
            // The slots are not needed until the engine resumes.
            self.return_slots(intake);
        }
    }

    fn return_slots(&mut self, intake: &mut Intake) {
        self.slots.drain(..).for_each(|slot| intake.pool.give_back(slot));
    }

    /// Returns whether the socket should be polled now.
    #[inline]
    fn is_due(&self, cycle: &Cycle) -> bool {
        !self.is_held && !self.coalescer.holds_back(cycle.now) && (!cycle.busy || cycle.now >= self.next_poll)
    }

    /// Stops or starts reading the socket.
    fn hold(&mut self, is_held: bool, intake: &mut Intake, state: State) {
        self.count_drops(intake);
        self.is_held = is_held;
        self.needs_wakeups = !is_held;
        self.state_changed(intake, state);
    }
}

impl Backend for UdpBackend {
    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        let mut done = 0;
        let reads = self.pending.is_empty() && self.is_due(cycle);
        if reads {
            let mut reader = intake.inputs.as_mut().map(|inputs| &mut inputs.reader);
            let traffic_of = |to| reader.as_mut().map_or(Traffic::Prompt, |reader| reader.traffic_of(to));
            let traffic = match self.input().map_or(Traffic::Input, traffic_of) {
                // The events of a long wait would overflow the link to the dead letter queue.
                Traffic::Input if state != State::Running => Traffic::TimedInput,
                traffic => traffic,
            };
            self.coalescer.allowance = intake.wait_rule.allowance(traffic);
            self.coalescer.hold_max_ns = if self.input().is_none() { LONG_LINGER_NS } else { 0 };
            if !self.has_hop_limits && self.input().zip(reader).is_some_and(|(to, reader)| reader.copies_for(to)) {
                self.has_hop_limits = self.socket.report_hop_limits().is_ok();
            }
            self.coalescer.before_read(&mut intake.realtime);
            let read = self.read(intake);
            done = read - self.pending.len(); // truncated datagrams and copies
        }
        if !self.pending.is_empty() {
            done += self.ingest(intake);
        }
        if reads && !self.should_refuse {
            self.coalescer.after_read(intake, cycle.now, done, self.next_poll != 0);
        }
        if self.pending.is_empty() && self.next_poll != 0 {
            self.coalescer.after_burst(&intake.wait_rule, cycle.now);
        }
        let waits = self.starving || self.is_held;
        self.needs_wakeups = !waits && self.coalescer.deadline().is_none();
        // On a busy runner, a wait for slots is too brief to be worth two system calls.
        if !(cycle.busy && waits) {
            self.readiness.watch([self.socket.as_fd()], self.needs_wakeups);
        }
        done
    }

    fn state_changed(&mut self, intake: &mut Intake, state: State) {
        self.should_refuse = !state.receives_datagrams() && !self.is_held;
        self.apply_refusal(intake);
        self.drain = Drain::Open;
        self.next_poll = 0;
        self.coalescer.stop();
    }

    fn drained(&self) -> bool {
        self.pending.is_empty() && (self.is_held || self.drain == Drain::Over)
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        self.now = self.now.max(now);
        self.apply_refusal(intake);
        if self.drop_checks.take_due(now) || self.should_refuse {
            self.count_drops(intake);
        }
    }

    fn end(&mut self, intake: &mut Intake) {
        self.return_slots(intake);
        self.pending.drain(..).for_each(|(datagram, ..)| intake.pool.give_back(datagram.slot));
    }

    fn blocking(&self) -> Blocking {
        if !self.pending.is_empty() || self.needs_wakeups != self.readiness.is_watching() {
            return Blocking::Forbidden;
        }
        if self.starving {
            return Blocking::Until(self.now + SLOT_PAUSE_NS);
        }
        match self.drain {
            Drain::EmptySince(since) => Blocking::Until(since + DRAIN_PAUSE_NS),
            Drain::Open if self.refuses && !self.is_held => Blocking::Until(self.next_poll),
            _ => self.coalescer.deadline().map_or(Blocking::Allowed, Blocking::Until),
        }
    }
}

impl Wakeups for UdpBackend {
    fn woken(&mut self, now: Nanos, ready: u32) {
        // A drain makes progress through empty reads.
        let is_empty = ready & 1 == 0 && self.readiness.is_watching() && !self.should_refuse;
        self.next_poll = if is_empty { now + self.options.poll_interval_ns } else { 0 };
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.socket.as_fd()]
    }

    fn watched_by(&mut self, readiness: Readiness) {
        self.readiness = readiness;
    }
}

#[cfg(test)]
mod tests;
