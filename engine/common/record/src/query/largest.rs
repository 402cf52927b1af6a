//! Selects the events with the largest values of a field.
//!
//! Each thread passes on only the events that are among the largest that it has seen, so few are ever printed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::value::{FieldId, Flag, Record};

#[derive(Clone)]
pub(super) struct Largest {
    pub(super) field: FieldId,
    count: usize,
    ranks: BinaryHeap<Reverse<i64>>,
    /// The rank of the last event that was admitted.
    pub(super) latest: i64,
}

impl Largest {
    pub(super) fn new(field: FieldId, count: usize) -> Self {
        Self { field, count, ranks: BinaryHeap::new(), latest: 0 }
    }

    /// Returns an integer that is ordered like the record's value.
    #[inline]
    pub(super) fn rank(&self, record: &impl Record) -> Option<i64> {
        let value = record.measure(self.field);
        if value.as_f64().is_none() && !value.is_absent() {
            record.flag(self.field, Flag::NotRanked);
        }
        value.as_f64().map(|number| number.abs().to_bits() as i64 * number.signum() as i64)
    }

    /// Returns whether an event is among the largest so far. Of equal ones, the first wins.
    #[inline]
    pub(super) fn admit(&mut self, rank: Option<i64>) -> bool {
        let Some(rank) = rank else { return false };
        if self.ranks.len() == self.count {
            if self.ranks.peek().is_none_or(|Reverse(least)| rank <= *least) {
                return false;
            }
            self.ranks.pop();
        }
        self.ranks.push(Reverse(rank));
        self.latest = rank;
        true
    }
}
