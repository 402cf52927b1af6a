//! The filter language. Filters are compiled off the data path. Evaluation does not allocate, and takes time
//! linear in the size of the record.

mod alphabet;
mod columns;
mod comparison;
mod doubts;
mod fields;
mod folding;
mod lexer;
mod parser;
mod regex;
mod scaled;
mod table;
mod types;
pub mod watch;

use std::cmp::Ordering;

use memchr::memmem::Finder;

pub use self::alphabet::Alphabet;
use self::comparison::Comparison;
use self::regex::Regex;
pub use self::regex::compile_nfa;
use self::scaled::{Amounts, Stored};
pub(crate) use self::table::Table;
use crate::amount::StoredCounters;
use crate::canonical::{with_sorted_tags, with_utf8};
use crate::error::SpecError;
use crate::json::Scanner;
use crate::schema::{Kind, Schema};
use crate::set::{RecordSet, RowMask, rows_where};
use crate::time;
use crate::value::{Address, FieldId, Flag, Record, Value, parse_mac};

/// The reason why a filter is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("column {column}: {message}")]
pub struct FilterError {
    /// Position of the error in characters, starting at 1.
    pub column: usize,
    /// Description of the error, with a suggestion if there is one.
    pub message: String,
}

/// A filter on the fields of JSON payloads.
#[derive(Clone, Debug)]
pub struct PayloadFilter {
    filter: Filter,
    counters: StoredCounters,
    scanner: Scanner,
    schema: Schema,
}

impl PayloadFilter {
    /// Compiles a filter. Regular expressions are slow to compile, so do not call this on an ingest thread.
    pub fn new(text: &str) -> Result<Self, FilterError> {
        let mut schema = Schema::json();
        let filter = Filter::compile(text, &mut schema)?;
        let counters = StoredCounters::new(&mut schema).map_err(|message| FilterError { column: 1, message })?;
        Ok(Self { filter, counters, scanner: Scanner::new(&schema, 64 * 1024), schema })
    }

    /// Returns whether `payload` is valid JSON and matches. Payloads up to 64 KiB cause no allocation.
    pub fn matches(&mut self, payload: &[u8]) -> bool {
        self.scanner.scan(payload, None).is_ok_and(|record| self.filter.matches(&Stored(&record, &self.counters)))
    }

    /// Returns whether [`take_warnings`](Self::take_warnings) has any. This is cheap enough to call for each payload.
    #[inline]
    pub fn has_warnings(&self) -> bool {
        self.schema.warnings.has_changed()
    }

    /// Returns the new warnings about values whose type did not fit their condition.
    pub fn take_warnings(&self) -> Vec<String> {
        self.schema.take_warnings()
    }
}

/// Compiles the value of a `where` key.
pub fn compile_filter(text: Option<&str>, schema: &mut Schema) -> Result<Option<Filter>, SpecError> {
    text.map(|text| Filter::compile(text, schema)).transpose().map_err(|error| SpecError::new("where", error))
}

#[derive(Clone, Debug)]
pub enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    Test(FieldId, Test),
    /// A test on a decoder's text whose result can depend on the encoding, or on the order of statsd tags.
    Canonical {
        field: FieldId,
        test: Box<Test>,
        is_tag_list: bool,
    },
    Quoted(FieldId, Box<Quoted>),
    Fields(Comparison),
    /// One condition, and the flow counters in it. It sees their [amounts](crate::amount).
    Scaled(Box<Filter>, Vec<FieldId>),
}

/// A test on a JSON field with quoted values, which a decoder's field would read as another type.
#[derive(Clone, Debug)]
pub struct Quoted {
    as_written: Test,
    /// The test for a field of the type `kind`.
    typed: Test,
    kind: Kind,
    /// Whether the values have that type in any payload: times, and names such as "err".
    is_universal: bool,
}

