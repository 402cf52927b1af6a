//! Chooses the records that count for their source address and for their destination address.
//!
//! The choice follows `uncounted`, unless there is evidence about the address itself. A copy counts if the other
//! direction does not report its address, as behind NAT. If the original does arrive later, it is left out instead.
//! A customer's inside and public address have the same *owner*, for which only one of their records counts. Each of the
//! two addresses still has all of its traffic, so such a record is judged twice, in separate slots.
//!
//! - **Threads**: each ingest agent has its own [`AddressCredits`].
//! - **Overload**: an address that finds no slot follows `uncounted`, with a warning. A copy is not taken for a
//!   translated one while its original may have been among such records.

use std::hash::{BuildHasher, Hash};
use std::net::IpAddr;

use eventstream_record::value::Address;
use foldhash::quality::FixedState;

use crate::flow::{Originals, PERIOD_NS};

/// An address takes one slot for its input interface, and one for its router. With owners, there are twice as many.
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
/// Number of first records that are tracked in case egress records follow. Without those, tracking is wasted work.
const FIRST_RECORDS: usize = 65_536;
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
    /// The periods with records since then.
    lone_count: u32,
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

    fn remembers(&self, direction: usize, period: u32) -> bool {
        period.abs_diff(self.periods[direction]) <= REMEMBERED_PERIODS
    }

    /// Notes a record. Credit expires at the end of the period after the one in which it arose.
    fn advance(&mut self, direction: usize, period: u32) {
        if self.age(period) > 0 {
            let recent = if self.age(period) == 1 { self.counted } else { [0.0; 2] };
            self.credit = [0, 1].map(|at| self.credit[at].min(recent[at]).max(-recent[at]));
            self.counted = [0.0; 2];
            self.lone_count = self.lone_count.saturating_add(1);
        }
        self.periods[direction] = period;
    }

    /// Returns whether a record is left out, because it `is_replaced` or the other direction's credit covers it.
    fn settle(&mut self, direction: usize, bytes: f32, is_replaced: bool) -> bool {
        let is_repeated = is_replaced || self.covers(direction, bytes);
        self.book(direction, bytes, is_repeated);
        is_repeated
    }

    fn covers(&self, direction: usize, bytes: f32) -> bool {
        2.0 * self.credit[1 - direction] >= bytes
    }

    fn book(&mut self, direction: usize, bytes: f32, is_repeated: bool) {
        if is_repeated {
            self.credit[1 - direction] -= bytes;
        } else {
            self.credit[direction] += bytes;
            self.counted[direction] += bytes;
        }
    }
}

impl Report {
    fn period(&self) -> u32 {
        (self.now_ns as u64 / (2 * PERIOD_NS)) as u32
    }

    /// Two samples rarely have the same address, but they do have the same networks.
    fn subject(&self, address: Address) -> u128 {
        if self.sampling_rate > 1.0 { network_of(address) } else { address.0 }
    }

    fn hash(&self, key: impl Hash) -> u64 {
        FixedState::default().hash_one((self.exporter, key))
    }
}

/// A fact that egress records show about the traffic from one input interface.
#[derive(Hash)]
enum Fact {
    Reported,
    /// It leaves the network with a source that no lookup lists.
    Translated,
    /// It stays inside if it has this destination.
    Internal(u128),
}

pub(crate) struct AddressCredits {
    slots: Box<[Slot]>,
    /// The arrival of the first record.
    first_ns: Option<i64>,
    has_egress: bool,
    record_count: usize,
    /// The arrival of the last record that was not tracked.
    untracked_ns: i64,
    /// Whether an address has found no slot.
    pub(crate) has_overflowed: bool,
}

impl AddressCredits {
    pub(crate) fn new(has_owners: bool) -> Self {
        Self {
            slots: vec![Slot::default(); (1 + usize::from(has_owners)) * BUCKET_COUNT * BUCKET_SLOTS].into(),
            first_ns: None,
            has_egress: false,
            record_count: 0,
            untracked_ns: i64::MIN,
            has_overflowed: false,
        }
    }

