//! The first deliveries that one member holds, as ranges of offsets.
//!
//! A range covers up to 64 offsets, which were delivered in one duty cycle. Its bitmap has a gap for each record that
//! was filtered out, went to another member, or has been acknowledged.
//!
//! **Invariant**: no range is empty, and turns and deadlines grow with the offsets.

use std::collections::BTreeMap;

use eventstream_core::runtime::clock::Nanos;

const RANGE_OFFSETS: u64 = u64::BITS as u64;

/// The delivery of one record.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    pub offset: u64,
    /// Its sequence number among the member's deliveries. The numbers have gaps.
    pub turn: u64,
    pub due: Option<Nanos>,
}

#[derive(Debug)]
struct Range {
    first: Delivery,
    /// Bit `n` is set if the member holds the record `n` offsets after the first.
    held: u64,
}

impl Range {
    fn delivery(&self, distance: u64) -> Delivery {
        Delivery { offset: self.first.offset + distance, turn: self.first.turn + distance, ..self.first }
    }

    fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        let rests = std::iter::successors(Some(self.held), |rest| Some(rest & (rest - 1)).filter(|rest| *rest != 0));
        rests.map(|rest| self.delivery(rest.trailing_zeros().into()))
    }

    /// Returns the first offset and the length of each sequence of held records.
    fn runs(&self) -> impl Iterator<Item = (u64, u64)> {
        let mut rest = self.held;
        std::iter::from_fn(move || {
            let distance = std::num::NonZero::new(rest)?.trailing_zeros();
            let count = (rest >> distance).trailing_ones();
            rest &= u64::MAX.unbounded_shl(distance + count);
            Some((self.first.offset + u64::from(distance), count.into()))
        })
    }

    fn bit(&self, offset: u64) -> u64 {
        let distance = offset.wrapping_sub(self.first.offset);
        if distance < RANGE_OFFSETS { 1 << distance } else { 0 }
    }
}

#[derive(Debug, Default)]
pub struct Ranges {
    by_offset: BTreeMap<u64, Range>,
    record_count: usize,
}

impl Ranges {
    pub fn record_count(&self) -> usize {
        self.record_count
    }

    /// Adds a record beyond all others. `next_turn` is the member's first unused sequence number.
    pub fn push(&mut self, offset: u64, due: Option<Nanos>, next_turn: &mut u64) {
        self.record_count += 1;
        if let Some(last) = self.by_offset.values_mut().next_back()
            && last.bit(offset) != 0
            && (last.first.due, last.first.turn + RANGE_OFFSETS) == (due, *next_turn)
        {
            last.held |= last.bit(offset);
        } else {
            self.by_offset.insert(offset, Range { first: Delivery { offset, turn: *next_turn, due }, held: 1 });
            *next_turn += RANGE_OFFSETS;
        }
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.by_offset.range(..=offset).next_back().is_some_and(|(_, range)| range.held & range.bit(offset) != 0)
    }

    pub fn remove(&mut self, offset: u64) -> Option<Delivery> {
        // Most acks are for the oldest range.
        let range = match self.by_offset.values_mut().next().filter(|oldest| oldest.held & oldest.bit(offset) != 0) {
            Some(oldest) => oldest,
            None => self.by_offset.range_mut(..=offset).next_back().map(|(_, range)| range)?,
        };
        let bit = Some(range.held & range.bit(offset)).filter(|bit| *bit != 0)?;
        let start = range.first.offset;
        let delivery = range.delivery(offset - start);
        range.held &= !bit;
        if range.held == 0 {
            self.by_offset.remove(&start);
        }
        self.record_count -= 1;
        Some(delivery)
    }

    pub fn oldest(&self) -> Option<Delivery> {
        self.deliveries().next()
    }

    pub fn runs(&self) -> impl Iterator<Item = (u64, u64)> {
        self.by_offset.values().flat_map(Range::runs)
    }

    pub fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        self.by_offset.values().flat_map(Range::deliveries)
    }
}
