//! Decides by the longer past whether a record is a copy, when the recent originals do not cover it.
//!
//! A match lasts until it is contradicted. A few samples contradict nothing, and neither does a burst whose originals
//! may still be in the router. If these do not arrive within a period, the bytes that were marked become a doubt.
//!
//! - **Threads**: as for [the paths](super).

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::time::{DAY_SECONDS, SECOND_NS};

use super::{Ends, Estimate, Originals, PACKET_BYTES, PERIOD_NS, Path};

/// The share of the copies that originals must have carried for further ones to be expected. It bounds the traffic
/// that repeated bursts in one direction can lose.
const MATCH_MIN: f64 = 0.9;
/// Number of sampled packets that originals may lack by chance.
const SAMPLES_MAX: f64 = 8.0;
/// The part of a path's totals that remains after each period.
const PATH_DECAY: f64 = 63.0 / 64.0;
const INTERFACE_HALF_LIFE_NS: f64 = 600.0 * SECOND_NS as f64;

/// The past of one direction's records on a path.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The bytes of this period that the totals of the interfaces already have.
    shared: Estimate,
    /// The time at which expected originals are or were due. It is 0 once they have arrived.
    due_ns: AtomicI64,
}

/// The bytes of all pairs of one interface, with less weight for older ones.
#[derive(Debug, Default)]
pub(super) struct PairTotals {
    bytes: [Estimate; 2],
    /// The same without the current periods, in which one direction is ahead.
    completed: [Estimate; 2],
    updated_ns: AtomicI64,
}

impl Path {
    /// Adds bytes to the totals of a pair's interfaces. The first record of a period does so at once, because on a
    /// quiet pair it is also the last.
    #[cold]
    pub(super) fn share(&self, direction: usize, bytes: f64, now_ns: i64) {
        let Ends::Both(interfaces) = &self.ends else { return };
        self.pasts[direction].history.shared.add(bytes);
        for totals in interfaces.iter().map(|interface| &interface.pair_totals) {
            let age_ns = now_ns.abs_diff(totals.updated_ns.swap(now_ns, Relaxed));
            let decay = (-(age_ns as f64) / INTERFACE_HALF_LIFE_NS).exp2();
            totals.bytes.iter().chain(&totals.completed).for_each(|total| total.set((total.get() * decay).floor()));
            totals.bytes[direction].add(bytes);
        }
    }

    /// Adds the period that ends to the totals.
    pub(super) fn remember_period(&self, now_ns: i64) {
        for (direction, volume) in self.volumes.iter().enumerate() {
            let shared = &self.pasts[direction].history.shared;
            self.share(direction, (volume.current.get() - shared.get()).max(0.0), now_ns);
            shared.set(0.0);
            if let Ends::Both(interfaces) = &self.ends {
                interfaces.iter().for_each(|it| _ = it.pair_totals.completed[direction].add(volume.current.get()));
            }
            volume.total.set((volume.total.get() * PATH_DECAY).floor() + volume.current.get());
        }
    }

    /// Returns whether originals have failed to arrive in the last day. Such a path must be kept even if it is idle, or
    /// its next burst would be marked again.
    pub(in crate::flow) fn is_contradicted(&self, now_ns: i64) -> bool {
        let is_recent = |due_ns: i64| due_ns != 0 && now_ns.abs_diff(due_ns) < (DAY_SECONDS * SECOND_NS) as u64;
        self.pasts.iter().any(|past| is_recent(past.history.due_ns.load(Relaxed)))
    }

    /// Returns whether this interface has had any records of `direction`.
    #[inline(always)]
    pub(super) fn has_history(&self, direction: usize) -> bool {
        self.pair_totals.bytes[direction].get() + self.volumes[direction].total.get() > 0.0
    }

    /// Decides about a record that the recent originals do not cover.
    #[cold]
    pub(super) fn presume(&self, direction: usize, bytes: f64, rate: f64, now_ns: i64) -> Option<Originals> {
        let sides = [direction, 1 - direction];
        let [own, other] = sides.map(|side| &self.volumes[side]);
        let [copies, originals] = [own, other].map(|volume| volume.total.get());
        let ([all_copies, all_originals], found) = match &self.ends {
            Ends::Both(interfaces) => {
                (sides.map(|side| interfaces[1 - direction].pair_totals.bytes[side].get()), Originals::OfPair(0.0))
            }
            _ => ([copies, originals], Originals::OfInterface),
        };
        let lacking = copies + own.current.get() - 2.0 * (originals + other.current.get());
        let is_noise = lacking.max(self.recent(direction) - 2.0 * self.recent(1 - direction))
            < SAMPLES_MAX * (rate - 1.0) * PACKET_BYTES;
        if rate > 1.0 && is_noise && 2.0 * all_originals > all_copies {
            own.marked.add(bytes);
            return Some(found);
        }
        let has_matched = if copies > 0.0 {
            originals >= MATCH_MIN * copies && own.allowance.get() >= 0.0
        } else if let Ends::Both(interfaces) = &self.ends {
            let [ingress, egress] = interfaces[1 - direction].pair_totals.completed.each_ref().map(Estimate::get);
            ingress.min(egress) > MATCH_MIN * ingress.max(egress)
        } else {
            false
        };
        let due_ns = &self.pasts[direction].history.due_ns;
        if has_matched && now_ns.abs_diff(due_ns.load(Relaxed)) > 4 * PERIOD_NS {
            due_ns.store(now_ns.saturating_add_unsigned(PERIOD_NS), Relaxed);
        }
        (1..=PERIOD_NS as i64).contains(&due_ns.load(Relaxed).saturating_sub(now_ns)).then(|| {
            own.expected.add(bytes);
            Originals::Expected
        })
    }

    /// Checks whether the expected originals for `direction` have arrived. Returns their bytes if they are overdue.
    #[cold]
    pub(super) fn take_overdue(&self, direction: usize, now_ns: i64) -> f64 {
        let own = &self.volumes[direction];
        let due_ns = &self.pasts[direction].history.due_ns;
        let overdue_ns = now_ns.saturating_sub(due_ns.load(Relaxed));
        if overdue_ns < PERIOD_NS as i64 && self.is_covered(direction) {
            own.marked.add(own.expected.take());
            due_ns.store(0, Relaxed);
        }
        if overdue_ns >= 0 { own.expected.take() } else { 0.0 }
    }
}