/// A condition on one field. All tests fail if the field is absent. `!=` and `not in` are a [`Filter::Not`] of one.
#[derive(Clone, Debug)]
pub enum Test {
    Present,
    /// Holds the result for a value that is less than, equal to, and greater than the literal.
    Order([bool; 3], Literal),
    /// Holds one list of sorted, disjoint, inclusive ranges for each type in the set.
    In(Vec<Vec<(Literal, Literal)>>),
    /// All of these bits are set.
    Bits(u64),
    Contains(Box<Finder<'static>>),
    Matches(Box<Regex>),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Literal {
    Scalar(Value<'static>),
    Text(Box<[u8]>),
}

impl Literal {
    #[inline(always)]
    fn value(&self) -> Value<'_> {
        match self {
            Self::Scalar(value) => *value,
            Self::Text(text) => Value::Text(text),
        }
    }

    /// Converts text to this literal's type, because JSON has addresses and times as strings, and logs have numbers.
    #[inline(always)]
    fn coerce<'a>(&self, value: Value<'a>) -> Value<'a> {
        match (value, self) {
            (Value::Text(text), Self::Scalar(Value::Address(_))) => Address::parse(text).map_or(value, Value::Address),
            (Value::Text(text), Self::Scalar(Value::Time(_))) => time::printed(text).map_or(value, Value::Time),
            (Value::Text(text), Self::Scalar(Value::Mac(_))) => parse_mac(text).map_or(value, Value::Mac),
            (Value::Text(_), Self::Scalar(Value::Unsigned(_) | Value::Negative(_) | Value::Float(_))) => {
                value.numeric()
            }
            _ => value,
        }
    }
}

impl Filter {
    pub(crate) fn compile(text: &str, schema: &mut Schema) -> Result<Self, FilterError> {
        parser::parse(text, schema).map_err(|(position, message)| FilterError {
            column: text.char_indices().take_while(|(index, _)| *index < position).count() + 1,
            message,
        })
    }

    pub fn matches(&self, record: &impl Record) -> bool {
        match self {
            Self::All(filters) => filters.iter().all(|filter| filter.matches(record)),
            Self::Any(filters) => filters.iter().any(|filter| filter.matches(record)),
            Self::Not(filter) => !filter.matches(record),
            Self::Test(field, test) => test.holds(record.get(*field), |flag| record.flag(*field, flag)),
            Self::Canonical { field, test, is_tag_list } => test.holds_canonical(record.get(*field), *is_tag_list),
            Self::Quoted(field, quoted) => quoted.holds(record, *field),
            Self::Fields(comparison) => comparison
                .holds(comparison.fields.map(|field| record.get(field)), |field, flag| record.flag(field, flag)),
            Self::Scaled(filter, counters) => filter.matches(&Amounts { record, counters }),
        }
    }

    /// Returns those of `rows` that match.
    pub(crate) fn select_rows(&self, set: &RecordSet, rows: RowMask) -> RowMask {
        match self {
            Self::All(filters) => filters.iter().fold(rows, |rows, filter| filter.select_rows(set, rows)),
            Self::Any(filters) => filters.iter().fold(0, |found, one| found | one.select_rows(set, rows & !found)),
            Self::Not(filter) => rows & !filter.select_rows(set, rows),
            Self::Test(field, Test::Present) => rows & set.rows_with(*field),
            _ => rows_where(rows, |row| self.matches(&set.row(row))),
        }
    }

    /// Calls `visit` for each condition, as it applies to a decoder's field.
    fn for_each_test(&self, visit: &mut impl FnMut(FieldId, &Test)) {
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().for_each(|one| one.for_each_test(visit)),
            Self::Not(filter) | Self::Scaled(filter, _) => filter.for_each_test(visit),
            Self::Test(field, test) => visit(*field, test),
            Self::Canonical { field, test, .. } => visit(*field, test),
            Self::Quoted(field, quoted) => visit(*field, &quoted.typed),
            Self::Fields(comparison) => comparison.fields.iter().for_each(|field| visit(*field, &Test::Present)),
        }
    }

    /// Returns whether every condition on a field can be applied to an address.
    pub(crate) fn takes_address(&self, field: FieldId) -> bool {
        let mut fits = true;
        self.for_each_test(&mut |tested, test| {
            test.holds(Value::Address(Address::default()), |_| fits &= tested != field);
        });
        fits
    }
}

