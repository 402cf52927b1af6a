//! Field values, borrowed from the datagram that they were decoded from.

use std::cmp::Ordering;
use std::net::IpAddr;

use crate::interned::Interned;
use crate::vector::{mask, vectorized};

/// Index of a field in its schema.
pub type FieldId = usize;

/// Every decoder's first field: the sender's address.
pub const SOURCE: FieldId = 0;

const IPV4_PREFIX: u128 = 0xffff << 32;
/// Maximum length of an IPv6 address without a dotted part.
const IPV6_BYTES_MAX: usize = 39;
/// The magnitude from which a float can be a rounded integer.
pub(crate) const INEXACT: i64 = 1 << 53;

/// An IP address. IPv4 addresses are in their IPv6-mapped form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(pub u128);

impl Address {
    /// Reads an address of 4 or 16 bytes in network order.
    #[inline(always)]
    pub fn read(bytes: &[u8]) -> Option<Self> {
        match <[u8; 4]>::try_from(bytes) {
            Ok(v4) => Some(Self::of_v4(u32::from_be_bytes(v4))),
            Err(_) => Some(Self(u128::from_be_bytes(bytes.try_into().ok()?))),
        }
    }

    #[inline(always)]
    pub fn of_v4(address: u32) -> Self {
        Self(IPV4_PREFIX | u128::from(address))
    }

    /// Accepts the same text as [`IpAddr`], but is several times faster for IPv6.
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.iter().take(5).find(|byte| matches!(byte, b':' | b'.'))? == &b'.' || text.len() > IPV6_BYTES_MAX {
            return Self::parse_any(text);
        }
        vectorized(
            #[inline(always)]
            || Self::parse_groups(text),
        )
    }

    #[inline(never)]
    fn parse_any(text: &[u8]) -> Option<Self> {
        str::from_utf8(text).ok()?.parse::<IpAddr>().ok().map(Self::from)
    }

    /// Parses an IPv6 address without branching on the length of its groups, which is unpredictable.
    #[inline(always)]
    fn parse_groups(text: &[u8]) -> Option<Self> {
        let mut padded = [b':'; 64];
        padded.get_mut(..text.len())?.copy_from_slice(text);
        let mut digits = [0; 64 + 4];
        let mut has_others = false;
        for at in 0..64 {
            let is_letter = (padded[at] | 0x20).wrapping_sub(b'a') < 6;
            has_others |= !is_letter & (padded[at].wrapping_sub(b'0') > b':' - b'0');
            digits[at] = padded[at].wrapping_add(if is_letter { 9 } else { 0 }) & 15;
        }
        if has_others {
            return Self::parse_any(text);
        }
        // Without its outer colon, a gap at either end is one empty group, like any other gap.
        let mut start = u32::from(text.starts_with(b"::"));
        let last = text.len() as u32 - u32::from(text.ends_with(b"::"));
        let mut ends = mask(&padded, |byte| byte == b':') & ((2 << last) - (1 << start));
        let count = ends.count_ones();
        let mut bits = 0_u128;
        let mut before_gap = None;
        while ends != 0 {
            let end = ends.trailing_zeros();
            if (1..=4).contains(&(end - start)) {
                let word =
                    u32::from_be_bytes(*digits[start as usize % 64..].first_chunk()?) >> (32 - 8 * (end - start));
                let pairs = (word | word >> 4) & 0x00ff_00ff;
                bits = bits << 16 | u128::from((pairs | pairs >> 8) as u16);
            } else if end == start && before_gap.is_none() && count <= 8 && (1..text.len()).contains(&(end as usize)) {
                before_gap = Some(std::mem::take(&mut bits).unbounded_shl(16 * (8 - count + ends.count_ones())));
            } else {
                return None;
            }
            start = end + 1;
            ends &= ends - 1;
        }
        before_gap.or((count == 8).then_some(0)).map(|high| Self(high | bits))
    }

    #[inline(always)]
    pub fn v4(self) -> Option<u32> {
        (self.0 >> 32 == 0xffff).then_some(self.0 as u32)
    }

    pub fn ip(self) -> IpAddr {
        IpAddr::V6(self.0.into()).to_canonical()
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(v4) => Self::of_v4(v4.to_bits()),
            IpAddr::V6(v6) => Self(v6.to_bits()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<'a> {
    Absent,
    Unsigned(u64),
    /// An integer of at most -2^53, which a float would round. Build it with [`Value::integer`].
    Negative(i64),
    /// Any other finite number. Build it with [`Value::number`], so that equal numbers are equal keys.
    Float(f64),
    /// UTF-8, except that invalid bytes are read as Latin-1.
    Text(&'a [u8]),
    Address(Address),
    Mac(u64),
    /// Nanoseconds since the Unix epoch.
    Time(i64),
    Bool(bool),
}

impl Value<'_> {
    #[inline]
    pub fn number(number: f64) -> Self {
        if number < u64::MAX as f64 && number as u64 as f64 == number {
            Self::Unsigned(number as u64)
        } else if number.is_finite() {
            Self::Float(number)
        } else {
            Self::Absent
        }
    }

    #[inline]
    pub fn integer(number: i64) -> Self {
        match number {
            0.. => Self::Unsigned(number as u64),
            _ if number <= -INEXACT => Self::Negative(number),
            _ => Self::Float(number as f64),
        }
    }

    /// Parses a decimal number. Returns `Absent` for any other text.
    #[inline]
    pub fn parse_number(text: &[u8]) -> Self {
        let other = || match parse_float(text) {
            Some(number) if (i64::MIN as f64..=-INEXACT as f64).contains(&number) => {
                Self::Negative(str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(number as i64))
            }
            number => number.map_or(Self::Absent, Self::number),
        };
        decimal(text).map_or_else(other, Self::Unsigned)
    }

    /// Converts text that is a number, because logs have numbers as text. Returns any other value as it is.
    #[inline(always)]
    pub fn numeric(self) -> Self {
        if let Self::Text(text) = self { number_in(text).unwrap_or(self) } else { self }
    }

    #[inline]
    pub(crate) fn as_f64(self) -> Option<f64> {
        match self {
            Self::Unsigned(number) => Some(number as f64),
            Self::Negative(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            _ => None,
        }
    }

    #[inline(always)]
    pub fn is_absent(self) -> bool {
        matches!(self, Self::Absent)
    }

    /// Orders two values. Returns `None` if their types differ.
    #[inline(always)]
    pub(crate) fn compare(self, other: Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Self::Unsigned(a), Value::Unsigned(b)) | (Self::Mac(a), Value::Mac(b)) => Some(a.cmp(&b)),
            (Self::Text(a), Value::Text(b)) => Some(a.cmp(b)),
            (Self::Address(a), Value::Address(b)) => Some(a.cmp(&b)),
            (Self::Time(a), Value::Time(b)) | (Self::Negative(a), Value::Negative(b)) => Some(a.cmp(&b)),
            (Self::Bool(a), Value::Bool(b)) => Some(a.cmp(&b)),
            _ => self.as_f64()?.partial_cmp(&other.as_f64()?),
        }
    }
}

