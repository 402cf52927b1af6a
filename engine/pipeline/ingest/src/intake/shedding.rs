//! Sheds records when an agent's decoders cannot keep up, so that it is not the kernel that chooses what to drop.
//!
//! - **Thread**: the ingest agent's.
//! - **Overload**: the messages of senders above their [fair share](FairShare) are not rendered. If that is not enough,
//!   they are not summarized either, and the open windows become partial.
//! - **Invariant**: shedding takes at most about a quarter of the agent's time. Reading a flood just to discard it
//!   would leave no time to store anything, so beyond that, the kernel drops the excess.
//!
//! Reading a small datagram from a socket costs as much as storing it. So a socket's agent sheds only if that protects
//! a quiet sender or a summary, and only as far as that can keep the kernel from dropping datagrams.

use eventstream_collect::decoding::AgentDecoder;
use eventstream_core::frame::Priority;
use eventstream_core::overload::{FairShare, Origin, SenderSlot, ShedNote};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_decode::{Counter, Counts, Dropped, Shed};

use super::{Inputs, Intake};
use crate::kernel_queue::{KernelQueue, Pressure};

/// Approximate costs in units of 25 ns: reading a datagram, and rendering, summarizing or only counting a record.
const SOCKET_READ_COST: i64 = 32;
const RING_READ_COST: i64 = 12;
const RENDER_COST: i64 = 24;
const RENDER_IN_SET_COST: i64 = 4;
const SUMMARIZE_COST: i64 = 3;
const COUNT_COST: i64 = 1;
/// Maximum cost of a run of shed messages.
const CREDIT_MAX: i64 = 200_000;
/// Maximum debt for kernel drops, which keeping messages repays in about half a second.
const DEBT_MAX: i64 = 4_000_000;
/// Size of a decoded message that takes about as much time as a datagram that has no decoder.
const UNDECODED_BYTES: f64 = 512.0;
/// Factor by which the count of such datagrams decays at each tick. It matches the decay of the shares.
const UNDECODED_DECAY: f64 = 0.95;
/// Time after which a queue's pressure lapses unless the queue is read again.
const PRESSURE_NS: Nanos = 20_000_000;
/// Time for which senders are still counted after the queues have emptied.
const WATCH_NS: Nanos = 2_000_000_000;
/// Time after each tick for which senders are not counted while shedding would protect nothing. The rest of the 50 ms
/// shows whether that still holds.
const REST_NS: Nanos = 40_000_000;

/// The counts of a decoder that determine the cost of a message.
#[derive(Clone, Copy)]
pub(super) struct Work {
    decoded: u64,
    kept: u64,
    kept_in_sets: u64,
    shed: u64,
}

impl Work {
    #[inline]
    pub fn of(counts: &Counts) -> Self {
        Self {
            decoded: counts.get(Counter::Decoded),
            kept: counts.get(Counter::Kept),
            kept_in_sets: counts.get(Counter::KeptInSets),
            shed: counts.dropped(Dropped::Overload),
        }
    }
}

/// The message that a decoder is working on.
struct Message {
    sender: SenderSlot,
    shed: Shed,
    read_cost: i64,
}

pub(super) struct Shedder {
    shares: FairShare,
    notes: spsc::Producer<ShedNote>,
    reads_sockets: bool,
    /// The levels of the rx rings, if the agent reads those.
    ring: KernelQueue,
    /// The highest pressure among the agent's queues, with the port of that queue and the time of its last read.
    pressure: (Pressure, u16, Nanos),
    watched_until: Nanos,
    /// Whether no message since the last tick could have been shed to any purpose, if any was considered.
    is_pointless: Option<bool>,
    rests_until: Nanos,
    is_divided: bool,
    /// Recent datagrams that reached no decoder, and so cannot be shed here.
    undecoded_count: f64,
    /// The cost that shedding may still incur. Messages that are kept earn it.
    credit: i64,
    /// `None` while senders are not counted.
    message: Option<Message>,
}

impl Shedder {
    /// Decides how much of a message to process. Call this after the decoder has started it.
    #[inline]
    pub fn start(&mut self, decoder: &mut AgentDecoder, (address, input): ([u8; 16], u8), bytes: usize, now: Nanos) {
        self.message = None;
        if (self.rests_until..self.watched_until).contains(&now) {
            let origin = Origin { address, input, priority: decoder.input.priority() };
            self.decide(decoder, origin, bytes as u64, now);
        }
    }