impl Quoted {
    /// Returns the tests, of which one applies to each value.
    pub(crate) fn tests(&self) -> [&Test; 2] {
        [&self.as_written, &self.typed]
    }

    #[inline(never)]
    fn holds(&self, record: &impl Record, field: FieldId) -> bool {
        let value = record.get(field);
        let typed = match (self.kind, value) {
            (Kind::Address, Value::Text(text)) => Address::parse(text).map(Value::Address),
            (Kind::Mac, Value::Text(text)) => parse_mac(text).map(Value::Mac),
            (Kind::Time, Value::Text(text)) => time::printed(text).map(Value::Time),
            (Kind::Number, Value::Unsigned(_) | Value::Negative(_) | Value::Float(_))
            | (Kind::Time, Value::Time(_))
            | (Kind::Text, Value::Text(_))
            | (Kind::Address, Value::Address(_)) => Some(value),
            _ => None,
        };
        let typed = typed.map(|value| self.typed.holds(value, drop));
        if let Some(holds) =
            typed.filter(|_| self.is_universal || matches!(value, Value::Address(_)) || record.is_decoded())
        {
            return holds;
        }
        let holds = self.as_written.holds(value, |flag| record.flag(field, flag));
        if typed == Some(!holds) && matches!(self.kind, Kind::Address | Kind::Mac) {
            record.flag(field, Flag::QuotedValue);
        }
        holds
    }
}

impl Test {
    /// Evaluates the test, and calls `flag` if the type of the value does not fit it.
    #[inline(always)]
    fn holds(&self, value: Value<'_>, flag: impl FnOnce(Flag)) -> bool {
        match (self, value) {
            (_, Value::Absent) => return false,
            (Self::Present, _) => return true,
            (Self::Order(results, literal), _) => {
                if let Some(order) = literal.coerce(value).compare(literal.value()) {
                    return results[(order as i8 + 1) as usize];
                }
            }
            (Self::In(sets), _) => {
                let mut is_comparable = false;
                let is_found = sets.iter().filter_map(|ranges| is_in(ranges, value)).any(|is_found| {
                    is_comparable = true;
                    is_found
                });
                if is_comparable {
                    return is_found;
                }
            }
            (Self::Bits(bits), _) => {
                if let Value::Unsigned(number) = value.numeric() {
                    return number & bits == *bits;
                }
            }
            (Self::Contains(finder), Value::Text(text)) => return finder.find(text).is_some(),
            (Self::Matches(regex), Value::Text(text)) => return regex.is_match(text),
            _ => {}
        }
        flag(Flag::compared(value));
        false
    }

    #[inline(never)]
    fn holds_canonical(&self, value: Value<'_>, is_tag_list: bool) -> bool {
        let Value::Text(text) = value else { return false };
        let holds = |text: &[u8]| self.holds(Value::Text(text), drop);
        with_utf8(text, |text| if is_tag_list { with_sorted_tags(text, holds) } else { holds(text) })
    }
}

/// Returns `None` if the value has another type than the ranges.
fn is_in(ranges: &[(Literal, Literal)], value: Value<'_>) -> Option<bool> {
    let value = ranges.first().map_or(value, |(low, _)| low.coerce(value));
    if let ([(Literal::Text(low), Literal::Text(high))], Value::Text([first, ..])) = (ranges, value)
        && (low.first() > Some(first) || high.first() < Some(first))
    {
        // Most texts differ from the literal of `==` in their first byte.
        return Some(false);
    }
    let index = ranges.partition_point(|(_, high)| value.compare(high.value()) == Some(Ordering::Greater));
    ranges.get(index).map_or(Some(false), |(low, _)| value.compare(low.value()).map(Ordering::is_ge))
}
