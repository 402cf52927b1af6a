//! Sheds records when an agent's decoders cannot keep up, so that it is not the kernel that chooses what to drop.
//!
//! - **Thread**: the ingest agent's.
//! - **Overload**: the messages of senders above their [fair share](FairShare) are not rendered. If that is not enough,
//!   they are not summarized either, and the open windows become partial.
//! - **Invariant**: shedding takes at most about a quarter of the agent's time. Reading a flood just to discard it
//!   would leave no time to store anything, so beyond that, the kernel drops the excess.

use eventstream_collect::decoding::AgentDecoder;
use eventstream_core::frame::Priority;
use eventstream_core::overload::{FairShare, Origin, SenderSlot, ShedNote};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_decode::{Counter, Counts, Dropped, Shed};

use super::Intake;
use crate::kernel_queue::Pressure;

/// Approximate costs in units of 25 ns: reading a datagram, and rendering, summarizing or only counting a record.
const SOCKET_READ_COST: i64 = 24;
const RING_READ_COST: i64 = 3;
const RENDER_COST: i64 = 24;
const RENDER_IN_SET_COST: i64 = 4;
const SUMMARIZE_COST: i64 = 3;
const COUNT_COST: i64 = 1;
/// Maximum cost of a run of shed messages.
const CREDIT_MAX: i64 = 200_000;
/// Size of a decoded message that takes about as much time as a datagram that has no decoder.
const UNDECODED_BYTES: f64 = 512.0;
/// Factor by which the count of such datagrams decays at each tick. It matches the decay of the shares.
const UNDECODED_DECAY: f64 = 0.95;
/// Time after which a queue's pressure lapses unless the queue is read again.
const PRESSURE_NS: Nanos = 20_000_000;
/// Time for which senders are still counted after the queues have emptied.
const WATCH_NS: Nanos = 2_000_000_000;

/// The message that a decoder is working on.
struct Message {
    sender: SenderSlot,
    shed: Shed,
    read_cost: i64,
}

pub(super) struct Shedder {
    shares: FairShare,
    notes: spsc::Producer<ShedNote>,
    read_cost: i64,
    /// The highest pressure among the agent's queues, with the port of that queue and the time of its last read.
    pressure: (Pressure, u16, Nanos),
    watched_until: Nanos,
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
        if now < self.watched_until {
            let origin = Origin { address, input, priority: decoder.input.priority() };
            self.decide(decoder, origin, bytes as u64, now);
        }
    }

    #[inline(never)]
    fn decide(&mut self, decoder: &mut AgentDecoder, origin: Origin, bytes: u64, now: Nanos) {
        let sender = self.shares.offer(origin, bytes);
        self.undecoded_count = (self.undecoded_count - 1.0).max(0.0);
        let (pressure, _, observed_ns) = self.pressure;
        let may_shed = now < observed_ns + PRESSURE_NS && self.credit > 0 && origin.priority < Priority::Critical;
        let shed = match pressure {
            Pressure::High if may_shed && !self.admits(sender, 0.5) => {
                if decoder.input.only_aggregates() {
                    Shed::Records
                } else {
                    Shed::Events
                }
            }
            Pressure::Critical if may_shed && !self.admits(sender, 0.0) => Shed::Records,
            _ => Shed::Nothing,
        };
        match shed {
            Shed::Nothing => self.shares.serve(bytes),
            Shed::Events => {}
            Shed::Records => decoder.input.note_missed(decoder.hub.unix_ns(now)),
        }
        decoder.processor.shed(shed);
        self.message = Some(Message { sender, shed, read_cost: self.read_cost });
    }

    fn admits(&mut self, sender: SenderSlot, fraction: f64) -> bool {
        if !std::mem::replace(&mut self.is_divided, true) {
            // The shares must not shrink to nothing while only quiet senders are served. Decoders also get as much as
            // the other traffic, because shedding their records is no remedy for a flood that has no decoder.
            let least_bytes = (self.shares.offered_bytes() / 16.0).max(self.undecoded_count * UNDECODED_BYTES);
            self.shares.divide((0.9 * self.shares.served_bytes()).max(least_bytes));
        }
        self.shares.admits(sender, fraction)
    }

    /// Returns whether [`account`](Self::account) must be called for the current message.
    #[inline]
    pub fn is_accounting(&self) -> bool {
        self.message.is_some()
    }

    /// Accounts for a part of the current message, given the decoder's counts before and after it.
    pub fn account(&mut self, before: &Counts, after: &Counts) {
        let Some(Message { sender, shed, read_cost }) = &mut self.message else { return };
        let added = |counter| (after.get(counter) - before.get(counter)) as i64;
        let record_cost = if *shed == Shed::Records { COUNT_COST } else { SUMMARIZE_COST };
        let in_sets = added(Counter::KeptInSets);
        let render_cost = (added(Counter::Kept) - in_sets) * RENDER_COST + in_sets * RENDER_IN_SET_COST;
        let cost = std::mem::take(read_cost) + added(Counter::Decoded) * record_cost + render_cost;
        self.credit = (self.credit + if *shed == Shed::Nothing { cost / 3 } else { -cost }).min(CREDIT_MAX);
        self.shares.count_shed(*sender, after.dropped(Dropped::Overload) - before.dropped(Dropped::Overload));
    }
}

impl Intake {
    /// Lets the agent shed records, which it reports to `notes`.
    pub fn with_shedding(self, notes: spsc::Producer<ShedNote>, reads_sockets: bool) -> Self {
        let shedder = Shedder {
            shares: FairShare::default(),
            notes,
            read_cost: if reads_sockets { SOCKET_READ_COST } else { RING_READ_COST },
            pressure: (Pressure::Calm, 0, 0),
            watched_until: 0,
            is_divided: false,
            undecoded_count: 0.0,
            credit: CREDIT_MAX,
            message: None,
        };
        Self { shedder: Some(Box::new(shedder)), ..self }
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
        shedder.undecoded_count =
            if now < shedder.watched_until { shedder.undecoded_count + count as f64 } else { 0.0 };
    }

    pub(crate) fn tick_shedding(&mut self, now: Nanos) {
        if let Some(shedder) = self.shedder.as_mut().filter(|shedder| now < shedder.watched_until)
            && shedder.shares.tick(now, &mut shedder.notes)
        {
            shedder.is_divided = false;
            shedder.undecoded_count *= UNDECODED_DECAY;
        }
    }

    /// Records that the kernel has dropped datagrams for `port`, or for any port. Their inputs' open windows become
    /// partial.
    #[cold]
    pub(crate) fn note_kernel_drops(&self, port: Option<u16>, now: Nanos) {
        self.inputs.iter().for_each(|inputs| inputs.note_missed(port, now));
    }
}
