//! Decides from a block's [filter](BlockFilter) whether a search must read the block.

use super::WordFilter;
use crate::columns::{BlockFilter, address_key};
use crate::filter::{Filter, Literal, Test};
use crate::value::{FieldId, Value};

/// Maximum size of a set whose members are looked up. With more, too many blocks are false positives.
const MEMBERS_MAX: usize = 32;

/// The findings about a block that must be read. The default knows nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Screened {
    /// Whether only the filter's exceptions can meet the condition.
    pub(super) has_only_exceptions: bool,
    /// One bit for each word that can only be in a numeric column.
    pub(super) numeric_words: u64,
}

/// The values that a block must have for a condition to hold in any row.
#[derive(Default)]
pub(super) enum Requirement {
    #[default]
    Nothing,
    All(Vec<Self>),
    Any(Vec<Self>),
    Address(u64),
    Text(Box<WordFilter>),
}

impl Requirement {
    /// `is_stored` tells whether a field's value is one of the payload's.
    pub(super) fn of(filter: &Filter, is_stored: &impl Fn(FieldId) -> bool) -> Self {
        let each = |filters: &[Filter]| filters.iter().map(|filter| Self::of(filter, is_stored)).collect();
        match filter {
            Filter::All(filters) => Self::All(each(filters)),
            Filter::Any(filters) => Self::Any(each(filters)),
            Filter::Test(field, test) if is_stored(*field) => Self::of_test(test),
            Filter::Quoted(field, quoted) if is_stored(*field) => Self::Any(quoted.tests().map(Self::of_test).into()),
            _ => Self::Nothing,
        }
    }

    fn of_test(test: &Test) -> Self {
        match test {
            Test::Order([false, true, false], literal) => Self::of_literal(literal),
            Test::In(sets) if sets.iter().flatten().count() <= MEMBERS_MAX => {
                let member =
                    |(low, high): &(Literal, Literal)| if low == high { Self::of_literal(low) } else { Self::Nothing };
                Self::Any(sets.iter().flatten().map(member).collect())
            }
            _ => Self::Nothing,
        }
    }

    fn of_literal(literal: &Literal) -> Self {
        match literal {
            Literal::Scalar(Value::Address(address)) => Self::Address(address_key(*address)),
            Literal::Scalar(_) => Self::Nothing,
            Literal::Text(text) => {
                str::from_utf8(text).ok().and_then(WordFilter::new).map(Box::new).map_or(Self::Nothing, Self::Text)
            }
        }
    }

    pub(super) fn may_be_met(&self, filter: &BlockFilter<'_>) -> bool {
        match self {
            Self::Nothing => true,
            Self::All(all) => all.iter().all(|one| one.may_be_met(filter)),
            Self::Any(any) => any.iter().any(|one| one.may_be_met(filter)),
            Self::Address(key) => filter.may_have(*key, true),
            Self::Text(text) => text.may_be_in_numbers(filter) || text.may_be_runs(filter),
        }
    }
}
