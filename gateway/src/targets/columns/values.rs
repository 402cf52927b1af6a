//! The values of one column, and the rules for converting a field to the column's type.

use std::net::IpAddr;
use std::sync::Arc;

use eventstream_record::{Field, parse_time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use serde_json::value::RawValue;

use super::Column;
use crate::schema::Type;

const SECOND_NS: i64 = 1_000_000_000;

/// A stored value. The column's type determines its meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell<'a> {
    Null,
    /// An integer, a boolean, nanoseconds since the Unix epoch, or the bits of a `u64` or an `f64`.
    Number(i64),
    /// Text, or the 16 bytes of an IPv6 or IPv4-mapped address.
    Bytes(&'a [u8]),
}

/// A database's notation for a type that has no [`Type`] of its own, such as an array or an enum.
pub trait Syntax: Send + Sync {
    /// Appends a value. Returns `None` if it does not fit.
    fn write(&self, field: Field<'_>, out: &mut Vec<u8>) -> Option<()>;

    /// Describes what the type accepts, as the end of a sentence.
    fn rule(&self) -> String;

    /// Returns whether the type can hold an event's id or class.
    fn takes_words(&self) -> bool {
        false
    }
}

/// The methods that convert a value return `None`, and append nothing, if it does not fit.
pub struct Values {
    pub kind: Type,
    /// One entry for each row. The other vectors skip the rows that are null.
    pub is_present: Vec<bool>,
    pub numbers: Vec<i64>,
    pub bytes: Vec<u8>,
    /// The end of each value in `bytes`.
    pub ends: Vec<usize>,
    zone: Option<TimeZone>,
    syntax: Option<Arc<dyn Syntax>>,
}

impl Values {
    pub fn new(column: &Column) -> Self {
        let (is_present, numbers, bytes, ends) = Default::default();
        let (zone, syntax) = (column.zone.clone(), column.syntax.clone());
        Self { kind: column.kind, is_present, numbers, bytes, ends, zone, syntax }
    }

    pub fn len(&self) -> usize {
        self.is_present.len()
    }

    pub fn size_bytes(&self) -> usize {
        self.is_present.len() + 8 * (self.numbers.len() + self.ends.len()) + self.bytes.len()
    }

    pub fn cells(&self) -> impl Iterator<Item = Cell<'_>> {
        let (mut numbers, mut ends, mut start) = (self.numbers.iter(), self.ends.iter(), 0);
        self.is_present.iter().map(move |is_present| {
            if !is_present {
                Cell::Null
            } else if let Some(&number) = numbers.next() {
                Cell::Number(number)
            } else {
                ends.next().map_or(Cell::Null, |&end| Cell::Bytes(&self.bytes[std::mem::replace(&mut start, end)..end]))
            }
        })
    }

    /// Appends a value that already has the column's type.
    #[inline]
    pub fn push(&mut self, cell: Cell<'_>) {
        self.is_present.push(cell != Cell::Null);
        match cell {
            Cell::Null => {}
            Cell::Number(number) => self.numbers.push(number),
            Cell::Bytes(bytes) => {
                self.bytes.extend_from_slice(bytes);
                self.ends.push(self.bytes.len());
            }
        }
    }

    pub fn append(&mut self, other: Self) {
        self.is_present.extend(other.is_present);
        self.numbers.extend(other.numbers);
        self.ends.extend(other.ends.iter().map(|end| self.bytes.len() + end));
        self.bytes.extend(other.bytes);
    }

    pub fn pop(&mut self) {
        if self.is_present.pop() == Some(true) && self.numbers.pop().is_none() {
            self.ends.pop();
            self.bytes.truncate(self.ends.last().copied().unwrap_or(0));
        }
    }

    #[inline]
    fn push_if(&mut self, fits: bool, cell: Cell<'_>) -> Option<()> {
        fits.then(|| self.push(cell))
    }

    #[inline]
    pub fn push_field(&mut self, field: Field<'_>) -> Option<()> {
        match (field, self.kind) {
            (Field::Absent, _) => self.push_if(true, Cell::Null),
            (Field::Number(text) | Field::Text(text), Type::Integer { .. }) => self.push_integer(integer(text)?),
            (Field::Text(text), Type::Time { .. }) => {
                self.push_time(parse_time(text).or_else(|| sql_time(text, self.zone.as_ref()))?)
            }
            (Field::Text(text), Type::Address { is_ipv4_only }) => match str::from_utf8(text).ok()?.parse().ok()? {
                IpAddr::V4(v4) => self.push_if(true, Cell::Bytes(&v4.to_ipv6_mapped().octets())),
                IpAddr::V6(v6) => {
                    self.push_if(!is_ipv4_only || v6.to_ipv4_mapped().is_some(), Cell::Bytes(&v6.octets()))
                }
            },
            (Field::Text(text), Type::Text) => self.push_if(true, Cell::Bytes(text)),
            _ => self.push_less_common(field),
        }
    }

    fn push_less_common(&mut self, field: Field<'_>) -> Option<()> {
        match (field, self.kind) {
            (_, Type::Literal) => self.push_literal(field),
            (Field::Number(text) | Field::Text(text), Type::Float { bits }) => {
                let number = float(text)?;
                self.push_if(bits == 64 || (number as f32).is_finite(), Cell::Number(number.to_bits() as i64))
            }
            (Field::Number(text), Type::Time { .. }) => {
                // An `f64` holds present-day times only to about a microsecond.
                let microseconds = (float(text)? * 1e6).round() as i64;
                self.push_time(microseconds.checked_mul(1000)?)
            }
            (Field::Number(text @ (b"0" | b"1")), Type::Bool) => self.push_integer((text == b"1").into()),
            (Field::Bool(value), Type::Bool | Type::Integer { .. }) => self.push_integer(value.into()),
            (Field::Bool(value), _) => self.push_text(if value { b"true" } else { b"false" }),
            (Field::Text(text), Type::Json) => self.push_text(&serde_json::to_vec(str::from_utf8(text).ok()?).ok()?),
            (Field::Number(text) | Field::Text(text) | Field::Nested(text), _) => self.push_text(text),
            (Field::Absent, _) => self.push_if(true, Cell::Null),
        }
    }

    fn push_literal(&mut self, field: Field<'_>) -> Option<()> {
        let start = self.bytes.len();
        let fits = self.syntax.as_ref()?.write(field, &mut self.bytes).is_some();
        if !fits {
            self.bytes.truncate(start);
        }
        self.push_if(fits, Cell::Bytes(b""))
    }

    #[inline]
    pub fn push_integer(&mut self, number: i128) -> Option<()> {
        let fits = match self.kind {
            Type::Integer { bits, is_signed: true } => matches!(number >> (bits - 1), 0 | -1),
            Type::Integer { bits, is_signed: false } => number >> bits == 0,
            kind => kind == Type::Bool && number >> 1 == 0,
        };
        self.push_if(fits, Cell::Number(number as i64))
    }

    #[inline]
    pub fn push_time(&mut self, time_ns: i64) -> Option<()> {
        let Type::Time { first, last } = self.kind else { return None };
        self.push_if((first..=last).contains(&time_ns.div_euclid(SECOND_NS)), Cell::Number(time_ns))
    }

    #[inline]
    pub fn push_text(&mut self, text: &[u8]) -> Option<()> {
        let fits = match self.kind {
            Type::FixedBytes(length) => text.len() <= length,
            Type::Literal => return self.push_literal(Field::Text(text)),
            kind => matches!(kind, Type::Text | Type::Bytes | Type::Json),
        };
        self.push_if(fits, Cell::Bytes(text))
    }

    /// Appends a JSON object, given the source text of at least one member.
    pub fn push_object<'a>(&mut self, members: impl Iterator<Item = &'a [u8]>) -> Option<()> {
        if self.kind == Type::Literal {
            let object = [&b"{"[..], &members.collect::<Vec<_>>().join(&b','), b"}"].concat();
            return self.push_literal(Field::Nested(&object));
        }
        matches!(self.kind, Type::Text | Type::Bytes | Type::Json).then(|| {
            for (index, member) in members.enumerate() {
                self.bytes.push(if index == 0 { b'{' } else { b',' });
                self.bytes.extend_from_slice(member);
            }
            self.push(Cell::Bytes(b"}"));
        })
    }
}

