//! Calculates the loss of a pktgen run from the sequence numbers that each ingest agent has seen.
//!
//! In `net/core/pktgen.c`, each sending thread has its own 32-bit counter. It starts at 1 and counts transmitted
//! packets, whatever their addresses and ports. A packet gets the counter's value when it is built, so `clone_skb 3` or
//! `burst 3` sends 1, 1, 1, 4, 4, 4. In all cases, exactly `n - 1` packets precede the first one with the number `n`.
//!
//! A packet does not identify its thread. The loss is therefore known only if there is a single thread, or if each
//! thread has a [`Flow`] to itself.
//!
//! Additional threads are detected by numbers that repeat or go backwards. A thread whose first 128 packets are all
//! lost can go undetected, and so can threads that send identical clones in lockstep while most are lost.

use std::collections::BTreeMap;

/// Number of flows that an agent tracks separately.
const FLOWS_MAX: usize = 16;
/// The first source port that belongs to a block. It is above the ports that Linux assigns to sockets.
const BLOCKS_FROM_PORT: u16 = 61_440;
/// Largest step across 2^32 that counts as a wraparound rather than a restart: about a second at 10 Gbit/s.
const WRAP_STEP_MAX: u32 = 1 << 24;

const NO_START: &str = "the run's first packet was not received";
const MIXED: &str = "several threads or runs share their flows, or packets were reordered";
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

/// A summary of sequence numbers that arrived in succession on one queue.
#[derive(Clone, Copy, Debug, Default)]
struct Trace {
    count: u64,
    first: u32,
    /// The last number, extended beyond 32 bits.
    last: u64,
    /// Number of packets with the first number, and with the last number.
    first_copies: u64,
    last_copies: u64,
    /// The step from the first number to the next, or 0 if there is only one number.
    first_step: u32,
    /// Bitmap of the numbers 1 to 128. Threads that never meet on a queue are detected by their overlap here.
    opening: u128,
    /// Whether a single thread cannot have sent these numbers in this order.
    is_mixed: bool,
}

impl Trace {
    #[inline]
    fn of(number: u32) -> Self {
        let opening = 1_u128.checked_shl(number.wrapping_sub(1)).unwrap_or(0);
        Self {
            count: 1,
            first: number,
            last: number.into(),
            first_copies: 1,
            last_copies: 1,
            opening,
            ..Self::default()
        }
    }

    /// Appends one number, with a shortcut for the middle of a run.
    #[inline(always)]
    fn add(&mut self, number: u32) {
        if self.first_step != 0 && self.last > u128::BITS.into() {
            match number.checked_sub(self.last as u32).map(u64::from) {
                Some(0) => self.last_copies += 1,
                Some(step) if step >= self.last_copies => (self.last, self.last_copies) = (self.last + step, 1),
                _ => return self.add_slowly(number),
            }
            self.count += 1;
        } else {
            self.add_slowly(number);
        }
    }

    #[cold]
    #[inline(never)]
    fn add_slowly(&mut self, number: u32) {
        self.append(&Self::of(number));
    }

    fn append(&mut self, next: &Self) {
        if self.count == 0 {
            *self = *next;
            return;
        }
        let (step, wraps) = next.first.overflowing_sub(self.last as u32);
        // The copies of our last number, and the step that follows them.
        let (copies, step_after) =
            if step == 0 { (self.last_copies + next.first_copies, next.first_step) } else { (self.last_copies, step) };
        self.is_mixed |= next.is_mixed || (wraps && step > WRAP_STEP_MAX) || (1..copies).contains(&step_after.into());
        if self.first_step == 0 {
            (self.first_copies, self.first_step) = (copies, step_after);
        }
        if self.last <= u128::BITS.into() {
            self.opening |= next.opening;
        }
        self.last_copies = if step_after == 0 { copies } else { next.last_copies };
        self.last = self.last.saturating_add(step.into()).saturating_add(next.last - u64::from(next.first));
        self.count += next.count;
    }
}

/// The pktgen packets that one agent has received during some period.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    all: Trace,
    flows: [(Flow, Trace); FLOWS_MAX],
    has_more_flows: bool,
}

