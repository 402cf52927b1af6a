//! Stores flat JSON objects as typed columns, from which they are printed again byte for byte.
//!
//! An object's *shape* is the sequence of its value types, and of the *fragments* of text around its values, such as
//! `,"bytes":`. There is one column for each key and type. A value becomes a number only if printing that number gives
//! the same text. An object that is nested, invalid, or beyond a limit is not split, and the caller stores it whole.
//!
//! ```text
//!   columns                                       layout
//!     u8      1                                     number of columns, then the type of each as a u8
//!     packed  layout                                number of shapes, then for each:
//!     number  total size of the objects               number of members
//!     numbers the shape of each row, from 1;          for each: size and text of its fragment, and its column
//!             0 if the row was not split              size and text of the closing fragment
//!     for each column that a row has:
//!       of a numeric type: numbers                numbers
//!       otherwise:                                  number  minimum
//!         number  size of the dictionary            number  (maximum - minimum) / unit; if it is 0, nothing follows
//!         packed  its entries, each with a newline  number  unit
//!         numbers 0 for the next unused entry, or   packed  one byte plane of (value - minimum) / unit for each byte
//!                 an entry's index plus 1; omitted          of the largest one, least significant first
//!                 if there is one entry, or one
//!                 for each value                  packed
//!                                                   number  2 × size, plus 1 if the bytes are a zstd frame
//!                                                   the bytes
//! ```
//!
//! A number is LEB128. A column has values only for the rows whose shape includes it.
//!
//! - **Threads**: any thread off the data path.
//! - **Invariant**: malformed columns cause neither a panic nor an allocation beyond the limits below.

mod cells;
mod encoding;
mod layout;
mod parse;
mod print;
mod reader;
mod splitter;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use self::cells::{Cells, as_in_json};
pub use self::encoding::{Cursor, put_number};
pub(crate) use self::parse::{TimeParser, typed_text};
pub use self::reader::ColumnReader;
pub use self::writer::ColumnWriter;

/// Maximum number of rows, whether they are split or not.
pub const ROWS_MAX: usize = 1 << 15;
/// Maximum total size of the split objects.
const TEXT_BYTES_MAX: usize = 3 << 19;
const COLUMNS_MAX: usize = 512;
const SHAPES_MAX: usize = 1024;
const LAYOUT_BYTES_MAX: usize = 256 << 10;

/// The first byte, which tells columns from padding.
const MARKER: u8 = 1;
/// Stands for the previous text in an entry of the type [`Kind::Extension`]. A JSON string cannot contain it.
const PREVIOUS_TEXT: u8 = b'\t';

/// The type of a column. The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// An integer from 0 to 2^64 - 1, without leading zeros.
    Unsigned = 0,
    /// A string with a dotted IPv4 address, without leading zeros.
    Ipv4 = 1,
    /// A string with a time as the decoders write it, in nanoseconds since 1970.
    Time = 2,
    /// Any other string, with its escapes.
    Text = 3,
    /// Any other number, `true`, `false` or `null`.
    Literal = 4,
    /// A string that repeats the row's previous `Text` near its end, as `raw` repeats a syslog `message`.
    Extension = 5,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] =
        [Self::Unsigned, Self::Ipv4, Self::Time, Self::Text, Self::Literal, Self::Extension];

    pub(crate) const fn is_numeric(self) -> bool {
        matches!(self, Self::Unsigned | Self::Ipv4 | Self::Time)
    }
}
