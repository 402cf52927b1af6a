//! Collects the agents' tallies of pktgen packets, and divides them into runs of the generator.
//!
//! - **Threads**: each datagram agent owns a [`Recorder`] per queue. The control plane owns the [`Runs`].
//! - **Overload**: an agent keeps adding to its tally until the previous one has been collected.
//! - **Invariant**: a packet that is still waiting in another queue is not reported as missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::memory::Peer;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{PktgenReport, filled};

use super::order::Order;
use super::sequences::{self, Flow, Tally};

/// Time for which every agent must read without finding a pktgen packet before a run counts as finished. An idle agent
/// reports every 100 ms during a run.
const QUIET_NS: Nanos = 300_000_000;

/// An agent's record of the pktgen packets that it has received.
pub struct Recorder {
    order: Order,
    tally: Tally,
    last_packet_ns: Nanos,
    tallies: spsc::Producer<(Tally, Nanos)>,
    reported_until_ns: Arc<AtomicU64>,
}

impl Recorder {
    /// Records `payload` if it is from pktgen.
    #[inline]
    pub fn note(&mut self, peer: Peer, payload: &[u8], now: Nanos) {
        let Some([number, ..]) = super::fields(payload) else { return };
        let address = u128::from_le_bytes(peer.address);
        let arrival = self.order.check(address, peer.port, number, &mut self.tally.disorder);
        self.tally.add(Flow::new(address, peer.port), arrival);
        self.last_packet_ns = now;
    }

    /// Offers the tally to the control plane. `is_reading` is false while the agent leaves packets in its queue.
    pub fn housekeeping(&mut self, now: Nanos, is_reading: bool) {
        // The ring's second cell is reserved for `close`.
        if !self.tally.is_empty() && self.tallies.room(2) == 2 {
            self.publish();
        }
        if is_reading && self.tally.is_empty() {
            if now >= self.last_packet_ns + QUIET_NS {
                self.order.reset();
            }
            // Release: pairs with the Acquire in `Runs::collect`, which then finds the earlier tallies.
            self.reported_until_ns.store(now, Ordering::Release);
        }
    }

    pub fn close(mut self) {
        if !self.tally.is_empty() {
            self.publish();
        }
        // Release: pairs with the Acquire in `Runs::collect`.
        self.reported_until_ns.store(Nanos::MAX, Ordering::Release);
    }

    #[cold]
    fn publish(&mut self) {
        let pushed = self.tallies.push((std::mem::take(&mut self.tally), self.last_packet_ns));
        debug_assert!(pushed.is_ok());
        self.tallies.publish();
    }
}

/// The control plane's end of a [`Recorder`].
struct Source {
    tallies: spsc::Consumer<(Tally, Nanos)>,
    reported_until_ns: Arc<AtomicU64>,
}

/// The state of the latest pktgen run, and the totals of all runs.
#[derive(Default)]
pub struct Runs {
    sources: Vec<Source>,
    /// The latest run's packets up to its last pause, by source.
    run: BTreeMap<usize, Tally>,
    run_since_ns: Nanos,
    /// Whether the run before may hold this run's start: it had only the number 1, or one of its threads continued.
    may_lack_start: bool,
    /// The packets since that pause. They either start a new run or continue the latest one.
    recent: BTreeMap<usize, Tally>,
    recent_since_ns: Nanos,
    last_packet_ns: Nanos,
    /// The report at the last pause, and at the end of the run before.
    at_pause: PktgenReport,
    before_run: PktgenReport,
    report: Option<PktgenReport>,
}

impl Runs {
    /// Returns the recorder for another queue.
    pub fn recorder(&mut self) -> Recorder {
        let ((producer, consumer), reported_until_ns) = (spsc::ring(2), Arc::<AtomicU64>::default());
        self.sources.push(Source { tallies: consumer, reported_until_ns: reported_until_ns.clone() });
        Recorder {
            order: Order::new(),
            tally: Tally::default(),
            last_packet_ns: 0,
            tallies: producer,
            reported_until_ns,
        }
    }