impl Tally {
    pub fn count(&self) -> u64 {
        self.all.count
    }

    pub fn first_number(&self) -> u32 {
        self.all.first
    }

    pub fn last_number(&self) -> u64 {
        self.all.last
    }

    #[inline(always)]
    pub fn add(&mut self, flow: Flow, number: u32) {
        self.all.add(number);
        if !self.has_more_flows {
            match &mut self.flows[flow.first_index()] {
                (known, trace) if *known == flow => trace.add(number),
                _ => self.trace_of(flow.address, flow.port).into_iter().for_each(|trace| trace.add_slowly(number)),
            }
        }
    }

    /// Adds the same agent's tally for the following period.
    pub fn append(&mut self, next: &Self) {
        if next.count() > 0 {
            self.all.append(&next.all);
            self.has_more_flows |= next.has_more_flows;
            for (flow, more) in next.flows() {
                self.trace_of(flow.address, flow.port).into_iter().for_each(|trace| trace.append(more));
            }
        }
    }

    /// Finds or adds the entry of a flow. Returns `None` if there are too many.
    #[cold]
    #[inline(never)]
    fn trace_of(&mut self, address: u128, port: u16) -> Option<&mut Trace> {
        let flow = Flow { address, port };
        let (before, after) = self.flows.split_at_mut(flow.first_index());
        let found = after.iter_mut().chain(before).find(|(known, trace)| trace.count == 0 || *known == flow);
        self.has_more_flows |= found.is_none();
        let (known, trace) = found?;
        *known = flow;
        Some(trace)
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
    let mut flows = BTreeMap::<_, Vec<Trace>>::new();
    for (flow, trace) in tallies.clone().flat_map(Tally::flows) {
        flows.entry(*flow).or_default().push(*trace);
    }
    // Copies of a packet belong to the same flow, so each flow with the number 1 has a different thread.
    let thread_count = flows.values().filter(|traces| traces.iter().any(|trace| trace.first == 1)).count();
    if thread_count <= 1 {
        return loss_of_thread(&tallies.map(|tally| tally.all).collect::<Vec<_>>());
    }
    if thread_count < flows.len() || tallies.clone().any(|tally| tally.has_more_flows) {
        return Err(MIXED);
    }
    flows.values().try_fold(Loss::default(), |total, traces| {
        let Loss { expected, missing } = loss_of_thread(traces)?;
        Ok(Loss { expected: total.expected.saturating_add(expected), missing: total.missing.saturating_add(missing) })
    })
}

/// Returns whether each thread of an `earlier` run had one flow, and one of them continues in the `later` tallies.
pub(super) fn continues_thread(earlier: &BTreeMap<usize, Tally>, later: &BTreeMap<usize, Tally>) -> bool {
    let continues = |own: &Flow, trace: &Trace, next: &Tally| {
        next.flows().any(|(flow, next)| flow == own && next.first > trace.last as u32)
    };
    let mut pairs = earlier.iter().filter_map(|(source, tally)| Some((tally, later.get(source)?)));
    earlier.values().flat_map(Tally::flows).all(|(_, trace)| trace.first == 1)
        && pairs.any(|(tally, next)| tally.flows().any(|(flow, trace)| continues(flow, trace, next)))
}

/// Returns the loss of one thread from its trace on each queue, after checking that one thread explains them.
fn loss_of_thread(traces: &[Trace]) -> Result<Loss, &'static str> {
    let mut opening = 0;
    for trace in traces {
        if trace.is_mixed || opening & trace.opening != 0 {
            return Err(MIXED);
        }
        opening |= trace.opening;
    }
    let end = traces.iter().max_by_key(|trace| trace.last).filter(|_| opening & 1 != 0).ok_or(NO_START)?;
    if end.last == 1 {
        return Err(ONE_NUMBER);
    }
    let expected = (end.last - 1).saturating_add(end.last_copies);
    let missing = expected.checked_sub(traces.iter().map(|trace| trace.count).sum()).ok_or(MIXED)?;
    Ok(Loss { expected, missing })
}