/// Parses an integer. `2.0` and `1e3` count as integers, as long as an `f64` holds them exactly.
#[inline]
fn integer(text: &[u8]) -> Option<i128> {
    if (1..20).contains(&text.len()) && text.iter().all(u8::is_ascii_digit) {
        return Some(text.iter().fold(0, |number: u64, digit| number * 10 + u64::from(digit - b'0')).into());
    }
    let whole = || float(text).filter(|number| number.fract() == 0.0 && number.abs() < (1u64 << 53) as f64);
    str::from_utf8(text).ok()?.parse().ok().or_else(|| Some(whole()? as i128))
}

fn float(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a date or time as databases print it: `2026-01-02`, `2026-01-02 03:04:05` or `2026-01-02 03:04:05.5+01`.
fn sql_time(text: &[u8], zone: Option<&TimeZone>) -> Option<i64> {
    let pieces =
        Pieces::parse(text).ok().filter(|pieces| text[4] == b'-' && pieces.time_zone_annotation().is_none())?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let time = match pieces.to_numeric_offset() {
        Some(offset) => offset.to_timestamp(local),
        None => zone?.to_timestamp(local),
    };
    time.ok()?.as_nanosecond().try_into().ok()
}

/// Looks up a time zone by the name or POSIX rule that a database reports.
pub fn time_zone(name: &str) -> Option<TimeZone> {
    eventstream_decode::zone_database::named(name).or_else(|| TimeZone::posix(name).ok())
}

/// Passes an element of an array or object to `convert`.
pub fn with_field(value: &RawValue, convert: impl FnOnce(Field<'_>) -> Option<()>) -> Option<()> {
    let json = value.get().as_bytes();
    match json.first()? {
        b'"' => convert(Field::Text(serde_json::from_slice::<String>(json).ok()?.as_bytes())),
        b'[' | b'{' => convert(Field::Nested(json)),
        b'n' => convert(Field::Absent),
        first @ (b't' | b'f') => convert(Field::Bool(*first == b't')),
        _ => convert(Field::Number(json)),
    }
}

/// Describes what a column accepts, as the end of a sentence.
pub fn rule(column: &Column) -> String {
    let year =
        |seconds: i64| eventstream_record::date(seconds.clamp(i64::MIN / SECOND_NS, i64::MAX / SECOND_NS) / 86_400).0;
    match column.kind {
        Type::Integer { bits, is_signed: true } => {
            format!("takes integers from {} to {}", -1i128 << (bits - 1), (1i128 << (bits - 1)) - 1)
        }
        Type::Integer { bits, is_signed: false } => format!("takes integers from 0 to {}", (1i128 << bits) - 1),
        Type::Float { bits } => format!("takes {bits}-bit floating-point numbers"),
        Type::Literal => column.syntax.as_ref().map(|syntax| syntax.rule()).unwrap_or_default(),
        Type::Bool => "takes true or false".to_owned(),
        Type::Time { first, last } => {
            format!("takes dates, times or Unix seconds between the years {} and {}", year(first), year(last))
        }
        Type::Address { is_ipv4_only: true } => "takes IPv4 addresses".to_owned(),
        Type::Address { is_ipv4_only: false } => "takes IP addresses".to_owned(),
        Type::Text | Type::Bytes | Type::Json => "takes text".to_owned(),
        Type::FixedBytes(length) => format!("takes at most {length} bytes"),
        Type::Unsupported => "has a type that the gateway cannot fill".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_converted_exactly_or_refused() {
        let (number, text) =
            (|text: &'static str| Field::Number(text.as_bytes()), |text: &'static str| Field::Text(text.as_bytes()));
        for (field, kind, expected) in [
            (number("18446744073709551615"), Type::unsigned(64), Some(Cell::Number(-1))),
            (number("18446744073709551616"), Type::unsigned(64), None),
            (number("-9223372036854775807"), Type::signed(64), Some(Cell::Number(-i64::MAX))),
            (number("-1"), Type::unsigned(8), None),
            (number("-128"), Type::signed(8), Some(Cell::Number(-128))),
            (number("128"), Type::signed(8), None),
            (number("1e2"), Type::signed(8), Some(Cell::Number(100))),
            (number("1.5"), Type::signed(8), None),
            (text("42"), Type::signed(8), Some(Cell::Number(42))),
            (text(""), Type::signed(8), None),
            (number("1e39"), Type::Float { bits: 32 }, None),
            (text("NaN"), Type::Float { bits: 64 }, None),
            (number("1.10"), Type::Text, Some(Cell::Bytes(b"1.10"))),
            (text("a\"b"), Type::Json, Some(Cell::Bytes(br#""a\"b""#))),
            (text("1970-01-01T01:00:01.5+01:00"), Type::TIME, Some(Cell::Number(1_500_000_000))),
            (number("1700000000.25"), Type::TIME, Some(Cell::Number(1_700_000_000_250_000_000))),
            (number("1700000000250"), Type::TIME, None),
            (text("1969-12-31T23:59:59.9Z"), Type::Time { first: 0, last: 9 }, None),
            (text("2001:db8::1"), Type::Address { is_ipv4_only: true }, None),
            (text("abc"), Type::FixedBytes(2), None),
            (text("1970-01-02"), Type::TIME, Some(Cell::Number(82_800_000_000_000))),
            (text("1970-01-01 01:00:01.5"), Type::TIME, Some(Cell::Number(1_500_000_000))),
            (text("1970-01-01 02:00:01+02"), Type::TIME, Some(Cell::Number(1_000_000_000))),
            (text("1970-02-30"), Type::TIME, None),
            (text("19700102"), Type::TIME, None),
            (Field::Nested(b"[1]"), Type::signed(8), None),
            (Field::Bool(true), Type::TIME, None),
        ] {
            let mut values = Values::new(&Column { zone: time_zone("Europe/Berlin"), ..Column::new("a", kind) });
            assert_eq!(values.push_field(field).is_some(), expected.is_some(), "{field:?} {kind:?}");
            assert_eq!(values.cells().next(), expected, "{field:?} {kind:?}");
        }
    }
}