    /// Returns whether ingress records need not be compared.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        !self.has_egress && self.record_count > FIRST_RECORDS
    }

    /// Notes the arrival of some records. Returns `None` if their addresses need not be compared.
    #[inline]
    pub(crate) fn admit(&mut self, count: usize, has_egress: bool, now_ns: i64) -> Option<&mut Self> {
        self.has_egress |= has_egress;
        self.record_count = self.record_count.saturating_add(count);
        if !self.is_paused() {
            return Some(self);
        }
        self.untracked_ns = now_ns;
        None
    }

    /// Returns whether other records count in place of this one. `side` is 0 for its source, and 1 for its destination.
    /// Without an `owner`, the answer is for the address itself.
    #[inline]
    pub(crate) fn is_repeated(&mut self, report: &Report, side: usize, address: Address, owner: Option<u64>) -> bool {
        let &Report { direction, bytes, is_uncounted, sampling_rate, .. } = report;
        let is_sampled = sampling_rate > 1.0;
        let period = report.period();
        let hash = |input: Option<u32>| report.hash((side as u8, owner.is_some(), input, report.subject(address)));
        let Some(index) = self.slot(hash(Some(report.input)), period) else {
            self.untracked_ns = report.now_ns;
            return is_uncounted;
        };
        let slot = &mut self.slots[index];
        let is_new = !slot.remembers(direction, period);
        if is_new && !slot.remembers(1 - direction, period) && report.now_ns.abs_diff(self.untracked_ns) < PERIOD_NS {
            // Assume originals until the end of the next period.
            slot.periods[1 - direction] = (period + 1).saturating_sub(REMEMBERED_PERIODS);
        }
        slot.advance(direction, period);
        let has_originals = slot.remembers(1 - direction, period);
        if has_originals {
            slot.sample_count = 0.0;
            slot.lone_count = 0;
        } else if is_sampled {
            slot.sample_count += (bytes / sampling_rate / PACKET_BYTES).max(1.0);
        }
        let mut is_replaced = is_uncounted
            && match report.originals {
                Originals::Expected => false,
                _ if is_sampled => slot.sample_count <= SAMPLES_MIN,
                Originals::OfPair(shortfall) => has_originals && shortfall <= SHORTFALL_MAX,
                Originals::OfInterface | Originals::Missing => has_originals,
            };
        if (is_new || !has_originals)
            && (self.has_egress || self.is_learning(report))
            && let Some(owner) = owner
        {
            is_replaced =
                self.settle_owner(report, report.hash((side, report.input, owner)), self.slots[index], is_replaced);
        }
        if self.slots[index].settle(direction, bytes, is_replaced) {
            return true;
        }
        // An egress record without `in_if` can repeat the ingress records of any known interface.
        matches!((direction, report.input), (0, 1..) | (1, 0))
            && self.slot(hash(None), period).is_some_and(|index| {
                self.slots[index].advance(direction, period);
                self.slots[index].settle(direction, bytes, false)
            })
    }

    /// Balances the addresses of one owner that only one direction reports. Returns whether the record is left out.
    #[cold]
    fn settle_owner(&mut self, report: &Report, hash: u64, address: Slot, is_replaced: bool) -> bool {
        let &Report { direction, bytes, .. } = report;
        let Some(index) = self.slot(hash, report.period()) else { return is_replaced };
        let owner = &mut self.slots[index];
        owner.advance(direction, report.period());
        if address.remembers(1 - direction, report.period()) {
            // The address is not translated after all, so it takes back its part of the balance.
            owner.credit = [0, 1].map(|at| owner.credit[at] - address.credit[at]);
            return is_replaced;
        }
        // An original yields only if a whole period has passed without a copy that has its address.
        let may_yield =
            !matches!(report.originals, Originals::Missing) && (report.is_uncounted || address.lone_count > 2);
        let is_repeated = is_replaced || may_yield && owner.covers(direction, bytes);
        owner.book(direction, bytes, is_repeated);
        is_repeated
    }

    /// Learns from an egress record where the traffic goes whose ingress records lack `out_if`.
    #[cold]
    pub(crate) fn note_exit(&mut self, report: &Report, is_translated: bool, internal: Option<Address>) {
        let internal = internal.map(|address| Fact::Internal(report.subject(address)));
        for fact in [Some(Fact::Reported), is_translated.then_some(Fact::Translated), internal].into_iter().flatten() {
            if let Some(index) = self.slot(report.hash((report.input, fact)), report.period()) {
                self.slots[index].advance(1, report.period());
            }
        }
    }

    /// Returns whether the traffic of an ingress record without `out_if` may leave the network with another source.
    #[cold]
    pub(crate) fn may_leave_translated(&mut self, report: &Report, destination: Address) -> bool {
        let is_learning = self.is_learning(report);
        let knows = |fact: Fact| {
            self.find(report.hash((report.input, fact)))
                .is_some_and(|index| self.slots[index].remembers(1, report.period()))
        };
        (knows(Fact::Translated) || is_learning && !knows(Fact::Reported))
            && !knows(Fact::Internal(report.subject(destination)))
    }

    /// Returns whether the first egress records may still be in the routers.
    fn is_learning(&mut self, report: &Report) -> bool {
        report.now_ns.abs_diff(*self.first_ns.get_or_insert(report.now_ns)) < PERIOD_NS
    }

    #[inline]
    fn find(&self, hash: u64) -> Option<usize> {
        let position = self.slots[self.bucket(hash)].iter().position(|slot| slot.key == (hash >> 32) as u32)?;
        Some(self.bucket(hash).start + position)
    }

    /// Finds or takes a slot, and returns its index.
    #[inline]
    fn slot(&mut self, hash: u64, period: u32) -> Option<usize> {
        self.find(hash).or_else(|| {
            let oldest = self.bucket(hash).max_by_key(|&index| self.slots[index].age(period))?;
            if self.slots[oldest].age(period) < IDLE_PERIODS {
                // Without egress records, there is nothing to compare.
                self.has_overflowed |= self.has_egress;
                return None;
            }
            self.slots[oldest] = Slot { key: (hash >> 32) as u32, ..Slot::default() };
            Some(oldest)
        })
    }

    #[inline]
    fn bucket(&self, hash: u64) -> std::ops::Range<usize> {
        let first = (hash as u32 as usize * BUCKET_SLOTS) & (self.slots.len() - 1);
        first..first + BUCKET_SLOTS
    }
}

/// Returns whether an address is in a range that is reserved for networks behind NAT.
#[inline]
pub(crate) fn is_inside(address: Address) -> bool {
    match address.ip() {
        // The second range is that of RFC 6598, for carriers.
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..=127, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// Returns the /24 of an IPv4 address, or the /48 of an IPv6 address.
fn network_of(address: Address) -> u128 {
    let host_bits = if address.v4().is_some() { 8 } else { 80 };
    address.0 >> host_bits << host_bits
}
