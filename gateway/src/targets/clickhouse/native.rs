//! ClickHouse's `Native` format: <https://clickhouse.com/docs/interfaces/formats/Native>.
//!
//! A block names the type of each column, so the server never misreads the data if a table has just been altered. The
//! server itself adds `LowCardinality`.

use jiff::tz::TimeZone;

use super::server::unquote;
use crate::schema::Type;
use crate::targets::columns::{Block, Cell, Column, Values, time_zone};

const SECOND_NS: i64 = 1_000_000_000;
const DAY_SECONDS: i64 = 86_400;
/// The range of `DateTime64` and `Date32`, which starts in 1900. It ends later than any time in nanoseconds.
const SINCE_1900: Type = Type::Time { first: -2_208_988_800, last: i64::MAX };
/// The range of `Date` and `DateTime` in ClickHouse 18, which ends with the year 2105.
pub const OLD_TIMES: Type = Type::Time { first: 0, last: 4_291_660_799 };

#[derive(Debug, PartialEq, Eq)]
pub struct Encoding {
    pub kind: Type,
    /// The name of the type in a block.
    name: String,
    is_nullable: bool,
    /// The size of a value, or 0 for a string.
    width: usize,
    /// The length of one tick of a time.
    tick_ns: i64,
}

pub fn argument<'a>(kind: &'a str, function: &str) -> Option<&'a str> {
    kind.strip_prefix(function)?.strip_prefix('(')?.strip_suffix(')')
}

impl Encoding {
    /// Chooses the encoding of a column, given its type as `DESCRIBE TABLE` prints it.
    pub fn of(declared: &str) -> Self {
        let name = argument(declared, "LowCardinality").unwrap_or(declared);
        let inner = argument(name, "Nullable");
        let (is_nullable, plain) = (inner.is_some(), inner.unwrap_or(name));
        let (family, arguments) = plain.split_once('(').unwrap_or((plain, ""));
        let number = arguments.split([',', ')']).next().and_then(|number| number.parse::<u32>().ok());
        let since_1970 = |last| Type::Time { first: 0, last };
        let (kind, width, tick_ns) = match (family, number, Type::integer(&family.to_lowercase())) {
            (_, _, Some(kind @ Type::Integer { bits, .. })) => (kind, usize::from(bits / 8), 1),
            ("Float32", ..) => (Type::Float { bits: 32 }, 4, 1),
            ("Float64", ..) => (Type::Float { bits: 64 }, 8, 1),
            ("Bool", ..) => (Type::Bool, 1, 1),
            ("Date", ..) => (since_1970(65_536 * DAY_SECONDS - 1), 2, DAY_SECONDS * SECOND_NS),
            ("Date32", ..) => (SINCE_1900, 4, DAY_SECONDS * SECOND_NS),
            ("DateTime", ..) => (since_1970(u32::MAX.into()), 4, SECOND_NS),
            ("DateTime64", Some(digits @ 0..=9), _) => (SINCE_1900, 8, 10_i64.pow(9 - digits)),
            ("IPv4", ..) => (Type::Address { is_ipv4_only: true }, 4, 1),
            ("IPv6", ..) => (Type::Address { is_ipv4_only: false }, 16, 1),
            ("FixedString", Some(length), _) => (Type::FixedBytes(length as usize), length as usize, 1),
            ("String", ..) => (Type::Text, 0, 1),
            _ => (Type::Unsupported, 0, 1),
        };
        Self { kind, name: name.to_owned(), is_nullable, width, tick_ns }
    }

    /// Returns whether the type has an encoding here. The values of other types must be sent as JSON.
    pub fn is_native(&self) -> bool {
        self.kind != Type::Unsupported
    }

    /// Returns the zone in which ClickHouse would read a time without an offset. Dates are stored as they are written.
    pub fn zone(&self, server_zone: &Option<TimeZone>) -> Option<TimeZone> {
        match self.name.find('\'').and_then(|start| unquote(&self.name[start..], '\'')) {
            _ if self.is_date() || !matches!(self.kind, Type::Time { .. }) => Some(TimeZone::UTC),
            Some((name, _)) => time_zone(&name),
            None => server_zone.clone(),
        }
    }

    pub fn is_date(&self) -> bool {
        self.tick_ns > SECOND_NS
    }

    fn write(&self, values: &Values, out: &mut Vec<u8>) {
        if self.is_nullable {
            out.extend(values.is_present.iter().map(|is_present| u8::from(!is_present)));
        }
        if self.width == 0 {
            return values
                .cells()
                .for_each(|cell| write_string(if let Cell::Bytes(text) = cell { text } else { b"" }, out));
        }
        let start = out.len();
        out.resize(start + self.width * values.len(), 0);
        let out = &mut out[start..];
        match (self.kind, self.width) {
            (Type::Float { .. }, 4) => {
                write_numbers::<4>(values, out, |bits| (f64::from_bits(bits as u64) as f32).to_bits().into())
            }
            (Type::Time { .. }, 2) => write_numbers::<2>(values, out, |time_ns| time_ns.div_euclid(self.tick_ns)),
            (Type::Time { .. }, 4) => write_numbers::<4>(values, out, |time_ns| time_ns.div_euclid(self.tick_ns)),
            (Type::Time { .. }, _) => write_numbers::<8>(values, out, |time_ns| time_ns.div_euclid(self.tick_ns)),
            (Type::Address { .. } | Type::FixedBytes(_), _) => {
                for (cell, slot) in values.cells().zip(out.chunks_exact_mut(self.width)) {
                    match (cell, self.kind) {
                        // `IPv4` is a little-endian integer, whereas `IPv6` is in network order.
                        (Cell::Bytes(&[.., a, b, c, d]), Type::Address { is_ipv4_only: true }) => {
                            slot.copy_from_slice(&[d, c, b, a])
                        }
                        (Cell::Bytes(bytes), _) => slot[..bytes.len()].copy_from_slice(bytes),
                        _ => {}
                    }
                }
            }
            (_, 1) => write_numbers::<1>(values, out, |number| number),
            (_, 2) => write_numbers::<2>(values, out, |number| number),
            (_, 4) => write_numbers::<4>(values, out, |number| number),
            _ => write_numbers::<8>(values, out, |number| number),
        }
    }
}

/// Fills the slots of the rows that are not null.
fn write_numbers<const WIDTH: usize>(values: &Values, out: &mut [u8], convert: impl Fn(i64) -> i64) {
    let slots =
        out.as_chunks_mut::<WIDTH>().0.iter_mut().zip(&values.is_present).filter(|(_, is_present)| **is_present);
    for (number, (slot, _)) in values.numbers.iter().zip(slots) {
        slot.copy_from_slice(&convert(*number).to_le_bytes()[..WIDTH]);
    }
}

fn write_length(mut length: usize, out: &mut Vec<u8>) {
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

fn write_string(text: &[u8], out: &mut Vec<u8>) {
    write_length(text.len(), out);
    out.extend_from_slice(text);
}

pub fn encode(block: &Block, columns: &[Column], encodings: &[Encoding]) -> Vec<u8> {
    let mut out = Vec::with_capacity(block.columns.iter().map(Values::size_bytes).sum());
    write_length(block.included().count(), &mut out);
    write_length(block.row_count(), &mut out);
    for (index, values) in block.included() {
        write_string(columns[index].name.as_bytes(), &mut out);
        write_string(encodings[index].name.as_bytes(), &mut out);
        encodings[index].write(values, &mut out);
    }
    out
}
