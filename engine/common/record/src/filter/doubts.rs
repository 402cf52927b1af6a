//! Decides which warnings a search gives about values of the wrong type.
//!
//! A condition is *in doubt* for a record if the type of a value does not fit it. An `and` is in doubt if one of its
//! conditions is and no other is clearly false, and an `or` likewise if no other is clearly true. Only the doubts that
//! reach the whole filter cause warnings.
//!
//! **Invariant**: this does not depend on the order of the conditions. If evaluating them in any order meets no doubt,
//! the whole filter is not in doubt.

use std::cell::Cell;

use super::Filter;
use crate::value::{FieldId, Flag, Record, Value};

/// The result of a condition, and whether its evaluation has met a doubt.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Outcome {
    pub(super) holds: bool,
    pub(super) has_doubt: bool,
}

impl Outcome {
    pub(super) const fn clear(holds: bool) -> Self {
        Self { holds, has_doubt: false }
    }

    pub(super) fn if_clear(self) -> Option<bool> {
        (!self.has_doubt).then_some(self.holds)
    }
}

impl Filter {
    /// Like [`matches`](Self::matches), but flags only the values that may have changed the result.
    pub(crate) fn matches_in_any_order(&self, record: &impl Record) -> bool {
        let Outcome { holds, has_doubt } = self.matches_quietly(record);
        if has_doubt {
            self.report_doubts(record);
        }
        holds
    }

    /// Flags the values that leave the filter in doubt.
    pub(super) fn report_doubts(&self, record: &impl Record) {
        match self {
            _ if self.clear_result(record).is_some() => {}
            Self::All(filters) | Self::Any(filters) => filters.iter().for_each(|filter| filter.report_doubts(record)),
            Self::Not(filter) => filter.report_doubts(record),
            _ => _ = self.matches(record),
        }
    }

    /// Returns the result, unless it is in doubt.
    fn clear_result(&self, record: &impl Record) -> Option<bool> {
        self.decide(&|condition| condition.matches_quietly(record).if_clear())
    }

    /// Returns the result, unless it depends on a condition for which `known` has none.
    pub(crate) fn decide(&self, known: &impl Fn(&Self) -> Option<bool>) -> Option<bool> {
        match self {
            Self::All(filters) | Self::Any(filters) => {
                let decisive = matches!(self, Self::Any(_));
                let mut result = Some(!decisive);
                for filter in filters {
                    match filter.decide(known) {
                        Some(holds) if holds == decisive => return Some(decisive),
                        Some(_) => {}
                        None => result = None,
                    }
                }
                result
            }
            Self::Not(filter) => filter.decide(known).map(|holds| !holds),
            _ => known(self),
        }
    }

    /// Evaluates the conditions in their written order, and reports nothing.
    #[inline(always)]
    pub(super) fn matches_quietly(&self, record: &impl Record) -> Outcome {
        let quiet = Quiet { record, has_doubt: Cell::new(false) };
        Outcome { holds: self.matches(&quiet), has_doubt: quiet.has_doubt.get() }
    }
}

/// A record that notes doubts instead of reporting them.
struct Quiet<'a, R> {
    record: &'a R,
    has_doubt: Cell<bool>,
}

impl<R: Record> Record for Quiet<'_, R> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        self.record.get(field)
    }

    fn is_decoded(&self) -> bool {
        self.record.is_decoded()
    }

    fn flag(&self, _: FieldId, _: Flag) {
        self.has_doubt.set(true);
    }

    fn measure(&self, field: FieldId) -> Value<'_> {
        self.record.measure(field)
    }
}