/// Parses text such as `22`, `-1.5e3` or `0x1F`. An integer beyond 64 bits is an id, whose digits a float would change.
#[inline(never)]
fn number_in(text: &[u8]) -> Option<Value<'static>> {
    let text = text.trim_ascii();
    match text.strip_prefix(b"+").unwrap_or(text) {
        [b'0', b'x' | b'X', digits @ ..] if digits.iter().all(u8::is_ascii_hexdigit) => {
            u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(Value::Unsigned)
        }
        digits if digits.iter().all(u8::is_ascii_digit) => decimal(digits).map(Value::Unsigned),
        [b'-', digits @ ..] if digits.iter().all(u8::is_ascii_digit) => {
            str::from_utf8(text).ok()?.parse().ok().map(Value::integer)
        }
        [b'0'..=b'9' | b'-' | b'.', ..] => parse_float(text).map(Value::number),
        _ => None,
    }
}

/// Parses a MAC address in either case, with colons or hyphens.
pub fn parse_mac(text: &[u8]) -> Option<u64> {
    let push = |mac: u64, pair: &str| Some(mac << 8 | u64::from_str_radix(pair, 16).ok().filter(|_| pair.len() == 2)?);
    str::from_utf8(Some(text).filter(|text| text.len() == 17)?).ok()?.split([':', '-']).try_fold(0, push)
}

/// Parses text that consists only of digits.
#[inline]
pub fn decimal(text: &[u8]) -> Option<u64> {
    let push = |number: u64, byte: &u8| {
        let digit = byte.is_ascii_digit().then(|| byte - b'0')?;
        number.checked_mul(10)?.checked_add(digit.into())
    };
    text.iter().try_fold(0, push).filter(|_| !text.is_empty())
}

/// Clamps to the range of a float. JSON has no infinity, and a sum would never return from it.
#[inline(always)]
pub fn finite(number: f64) -> f64 {
    number.clamp(f64::MIN, f64::MAX)
}

/// Parses a finite decimal number.
#[inline(always)]
pub fn parse_float(text: &[u8]) -> Option<f64> {
    parse_short_float(text).or_else(|| parse_any_float(text))
}

/// Parses a number like `12` or `12.345` with at most 15 digits. The division rounds correctly, because a float holds
/// both of its operands exactly.
#[inline(always)]
fn parse_short_float(text: &[u8]) -> Option<f64> {
    let (mut digits, mut scale) = (0_i64, 0_i64);
    for byte in Some(text).filter(|text| text.len() <= 15 && text.first().is_some_and(u8::is_ascii_digit))? {
        match byte {
            b'0'..=b'9' => (digits, scale) = (digits * 10 + i64::from(byte - b'0'), scale * 10),
            b'.' if scale == 0 => scale = 1,
            _ => return None,
        }
    }
    Some(digits as f64 / scale.max(1) as f64)
}