    #[inline(never)]
    fn decide(&mut self, decoder: &mut AgentDecoder, origin: Origin, bytes: u64, now: Nanos) {
        let sender = self.shares.offer(origin, bytes);
        self.undecoded_count = (self.undecoded_count - 1.0).max(0.0);
        let (pressure, _, observed_ns) = self.pressure;
        let is_pressed = pressure >= Pressure::High && now < observed_ns + PRESSURE_NS;
        let may_shed =
            is_pressed && origin.priority < Priority::Critical && self.protects(decoder, sender) && self.credit > 0;
        let shed = match pressure {
            Pressure::High if may_shed && !self.shares.admits(sender, 0.5) => {
                if decoder.input.only_aggregates() {
                    Shed::Records
                } else {
                    Shed::Events
                }
            }
            Pressure::Critical if may_shed && !self.shares.admits(sender, 0.0) => Shed::Records,
            _ => Shed::Nothing,
        };
        match shed {
            Shed::Nothing => self.shares.serve(bytes),
            Shed::Events => {}
            Shed::Records => decoder.input.note_missed(decoder.hub.unix_ns(now)),
        }
        decoder.processor.shed(shed);
        let read_cost = if self.reads_sockets { SOCKET_READ_COST } else { RING_READ_COST };
        self.message = Some(Message { sender, shed, read_cost });
    }

    /// Returns whether shedding can save anything that the kernel would drop. Brings the shares up to date.
    fn protects(&mut self, decoder: &AgentDecoder, sender: SenderSlot) -> bool {
        if !std::mem::replace(&mut self.is_divided, true) {
            // The shares must not shrink to nothing while only quiet senders are served. Decoders also get as much as
            // the other traffic, because shedding their records is no remedy for a flood that has no decoder.
            let least_bytes = (self.shares.offered_bytes() / 16.0).max(self.undecoded_count * UNDECODED_BYTES);
            self.shares.divide((0.9 * self.shares.served_bytes()).max(least_bytes));
        }
        // A ring is shared with other ports, which may be quiet.
        let protects = !self.reads_sockets
            || decoder.input.shortest_window().is_some()
            || decoder.input.sender_count() != self.shares.heavy_count(sender);
        self.is_pointless = Some(!protects && self.is_pointless != Some(false));
        protects
    }

    /// Returns whether [`account`](Self::account) must be called for the current message.
    #[inline]
    pub fn is_accounting(&self) -> bool {
        self.message.is_some()
    }

    /// Accounts for a part of the current message, given the decoder's counts before and after it.
    pub fn account(&mut self, before: Work, after: Work) {
        let Some(Message { sender, shed, read_cost }) = &mut self.message else { return };
        let record_cost = if *shed == Shed::Records { COUNT_COST } else { SUMMARIZE_COST };
        let in_sets = (after.kept_in_sets - before.kept_in_sets) as i64;
        let render_cost = ((after.kept - before.kept) as i64 - in_sets) * RENDER_COST + in_sets * RENDER_IN_SET_COST;
        let cost = std::mem::take(read_cost) + (after.decoded - before.decoded) as i64 * record_cost + render_cost;
        self.credit = (self.credit + if *shed == Shed::Nothing { cost / 3 } else { -cost }).min(CREDIT_MAX);
        self.shares.count_shed(*sender, after.shed - before.shed);
    }

    pub fn tick(&mut self, now: Nanos) {
        if now < self.watched_until && self.shares.tick(now, &mut self.notes) {
            if self.is_pointless.take() == Some(true) {
                self.rests_until = now + REST_NS;
                self.credit = self.credit.max(0);
            }
            self.is_divided = false;
            self.undecoded_count *= UNDECODED_DECAY;
        }
    }
}

impl Intake {
    /// Lets the agent shed records, which it reports to `notes`. Call this after [`Self::with_inputs`].
    pub fn with_shedding(mut self, notes: spsc::Producer<ShedNote>, reads_sockets: bool) -> Self {
        let shedder = Shedder {
            shares: FairShare::default(),
            notes,
            reads_sockets,
            ring: KernelQueue::default(),
            pressure: (Pressure::Calm, 0, 0),
            watched_until: 0,
            is_pointless: None,
            rests_until: 0,
            is_divided: false,
            undecoded_count: 0.0,
            credit: CREDIT_MAX,
            message: None,
        };
        self.in_inputs(|inputs, _| inputs.shedder = Some(shedder));
        self
    }
}

impl Inputs {
    /// Records that `count` packets were taken from an rx ring. `level` returns how full the ring still is.
    #[inline]
    pub(crate) fn note_ring_level(&mut self, level: impl FnOnce() -> f32, count: usize, now: Nanos) {
        // Only the work of decoders can be shed.
        if let Some(shedder) = self.shedder.as_mut().filter(|_| self.reader.has_decoders()) {
            let pressure = shedder.ring.observe(level(), now);
            self.note_pressure(pressure, 0, count, now);
        }
    }

