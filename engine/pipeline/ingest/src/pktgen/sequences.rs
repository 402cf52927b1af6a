//! Calculates the loss of a pktgen run from the sequence numbers that each ingest agent has seen.
//!
//! In `net/core/pktgen.c`, each sending thread has its own 32-bit counter. It starts at 1 and counts transmitted
//! packets, whatever their addresses and ports. A packet gets the counter's value when it is built, so `clone_skb 3` or
//! `burst 3` sends 1, 1, 1, 4, 4, 4. In all cases, exactly `n - 1` packets precede the first one with the number `n`.
//!
//! A packet does not identify its thread. The loss is therefore known only if there is a single thread, or if each
//! thread has a [`Flow`] to itself.
//!
//! The loss follows from the highest number and the count of packets, so it does not depend on their order. Additional
//! threads are detected by numbers that repeat, or that violate the [order](super::order) of one port. A thread whose
//! first 128 packets are all lost can go undetected, and so can threads that send identical clones in lockstep while
//! most are lost.

use std::collections::BTreeMap;

use super::order::{Arrival, Disorder};

/// Number of flows that an agent tracks separately.
const FLOWS_MAX: usize = 16;
/// The first source port that belongs to a block. It is above the ports that Linux assigns to sockets.
const BLOCKS_FROM_PORT: u16 = 61_440;

const NO_START: &str = "the run's first packet was not received";
const MIXED: &str = "several threads or runs share their flows, or a flow's packets were reordered or duplicated";
const ONE_NUMBER: &str = "all packets have the same sequence number";

/// A source address and port. From [`BLOCKS_FROM_PORT`], each block of 256 ports counts as one, so that a thread can
/// spread its packets over the NIC's queues and still be recognized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    port: u16,
    address: u128,
}

impl Flow {
    #[inline(always)]
    pub fn new(address: u128, port: u16) -> Self {
        Self { address, port: if port < BLOCKS_FROM_PORT { port } else { port & 0xff00 } }
    }

    /// Returns the entry of a tally at which the search for this flow starts. Consecutive ports or blocks do not collide.
    #[inline(always)]
    fn first_index(self) -> usize {
        usize::from(self.port ^ self.port >> 8) % FLOWS_MAX
    }
}

/// A summary of sequence numbers, whatever their order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trace {
    pub count: u64,
    pub lowest: u64,
    pub highest: u64,
    /// Number of packets with the highest number.
    highest_copies: u64,
    /// Bitmap of the numbers 1 to 128.
    opening: u128,
    /// Whether one of those numbers was used twice, other than by the copies of one packet.
    has_overlap: bool,
    has_copies: bool,
}

impl Default for Trace {
    fn default() -> Self {
        Self {
            count: 0,
            lowest: u64::MAX,
            highest: 0,
            highest_copies: 0,
            opening: 0,
            has_overlap: false,
            has_copies: false,
        }
    }
}

impl Trace {
    #[inline(always)]
    fn add(&mut self, Arrival { number, is_copy }: Arrival) {
        self.count += 1;
        self.lowest = self.lowest.min(number);
        self.raise(number, 1);
        if is_copy {
            self.has_copies = true;
        } else if let 1..=128 = number {
            self.open(1 << (number - 1));
        }
    }

    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.lowest = self.lowest.min(other.lowest);
        self.raise(other.highest, other.highest_copies);
        self.open(other.opening);
        self.has_overlap |= other.has_overlap;
        self.has_copies |= other.has_copies;
    }

    #[inline(always)]
    fn raise(&mut self, number: u64, copies: u64) {
        if number > self.highest {
            self.highest = number;
            self.highest_copies = copies;
        } else if number == self.highest {
            self.highest_copies += copies;
        }
    }

    #[cold]
    fn open(&mut self, numbers: u128) {
        self.has_overlap |= self.opening & numbers != 0;
        self.opening |= numbers;
    }

    /// Returns the loss, after checking that one thread explains the numbers.
    fn loss(&self) -> Result<Loss, &'static str> {
        // A thread that uses every number sends no copies, so these are duplicates, which would hide a loss.
        if self.has_overlap || (self.has_copies && self.opening == u128::MAX) {
            return Err(MIXED);
        }
        if self.lowest != 1 {
            return Err(NO_START);
        }
        if self.highest == 1 {
            return Err(ONE_NUMBER);
        }
        let expected = (self.highest - 1).saturating_add(self.highest_copies);
        Ok(Loss { expected, missing: expected.checked_sub(self.count).ok_or(MIXED)? })
    }
}

