//! Chooses the records that count for their source address and for their destination address.
//!
//! A router that translates addresses shows a host's own only at the interface that faces it. So if both directions
//! report a path, the ingress record counts for the source, and the egress record for the destination. Until that is
//! evident, or if one direction reports only a part, each address gets the larger of its two volumes. So does an
//! address that a lookup table lists while it lists none of the preferred direction's, such as the public one of a NAT.
//!
//! - **Threads**: each ingest agent has its own [`AddressCredits`].
//! - **Overload**: of two addresses with the same slot, the busier one stays. The other may count twice.

use std::hash::BuildHasher;

use eventstream_record::value::Address;
use foldhash::quality::FixedState;

use crate::flow::{Originals, PERIOD_NS};

const SLOT_COUNT: usize = 16_384;
/// The share of a path's traffic that the preferred direction may lack. A smaller difference is more likely due to
/// sampling or link-layer headers.
const SHORTFALL_MAX: f64 = 0.2;
/// Number of periods, of about two minutes each, for which a listed address is remembered.
const LISTED_PERIODS: u32 = 5;

/// The properties of a record that decide for both of its addresses.
pub(crate) struct Report {
    pub(crate) exporter: Address,
    pub(crate) interfaces: [u32; 2],
    pub(crate) direction: usize,
    pub(crate) bytes: f32,
    pub(crate) originals: Originals,
    /// Whether it is `uncounted`, and sampled. Two samples rarely have the same addresses.
    pub(crate) is_sampled_copy: bool,
    pub(crate) now_ns: i64,
}

/// The state of one address, as a source or a destination, at one router. Arrays are indexed by direction.
#[derive(Clone, Copy, Default)]
struct Slot {
    key: u32,
    period: u32,
    /// The bytes that have counted, and that the other direction has not repeated yet. Negative if that is ahead.
    credit: [f32; 2],
    /// The bytes that have counted in this period.
    counted: [f32; 2],
}

pub(crate) struct AddressCredits {
    slots: Box<[Slot]>,
    /// By the hash of a path and a side: the last period in which the preferred direction had a listed address.
    listed_periods: Box<[u32]>,
}

impl AddressCredits {
    pub(crate) fn new() -> Self {
        Self { slots: vec![Slot::default(); SLOT_COUNT].into(), listed_periods: vec![0; SLOT_COUNT].into() }
    }

    /// Returns whether other records count in place of this one. `side` is 0 for its source, and 1 for its destination.
    #[inline]
    pub(crate) fn is_repeated(&mut self, report: &Report, side: usize, address: Address, is_listed: bool) -> bool {
        let &Report { direction, bytes, .. } = report;
        let period = (report.now_ns as u64 / (2 * PERIOD_NS)) as u32;
        let hasher = FixedState::with_seed(side as u64);
        let mut may_yield = direction != side;
        if is_listed {
            let index = hasher.hash_one((report.exporter, report.interfaces)) as usize % SLOT_COUNT;
            if direction == side {
                self.listed_periods[index] = period;
            }
            may_yield &= period.wrapping_sub(self.listed_periods[index]) <= LISTED_PERIODS;
        }
        let is_replaced = match report.originals {
            Originals::OfPair(shortfall) => may_yield && shortfall <= SHORTFALL_MAX,
            Originals::OfInterface => report.is_sampled_copy,
            Originals::Missing => false,
        };
        let hash = hasher.hash_one((report.exporter, address));
        let key = (hash >> 32) as u32;
        let slot = &mut self.slots[hash as usize % SLOT_COUNT];
        if slot.period != period {
            let recent = if period.wrapping_sub(slot.period) == 1 { slot.counted } else { [0.0; 2] };
            let credit = [0, 1].map(|at| slot.credit[at].min(recent[at]).max(-recent[at]));
            *slot = Slot { key: slot.key, period, credit, counted: [0.0; 2] };
        }
        if slot.key != key {
            if is_replaced || slot.credit[0] + slot.credit[1] > bytes {
                return is_replaced;
            }
            *slot = Slot { key, period, ..Slot::default() };
        }
        let credit = &mut slot.credit[1 - direction];
        let is_repeated = is_replaced || 2.0 * *credit >= bytes;
        if is_repeated {
            *credit -= bytes;
        } else {
            slot.credit[direction] += bytes;
            slot.counted[direction] += bytes;
        }
        is_repeated
    }
}