    /// Records the pressure in the queue of `port`, after `count` datagrams were read from it. All of the agent's inputs
    /// compete for its time, so the highest pressure applies to them all.
    #[inline]
    pub(crate) fn note_pressure(&mut self, pressure: Pressure, port: u16, count: usize, now: Nanos) {
        let Some(shedder) = &mut self.shedder else { return };
        let (highest, highest_port, observed_ns) = shedder.pressure;
        if pressure >= highest || port == highest_port || now >= observed_ns + PRESSURE_NS {
            shedder.pressure = (pressure, port, now);
        }
        if pressure > Pressure::Calm {
            shedder.watched_until = now + WATCH_NS;
        }
        if now >= shedder.watched_until {
            shedder.undecoded_count = 0.0;
        } else if now >= shedder.rests_until {
            shedder.undecoded_count += count as f64;
        }
    }

    /// Charges the datagrams that a socket has dropped as if they had been shed. The further an overload exceeds what
    /// shedding can absorb, the less is therefore shed.
    #[cold]
    pub(crate) fn charge_socket_drops(&mut self, count: u64) {
        if let Some(shedder) = &mut self.shedder {
            shedder.credit = (shedder.credit - count as i64 * SOCKET_READ_COST).max(-DEBT_MAX);
        }
    }

    /// Records that the kernel has dropped packets from an rx ring, which makes the open windows of all inputs partial.
    #[cold]
    pub(crate) fn note_ring_drops(&mut self, now: Nanos) {
        self.shedder.iter_mut().for_each(|shedder| shedder.ring.has_dropped = true);
        self.reader.note_missed(None, now);
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{Limits, Parser, Transport};
    use eventstream_core::memory::{FramePool, Frames, Peer, PoolSpec, Region, Releaser};
    use eventstream_core::queue::mpsc;

    use super::*;
    use crate::inputs::{InputCell, InputReader};
    use crate::{Datagram, IntakeSpec};

    const MESSAGE: &[u8] = b"<13>text";
    const PER_MS: u64 = 20;

    /// Lets a full socket deliver syslog from four equal senders for 600 ms, while the kernel drops `dropped_per_ms`.
    /// Returns the percentage of the second half that is kept.
    fn kept_percent(has_quiet_sender: bool, dropped_per_ms: u64) -> u64 {
        let config =
            eventstream_config::Config::parse("inputs: [{udp_port: 1, decode: syslog, topic: t}]", "").unwrap();
        let pool = FramePool::new(0, Region::map(8 << 12).unwrap(), &PoolSpec { slot_bytes: 1 << 12, reliable: false });
        let mut releaser = Releaser::new(Frames::new(&[&pool]));
        let (mut queues, mut events) = mpsc::queue(1024, 1);
        let limits = Limits { frame_bytes: 1024, topic_bytes: 64 };
        let parser = || Parser::new(limits, Transport::Udp, Priority::Critical, 1);
        let (notes, _note_reader) = spsc::ring(64);
        let mut intake = Intake::new(IntakeSpec { pool, queue: queues.remove(0), parser: parser(), waker: None })
            .with_inputs(InputReader::new(InputCell::new(&config.inputs), 8082, parser()))
            .with_shedding(notes, true);
        let mut receive = |intake: &mut Intake, host: u64, now: Nanos| {
            let mut slot = intake.pool.acquire().unwrap();
            intake.pool.bytes_mut(&mut slot)[..MESSAGE.len()].copy_from_slice(MESSAGE);
            let peer = Peer { address: [host as u8 + 1; 16], port: 1 };
            let datagram = Datagram::new(slot, 0..MESSAGE.len(), peer, 1, now.into());
            let count = intake.count_events(|intake| intake.accept_one(datagram));
            std::iter::from_fn(|| events.take()).for_each(|event| releaser.release(event));
            events.release();
            releaser.flush();
            intake.pool.reclaim();
            count as u64
        };
        if has_quiet_sender {
            receive(&mut intake, 9, 0);
        }
        let mut kept_count = 0;
        for ms in 1000..1600 {
            let now = ms * 1_000_000;
            let inputs = intake.inputs.as_mut().unwrap();
            inputs.note_pressure(Pressure::Critical, 1, PER_MS as usize, now);
            inputs.charge_socket_drops(dropped_per_ms);
            let count: u64 = (0..PER_MS).map(|number| receive(&mut intake, number % 4, now)).sum();
            kept_count += if ms >= 1300 { count } else { 0 };
            intake.inputs.as_mut().unwrap().shedder.as_mut().unwrap().tick(now);
        }
        100 * kept_count / (300 * PER_MS)
    }

    #[test]
    fn a_socket_sheds_only_for_a_quiet_sender_and_only_if_that_can_stop_the_drops() {
        assert!(kept_percent(true, 0) < 80, "a quiet sender");
        assert_eq!(kept_percent(false, 0), 100, "only equal senders");
        assert_eq!(kept_percent(true, 2 * PER_MS), 100, "three times the capacity");
    }
}