    /// Collects the agents' tallies. Returns the report, or `None` if no pktgen packet has ever arrived.
    pub fn collect(&mut self) -> Option<PktgenReport> {
        let (mut all_until_ns, mut others_until_ns) = (Nanos::MAX, Nanos::MAX);
        for (index, source) in self.sources.iter_mut().enumerate() {
            // Acquire: pairs with the recorder's Release stores.
            let until_ns = source.reported_until_ns.load(Ordering::Acquire);
            for _ in 0..source.tallies.available(2) {
                let Some((tally, last_packet_ns)) = source.tallies.take() else { break };
                source.tallies.release();
                if self.recent.is_empty() || last_packet_ns < self.recent_since_ns {
                    self.recent_since_ns = last_packet_ns;
                }
                self.recent.entry(index).or_default().append(&tally);
                self.last_packet_ns = self.last_packet_ns.max(last_packet_ns);
            }
            all_until_ns = all_until_ns.min(until_ns);
            if !self.recent.contains_key(&index) {
                others_until_ns = others_until_ns.min(until_ns);
            }
        }
        if !self.recent.is_empty() {
            // A queue is read in order, so the loss of a run that stays on one queue can be known at any time.
            let stays_on_one_queue = self.recent.len() == 1
                && others_until_ns
                    >= (self.recent_since_ns + QUIET_NS).max(self.last_packet_ns.saturating_sub(QUIET_NS));
            self.evaluate(all_until_ns >= self.last_packet_ns + QUIET_NS, stays_on_one_queue);
        }
        self.report.clone()
    }

    fn evaluate(&mut self, is_paused: bool, stays_on_one_queue: bool) {
        let firsts = || self.recent.values().map(|tally| tally.total().lowest);
        let lasts = || self.run.values().map(|tally| tally.total().highest);
        // If flows overtake each other, a stall can hold back packets with slightly lower numbers.
        let has_overtaking = self.run.values().any(Tally::may_have_late_packets);
        let settled = |last: u64| if has_overtaking { last - last / 8 } else { last };
        let goes_back = |(index, tally): (&usize, &Tally)| {
            self.run.get(index).is_some_and(|before| tally.total().lowest < settled(before.total().highest))
        };
        let is_new = firsts().any(|number| number == 1)
            || self.recent.iter().any(goes_back)
            || firsts().max() < lasts().min().map(settled);
        let may_lack_start = if is_new {
            lasts().max() == Some(1) || sequences::continues_thread(&self.run, &self.recent)
        } else {
            self.may_lack_start
        };
        let (mut run, before) =
            if is_new { (BTreeMap::new(), self.at_pause.clone()) } else { (self.run.clone(), self.before_run.clone()) };
        self.recent.iter().for_each(|(index, tally)| run.entry(*index).or_default().append(tally));
        let has_final_gaps =
            is_paused || (stays_on_one_queue && run.len() == 1 && !run.values().any(Tally::may_have_late_packets));
        // A loss that has been reported stays in the total until the run can be judged again.
        let earlier_total = self.report.as_ref().filter(|_| !has_final_gaps).unwrap_or(&self.at_pause).missing_total;
        let loss = if has_final_gaps {
            match sequences::loss(run.values()) {
                Ok(loss) if may_lack_start && loss.missing > 0 => Err("the run may have started before the last pause"),
                loss => loss,
            }
        } else {
            Err("the run is in progress")
        };
        let since_ns = if is_new || self.run.is_empty() { self.recent_since_ns } else { self.run_since_ns };
        let report = filled!(PktgenReport {
            is_finished: is_paused,
            received: run.values().map(|tally| tally.total().count).sum(),
            duration_ns: self.last_packet_ns - since_ns,
            expected: loss.ok().map(|loss| loss.expected),
            missing: loss.ok().map(|loss| loss.missing),
            unknown_reason: loss.err().map(str::to_owned),
            missing_total: loss.map_or(earlier_total, |loss| before.missing_total.saturating_add(loss.missing)),
            unknown_runs: self.at_pause.unknown_runs.max(before.unknown_runs + u64::from(is_paused && loss.is_err())),
        });
        if is_paused {
            (self.run, self.before_run, self.at_pause) = (run, before, report.clone());
            (self.may_lack_start, self.run_since_ns) = (may_lack_start, since_ns);
            self.recent.clear();
        }
        self.report = Some(report);
    }
}
