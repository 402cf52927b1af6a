//! Chooses the records that count for their source address and for their destination address.
//!
//! The choice follows `uncounted`, unless there is evidence about the address itself. A copy counts if the other
//! direction does not report its address, as behind NAT. If the original does arrive later, it is left out instead.
//!
//! - **Threads**: each ingest agent has its own [`AddressCredits`].
//! - **Overload**: an address that finds no slot follows `uncounted`.

use std::hash::BuildHasher;

use eventstream_record::value::Address;
use foldhash::quality::FixedState;

use crate::flow::{Originals, PERIOD_NS};

/// An address takes one slot for its input interface, and one for its router.
const BUCKET_COUNT: usize = 16_384;
const BUCKET_SLOTS: usize = 8;
/// The share of a path's traffic that the originals may lack. A smaller difference is more likely due to link-layer
/// headers. Beyond it, each address gets the larger of its two volumes.
const SHORTFALL_MAX: f64 = 0.2;
/// Number of periods, of about two minutes each, for which a direction's report of an address is remembered. They cover
/// the longest common active timeout.
const REMEMBERED_PERIODS: u32 = 18;
/// Number of periods without a record after which another address may take a slot.
const IDLE_PERIODS: u32 = 3;
/// Number of sampled packets that show that their network has no originals. By chance, one network in 256 starts so.
const SAMPLES_MIN: f32 = 8.0;
/// The assumed size of a sampled packet.
const PACKET_BYTES: f32 = 1500.0;

/// The properties of a record that decide for both of its addresses.
pub(crate) struct Report {
    pub(crate) exporter: Address,
    pub(crate) input: u32,
    pub(crate) direction: usize,
    pub(crate) bytes: f32,
    pub(crate) originals: Originals,
    pub(crate) is_uncounted: bool,
    pub(crate) sampling_rate: f32,
    pub(crate) now_ns: i64,
}

/// The state of one address, as a source or a destination, at an interface or a router. Arrays are indexed by direction.
#[derive(Clone, Copy, Default)]
struct Slot {
    key: u32,
    /// The sampled packets since the other direction last had records.
    sample_count: f32,
    /// The period of the latest record.
    periods: [u32; 2],
    /// The bytes that have counted, and that the other direction has not repeated yet. Negative if that is ahead.
    credit: [f32; 2],
    /// The bytes that have counted in this period.
    counted: [f32; 2],
}

impl Slot {
    fn age(&self, period: u32) -> u32 {
        period.abs_diff(self.periods[0]).min(period.abs_diff(self.periods[1]))
    }

    /// Notes a record. Credit expires at the end of the period after the one in which it arose.
    fn advance(&mut self, direction: usize, period: u32) {
        if self.age(period) > 0 {
            let recent = if self.age(period) == 1 { self.counted } else { [0.0; 2] };
            self.credit = [0, 1].map(|at| self.credit[at].min(recent[at]).max(-recent[at]));
            self.counted = [0.0; 2];
        }
        self.periods[direction] = period;
    }

    /// Returns whether a record is left out, because it `is_replaced` or the other direction's credit covers it.
    fn settle(&mut self, direction: usize, bytes: f32, is_replaced: bool) -> bool {
        let credit = &mut self.credit[1 - direction];
        let is_repeated = is_replaced || 2.0 * *credit >= bytes;
        if is_repeated {
            *credit -= bytes;
        } else {
            self.credit[direction] += bytes;
            self.counted[direction] += bytes;
        }
        is_repeated
    }
}

pub(crate) struct AddressCredits {
    buckets: Box<[[Slot; BUCKET_SLOTS]]>,
}

impl AddressCredits {
    pub(crate) fn new() -> Self {
        Self { buckets: vec![Default::default(); BUCKET_COUNT].into() }
    }

    /// Returns whether other records count in place of this one. `side` is 0 for its source, and 1 for its destination.
    #[inline]
    pub(crate) fn is_repeated(&mut self, report: &Report, side: usize, address: Address) -> bool {
        let &Report { direction, bytes, is_uncounted, sampling_rate, .. } = report;
        let is_sampled = sampling_rate > 1.0;
        let period = (report.now_ns as u64 / (2 * PERIOD_NS)) as u32;
        // Two samples rarely have the same address, but they do have the same networks.
        let subject = if is_sampled { network_of(address) } else { address.0 };
        let hash = |input: Option<u32>| FixedState::with_seed(side as u64).hash_one((report.exporter, input, subject));
        let Some(slot) = self.slot(hash(Some(report.input)), period) else { return is_uncounted };
        slot.advance(direction, period);
        let has_originals = period.abs_diff(slot.periods[1 - direction]) <= REMEMBERED_PERIODS;
        if has_originals {
            slot.sample_count = 0.0;
        } else if is_sampled {
            slot.sample_count += (bytes / sampling_rate / PACKET_BYTES).max(1.0);
        }
        let is_replaced = is_uncounted
            && match report.originals {
                _ if is_sampled => slot.sample_count <= SAMPLES_MIN,
                Originals::OfPair(shortfall) => has_originals && shortfall <= SHORTFALL_MAX,
                Originals::OfInterface | Originals::Missing => has_originals,
            };
        if slot.settle(direction, bytes, is_replaced) {
            return true;
        }
        // An egress record without `in_if` can repeat the ingress records of any known interface.
        matches!((direction, report.input), (0, 1..) | (1, 0))
            && self.slot(hash(None), period).is_some_and(|slot| {
                slot.advance(direction, period);
                slot.settle(direction, bytes, false)
            })
    }

    #[inline]
    fn slot(&mut self, hash: u64, period: u32) -> Option<&mut Slot> {
        let key = (hash >> 32) as u32;
        let bucket = &mut self.buckets[hash as usize % BUCKET_COUNT];
        if let Some(index) = bucket.iter().position(|slot| slot.key == key) {
            return Some(&mut bucket[index]);
        }
        let oldest = bucket.iter_mut().max_by_key(|slot| slot.age(period))?;
        (oldest.age(period) >= IDLE_PERIODS).then(|| {
            *oldest = Slot { key, ..Slot::default() };
            oldest
        })
    }
}

/// Returns the /24 of an IPv4 address, or the /48 of an IPv6 address.
fn network_of(address: Address) -> u128 {
    let host_bits = if address.v4().is_some() { 8 } else { 80 };
    address.0 >> host_bits << host_bits
}