/// The pktgen packets that one agent has received during some period.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    flows: [(Flow, Trace); FLOWS_MAX],
    /// All packets since the first whose flow did not fit.
    overflow: Trace,
    pub disorder: Disorder,
}

impl Tally {
    pub fn is_empty(&self) -> bool {
        self.flows().next().is_none()
    }

    pub fn total(&self) -> Trace {
        let mut total = self.overflow;
        self.flows().for_each(|(_, trace)| total.merge(trace));
        total
    }

    #[inline(always)]
    pub fn add(&mut self, flow: Flow, arrival: Arrival) {
        let trace = if self.overflow.count > 0 {
            &mut self.overflow
        } else if self.flows[flow.first_index()].0 == flow {
            &mut self.flows[flow.first_index()].1
        } else {
            self.trace_of(flow.address, flow.port)
        };
        trace.add(arrival);
    }

    /// Adds the same agent's tally for the following period.
    pub fn append(&mut self, next: &Self) {
        next.flows().for_each(|(flow, more)| self.trace_of(flow.address, flow.port).merge(more));
        self.overflow.merge(&next.overflow);
        self.disorder.has_overtaking |= next.disorder.has_overtaking;
        self.disorder.is_mixed |= next.disorder.is_mixed;
    }

    /// Finds or adds the entry of a flow.
    #[cold]
    #[inline(never)]
    fn trace_of(&mut self, address: u128, port: u16) -> &mut Trace {
        let flow = Flow { address, port };
        let (before, after) = self.flows.split_at_mut(flow.first_index());
        let found = after.iter_mut().chain(before).find(|(known, trace)| trace.count == 0 || *known == flow);
        let Some((known, trace)) = found else { return &mut self.overflow };
        *known = flow;
        trace
    }

    /// Returns whether a gap may be a packet that is still on its way. A thread with a single port stays in order.
    pub fn may_have_late_packets(&self) -> bool {
        self.disorder.has_overtaking
            && self.flows().any(|(flow, trace)| trace.lowest != 1 || flow.port >= BLOCKS_FROM_PORT)
    }

    fn flows(&self) -> impl Iterator<Item = &(Flow, Trace)> {
        self.flows.iter().filter(|(_, trace)| trace.count > 0)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Loss {
    /// Number of packets known to have been sent. Nothing reveals a loss after the last packet that arrived.
    pub expected: u64,
    pub missing: u64,
}

/// Returns the loss of a run, given every agent's tally, or the reason why it cannot be known.
pub(super) fn loss<'a>(tallies: impl Iterator<Item = &'a Tally> + Clone) -> Result<Loss, &'static str> {
    if tallies.clone().any(|tally| tally.disorder.is_mixed) {
        return Err(MIXED);
    }
    let mut flows = BTreeMap::<_, Trace>::new();
    for (flow, trace) in tallies.clone().flat_map(Tally::flows) {
        flows.entry(*flow).or_default().merge(trace);
    }
    // Copies of a packet belong to the same flow, so each flow with the number 1 has a different thread.
    let thread_count = flows.values().filter(|trace| trace.lowest == 1).count();
    if thread_count <= 1 {
        // If a thread starts on a single flow, another flow that is out of order may be a thread whose start was lost.
        let has_later_flows = flows.len() > 1 && flows.values().filter(|trace| trace.opening != 0).count() == 1;
        if has_later_flows && tallies.clone().any(|tally| tally.disorder.has_overtaking) {
            return Err(MIXED);
        }
        let mut total = Trace::default();
        tallies.for_each(|tally| total.merge(&tally.total()));
        return total.loss();
    }
    if thread_count < flows.len() || tallies.clone().any(|tally| tally.overflow.count > 0) {
        return Err(MIXED);
    }
    flows.values().try_fold(Loss::default(), |total, trace| {
        let Loss { expected, missing } = trace.loss()?;
        Ok(Loss { expected: total.expected.saturating_add(expected), missing: total.missing.saturating_add(missing) })
    })
}

/// Returns whether each thread of an `earlier` run had one flow, and one of them continues in the `later` tallies.
pub(super) fn continues_thread(earlier: &BTreeMap<usize, Tally>, later: &BTreeMap<usize, Tally>) -> bool {
    let continues = |own: &Flow, trace: &Trace, next: &Tally| {
        next.flows().any(|(flow, next)| flow == own && next.lowest > trace.highest)
    };
    let mut pairs = earlier.iter().filter_map(|(source, tally)| Some((tally, later.get(source)?)));
    earlier.values().flat_map(Tally::flows).all(|(_, trace)| trace.lowest == 1)
        && pairs.any(|(tally, next)| tally.flows().any(|(flow, trace)| continues(flow, trace, next)))
}