#[inline(never)]
fn parse_any_float(text: &[u8]) -> Option<f64> {
    // The addition turns a negative zero into zero.
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| number.is_finite()).map(|number| number + 0.0)
}

/// Splits `text` before the first byte for which `is_end` holds, or at its end.
#[inline(always)]
pub fn split_before(text: &[u8], is_end: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|&byte| is_end(byte)).unwrap_or(text.len()))
}

/// The fields of a stored payload. A string has the type that a column would give it, so that text and columns agree.
pub(crate) trait Fields {
    fn get(&self, field: FieldId) -> Value<'_>;
}

/// A value that a lookup has found.
#[derive(Clone, Copy)]
pub enum Found<'a> {
    Value(Value<'a>),
    Interned(Interned),
}

impl Found<'_> {
    #[inline(always)]
    pub fn is_absent(self) -> bool {
        matches!(self, Self::Value(Value::Absent))
    }
}

/// A record whose fields are decoded on demand.
pub trait Record {
    fn get(&self, field: FieldId) -> Value<'_>;

    /// Returns the number of a field's text, if a lookup has supplied one.
    #[inline(always)]
    fn interned(&self, _field: FieldId) -> Option<Interned> {
        None
    }

    /// Returns whether a decoder has chosen the types of the fields, as opposed to the author of a JSON payload.
    #[inline(always)]
    fn is_decoded(&self) -> bool {
        true
    }

    /// Returns a flow's observation domain and source port, which distinguish the exporters behind one address.
    #[inline(always)]
    fn origin(&self) -> (u32, u16) {
        (0, 0)
    }

    /// Returns the number of lost flows that a flow stands for.
    #[inline(always)]
    fn lost_share(&self) -> f32 {
        0.0
    }

    /// Records an observation about a field's type. Only JSON needs it: other types are checked at compilation.
    #[inline(always)]
    fn flag(&self, _field: FieldId, _flag: Flag) {}

    /// Returns a field's value for use in a sum: flow counters are scaled by the sampling rate, and text is
    /// [converted](Value::numeric).
    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        self.get(field).numeric()
    }
}

/// A record whose [declared](crate::schema::Schema::declare) fields can be set.
pub trait Extensible: Record {
    fn set(&mut self, field: FieldId, value: Value<'_>);

    fn set_interned(&mut self, field: FieldId, text: Interned);

    /// Sets a field to the value of one of the decoder's.
    fn copy(&mut self, from: FieldId, to: FieldId);
}

/// An observation about one field.
#[derive(Clone, Copy)]
pub enum Flag {
    ComparedText,
    ComparedNumber,
    ComparedBool,
    ComparedSender,
    QuotedValue,
    NotSummable,
    NotOrdered,
    NumberExtreme,
    TimeExtreme,
    BeyondSpread,
    CombinedLater,
    ScaledLater,
    ComparedField,
    OneSided,
    NotRanked,
    SeveralRouters,
    OutCountersDiffer,
    AddressesUntracked,
    RateAwaited,
}

impl Flag {
    /// Returns the flag for a value whose type does not fit a condition.
    pub(crate) fn compared(value: Value<'_>) -> Self {
        match value {
            Value::Text(_) => Self::ComparedText,
            Value::Bool(_) => Self::ComparedBool,
            Value::Address(_) => Self::ComparedSender,
            _ => Self::ComparedNumber,
        }
    }

    pub(crate) const fn bit(self) -> u32 {
        1 << self as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn addresses_parse_as_in_the_standard_library() {
        let pieces = ["0", "a1", "0Fe", "ffff", "1234", "c", "db8", "", "", "12345", "1.2.3.4", "g"];
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let text = Vec::from_iter((0..random.usize(..11)).map(|_| pieces[random.usize(..pieces.len())])).join(":");
            assert_eq!(Address::parse(text.as_bytes()), text.parse::<IpAddr>().ok().map(Address::from), "{text}");
        }
    }

    #[test]
    fn only_text_that_is_a_number_becomes_one() {
        for (text, number) in
            [("22", 22.0), (" +007 ", 7.0), ("-3", -3.0), ("1.5e3", 1500.0), (".5", 0.5), ("0x1F", 31.0)]
        {
            assert_eq!(Value::Text(text.as_bytes()).numeric(), Value::number(number), "{text}");
        }
        for text in ["", "-", "0x", "1,5", "10.0.0.1", "5ms", "NaN", "-inf", "1e999", "18446744073709551616"] {
            assert_eq!(Value::Text(text.as_bytes()).numeric(), Value::Text(text.as_bytes()), "{text}");
        }
    }

    proptest! {
        #[test]
        fn floats_parse_as_in_the_standard_library(text in "[0-9]{0,16}\\.?[0-9]{0,16}|[-+.e0-9]{0,6}") {
            prop_assert_eq!(parse_float(text.as_bytes()), text.parse().ok().filter(|number: &f64| number.is_finite()));
        }
    }
}
