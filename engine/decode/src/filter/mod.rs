//! The filter language. Filters are compiled off the data path. Evaluation does not allocate, and takes time
//! linear in the size of the record.

mod lexer;
mod parser;
mod regex;

use std::cmp::Ordering;
use std::fmt;

use memchr::memmem::Finder;

use self::regex::Regex;
use crate::error::SpecError;
use crate::json::Scanner;
use crate::schema::Schema;
use crate::time;
use crate::value::{Address, FieldId, Record, Value, parse_mac};

/// The reason why a filter is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterError {
    /// Position of the error in characters, starting at 1.
    pub column: usize,
    /// Description of the error, with a suggestion if there is one.
    pub message: String,
}

impl fmt::Display for FilterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "column {}: {}", self.column, self.message)
    }
}

impl std::error::Error for FilterError {}

/// A filter on the fields of JSON payloads.
#[derive(Clone, Debug)]
pub struct PayloadFilter {
    filter: Filter,
    scanner: Scanner,
}

impl PayloadFilter {
    /// Compiles a filter. Regular expressions are slow to compile, so do not call this on an ingest thread.
    pub fn new(text: &str) -> Result<Self, FilterError> {
        let mut schema = Schema::json();
        let filter = Filter::compile(text, &mut schema)?;
        Ok(Self { filter, scanner: Scanner::new(&schema, 64 * 1024) })
    }

    /// Returns whether `payload` is valid JSON and matches. Payloads up to 64 KiB cause no allocation.
    pub fn matches(&mut self, payload: &[u8]) -> bool {
        self.scanner.scan(payload, None).is_ok_and(|record| self.filter.matches(&record))
    }
}

/// Compiles the value of a `where` key.
pub(crate) fn compile_filter(text: Option<&str>, schema: &mut Schema) -> Result<Option<Filter>, SpecError> {
    text.map(|text| Filter::compile(text, schema)).transpose().map_err(|error| SpecError::new("where", error))
}

#[derive(Clone, Debug)]
pub(crate) enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    Test(FieldId, Test),
}

/// A condition on one field. All tests fail if the field is absent.
#[derive(Clone, Debug)]
pub(crate) enum Test {
    Present,
    /// Holds the result for a value that is less than, equal to, and greater than the literal.
    Order([bool; 3], Literal),
    /// Holds one list of sorted, disjoint, inclusive ranges for each type in the set.
    In {
        sets: Vec<Vec<(Literal, Literal)>>,
        is_negated: bool,
    },
    Contains(Box<Finder<'static>>),
    Matches(Regex),
}

#[derive(Clone, Debug)]
pub(crate) enum Literal {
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

    /// Converts text to this literal's type, because JSON has addresses and times as strings.
    #[inline(always)]
    fn coerce<'a>(&self, value: Value<'a>) -> Value<'a> {
        match (value, self) {
            (Value::Text(text), Self::Scalar(Value::Address(_))) => Address::parse(text).map_or(value, Value::Address),
            (Value::Text(text), Self::Scalar(Value::Time(_))) => time::rfc3339(text).map_or(value, Value::Time),
            (Value::Text(text), Self::Scalar(Value::Mac(_))) => parse_mac(text).map_or(value, Value::Mac),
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

    pub(crate) fn matches(&self, record: &impl Record) -> bool {
        match self {
            Self::All(filters) => filters.iter().all(|filter| filter.matches(record)),
            Self::Any(filters) => filters.iter().any(|filter| filter.matches(record)),
            Self::Not(filter) => !filter.matches(record),
            Self::Test(field, test) => test.holds(record.get(*field)),
        }
    }
}

impl Test {
    #[inline(always)]
    fn holds(&self, value: Value<'_>) -> bool {
        match (self, value) {
            (_, Value::Absent) => false,
            (Self::Present, _) => true,
            (Self::Order(results, literal), _) => {
                literal.coerce(value).compare(literal.value()).is_some_and(|order| results[(order as i8 + 1) as usize])
            }
            (Self::In { sets, is_negated }, _) => sets.iter().any(|ranges| is_in(ranges, value)) != *is_negated,
            (Self::Contains(finder), Value::Text(text)) => finder.find(text).is_some(),
            (Self::Matches(regex), Value::Text(text)) => regex.is_match(text),
            _ => false,
        }
    }
}

fn is_in(ranges: &[(Literal, Literal)], value: Value<'_>) -> bool {
    let value = ranges.first().map_or(value, |(low, _)| low.coerce(value));
    let index = ranges.partition_point(|(_, high)| value.compare(high.value()) == Some(Ordering::Greater));
    ranges.get(index).and_then(|(low, _)| value.compare(low.value())).is_some_and(Ordering::is_ge)
}
