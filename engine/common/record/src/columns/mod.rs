//! Stores flat JSON objects as typed columns, from which they are printed again byte for byte.
//!
//! An object's *shape* is the sequence of its value types, and of the *fragments* of text around its values, such as
//! `,"bytes":`. There is one column for each key and type. A value becomes a number only if printing that number gives
//! the same text. An object that is nested, invalid, or beyond a limit is not split, and the caller stores it whole.
//!
//! The objects come from JSON text, from a decoder's [typed rows](TypedRow) and [sets](TypedSet), or from the columns
//! of smaller blocks.
//!
//! ```text
//!   body                                          layout
//!     u8      5                                     number of columns, then the type of each as a u8
//!     u32     size of the head                      number of shapes, then for each:
//!     u32     its CRC32C; 0 if no parts follow        number of members
//!     head                                            for each: size and text of its fragment, and its column
//!       number  number of the caller's lists          size and text of the closing fragment
//!       packed  each list
//!       columns, if a row was split               numbers
//!     parts, in the order of the head               number  minimum
//!                                                   number  (maximum - minimum) / unit; if it is 0, nothing follows
//!   columns                                         number  unit
//!     u8      1                                     packed  one byte plane of (value - minimum) / unit for each byte
//!     packed  layout                                        of the largest one, least significant first
//!     number  bound on the size of the objects
//!     numbers the shape of each row, from 1;      packed
//!             0 if the row was not split            number  4 × size, plus 1 if the bytes are a zstd frame, plus 2 if
//!     for each column that a row has:                       they are a part
//!       of a numeric type: numbers                  the bytes; for a part, only their CRC32C
//!       otherwise:
//!         a dictionary
//!         numbers 0 for the next unused entry, or an entry's index plus 1; omitted if there is one entry, or one for
//!                 each value
//!
//!   dictionary                                    dictionary with frames, from segment format 6 on
//!     number  number of entries                     number  0
//!     packed  the entries, each with a newline      number  number of entries
//!                                                   number  number of frames
//!                                                   packed  each frame: its entries in order, each with a newline
//!                                                   numbers the frame of each entry
//! ```
//!
//! A number is LEB128, and a u32 is big-endian. A column has values only for the rows whose shape includes it. The head
//! has all statistics, so a search reads it first, and then only the parts that it needs.
//!
//! The last plane has only 1, 2 or 4 bits per value if that is enough. If it has `n` bytes, byte `i` holds the values `i`,
//! `i + n` and so on, from its lowest bits.
//!
//! In segment formats 3 and 4, a body is one zstd frame for each list, and then the columns. There are no parts, each
//! plane has 8 bits, and the size of packed bytes is multiplied by 2.
//!
//! - **Threads**: any thread off the data path. Typed rows are built and printed without allocating.
//! - **Invariant**: malformed columns cause neither a panic nor an allocation beyond the limits below.

mod block_filter;
mod candidates;
mod cells;
mod dictionary;
mod digest;
mod encoding;
mod layout;
mod loaded;
mod packer;
mod parse;
mod plane_coder;
mod print;
mod reader;
mod shapes;
mod splitter;
#[cfg(test)]
mod tests;
mod typed;
mod writer;

pub(crate) use self::block_filter::address_key;
pub use self::block_filter::{BlockFilter, FilterBuilder};
pub(crate) use self::candidates::Clue;
pub(crate) use self::cells::{Cells, ColumnFields, as_in_json, consecutive};
pub use self::digest::Digest;
pub use self::encoding::{Cursor, PartSource, head_bytes, put_number};
pub use self::packer::Packing;
pub(crate) use self::parse::{TimeParser, typed_text};
pub use self::reader::ColumnReader;
pub use self::typed::{FieldKey, FieldValue, Key, RowBuilder, RowPrefix, SetBuilder, TypedRow, TypedSet, intern};
pub use self::writer::ColumnWriter;

/// Maximum number of rows, whether they are split or not.
pub const ROWS_MAX: usize = 1 << 15;
/// Maximum total size of the split objects.
pub const JSON_BYTES_MAX: usize = 8 << 20;
/// Maximum total size of the dictionaries.
const TEXT_BYTES_MAX: usize = 3 << 19;
/// Size at which a frame is full. Smaller ones compress worse, and larger ones make a search for one host slower.
const FRAME_BYTES: usize = 32 << 10;
/// Number of average texts that a frame holds at least, so that long ones can still share their repetitions.
const FRAME_TEXTS_MIN: usize = 32;
/// Size from which text is divided into frames.
pub const FRAMED_BYTES_MIN: usize = 4 * FRAME_BYTES;
/// Maximum number of frames in a dictionary. It leaves later releases a choice of smaller ones.
const FRAMES_MAX: usize = 1024;
const COLUMNS_MAX: usize = 512;
const SHAPES_MAX: usize = 1024;
const LAYOUT_BYTES_MAX: usize = 256 << 10;

/// The first byte of a body, which tells it from the zstd frame of an earlier format.
pub const BODY_VERSION: u8 = 5;
/// Size of the fields before the head.
const PREAMBLE_BYTES: usize = 9;
/// The first byte, which tells columns from padding.
const MARKER: u8 = 1;
/// Stands for the previous text in an entry of the type [`Kind::Extension`]. A JSON string cannot contain it.
const PREVIOUS_TEXT: u8 = b'\t';

/// Returns the size at which a frame is full, given the total size and the number of the texts.
pub fn frame_bytes(total_bytes: usize, text_count: usize) -> usize {
    FRAME_BYTES.max(FRAME_TEXTS_MIN * total_bytes / text_count.max(1))
}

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
